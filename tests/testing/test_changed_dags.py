"""A named DAG is replaced or deleted while clients use it."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import ray_sched
from ray_sched import Client
from ray_sched.testing import local_group
from tests.waiting import WAIT_S, eventually


@pytest.fixture
def client() -> Iterator[Client]:
    with local_group({"executor.count": 1}) as group:
        yield group.client


@pytest.mark.parametrize("functions", [["new"], ["new", "other"]], ids=["chain", "steps"])
@pytest.mark.parametrize("lock", [None, "held"], ids=["queued", "locked"])
@pytest.mark.slow
def test_a_waiting_call_does_not_run_without_its_arguments(
    client: Client, tmp_path: Path, functions: list[str], lock: str | None
) -> None:
    def occupy() -> None:
        (tmp_path / "started").touch()
        eventually((tmp_path / "done").exists)

    for name in "old", "new", "other":
        client.function(lambda x="default": x, name=name)
    client.register_dag("pins", functions)
    client.register_dag("changed", ["old"])
    client.function(occupy).options(lock=lock)()
    eventually((tmp_path / "started").exists)
    with_value = [client.call_dag("changed", {"old": [5]}, lock=lock) for _ in range(3)]
    without = client.call_dag("changed", {"old": []}, lock=lock)
    assert client.call_dag("unknown").exception(WAIT_S), "so the earlier calls are accepted"
    client.register_dag("changed", functions, replace=True)
    (tmp_path / "done").touch()
    for future in with_value:
        with pytest.raises(ray_sched.RaySchedError, match="has no function 'old'"):
            future.result(WAIT_S)
    assert without.result(WAIT_S) == "default"


def test_several_threads_register_one_name_at_once(client: Client) -> None:
    absolute = client.function(abs)
    with ThreadPoolExecutor(4) as threads:
        dags = threads.map(lambda _: client.dag(lambda x: absolute(absolute(x)), name="same"), range(4))
        assert [dag(-1).result(WAIT_S) for dag in dags] == [1] * 4


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_only_a_new_registration_brings_a_deleted_dag_back(client: Client) -> None:
    absolute = client.function(abs)
    dag = client.dag(lambda x: absolute(absolute(x)), name="deleted")
    client.delete_dag("deleted")
    for call in dag, dag.enqueue, lambda x: client.call_dag("deleted", [x]):
        with pytest.raises(ray_sched.NoSuchDagError):
            call(-1).result(WAIT_S)
    client.dag(dag, name="deleted")
    assert dag(-1).result(WAIT_S) == 1
