"""A whole group on a real Ray cluster, with a client and the Scheduler's actor handle."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack
from multiprocessing.managers import BaseManager
from typing import Any

import pytest

import ray_sched
from ray_sched import local
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from tests.addresses import module_addresses
from tests.local_cluster import local_cluster
from tests.waiting import WAIT_S
from tests.without_extras import extras_hidden

GROUP_IP, OTHER_SITE_IP = module_addresses(__name__, 2)
OTHER_ORIGIN = f"http://{OTHER_SITE_IP}:8300"
CONFIG = Config(host=GROUP_IP, start_timeout_s=240.0).replace(
    # scikit-learn takes long to import on a busy machine.
    **{"executor.count": 3, "executor.load_timeout_s": 60.0, "web.token": "secret"},
    **{"scheduler.executor_timeout_s": 90.0},  # so does a restart
    **{"web.origins": (OTHER_ORIGIN,)},
)

HOST = os.environ.get("ONE_PORT", CONFIG.host)
"""What clients connect to. `test_one_port.py` runs tests where only one port can be reached."""
IS_LOCAL = bool(os.environ.get("LOCAL_GROUP"))
"""`make test-threads` runs the tests of calls, DAGs and jobs on a local group, too."""
NEED_PROCESSES = {
    "test_as_many_calls_as_executors_run_side_by_side": "it counts process ids",
    "test_a_time_limit_stops_even_a_function_that_catches_everything": "its thread keeps an executor",
    "test_map_with_retries_is_complete_even_if_executors_die": "a function ends its process",
    "test_a_crash_fails_only_the_call_that_ran": "a function ends its process",
    "test_an_executor_dies_while_it_streams": "a function ends its process",
    "test_unread_large_items_survive_their_executor": "a function ends its process",
    "test_a_call_that_ends_its_executor_costs_itself_alone": "a function ends its process",
}
"""The exceptions, with their reasons."""


@pytest.fixture(autouse=IS_LOCAL)
def unless_it_needs_processes(request: pytest.FixtureRequest) -> None:
    if reason := NEED_PROCESSES.get(request.node.originalname):
        pytest.skip(reason)


@pytest.fixture(scope="package")
def cluster() -> Iterator[str]:
    with ExitStack() as stack:
        with extras_hidden():
            address = stack.enter_context(local_cluster())
        yield address


@pytest.fixture(scope="package")
def group(request: pytest.FixtureRequest) -> Iterator[Group]:
    if CONFIG.host != HOST:
        BaseManager.register("group")
        manager: Any = BaseManager(os.environ["ONE_PORT_GROUP"], os.environ["ONE_PORT_KEY"].encode())
        manager.connect()
        yield manager.group()
        return
    if IS_LOCAL:
        with local.start(CONFIG) as in_process:
            yield in_process
        return
    request.getfixturevalue("cluster")
    started = Group.start(CONFIG)
    yield started
    started.stop(WAIT_S)


@pytest.fixture
def scheduler(group: Group) -> Any:
    """The Scheduler's actor handle."""
    return ray_sched.get_scheduler(group.name)


@pytest.fixture(scope="package")
def client(group: Group) -> Iterator[Client]:
    client = ray_sched.connect(HOST)
    yield client
    client.close()  # without waiting for calls that tests have left
