"""Fields of forms, arrays, classes that JSON cannot give, and defaults, in a real executor."""

import base64
import enum
import tracemalloc
import typing
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, Literal

import jsonschema
import numpy as np
import pydantic
import pytest
from numpy.typing import ArrayLike, NDArray
from pydantic import Field

from ray_sched.runtime.served import with_settings
from ray_sched.serialization.values import from_value
from ray_sched.signatures import json_types
from ray_sched.signatures.json_schemas import schemas_of
from ray_sched.signatures.json_types import WrongTypeError, argument_type
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench
from tests.executor.run.http_calls import Http, Line, as_json
from tests.web.call_reading import call, form


@pytest.fixture
def http(bench: Bench) -> Http:
    return Http(bench)


def shown(annotation: Any) -> Any:
    def function(x):
        return repr(x)

    function.__annotations__ = {"x": annotation}
    return function


def with_form(http: Http, function: Any, *fields: tuple[str, str | bytes]) -> tuple[int, Any]:
    parts = [(name, ("file" if isinstance(each, bytes) else None, each)) for name, each in fields]
    return http.answer(http.send(http.register(function), call("f", *form(*parts)).arguments))


class Level(enum.IntEnum):
    LOW = 1


def test_fields_get_the_types_of_their_parameters(http: Http) -> None:
    for annotation, fields, expected in [
        (Any, ["3"], "3"),
        (Any, ["a", b"b"], ["a", b"b"]),
        (int, ["3"], 3),
        (str, ["3"], "3"),
        (str, [""], ""),
        (str | None, ["null"], "null"),
        (int | None, ["null"], None),
        (bool, ["on"], True),
        (bool, ["0", "1"], True),
        (str | None, ["a", "b"], "b"),
        (int, ["1", "2"], 2),
        (date, ["2030-01-02"], date(2030, 1, 2)),
        (Literal[1, 2], ["2"], 2),
        (pydantic.StrictInt, ["2"], 2),
        (Level, ["1"], Level.LOW),
        (list[int], ["1"], [1]),
        (list[int], ["1", "2"], [1, 2]),
        (list[int], ["[1, 2]"], [1, 2]),
        (list[str], ["1"], ["1"]),
        (list[Line], ['{"item": "a"}'] * 2, [Line("a")] * 2),
        (Line, ['{"item": "a"}'], Line("a")),
        (np.ndarray, ["[1, 2]"], np.array([1, 2])),
        (np.ndarray, ["1", "2"], np.array([1, 2])),
        (bytes, [b"\xff"], b"\xff"),
        (str, ["é".encode()], "é"),
        (list[bytes], [b"\xff"], [b"\xff"]),
        (list[bytes], [b"a", b"b"], [b"a", b"b"]),
    ]:
        answer = with_form(http, shown(annotation), *[("x", each) for each in fields])
        assert answer == (200, repr(expected)), annotation


def test_a_wrong_field_is_named(http: Http) -> None:
    for annotation, fields, start in [
        (int, ["many"], "x: Input should be a valid integer"),
        (int, ["1", "b"], "x: Input should be a valid integer"),
        (bytes, [b"a", b"b"], "x: Input should be a valid bytes"),
        (list[int], ["b", "1"], "x[0]: Input should be a valid integer"),
        (list[int], ["1", "b"], "x[1]: Input should be a valid integer"),
        (list[int], ['[1, "b"]'], "x[1]: Input should be a valid integer"),
        (np.ndarray, ["[1,2"], "x: Input should be a JSON array"),
        (np.ndarray, ["[[1],[2,3]]"], "x: Input should have only numbers or only strings"),
        (Line, ["{}"], "x.item: Field required"),
        (str, [b"\xff"], "x: Input should be a valid string"),
        (int, [""], "missing a required argument: 'x'"),
    ]:
        status, text = with_form(http, shown(annotation), *[("x", each) for each in fields])
        assert status == 422 and text.startswith(start), text


