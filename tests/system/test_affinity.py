"""The option `affinity`, in each way to make a call."""

from __future__ import annotations

import os
from typing import Any

import httpx
import pytest
import ray

from ray_sched.client.client import Client
from ray_sched.runtime import nesting
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.filterwarnings("ignore:this group loses its jobs"),
]


@pytest.fixture(scope="module")
def where(client: Client) -> Any:
    """A function that returns its call's affinity value and its process."""

    def where(*inputs: object) -> list[object]:
        call = nesting.current()
        assert call is not None
        return [call.requests[0].header.options.affinity, os.getpid()]

    return client.function(where, name="affinity_where")


@pytest.mark.parametrize("way", ["call", "submit", "map", "job", "http", "handle"])
def test_calls_return_to_the_executor_of_their_value(
    client: Client, scheduler: Any, where: Any, way: str
) -> None:
    url = f"http://{CONFIG.host}:{CONFIG.web.port}/functions/{where.name}?token={CONFIG.web.token}"
    ways: dict[str, Any] = {
        "call": lambda value: where.options(affinity=value)().result(),
        "submit": lambda value: client.submit(where.options(affinity=value)).result(),
        "map": lambda value: next(iter(client.map(where.options(affinity=value), [1]))),
        "job": lambda value: where.options(affinity=value).enqueue().result(),
        "http": lambda value: httpx.post(f"{url}&affinity={value}", timeout=WAIT_S).json(),
        "handle": lambda value: ray.get(scheduler.call.options(affinity=value).remote(where.name)),
    }
    pids: dict[str, int] = {}

    def has_spread() -> bool:
        value, pid = ways[way](f"{way}-{len(pids)}")
        pids[value] = pid
        return len({*pids.values()}) > 1

    eventually(has_spread, "new values use several executors")
    assert "" not in pids
    for value in [*pids] * 3:
        assert ways[way](value) == [value, pids[value]]


def test_the_functions_of_a_dag_get_its_value(client: Client, where: Any) -> None:
    pair = client.function(lambda a, b: (a[0], b[0]))
    dag = client.dag(lambda x: pair(where(x), where(x, x)))
    assert dag.options(affinity="of-dag")(1).result() == ("of-dag", "of-dag")


def test_a_duplicate_may_have_another_value(where: Any) -> None:
    once = where.options(key="affinity-once")
    assert once.options(affinity="first")().result() == once.options(affinity="second")().result()
