"""Calls for executors that do not report their load. Most rules for them are in `tests/scenarios`."""

from __future__ import annotations

import uuid

import pytest

from ray_sched.config import PolicyConfig
from ray_sched.core.placement.executor import Status
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.tables import Scheduler
from tests.dags import dag
from tests.original import LIMITS

NOW, UNIX = 10.0, 1_600_000_000.25
ONE_SHOT = cb.FunctionCall(name="f", response_key="key")
DAG_CALL = cb.DagCall(name="d")


class Setting(Scheduler):
    """Its only DAG is d."""

    def __init__(self, functions: str = "f", local: bool = True, **policy: object) -> None:
        config = PolicyConfig(name="random", **{**LIMITS, **policy})  # type: ignore[arg-type]
        super().__init__(dag("d", functions), policy=config, local=local)

    def call(self, is_dag: bool) -> set[int]:
        """Return the executors that get a message; none if the call waits."""
        if is_dag:
            _, sends = self.dispatcher.place_dag(DAG_CALL, NOW, UNIX)
        else:
            _, sends = self.dispatcher.place(ONE_SHOT, NOW)
        return {executor.tid for executor, _, _ in sends}


def test_new_ids_are_random_uuids() -> None:
    dispatcher = Setting().dispatcher
    ids = {dispatcher.new_id() for _ in range(1000)}
    assert len(ids) == 1000
    assert {uuid.UUID(id).version for id in ids} == {4}


@pytest.mark.parametrize("known", [Status("10.0.0.1", 1, ("g",)), Status("10.0.0.1", 1, kind="gpu"), None])
def test_a_one_shot_call_is_refused_if_no_executor_could_ever_run_it(known: Status | None) -> None:
    s = Setting(local=False)
    if known is not None:
        s.table.on_status(known, 0.0)
    with pytest.raises(NoResourcesError, match="no executor is known that could run 'f'"):
        s.call(is_dag=False)


def test_a_call_without_a_name_is_refused() -> None:
    with pytest.raises(BadMessageError):
        Setting().dispatcher.place(cb.FunctionCall(), NOW)


def test_a_call_whose_messages_would_fill_the_memory_is_refused() -> None:
    names = [f"f{number}" for number in range(200)]
    s = Setting("->".join(names))
    s.executor(0, *names)
    call = cb.DagCall(name="d")
    call.function_args["f0"].values.add(body=bytes(6 * 2**20))
    with pytest.raises(BadMessageError, match="too large"):
        s.dispatcher.place_dag(call, NOW, UNIX)


@pytest.mark.parametrize("is_dag", [False, True])
def test_calls_are_refused_if_all_executors_are_overloaded(is_dag: bool) -> None:
    s = Setting(max_recent_calls=3)
    for _ in range(4):
        s.executor(0, "f")
        assert s.call(is_dag) == {0}
    s.executor(0, "f")
    with pytest.raises(NoResourcesError, match="no executor can take" if is_dag else "overloaded"):
        s.call(is_dag)


@pytest.mark.parametrize("overload", ["refuse", "keep-last"])
def test_a_blocked_executor_gets_no_calls_even_if_some_go_to_overloaded_ones(overload: str) -> None:
    s = Setting(random_threshold=1.0, overload=overload)

    def report() -> None:
        s.executor(0, "f")
        s.executor(1, "f", utilization=0.9)

    report()
    s.executor(2, "f")
    s.table.suspect(("10.0.0.1", 2), full=True)
    for _ in range(50):
        assert s.call(is_dag=True) | s.call(is_dag=False) <= {0, 1}
        report()
    s.table.suspect(("10.0.0.1", 0), full=True)
    if overload == "keep-last":
        for _ in range(50):
            assert s.call(is_dag=True) == {1}
    s.table.suspect(("10.0.0.1", 1), full=True)
    with pytest.raises(NoResourcesError):
        s.call(is_dag=True)
    assert s.call(is_dag=False) == set()
