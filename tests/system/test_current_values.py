"""A call reads the value that was stored last, and a future stands for its own call's result."""

from __future__ import annotations

import contextlib
import os
import random
import signal
from collections.abc import Callable
from typing import Any

import pytest

import ray_sched
from ray_sched import CloudburstReference
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SIZES = 0, 5_000, 100_000, 600_000
"""One for each way: cached in the process, not cached, cached in a file, and fetched in parts."""
STEPS = int(os.environ.get("STEPS", "400"))


def test_a_key_that_is_deleted_and_written_again_has_its_new_value(client: Client) -> None:
    first = client.function(lambda batch: batch[0])
    read = []
    for number in range(40):
        client.put("batch", [number, bytes(100_000)])
        read.append(first(CloudburstReference("batch")).result(WAIT_S))
        client.delete("batch")
    assert read == [*range(40)]


@pytest.mark.parametrize("options", [{}, {"detached": True}], ids=["call", "job"])
@pytest.mark.parametrize("size", [0, 1_000_000])
def test_futures_with_one_result_key_have_their_own_results(client: Client, size: int, options: Any) -> None:
    client.register(lambda _, x, size: [2 * x, bytes(size)], "own_double")
    with contextlib.suppress(ray_sched.DagExistsError):
        client.register_dag("own_dag", ["own_double"])
    first = client.function(lambda result: result[0])
    futures, consumers = [], []
    for x in 1, 2, 3:
        futures.append(client.call_dag("own_dag", {"own_double": [x, size]}, output_key="latest", **options))
        consumers.append(first(futures[-1]))
        assert futures[-1].done(WAIT_S)
    consumers += [first(future) for future in futures]
    assert [each.result(WAIT_S) for each in consumers] == [2, 4, 6] * 2
    assert [each.result(WAIT_S)[0] for each in futures] == [2, 4, 6]
    assert client.get("latest")[0] == first(futures[0].reference()).result(WAIT_S) == 6
    client.delete_dag("own_dag")


def readers_of(client: Client) -> dict[str, Callable[[str], Any]]:
    """Return each way to read the number in a value. Only the first two can read a missing key."""

    def get(key: str) -> Any:
        with contextlib.suppress(ray_sched.KeyMissingError):
            return client.get(key)[0]
        return None

    def library(key: str) -> Any:
        return (ray_sched.library().get(key) or [None])[0]

    first = client.function(lambda value: value[0]).options(retries=5)
    in_library = client.function(library).options(retries=5)
    return {
        "get": get,
        "library": lambda key: in_library(key).result(WAIT_S),
        "reference": lambda key: first(CloudburstReference(key)).result(WAIT_S),
        "copy=False": lambda key: first(CloudburstReference(key, copy=False)).result(WAIT_S),
        "job": lambda key: first.options(detached=True)(CloudburstReference(key)).result(WAIT_S),
        "DAG": lambda key: client.call_dag(
            "model_dag", {"model_first": [CloudburstReference(key)]}, retries=5
        ).result(WAIT_S),
    }


def restart(group: Group, role: str) -> None:
    pid = group.status()[role]["pid"]
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: group.status().get(role, {}).get("pid", pid) != pid, f"{role} has restarted")


@pytest.mark.nightly
def test_reads_equal_those_of_a_dictionary_while_the_store_and_executors_restart(
    group: Group, client: Client
) -> None:
    rng = random.Random(int(os.environ.get("SEED", "1")))
    client.register(lambda _, value: value[0], "model_first")
    client.register(lambda _, number: number, "model_same")
    client.register_dag("model_dag", ["model_first", "model_same"], [("model_first", "model_same")])
    model: dict[str, int] = {}
    with contextlib.closing(ray_sched.connect(CONFIG.host)) as other:
        clients = client, other
        readers = [[*readers_of(each).items()] for each in clients]
        for step in range(STEPS):
            if step % 400 == 150:
                restart(group, names.KVS)
            elif step % 400 == 300:
                os.kill(client.function(os.getpid).options(retries=5)().result(WAIT_S), signal.SIGKILL)
            key = f"model {rng.randrange(2)}"
            if rng.random() < 0.5:
                rng.choice(clients).delete(key)
                model.pop(key, None)
            if rng.random() < 0.8:
                rng.choice(clients).put(key, [step, bytes(rng.choice(SIZES))])
                model[key] = step
            for _ in range(2):
                way, read = rng.choice(rng.choice(readers)[: None if key in model else 2])
                assert read(key) == model.get(key), (step, way)
    client.delete_dag("model_dag")
