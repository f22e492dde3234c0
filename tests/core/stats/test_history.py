"""The history is bounded, and entries are found by any of their names."""

from __future__ import annotations

import pytest

from ray_sched.config import PolicyConfig
from ray_sched.core.stats.history import MAX_FOUND, Ring, serving
from ray_sched.errors import NoResourcesError
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.tables import Scheduler
from tests.dags import dag

POLICY = PolicyConfig(random_threshold=0.0, max_recent_calls=0)


def test_entries_are_found_by_name_and_the_oldest_are_dropped() -> None:
    ring = Ring(3)
    assert ring.since() is None
    for number in range(5):
        ring.note(float(number), ("all", f"n{number}"), "number {}", number)
    assert ring.since() == 2.0
    assert ring.about("n3") == [(3.0, "number 3")]
    assert ring.about("n1") == []
    assert [what for _, what in ring.about("all")] == ["number 2", "number 3", "number 4"]


def test_an_answer_has_only_the_latest_entries() -> None:
    ring = Ring(10 * MAX_FOUND)
    for number in range(5 * MAX_FOUND):
        ring.note(float(number), ("x",), "{}", number)
    assert len(ring.about("x")) == MAX_FOUND
    assert ring.about("x")[-1] == (5 * MAX_FOUND - 1, str(5 * MAX_FOUND - 1))


def test_entries_are_found_by_the_id_of_their_request() -> None:
    ring = Ring(10)
    with serving("r1"):
        ring.note(1.0, ("dag",), "DAG {} is created", "dag")
        with serving(""):
            ring.note(2.0, ("other",), "no request")
    ring.note(3.0, ("dag",), "DAG {} is deleted", "dag")
    assert ring.about("r1") == [(1.0, "DAG dag is created (request r1)")]
    assert ring.about("dag") == [(1.0, "DAG dag is created (request r1)"), (3.0, "DAG dag is deleted")]
    assert ring.about("other") == [(2.0, "no request")]


class Traced(Scheduler):
    """Its only DAG is `line`."""

    def __init__(self, remembered: int = 100) -> None:
        super().__init__(dag("line", "first->second"), policy=POLICY, remembered=remembered)

    def about(self, name: str) -> list[str]:
        return [what for _, what in self.dispatcher.decisions.about(name, "locality", self.table)]


def test_a_dag_call_is_found_by_id_key_function_dag_and_executor() -> None:
    traced = Traced()
    for tid, function in enumerate(("first", "second", "second")):
        traced.executor(tid, function)
    traced.table.suspect(("10.0.0.1", 2))
    traced.dispatcher.place_dag(cb.DagCall(name="line", output_key="out"), 5.0, 100.0, "id-1")
    lines = [
        "call id-1 of line came, result to key out",
        "first: policy locality picked 10.0.0.1:0 of 1 available and 0 overloaded candidates",
        "second: policy locality picked 10.0.0.1:1 of 1 available and 1 overloaded candidates",
    ]
    for name in ("id-1", "out", "line", "second", "10.0.0.1:1"):
        assert traced.about(name) == lines
    assert traced.about("10.0.0.1:2") == []
    traced.table.remove(("10.0.0.1", 1))
    assert "10.0.0.1:1, which is gone by now, of" in traced.about("id-1")[2]


def test_a_refusal_names_the_function_that_found_no_executor() -> None:
    traced = Traced()
    traced.executor(0, "first")
    with pytest.raises(NoResourcesError):
        traced.dispatcher.place_dag(cb.DagCall(name="line"), 5.0, 100.0, "id-2")
    assert traced.about("line")[2:] == [
        "second: policy locality picked none of 0 available and 0 overloaded candidates",
        "refused: no executor can take 'second' of DAG 'line' now: try again",
    ]


def test_a_call_is_found_by_its_id_and_by_the_key_of_its_result() -> None:
    traced = Traced()
    traced.executor(0)
    traced.dispatcher.place(cb.FunctionCall(name="f", id="id", response_key="key"), 5.0)
    assert traced.about("id")[0] == traced.about("key")[0] == "call id of f came, result to key key"


def test_only_the_last_decisions_are_kept() -> None:
    traced = Traced(remembered=2)
    for number in range(3):
        traced.executor(0)
        traced.dispatcher.place(cb.FunctionCall(name="f", response_key=f"id-{number}"), float(number))
    assert traced.about("id-0") == []
    assert traced.about("id-1")[0] == "call id-1 of f came"
    assert traced.dispatcher.decisions.since() == 1.0
