"""The schemas of typed functions."""

from __future__ import annotations

import enum
import json
import math
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, make_dataclass
from datetime import date, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Literal
from uuid import UUID

import numpy as np
import pydantic
import pytest

from ray_sched.client.functions import plain
from ray_sched.signatures.annotations import names_in
from ray_sched.signatures.signature import signature_of, with_schemas
from ray_sched.web import openapi
from ray_sched.web.openapi import as_page, describe
from tests.addresses import new_address
from tests.web.random_functions import random_functions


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
    assert schemas["Parcel"]["properties"]["weights"] == {"type": "array"}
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


def media_types(function: Any, part: str = "result") -> list[str]:
    operation = document(f=function)["paths"]["/functions/f"]["post"]
    return [*(operation["responses"]["200"] if part == "result" else operation["requestBody"])["content"]]


def test_the_media_types_are_those_that_are_sent() -> None:
    def tokens(text: str) -> Iterator[str]: ...

    def plainly():
        yield 1

    def thumbnail(image: bytes, width: int = 1) -> bytes: ...

    def perhaps() -> bytes | None: ...

    streams = ["text/event-stream", "application/x-ndjson", "application/json"]
    files = ["application/octet-stream", "image/png", "image/jpeg", "image/gif", "application/pdf"]
    assert media_types(tokens) == media_types(plainly) == streams
    assert (media_types(thumbnail), media_types(perhaps)) == (files, ["application/json", *files])
    assert (media_types(send), media_types(lambda: 1)) == (["application/json"], ["application/json", "*/*"])
    json_and_form = ["application/json", "multipart/form-data"]
    assert media_types(tokens, "body") == [*json_and_form, "application/x-www-form-urlencoded"]
    assert media_types(send, "body") == json_and_form
    assert media_types(thumbnail, "body") == [*json_and_form, "application/octet-stream"]


def assert_valid(found: dict[str, Any]) -> None:
    text = json.dumps(found, allow_nan=False)
    assert "#/$defs" not in text and as_page(found, "")
    pytest.importorskip("openapi_spec_validator").validate(json.loads(text))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_the_document_of_random_functions_is_valid(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    assert_valid(document(**random_functions(seed, 15)))
    assert "left out" not in caplog.text


@pytest.mark.parametrize(
    "schema",
    [
        {"type": "number", "maximum": math.inf, "default": math.nan, "examples": [math.inf]},
        {"type": "text", "anyOf": [], "required": True, "items": 1},
        {"$ref": "#/$defs/Missing"},
        {"$ref": "#/$defs/Loop", "default": 1},
        {"$ref": ["other.json"], "$id": 1, "discriminator": "kind"},
        {"type": "string", "pattern": r"\p{L}", "default": 1, "title": "\ud800"},
        {"properties": {"$ref": {"type": "string"}, "default": True}, "type": "object"},
    ],
)
def test_no_schema_breaks_the_document_for_other_functions(schema: dict[str, Any]) -> None:
    good = json.loads(signature_of(plain(send)))
    parameter = {"name": "x", "kind": "POSITIONAL_OR_KEYWORD", "required": True, "schema": schema}
    definitions = {"Loop": {"$ref": "#/$defs/Loop"}} if "Loop" in str(schema) else {"no name": {}}
    bad = good | {"parameters": [parameter], "result": schema, "definitions": definitions}
    found = describe({"bad": bad, "send": good}, {})
    assert_valid(found)
    assert found["paths"]["/functions/send"] == document(send=send)["paths"]["/functions/send"]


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


@pytest.mark.slow
def test_python_programs_and_their_calls_do_not_import_pydantic(tmp_path: Any) -> None:
    program = """
import dataclasses, datetime, pathlib, sys
import ray_sched.client.client, ray_sched.client.decorator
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
with Bench(sys.argv[2], pathlib.Path(sys.argv[1])) as bench:
    bench.kvs.put_bytes("funcs/year", message.body)
    bench.start()
    assert bench.ingress.result(bench.ingress.run("year", Stay(datetime.date(2030, 1, 2)))) == 2030
assert not [name for name in sys.modules if name.startswith("pydantic")]
"""
    subprocess.run([sys.executable, "-c", program, str(tmp_path), new_address()], check=True, timeout=240)


def test_another_request_may_expire_the_signatures_during_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def get_many(keys: list[str]) -> dict[str, Any]:
        if keys[-1].endswith("new"):
            monkeypatch.setattr(openapi, "_AGE_S", -1.0)
            signatures.of([])
        return {}

    signatures = openapi.Signatures(SimpleNamespace(get_many=get_many))
    signatures.of(["cached"])
    assert signatures.of(["cached", "new"]) == {"cached": {}, "new": {}}
