"""What the page shows of calls and runs."""

from __future__ import annotations

import time
from typing import Any

import pytest

from ray_sched.client.functions import plain
from ray_sched.code.signatures import signature_of
from ray_sched.core.runs.run_log import ALL, RunLog
from ray_sched.ingress.call_reports import CallReport
from ray_sched.web import recent_calls
from ray_sched.web.live import Live
from ray_sched.web.openapi import describe, signature_in
from ray_sched.web.statistics import Window, percentile

EXECUTOR = "executor-127.0.0.1-0"


def test_rates_are_of_the_last_minute() -> None:
    window = Window()
    window.add(30.0, 500.0, True)
    for second in range(100, 160):
        window.add(second + 0.5, second - 99.0, weight=2.0)
    window.add(110.2, None, True, 60.0)  # late
    assert window.rates(160.0, since=0.0) == {
        "calls_per_s": 3.0,
        "errors_per_s": 1.0,
        "p50_ms": 30.0,
        "p99_ms": 60.0,
    }
    assert window.rates(160.0, since=150.0)["calls_per_s"] == 18.0


@pytest.mark.parametrize(
    ("times", "share", "expected"),
    [([], 0.5, 0.0), ([(1.0, 1.0)], 0.99, 1.0), ([(1.0, 98.0), (2.0, 1.0), (3.0, 1.0)], 0.99, 2.0)],
)
def test_percentiles_count_weights(times: Any, share: float, expected: float) -> None:
    assert percentile(times, share) == expected


class View:
    """A group with one executor, and a DAG of two functions."""

    name = "g"

    def __init__(self) -> None:
        self.runs = RunLog(100)
        self.calls: list[CallReport] = []

    def status(self) -> dict[str, Any]:
        dag = {"functions": ["first", "last"], "connections": [["first", "last"]]}
        return {
            EXECUTOR: {"address": "127.0.0.1:0", "pid": 7, "started_at": 0.0, "doing": []},
            "scheduler": {"functions": ["idle"], "dags": {"both": dag}},
            "ingress": {"pid": 8, "executors": [], "counts": {"refused_NO_RESOURCES": 2}},
        }

    def recent_calls(self, most: int) -> list[CallReport]:
        return self.calls

    def ended_calls(self, after: int) -> tuple[int, list[CallReport]]:
        return len(self.calls), self.calls[after:][-100:]

    def runs_after(self, numbers: dict[str, int], most: int) -> dict[str, Any]:
        return {EXECUTOR: self.runs.after(numbers[EXECUTOR], most)}


def test_a_sample_of_the_runs_stands_for_all() -> None:
    view: Any = View()
    live = Live(view, lambda names: {})
    now = time.time()
    view.runs.add("1", "first", "both", now, 0.01, ("", ""))
    live.report()
    for number in range(3000):
        view.runs.add(str(number), "f", "", now, 0.001, ("", ""))
    view.calls = [CallReport("1", "f", "done", now - 0.005, now, now)] * 3000
    report = live.report()
    rates = {function["name"]: function["calls_per_s"] for function in report["functions"]}
    assert rates == {"first": pytest.approx(1 / 60, abs=1e-3), "f": pytest.approx(50), "idle": 0}
    assert report["rates"]["calls_per_s"] == pytest.approx(50)
    assert report["rates"]["p50_ms"] == pytest.approx(5, abs=0.1)
    assert report["dags"][0]["calls_per_s"] == 0, "its last function has not run"


def test_runs_add_details_but_do_not_change_a_state() -> None:
    view: Any = View()
    view.runs.add("done", "f", "", 11.0, 1.0, ("", ""), "1, 2")
    view.runs.add("paused", "f", "", 12.0, 1.0, ("ValueError: no", "Traceback"))
    view.runs.add("half", "first", "both", 13.0, 1.0, ("", ""))
    view.calls = [
        CallReport("done", "f", "done", 9.0, 10.0, 11.0, 1),
        CallReport(
            "paused", "f", "waiting", 10.0, 11.0, 0.0, 1, error="ValueError: no", next_attempt_at=20.0
        ),
        CallReport("half", "both", "running", 11.0, 12.0, 0.0, 1),
        CallReport("without run", "f", "running", 2.0, 3.0, 0.0, 1, ("127.0.0.1:5",)),
        CallReport("refused", "f", "failed", 12.0, 0.0, 12.0, error="no executor"),
    ]
    rows = {row["id"]: row for row in recent_calls.latest(view, "", "", 9)}
    assert [*rows] == ["refused", "half", "paused", "done", "without run"]
    assert {id: row["state"] for id, row in rows.items()} == {call.id: call.state for call in view.calls}
    assert [rows["done"][name] for name in ("waited_ms", "ran_ms", "arguments")] == [1000, 1000, "1, 2"]
    assert [rows["refused"][name] for name in ("waited_ms", "ran_ms", "error")] == [0, None, "no executor"]
    assert (rows["paused"]["attempts"], rows["paused"]["next_attempt_at"]) == (1, 20.0)
    assert [row["id"] for row in recent_calls.latest(view, "valueERROR", "f", 9, "waiting")] == ["paused"]


def test_runs_of_the_process_before_are_not_counted_again() -> None:
    before, runs = RunLog(10), RunLog(10)
    for id in ("1", "2", "stopped"):
        before.add(id, "f", "", 1.0, 1.0, ("", ""))
    runs.restore(before.after(ALL))
    runs.add("new", "f", "", 2.0, 1.0, ("", ""))
    assert [run.id for run in runs.after(0)] == ["stopped", "new"]
    assert [run.id for run in runs.after(ALL)] == ["1", "2", "stopped", "new"]


def arguments_of(function: Any) -> Any:
    signature = signature_in(signature_of(function).encode())
    operation = describe({"f": signature}, {})["paths"]["/functions/f"]["post"]
    return operation["requestBody"]["content"]["application/json"]["schema"]


def test_signatures_become_schemas() -> None:
    def f(a: int, b: float | None = None, *, c: list[str] | int = 0, d: object = 1) -> None: ...

    integer, other = {"type": "integer"}, {"anyOf": [{"type": "number"}, {"type": "null"}]}
    named = {
        "a": integer,
        "b": other,
        "c": {"anyOf": [{"type": "array", "items": {"type": "string"}}, {"type": "integer"}], "default": 0},
        "d": {"default": 1},
    }
    assert arguments_of(plain(f)) == {
        "anyOf": [
            {"type": "array", "minItems": 1, "maxItems": 2, "prefixItems": [integer, other]},
            {"type": "object", "properties": named, "required": ["a"], "additionalProperties": False},
        ]
    }


def test_the_library_is_no_argument() -> None:
    class Counter:
        def run(self, library: Any, x: int) -> int:
            return x

    expected = {"type": "object", "properties": {"x": {"type": "integer"}}}
    for function in (lambda library, *, x: x, (Counter, ())):
        schema = arguments_of(function)
        schema = schema.get("anyOf", [schema])[-1]
        assert list(schema["properties"]) == list(expected["properties"])
    assert arguments_of(lambda *args, **keywords: 0)["anyOf"][1]["additionalProperties"] is True


@pytest.mark.parametrize("stored", [b"", b"[]", b'{"parameters": [1]}', b'{"parameters": []}', b"\xff"])
def test_a_signature_that_somebody_else_wrote_is_ignored(stored: bytes) -> None:
    assert signature_in(stored) == {}