def test_an_empty_field_has_its_default(http: Http) -> None:
    def f(a: int = 1, b: str = "b", c: date | None = None, d: int = 4):
        return [a, b, c, d]

    assert with_form(http, f, ("a", ""), ("b", ""), ("c", ""), ("d", "5")) == (200, [1, "", None, 5])


class Batch(pydantic.BaseModel, arbitrary_types_allowed=True):
    pixels: NDArray[np.uint8]
    weights: np.ndarray | None = None


def test_an_annotated_array_arrives_as_one(http: Http) -> None:
    def double(x: np.ndarray):
        return x * 2

    assert http(double, [1, 2]) == (200, [2, 4])
    for annotation, given, expected in [
        (np.ndarray, [[1.5, None]], np.array([[1.5, np.nan]])),
        (np.ndarray, ["a", "bc"], np.array(["a", "bc"])),
        (NDArray[np.float32], [1, 0.1], np.array([1, 0.1], np.float32)),
        (NDArray[np.floating], [0.1], np.array([0.1])),
        (NDArray[np.floating], [1], np.array([1.0])),
        (NDArray[np.integer], [1.0], np.array([1])),
        (dict[str, NDArray[np.uint8]], {"a": [255]}, {"a": np.array([255], np.uint8)}),
        (Sequence[np.ndarray], [[1], [2, 3]], [np.array([1]), np.array([2, 3])]),
        (
            Batch,
            {"pixels": [1], "weights": [2]},
            Batch(pixels=np.array([1], np.uint8), weights=np.array([2])),
        ),
        (np.float32, 0.5, np.float32(0.5)),
        (ArrayLike, [1], [1]),
    ]:
        assert http(shown(annotation), given) == (200, repr(expected)), annotation
    for annotation, given in [
        (np.ndarray, 1),
        (np.ndarray, [[1], [2, 3]]),
        (np.ndarray, [1, "a"]),
        (np.ndarray, [{}]),
        (np.ndarray, [10**30]),
        (np.ndarray, ["x" * 100_000, *[""] * 1000]),
        (np.ndarray, b"\x93NUMPY"),
        (NDArray[np.uint8], [256]),
        (NDArray[np.int64], [1.5]),
        (NDArray[np.int64], [None]),
    ]:
        assert http(shown(annotation), given)[0] == 422, (annotation, given)


class Picture:
    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return f"Picture({self.name})"


class Options(typing.TypedDict):
    size: int


@dataclass
class Album:
    cover: Picture


@dataclass
class Unresolved:
    part: "Missing"  # type: ignore[name-defined]  # noqa: F821


def test_no_function_gets_another_class_than_it_names(http: Http) -> None:
    for annotation, given in [
        (Picture, "a"),
        (Picture, b"a"),
        (Picture | None, {}),
        (list[Picture], ["a"]),
        (Album, {"cover": "a"}),
        (Callable[[], int], "a"),
        (type[int], "a"),
        (Unresolved, {"part": 1}),
        (list[Unresolved], [{"part": 1}]),
    ]:
        status, text = http(shown(annotation), given)
        assert status == 422 and "cannot provide an instance of" in text, annotation
    for annotation, given, expected in [
        (Picture | None, None, "None"),
        (Picture | str, "a", "'a'"),
        (object, [1], "[1]"),
        (list[Options], [{"size": 1}], "[{'size': 1}]"),
        (Annotated[Picture, pydantic.BeforeValidator(Picture)], "a", "Picture(a)"),
        (Annotated[Picture, pydantic.AfterValidator(lambda name: Picture(name))], "a", "Picture(a)"),  # noqa: PLW0108
    ]:
        assert http(shown(annotation), given) == (200, expected), annotation


