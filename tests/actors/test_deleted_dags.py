"""A deleted DAG keeps its pins and its name until its accepted calls have ended."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.cluster.group import PARTS
from ray_sched.serialization.values import dumps
from tests.actors import in_process
from tests.actors.neighbours import Neighbours
from tests.waiting import WAIT_S, eventually


@pytest.fixture
def neighbours(tmp_path: Path) -> Iterator[Neighbours]:
    with ExitStack() as stack:
        yield Neighbours(stack, tmp_path)
        (tmp_path / "gate").touch()


def draining(neighbours: Neighbours) -> Any:
    return neighbours.actors[names.SCHEDULER]._dags.draining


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

    neighbours.our_executor()
    client, actors = neighbours.client, neighbours.actors
    client.register((Counter, ()), "counter")
    client.register_dag("count", ["counter"])
    futures = [client.call_dag("count") for _ in range(20)]
    client.delete_dag("count")
    assert isinstance(client.call_dag("count").exception(WAIT_S), ray_sched.NoSuchDagError)

    actors[names.SCHEDULER].stop()
    scheduler = in_process._start(PARTS[names.SCHEDULER], neighbours.config, names.SCHEDULER)
    actors[names.SCHEDULER] = scheduler
    assert scheduler.ready()["dags"] == 0
    scheduler._dags.reconcile()
    actors[names.INGRESS].learn(scheduler.whole_update())
    assert isinstance(client.call_dag("count").exception(WAIT_S), ray_sched.NoSuchDagError)

    (tmp_path / "gate").touch()
    assert sorted(future.result(WAIT_S) for future in futures) == [*range(1, 21)]
    eventually(lambda: not actors[names.POLICY].locations(), "no pin is left")


def test_a_new_dag_of_that_name_answers_only_its_own_calls(
    neighbours: Neighbours, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def when_open(value: Any) -> Any:
        while not (tmp_path / "gate").exists():
            time.sleep(0.01)
        return value

    for tid in range(2):
        neighbours.our_executor(tid)
    client = neighbours.client
    wait = client.function(when_open)

    def register_new() -> None:
        client.dag(lambda x, y: wait(("new", x, y)), name="d")

    client.dag(lambda x: wait(("old", x)), name="d")
    futures = [client.call_dag("d", [number]) for number in range(5)]
    client.delete_dag("d")
    with monkeypatch.context() as patch, pytest.raises(ray_sched.DagExistsError, match="unfinished calls"):
        patch.setattr(draining(neighbours), "_name_timeout_s", 0)
        register_new()
    with ThreadPoolExecutor() as threads:
        registered = threads.submit(register_new)
        (tmp_path / "gate").touch()
        registered.result(WAIT_S)
    assert client.call_dag("d", [1, 2]).result(WAIT_S) == ("new", 1, 2)
    assert [future.result(WAIT_S) for future in futures] == [("old", number) for number in range(5)]


@pytest.mark.parametrize("has_result", [True, False])
def test_an_original_executor_is_unpinned_after_its_results(neighbours: Neighbours, has_result: bool) -> None:
    executor, client = neighbours.original_executor(), neighbours.client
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
