"""The schemas of typed functions."""

from __future__ import annotations

import enum
import json
import subprocess
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import numpy as np
import pydantic
import pytest

from ray_sched.client.functions import plain
from ray_sched.code.annotations import names_in
from ray_sched.code.signatures import signature_of, with_schemas
from ray_sched.web.openapi import as_page, describe


class Size(enum.Enum):
    """Of a parcel."""

    SMALL = "small"
    LARGE = "large"


@dataclass
class Parcel:
    size: Size
    day: date
    weights: np.ndarray
    kind: Size = Size.SMALL
    note: str | None = None
    inside: list[Parcel] = field(default_factory=list)


class Receipt(pydantic.BaseModel):
    id: UUID
    price: Decimal = pydantic.Field(gt=0)


def send(parcel: Parcel, count: int = 1) -> Receipt:
    raise NotImplementedError


def many(a: tuple[int, ...], b: dict[str, set[timedelta]], c: Literal["x", 1], d: Parcel | None) -> Decimal:
    raise NotImplementedError


def document(**functions: Any) -> dict[str, Any]:
    return describe({name: json.loads(signature_of(plain(each))) for name, each in functions.items()}, {})


def test_dataclasses_and_models_have_schemas() -> None:
    found = document(send=send)
    operation, schemas = found["paths"]["/functions/send"]["post"], found["components"]["schemas"]
    by_name = operation["requestBody"]["content"]["application/json"]["schema"]["anyOf"][1]
    assert by_name["properties"]["parcel"] == {"$ref": "#/components/schemas/Parcel"}
    result = operation["responses"]["200"]["content"]["application/json"]["schema"]
    assert result == {"$ref": "#/components/schemas/Receipt"}
    assert schemas["Parcel"]["required"] == ["size", "day", "weights"]
    assert schemas["Parcel"]["properties"]["day"] == {"type": "string", "format": "date"}
    assert schemas["Parcel"]["properties"]["weights"] == {}
    assert schemas["Receipt"]["properties"]["id"] == {"type": "string", "format": "uuid"}
    assert "&quot;size&quot;: &quot;small&quot;, &quot;day&quot;: &quot;2030-01-31" in as_page(found, "")


def test_classes_with_one_name_keep_their_schemas() -> None:
    def taking(cls: type) -> Any:
        def function(x): ...

        function.__annotations__["x"] = cls
        return function

    first, second = (taking(make_dataclass("Item", [(name, int)])) for name in "ab")
    found = document(**{"one": first, "same": first, "shop.two": second})
    required = {name: each["required"] for name, each in found["components"]["schemas"].items()}
    assert required == {"Item": ["a"], "shop_two_Item": ["b"]}
    assert "schemas/shop_two_Item" in json.dumps(found["paths"]["/functions/shop.two"])


def test_outlines_give_the_schemas_that_the_types_give(monkeypatch: pytest.MonkeyPatch) -> None:
    direct = json.loads(signature_of(plain(many)))
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "pydantic")
        outlined = json.loads(signature_of(plain(many)))
    assert "outlines" in outlined and "outlines" not in direct
    assert with_schemas(outlined) == direct and all(each["schema"] for each in direct["parameters"])


@pytest.mark.parametrize(
    "outline", [["standard", "os", "system"], ["standard", "builtins", "eval"], ["class", 5], [], None]
)
def test_an_outline_names_only_standard_classes(outline: Any) -> None:
    described = {"parameters": [], "result": {}, "outlines": {"classes": [], "types": [outline]}}
    assert with_schemas(described)["result"] == {}


def test_only_the_variables_that_annotations_name_travel_with_a_function() -> None:
    def function(kind: Literal["send"], sizes: list["Size"], a: Annotated[int, "many"]): ...  # noqa: UP037

    assert sorted(names_in(plain(function))) == ["Annotated", "Literal", "Size"]


def test_python_programs_and_their_calls_do_not_import_pydantic(tmp_path: Any) -> None:
    program = """
import dataclasses, datetime, pathlib, sys
import ray_sched.client.client, ray_sched.client.declared
from ray_sched.client.functions import plain
from ray_sched.code.function_code import build_function
from tests.executor.bench import Bench

@dataclasses.dataclass
class Stay:
    day: datetime.date

def year(stay: Stay) -> int:
    return stay.day.year

message = build_function(plain(year), "year")
assert "Stay" in message.signature
with Bench("127.0.3.200", pathlib.Path(sys.argv[1])) as bench:
    bench.kvs.put_bytes("funcs/year", message.body)
    bench.start()
    assert bench.ingress.result(bench.ingress.run("year", Stay(datetime.date(2030, 1, 2)))) == 2030
assert not [name for name in sys.modules if name.startswith("pydantic")]
"""
    subprocess.run([sys.executable, "-c", program, str(tmp_path)], check=True, timeout=240)