def test_a_default_may_be_a_field(http: Http) -> None:
    def f(a: int = 0, b=Field(2), /, c: int = Field(gt=0), *, d: list[int] = Field(default_factory=list)):  # noqa: B008
        return [a, b, c, d]

    def batch(x: list[int], n: list[int] = Field(3, le=5)) -> list[int]:  # noqa: B008
        return n

    assert http(f, c="3") == (200, [0, 2, 3, []])
    assert http(f, 1, "b", 3, d=["4"]) == (200, [1, "b", 3, [4]])
    assert http(f) == (422, "missing a required argument: 'c'")
    assert http(f, c=0) == (422, "c: Input should be greater than 0")
    batched = with_settings(batch, batch_size=2)
    assert (http(batched, 1), http(batched, 1, 6)[0]) == ((200, 3), 422)


class Series(pydantic.BaseModel):
    values: list[int]


def test_wrong_items_are_not_all_listed() -> None:
    items = ["a"] * 200_000
    for annotation, given in (
        (list[int], items),
        (Series, {"values": items}),
        (tuple[Line, ...], [{}] * 200_000),
    ):
        known, body = argument_type(annotation, {}), as_json(given).values[0].body
        assert known is not None
        tracemalloc.start()
        try:
            with pytest.raises(WrongTypeError, match=r"^x(.values)?\[0\][^;]*$"):
                known.read("x", body, given)
            assert tracemalloc.get_traced_memory()[1] < 10 * len(body)
        finally:
            tracemalloc.stop()
    assert Series.__pydantic_complete__


def test_a_generator_has_the_same_items_in_a_stream_and_in_a_list(http: Http) -> None:
    def plainly():
        yield from (b"\xff", b"text", float("nan"))

    def typed() -> Iterator[bytes | float]:
        yield from plainly()

    async def later():
        for item in plainly():
            yield item

    urls = [
        f"data:application/octet-stream;base64,{base64.b64encode(each).decode()}"
        for each in (b"\xff", b"text")
    ]
    for function in plainly, typed, later, lambda: (item for item in plainly()):
        assert http(function) == (200, [*urls, None])
        run = http.send(http.register(function), as_json(), stream=True)
        assert http.answer(run)[0] == 200
        sent = [cb.Value.FromString(each.item) for each in http.bench.ingress.progress[run] if each.item]
        assert [*map(from_value, sent)] == [b"\xff", b"text", None]


def test_values_are_counted_before_they_are_converted(http: Http, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_types, "FREE_MEMORY_BYTES", 10_000)

    def status_of(annotation: Any, item: bytes, count: int) -> int:
        arguments = call("f", b"[[%s]]" % b",".join([item] * count), "application/json").arguments
        return http.answer(http.send(http.register(shown(annotation)), arguments))[0]

    assert status_of(list[float], b"0", 5000) == status_of(list[int], b"0", 5000) == 422
    assert status_of(list[float], b"0", 100) == status_of(list[float], b"0.123456", 5000) == 200
    assert status_of(list[int], b"255", 5000) == status_of(np.ndarray, b"0", 5000) == 200


def test_a_default_is_converted_if_its_field_asks_for_that(http: Http) -> None:
    def function(day: date = Field("2030-01-01", validate_default=True)):  # noqa: B008
        return type(day).__name__

    arguments = call("f", b"[]", "application/json").arguments
    assert http.answer(http.send(http.register(function), arguments)) == (200, "date")


@pytest.mark.parametrize("item_type", [np.uint8, np.int64, np.float32, np.floating, np.bool_, np.str_])
def test_an_array_takes_the_items_that_its_schema_allows(item_type: Any) -> None:
    (schema, _), definitions = schemas_of([NDArray[item_type]], None, {})
    schema["$defs"] = definitions  # newer versions of NumPy define NDArray with a `type` statement
    known: Any = argument_type(NDArray[item_type], {})
    items = [1, -1, 256, 0.5, 1e100, True, None, "a", {}]
    arrays = [each for item in items for each in ([item], [[item]], [[[[item]]]])]
    allowed = [*filter(jsonschema.Draft202012Validator(schema).is_valid, arrays)]
    assert {known.check("x", each).ndim for each in allowed} == {1, 2, 4}
