"""The options `num_cpus` and `memory` on real executors, of which the group has three."""

from __future__ import annotations

import os
import subprocess
from typing import Any

import httpx
import pytest
import ray

from ray_sched import DagFunction, InvalidArgumentError, NoResourcesError
from ray_sched.client.client import Client
from ray_sched.runtime import nesting
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.filterwarnings("ignore:this group loses its jobs"),
]

SIZE: Any = {"num_cpus": 2, "memory": "10MB"}
STATED = [2, 10**7]


def post(name: str, query: str) -> httpx.Response:
    url = f"http://{CONFIG.host}:{CONFIG.web.port}/functions/{name}?token={CONFIG.web.token}&{query}"
    return httpx.post(url, timeout=WAIT_S)


def own_size(*inputs: object) -> list[float]:
    call = nesting.current()
    assert call is not None and call.requests[0].header.size is not None
    return [*call.requests[0].header.size]


def threads(*inputs: object) -> tuple[int, set[int], str]:
    """Return the process, the threads of its BLAS, and what a subprocess would use."""
    import numpy as np
    from threadpoolctl import threadpool_info

    assert np.ones(2) @ np.ones(2) == 2
    variable = subprocess.check_output(["sh", "-c", "echo $OMP_NUM_THREADS"], text=True).strip()
    return os.getpid(), {each["num_threads"] for each in threadpool_info()}, variable


@pytest.mark.parametrize("way", ["call", "submit", "map", "job", "http", "decorator", "handle"])
def test_each_way_to_call_takes_a_size(client: Client, scheduler: Any, way: str) -> None:
    plain = client.function(own_size, name="own_size")
    sized = plain.options(**SIZE)
    ways: dict[str, Any] = {
        "call": lambda: sized().result(),
        "submit": lambda: client.submit(sized).result(),
        "map": lambda: [*client.map(sized, range(5))][-1],
        "job": lambda: sized.enqueue().result(),
        "http": lambda: post(plain.name, "num_cpus=2&memory=10MB").json(),
        "decorator": lambda: client.function(own_size, **SIZE)().result(),
        "handle": lambda: ray.get(scheduler.call.options(**SIZE).remote(plain.name)),
    }
    assert ways[way]() == STATED


def test_functions_of_a_dag_have_sizes(client: Client) -> None:
    sized = client.function(own_size).options(**SIZE)

    @client.dag
    def traced(x: int) -> Any:
        return sized(client.function(abs)(x))

    assert traced(1).result() == STATED
    client.register(lambda library, x: own_size(), "sized_step")
    client.register_dag("sized_steps", [DagFunction("sized_step", num_cpus=2)], [])
    assert client.call_dag("sized_steps", {"sized_step": [1]}, memory="10MB").result() == STATED
    client.delete_dag("sized_steps")


def test_a_function_with_setup_gets_the_size_of_its_dag(client: Client) -> None:
    served = client.function(lambda x: own_size(), setup=dict)

    @client.dag
    def with_setup(x: int) -> Any:
        return served(x)

    assert with_setup.options(memory="10MB")(1).result() == [0, 10**7]


def test_a_call_gets_its_threads_and_later_calls_the_usual_number(client: Client) -> None:
    report = client.function(threads).options(affinity="threads")
    for _ in range(2):  # the first call may load the library
        pid, *during = report.options(num_cpus=2)().result()
        assert during == [{2}, "2"]
        after = next(each for each in iter(lambda: report().result(), None) if each[0] == pid)
        assert after[1:] == ({1}, "1")


def test_a_function_that_holds_the_node_can_wait_for_a_call_that_needs_it(client: Client) -> None:
    inner = client.function(threads).options(num_cpus=3)
    outer = client.function(lambda: (inner().result()[2], threads()[2])).options(num_cpus=2)
    assert [each.result(WAIT_S) for each in [outer(), outer()]] == [("3", "2")] * 2


def test_a_call_that_fits_no_node_names_the_largest_size(client: Client) -> None:
    for size in ({"num_cpus": 64}, {"memory": "900TB"}):
        with pytest.raises(NoResourcesError, match="the largest size that fits is num_cpus=3 with memory"):
            client.function(abs).options(**size)(1).result(WAIT_S)


def test_calls_that_share_an_executor_have_no_size(client: Client) -> None:
    async def waits(item: int = 0) -> None:
        pass

    with pytest.raises(InvalidArgumentError, match="cannot have threads"):
        client.function(abs).options(threads=2, num_cpus=1)
    with pytest.raises(InvalidArgumentError, match="async calls share their executor"):
        client.function(waits, memory="1MB")
    with pytest.raises(InvalidArgumentError, match="async calls share their executor"):
        client.function(waits).options(num_cpus=2)().result(WAIT_S)
    with pytest.raises(InvalidArgumentError, match="async calls share their executor"):
        list(client.map(client.function(waits).options(memory="1MB"), range(4), chunksize=2))


def test_a_parameter_with_the_name_of_an_option_stays_an_argument_over_http(client: Client) -> None:
    client.function(lambda memory: [memory, *own_size()], name="recalls")
    assert post("recalls", "memory=childhood&num_cpus=2").json() == ["childhood", 2, 0]
    client.function(own_size, name="own_size")
    assert post("own_size", "memory=childhood").status_code == 422
