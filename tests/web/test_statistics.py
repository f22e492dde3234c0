"""What the page shows of calls and runs."""

from __future__ import annotations

import copy
import itertools
from typing import Any
from unittest import mock

import pytest

from ray_sched.client.functions import plain
from ray_sched.core.runs.run_log import RunLog
from ray_sched.ingress.call_reports import CallReport
from ray_sched.signatures.signature import signature_of
from ray_sched.web import recent_calls
from ray_sched.web.live import Live, Window, percentile
from ray_sched.web.openapi import describe, signature_in

EXECUTOR = "executor-127.0.0.1-0"


def test_times_are_of_the_last_minute() -> None:
    window = Window()
    window.add_time(30.0, 500.0, 1.0)
    for second in range(100, 160):
        window.add_time(second + 0.5, second - 99.0, 2.0)
    rates = window.rates(160.0, since=155.0)
    assert (rates["mean_ms"], rates["p50_ms"], rates["p99_ms"]) == (30.5, 30.0, 60.0)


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
        self.counts: dict[str, dict[str, int]] = {}
        self.now, self.refused = 1000.0, 2
        self.live = Live(self, lambda names: {})

    def end(self, name: str, state: str = "done", run_s: float = 0.005, items: int = 1) -> None:
        """End a call, or a block of a map, just before the next report."""
        at = self.now + 0.9
        self.calls.append(CallReport("1", name, state, at - run_s, ended_at=at, items=items))
        if state != "cancelled":
            self.runs.add("1", name, "", at, run_s, ("no" * (state == "failed"), ""))
            self.runs.skip(items - 1)
            self.counts.setdefault(name, {"done": 0, "waiting": 0, "failed": 0})[state] += items

    def figures(self, after_s: float = 1.0) -> dict[str, Any]:
        """Return the rates in the next report: of "all" calls, and of each function and DAG."""
        self.now += after_s
        with mock.patch("ray_sched.web.live.time", time=lambda: self.now):
            report = self.live.report()
        return {each["name"]: each for each in report["functions"] + report["dags"]} | {
            "all": report["rates"]
        }

    def status_of_primary(self) -> dict[str, Any]:
        return {}

    def status(self) -> dict[str, Any]:
        dag = {"functions": ["first", "last"], "connections": [["first", "last"]]}
        return {
            EXECUTOR: {"address": "127.0.0.1:0", "pid": 7, "started_at": 0.0, "doing": []},
            "scheduler": {"functions": ["idle"], "dags": {"both": dag}},
            "ingress": {
                "pid": 8,
                "executors": [],
                "counts": {"refused_NO_RESOURCES": self.refused},
                "calls_by_function": copy.deepcopy(self.counts),
            },
        }

    def recent_calls(self, most: int) -> list[CallReport]:
        return self.calls

    def ended_calls(self, after: int) -> tuple[int, list[CallReport]]:
        numbers = [0, *itertools.accumulate(call.items for call in self.calls)]
        return numbers[-1], self.calls[numbers.index(after) :][-100:]

    def runs_after(self, numbers: dict[str, int], most: int) -> dict[str, Any]:
        return {EXECUTOR: self.runs.after(numbers[EXECUTOR], most)}


@pytest.mark.parametrize(("calls", "period_s"), [(35, 1.0), (1200, 1.2)])
def test_rates_follow_the_load_within_seconds(calls: int, period_s: float) -> None:
    view = View()
    view.figures()
    for load in calls, 0:
        for _ in range(5):
            for _ in range(load):
                view.end("f")
            shown = view.figures(period_s)
        for name in "all", "f":
            assert (shown[name]["calls_per_s"], shown[name]["p50_ms"]) == (load / period_s, 5)
        assert shown["idle"]["calls_per_s"] == shown["both"]["calls_per_s"] == 0


def test_the_items_of_a_map_do_not_count_for_other_calls() -> None:
    view = View()
    view.figures()
    view.end("mapped", items=1000)
    view.end("rare", "failed")
    view.end("rare", "cancelled")
    view.refused += 5
    shown = {name: (each["calls_per_s"], each["errors_per_s"]) for name, each in view.figures().items()}
    assert (shown["mapped"], shown["rare"], shown["all"]) == ((200, 0), (0.2, 0.2), (200.4, 1.2))


def test_a_run_counts_that_began_long_before_the_page_was_opened() -> None:
    view = View()
    view.end("f", run_s=600)
    shown = view.figures()["f"]
    assert (shown["calls_per_s"], shown["p50_ms"]) == (0.2, 600_000)


def test_the_run_time_of_a_call_has_no_pauses_and_counts_parallel_steps_once() -> None:
    view: Any = View()
    for ended_at in 11.0, 11.5, 31.0:
        view.runs.add("1", "f", "", ended_at, 1.0, ("", ""))
    view.calls = [CallReport("1", "f", "done", 9.0, 10.0, 31.0, 2)]
    assert recent_calls.latest(view, "", "", 1)[0]["ran_ms"] == 2500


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
