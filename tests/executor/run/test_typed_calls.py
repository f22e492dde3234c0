"""The arguments and results of HTTP calls, in a real executor."""

from __future__ import annotations

import asyncio
import enum
import json
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any
from uuid import UUID

import numpy as np
import pydantic
import pytest

import ray_sched
from ray_sched.runtime.served import with_settings
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench
from tests.executor.played_ingress import arguments_of
from tests.executor.run.http_calls import Http, Line, as_json

if TYPE_CHECKING:
    from fractions import Fraction


class Color(enum.Enum):
    RED = "red"


@dataclass
class Sample:
    day: date
    values: np.ndarray


class Order(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(strict=True)
    lines: list[Line]
    due: datetime = pydantic.Field(alias="dueAt")


class Private(Order):
    secret: str = "secret"


@pytest.fixture
def http(bench: Bench) -> Http:
    return Http(bench)


def double(x: int):
    return x * 2


def echo(parameter: Any = Any, result: Any = Any) -> Any:
    def function(x):
        return x

    function.__annotations__ = {"x": parameter, "return": result}
    return function


def returning(value: Any, result: Any) -> Any:
    def function():
        return value

    function.__annotations__ = {"return": result}
    return function


def test_arguments_are_converted_for_http_and_not_for_python(http: Http) -> None:
    assert http(double, "21") == http(double, x="21") == (200, 42)
    assert http(lambda x: x * 2, "21") == (200, "2121")
    ingress = http.bench.ingress
    assert ingress.result(ingress.run(http.register(double), "21")) == "2121"


class Payment(pydantic.BaseModel, strict=True):
    amount: Decimal = pydantic.Field(max_digits=25)
    day: date | None = None
    share: float = 0
    note: Any = None


@pytest.mark.parametrize(
    ("annotation", "body", "expected"),
    [
        (Decimal, "1.000000000000000001", Decimal("1.000000000000000001")),
        (Decimal, "1.10", Decimal("1.10")),
        (Decimal, "1e400", Decimal("1e400")),
        (Decimal, "7", Decimal(7)),
        (int | Decimal, "1.000000000000000001", Decimal("1.000000000000000001")),
        (
            list[Decimal],
            '[0.1, 0.10000000000000001, "2"]',
            [*map(Decimal, ["0.1", "0.10000000000000001", 2])],
        ),
        (
            Payment,
            '{"amount": 1.000000000000000001, "day": "2030-01-02", "share": 0.50, "note": 0.50}',
            Payment(amount=Decimal("1.000000000000000001"), day=date(2030, 1, 2), share=0.5, note=0.5),
        ),
        (Payment, '{"amount": 1.5, "share": "1"}', None),
        (Payment, '{"amount": 1.00000000000000000000000001}', None),
        (Decimal, "1e" + "9" * 30, None),
    ],
)
def test_a_decimal_gets_the_number_as_it_was_written(
    http: Http, annotation: Any, body: str, expected: Any
) -> None:
    def shown(x):
        return repr(x)

    shown.__annotations__ = {"x": annotation}
    arguments = cb.Arguments(values=[cb.Value(body=body.encode(), type=cb.JSON, whole=True)])
    status, answer = http.answer(http.send(http.register(shown), arguments))
    assert status == 422 if expected is None else answer == repr(expected)


def test_each_wrong_field_is_named_without_its_value(http: Http) -> None:
    def f(lines: list[Line], *more: int, **named: Annotated[int, pydantic.Field(gt=0)]): ...

    status, text = http(f, [{"item": "a"}, {"count": "private"}], 1, "b", size=0)
    assert status == 422 and "private" not in text
    fields = [each.partition(":")[0] for each in text.split("; ")]
    assert fields == ["lines[1].item", "lines[1].count", "more[1]", "size"]
    assert http(double) == (422, "missing a required argument: 'x'")


def test_dataclasses_and_models_are_parameters(http: Http) -> None:
    def f(order: Order, extra: Line):
        return [type(order.lines[0]).__name__, order.due.year, extra.count, type(extra.tags).__name__]

    order = {"lines": [{"item": "a"}], "dueAt": "2030-01-02T00:00:00"}
    assert http(f, order, {"item": "b", "count": "2", "tags": ["t"]}) == (200, ["Line", 2030, 2, "set"])


def test_strings_name_what_only_the_annotations_of_a_script_use(http: Http) -> None:
    script = """
from __future__ import annotations
import dataclasses, datetime as dt
@dataclasses.dataclass
class Stay:
    day: dt.date
    then: Stay | None = None
seen = []
def weekday(stay: Stay):
    seen.append(stay)
    return stay.then.day.weekday()
"""
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(script, variables)
    assert http(variables["weekday"], {"day": "2030-01-01", "then": {"day": "2030-01-02"}}) == (200, 2)


def test_arguments_that_were_right_without_a_check_stay_as_they_are(http: Http) -> None:
    def unknown(a: Fraction, b: np.ndarray | None, c: list[np.ndarray], d: Iterable[int], e: int = None):  # type: ignore[assignment]  # noqa: RUF013
        return [a, b, c, len(d), e]  # type: ignore[arg-type]

    def partly(sample: Sample, count: int, other: Fraction):
        return [sample.day.year, sample.values, count]

    assert http(unknown, "a", [1], [[2]], [3, 4], None) == (200, ["a", [1], [[2]], 2, None])
    assert http(partly, {"day": "2030-01-02", "values": [1]}, "2", 0) == (200, [2030, [1], 2])
    assert http(echo(bytes, bytes), b"\xff\x00") == (200, b"\xff\x00")
    assert http(echo(str, str), "\ud800") == (200, "\ud800")
    assert http(echo(int, int), 10**30) == (200, 10**30)
    assert http(echo("a remark, and no type", 5), "1") == (200, "1")


LINE_JSON = {"item": "a", "count": 1, "tags": [*"abcd"]}


def test_results_become_json_with_and_without_annotations(http: Http) -> None:
    for value, expected in [
        (datetime(2030, 1, 2, 3), "2030-01-02T03:00:00"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (Color.RED, "red"),
        (Decimal("1.10"), "1.10"),
        ({date(2030, 1, 2): np.arange(2)}, {"2030-01-02": [0, 1]}),
        ({None: {3, 1, 20, 100}}, {"null": [1, 3, 20, 100]}),
        (Line("a", tags={*"dcba"}), LINE_JSON),
        (Sample(date(2030, 1, 2), np.array([np.nan, 1])), {"day": "2030-01-02", "values": [None, 1]}),
        (Order(lines=[], dueAt=datetime(2030, 1, 2)), {"lines": [], "dueAt": "2030-01-02T00:00:00"}),
    ]:
        assert http(returning(value, Any)) == http(returning(value, type(value))) == (200, expected)
    assert http(lambda: range) == (500, "a type cannot be converted to JSON: return plain values")


def test_a_subclass_of_a_dataclass_keeps_its_fields(http: Http) -> None:
    @dataclass
    class Gift(Line):
        card: str = "for you"

    gift, line = Gift("a", tags={*"dcba"}), Line("a", tags={*"dcba"})
    with_card = LINE_JSON | {"card": "for you"}
    assert http(returning(gift, Line)) == (200, with_card)
    assert http(returning([gift, line, 1], list[Line | int])) == (200, [with_card, LINE_JSON, 1])


def test_a_result_is_checked_and_has_only_the_fields_of_its_annotation(http: Http) -> None:
    status, order = http(returning(Private(lines=[], dueAt=datetime(2030, 1, 2)), Order))
    assert (status, [*order]) == (200, ["lines", "dueAt"])
    assert http(returning({"item": "a", "tags": [*"dcba"], "secret": 1}, Line)) == (200, LINE_JSON)
    assert http(returning(np.array([[np.nan, 2]]), list[list[float]])) == (200, [[None, 2]])
    assert http(returning(np.int64(2), int)) == (200, 2)
    assert http(returning(Line("a", tags={*"dcba"}), dict)) == (200, LINE_JSON)
    assert http(returning(iter([1, "a"]), list[int]))[0] == 500, "and not the rest of its items"
    assert http(returning([np.arange(2)], Sequence[np.ndarray])) == (200, [[0, 1]])
    status, text = http(returning([1, "a"], list[int]))
    assert status == 500 and "does not match its annotation: result[1]: " in text


def test_generators_and_async_functions_have_types(http: Http) -> None:
    def days(first: date) -> Iterator[Line]:
        yield {"item": str(first.year), "secret": 1}  # type: ignore[misc]

    async def later(x: int) -> AsyncIterator[int]:
        yield x * 2

    async def awaited(x: int) -> Line:
        await asyncio.sleep(0)
        return {"item": "a", "count": x * 2}  # type: ignore[return-value]

    def loosely() -> str:  # type: ignore[misc]
        yield "a"

    line = {"item": "2030", "count": 1, "tags": []}
    for function, arguments, item in (days, ["2030-01-02"], line), (later, ["21"], 42), (loosely, [], "a"):
        assert http(function, *arguments) == (200, [item])
        run = http.send(http.register(function), as_json(*arguments), stream=True)
        assert http.answer(run)[0] == 200
        [sent] = [each.item for each in http.bench.ingress.progress[run] if each.item]
        assert json.loads(cb.Value.FromString(sent).body) == item
    assert http(awaited, "21") == (200, {"item": "a", "count": 42, "tags": []})


def test_a_wrong_request_does_not_fail_the_others_of_its_batch(http: Http) -> None:
    def halves(numbers: list[int]) -> list[str | ValueError]:
        return [f"{number // 2} of {len(numbers)}" for number in numbers]

    name = http.register(with_settings(halves, batch_size=4))
    calls = [(pb.CallHeader(name=name, as_json=True), as_json(each)) for each in (2, "a", "6")]
    *runs, from_python = http.bench.ingress.batch([*calls, (pb.CallHeader(name=name), arguments_of(8))])
    first, wrong, last = map(http.answer, runs)
    assert (first, wrong[0], last) == ((200, "1 of 3"), 422, (200, "3 of 3"))
    assert http.bench.ingress.result(from_python) == "4 of 3"


def test_in_a_dag_only_the_arguments_of_the_request_are_converted(http: Http) -> None:
    def first(library: object, x: int) -> int:
        return f"{x * 2}"  # type: ignore[return-value]

    class Second:
        def __init__(self, library: object) -> None: ...

        def run(self, library: object, day: date, before: int) -> list[Any]:
            return [day.year, before]

    names = [http.register(each, is_plain=False) for each in (first, (Second, ()))]
    call = cb.DagCall(function_args={names[0]: as_json("21"), names[1]: as_json("2030-01-02")})
    [run] = http.bench.ingress.send(pb.CallHeader(name="dag", is_dag=True, as_json=True), [call], names)
    assert http.answer(run) == (200, [2030, "42"])


def test_a_fault_of_the_caller_gets_no_further_attempt(http: Http) -> None:
    def refuse(status: int):
        raise ray_sched.HttpError(status, "no such order")

    name, ingress = http.register(refuse), http.bench.ingress
    runs = []
    for status in 404, 503, "a", 200:
        runs.append(http.send(name, as_json(status)))
        ingress.outcome(runs[-1])  # an executor returns the runs that wait behind a slow one
    assert [http.answer(run)[0] for run in runs] == [404, 503, 422, 500]
    assert http.answer(runs[0]) == (404, "no such order")
    kinds = [ingress.outcome(run).kind for run in runs[:3]]
    assert kinds == [pb.Outcome.FAILED, pb.Outcome.MAY_RETRY, pb.Outcome.FAILED]


@pytest.mark.slow
def test_the_time_limit_does_not_count_the_making_of_types(bench: Bench) -> None:
    class Slow:
        @classmethod
        def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
            import time

            time.sleep(1.0)
            return handler(int)

    http = Http(bench)
    name = http.register(echo(Slow))
    bench.ingress.result(bench.ingress.run(name, 1))  # loading counts
    run = http.send(name, as_json("1"), options=pb.CallOptions(time_limit_ms=900))
    assert http.answer(run) == (200, 1)
