"""A deleted DAG frees its name at once, and keeps its plan and pins until its calls have ended."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.serialization.values import dumps
from tests.actors.neighbours import Neighbours, restart_scheduler
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def neighbours(tmp_path: Path) -> Iterator[Neighbours]:
    with ExitStack() as stack:
        yield Neighbours(stack, tmp_path)
        (tmp_path / "gate").touch()


def draining(neighbours: Neighbours) -> Any:
    return neighbours.actors[names.SCHEDULER]._dags.draining


def increase(library: Any, x: int) -> int:
    return x + 1


def test_calls_keep_their_state_also_if_the_scheduler_restarts(
    neighbours: Neighbours, tmp_path: Path
) -> None:
    class Counter:
        count = 0

        def __init__(self, library: Any) -> None:
            pass

        def run(self, library: Any) -> int:
            while not (tmp_path / "gate").exists():
                time.sleep(0.01)
            self.count += 1
            return self.count

    neighbours.native_executor()
    client, actors = neighbours.client, neighbours.actors
    client.register((Counter, ()), "counter")
    client.register_dag("count", ["counter"])
    futures = [client.call_dag("count") for _ in range(20)]
    client.delete_dag("count")
    assert isinstance(client.call_dag("count").exception(WAIT_S), ray_sched.NoSuchDagError)

    assert restart_scheduler(neighbours)["dags"] == 0
    assert isinstance(client.call_dag("count").exception(WAIT_S), ray_sched.NoSuchDagError)

    (tmp_path / "gate").touch()
    assert sorted(future.result(WAIT_S) for future in futures) == [*range(1, 21)]
    eventually(lambda: not actors[names.POLICY].locations(), "no pin is left")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_dag_of_that_name_answers_only_its_own_calls(
    neighbours: Neighbours, tmp_path: Path, restarts: bool
) -> None:
    def when_open(value: Any) -> Any:
        while not (tmp_path / "gate").exists():
            time.sleep(0.01)
        return value

    for tid in range(2):
        neighbours.native_executor(tid)
    client = neighbours.client
    wait = client.function(when_open)
    client.dag(lambda x: wait(("old", x)), name="d")
    old = [client.call_dag("d", [number]) for number in range(5)]
    client.delete_dag("d")
    client.dag(lambda x, y: wait(("new", x, y)), name="d")
    new = client.call_dag("d", [1, 2])
    if restarts:
        restart_scheduler(neighbours)
    assert not any(future.done() for future in old)
    (tmp_path / "gate").touch()
    assert new.result(WAIT_S) == client.call_dag("d", [1, 2]).result(WAIT_S) == ("new", 1, 2)
    assert [future.result(WAIT_S) for future in old] == [("old", number) for number in range(5)]


def test_a_new_dag_shares_the_only_cloudburst_executor_that_never_stores_a_result(
    neighbours: Neighbours,
) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    draining(neighbours)._result_timeout_s = 10 * WAIT_S
    for calls in 1, 2, 3:
        client.register(increase, "f")
        client.register_dag("d", ["f"])
        client.call_dag("d")
        executor.wait_for("schedule", calls)
        client.delete_dag("d")
    assert (len(executor.received("pin")), executor.received("unpin")) == (1, [])


def test_new_calls_avoid_the_cloudburst_executor_that_has_the_old_code(neighbours: Neighbours) -> None:
    old, client = neighbours.cloudburst_executor(0), neighbours.client
    draining(neighbours)._result_timeout_s = 10 * WAIT_S
    client.register(increase, "f")
    client.register_dag("d", ["f"])
    client.call_dag("d")
    [schedule] = old.wait_for("schedule")
    new = neighbours.cloudburst_executor(1)
    client.register(lambda library, x: x + 2, "f")
    client.delete_dag("d")
    client.register_dag("d", ["f"])
    for _ in range(20):
        client.call_dag("d")
    new.wait_for("schedule", 20)
    assert old.received("unpin") == []
    client._kvs.put_bytes(schedule.id, dumps(1))
    old.wait_for("unpin")
    assert new.received("unpin") == []


@pytest.mark.parametrize("has_result", [True, False])
def test_a_cloudburst_executor_is_unpinned_after_its_results(
    neighbours: Neighbours, has_result: bool
) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    client.register(lambda library: 1, "f")
    client.register_dag("d", ["f"])
    future = client.call_dag("d")
    client.delete_dag("d")
    [schedule] = executor.wait_for("schedule")
    assert neighbours.actors[names.POLICY].locations() and not executor.received("unpin")
    if has_result:
        draining(neighbours)._result_timeout_s = 10 * WAIT_S
        client._kvs.put_bytes(schedule.id, dumps(1))
        assert future.result(WAIT_S) == 1
    else:
        draining(neighbours)._result_timeout_s = 0
    executor.wait_for("unpin")
