"""A group in one process, through the client and through the actor handle. Real processes: `tests/system`."""

from __future__ import annotations

import json
import os
import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest
import ray
from click.testing import CliRunner

import ray_sched
import ray_sched.local
from ray_sched.cli.main import main
from ray_sched.client.client import Client
from ray_sched.cluster import local_mode, names
from ray_sched.cluster.group import Group
from tests.addresses import module_address
from tests.local_mode.conftest import BASE, STOP_S
from tests.waiting import WAIT_S, eventually

NEIGHBOUR = module_address(__name__)


@pytest.fixture
def scheduler(group: Group) -> Any:
    if not local_mode.exists():
        pytest.skip("the actor handle needs Ray's own local mode")
    return ray_sched.get_scheduler(group.name)


@pytest.fixture(scope="module")
def client(group: Group) -> Iterator[Client]:
    with ray_sched.connect(group.name) as client:
        yield client


def get(ref: Any) -> Any:
    return ray.get(ref, timeout=WAIT_S)


def test_all_actors_are_in_this_process(group: Group) -> None:
    pids = {answer["pid"] for answer in group.status(timeout_s=WAIT_S).values() if "pid" in answer}
    assert pids == {os.getpid()}


def test_the_web_server_and_the_commands_work(group: ray_sched.local.LocalGroup, client: Client) -> None:
    job = client.function(abs, name="absolute").enqueue(-1)
    url = group.url.replace("?", "functions/absolute?")
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, b"[-2]", WAIT_S) as reply:
        assert json.load(reply) == 2
    assert job.result(WAIT_S) == 1
    for command in ["status"], ["jobs"], ["why", job.id]:
        done = CliRunner().invoke(main, [*command, "--host", group.host])
        assert done.exit_code == 0 and "absolute" in done.output, done.output
    assert "a local group has no log files" in CliRunner().invoke(main, ["logs", "--host", group.host]).output


def test_a_function_with_setup_runs_it_before_its_first_call_on_an_executor(client: Client) -> None:
    loads: list[int] = []
    for name in None, "with_setup":
        counted = client.function(lambda: len(loads), name=name, setup=lambda: loads.append(1))
        assert [counted().result(WAIT_S) for _ in range(5)] == [1] * 5


def test_functions_return_values_and_errors(scheduler: Any, client: Client) -> None:
    get(scheduler.register.remote(lambda _, x: x + 1, "incr"))
    assert client.function("incr")(41).get(timeout_s=WAIT_S) == 42
    inverse = client.register(lambda _, x: 1 / x, "inverse")
    assert get(scheduler.call.remote("inverse", 4)) == 0.25
    with pytest.raises(ray_sched.ExecutionError, match="division"):
        inverse(0).get(timeout_s=WAIT_S)
    with pytest.raises(ray_sched.ExecutionError, match="division"):
        get(scheduler.call.remote("inverse", 0))


def test_the_handle_takes_keywords_options_and_object_refs(scheduler: Any) -> None:
    get(scheduler.register.remote(lambda _, *, of: sum(of), "total"))
    assert get(scheduler.call.options(retries=1).remote("total", of=[ray.put(1), 2])) == 3
    with pytest.raises(TypeError, match="not iterable"):
        get(scheduler.call.remote("total", of=None))


def test_a_dag_is_created_called_and_deleted(group: Group, scheduler: Any, client: Client) -> None:
    def pins() -> list[str]:
        executors = group.status(timeout_s=WAIT_S)["policy"]["executors"]
        return sorted(pin for executor in executors for pin in executor["pinned_for"])

    client.register(lambda _, x: x + 1, "incr")
    client.register(lambda _, x: x * x, "square")
    get(scheduler.register_dag.remote("pipeline", ["incr", "square"], [("incr", "square")]))
    assert pins() == ["pipeline/incr", "pipeline/square"]
    with pytest.raises(ray_sched.DagExistsError):
        client.register_dag("pipeline", ["incr"])
    assert get(scheduler.call_dag.remote("pipeline", {"incr": [1]})) == 4
    assert client.call_dag("pipeline", {"incr": [2]}).get(timeout_s=WAIT_S) == 9

    client.delete_dag("pipeline")
    with pytest.raises(ray_sched.NoSuchDagError):
        get(scheduler.call_dag.remote("pipeline", {"incr": [1]}))
    eventually(lambda: pins() == [], "the deletion releases the pins")


def test_a_second_group_learns_dags_and_deletions_from_the_first(group: Group, client: Client) -> None:
    second = ray_sched.local.start(
        BASE.replace(host=NEIGHBOUR, **{"executor.count": 0, "kvs.host": group.name})
    )
    try:
        client.register(lambda _, x: x + 1, "incr")
        client.register_dag("shared", ["incr"])

        def dags() -> dict[str, Any]:
            found: dict[str, Any] = second.status(timeout_s=WAIT_S)["scheduler"]["dags"]
            return found

        eventually(lambda: "shared" in dags(), "the second group learns the DAG")
        client.delete_dag("shared")
        eventually(lambda: "shared" not in dags(), "the second group forgets the DAG")
        gossip = second.status(WAIT_S)[names.GOSSIP]
        assert gossip["peers"] == [group.name]
    finally:
        ray_sched.local.stop(second, STOP_S)
