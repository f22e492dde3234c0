"""Fixtures for all tests, and how the tests are divided among several processes (`pytest -n 3`)."""

from __future__ import annotations

import gc
import logging
import os
import signal
from collections.abc import Generator, Iterator
from pathlib import PurePosixPath
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from ray_sched.cluster.ray_environment import OWN_CLUSTER
from tests.without_extras import extras_hidden

os.environ.update(OWN_CLUSTER)  # before a test imports Ray

# A shell ignores SIGINT in a background job. Programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Hypothesis must not fail a test because the machine is busy.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")

BY_FILE = ("actors", "cli", "client", "cluster", "faults", "guarantees", "ingress", "nodes", "observe")
"""Folders whose files can run at the same time, since they share neither a cluster nor an address."""
FIRST = (
    # The longest, so that none of them runs alone at the end.
    "tests/system",
    "tests/programs",
    "tests/apps",
    "tests/guarantees/test_results.py",
    "tests/guarantees/test_machines.py",
    "tests/guarantees/test_processes.py",
    "tests/nodes/test_elastic.py",
    "tests/cli/test_cli.py",
    "tests/cluster/launch/test_own_group.py",
    "tests/nodes/test_placed.py",
    "tests/faults/test_kills.py",
    "tests/nodes/test_reservations.py",
    "tests/faults/test_neighbours.py",
    "tests/nodes/test_elastic_limits.py",
    "tests/cli/test_container.py",
    "tests/cluster/test_group.py",
    "tests/cluster/test_authentication.py",
    "tests/test_demo.py",
    "tests/test_notebook.py",
    "tests/kvs",
    "tests/executor",
    "tests/wire",
    "tests/ingress/test_floods.py",
    "tests/fuzz",
    "tests/sim",
    "tests/faults/test_simulated.py",
)


@pytest.fixture
def logging_kept() -> Iterator[None]:
    """Restores the logging of `ray_sched` after tests that configure it as an actor's process does."""
    own = logging.getLogger("ray_sched")
    before = own.handlers[:], own.level, own.propagate
    yield
    own.handlers[:], own.propagate = before[0], before[2]
    own.setLevel(before[1])


@pytest.fixture(scope="module")
def without_extras() -> Iterator[None]:
    with extras_hidden():
        yield


def part(nodeid: str) -> str:
    """Return the file or folder whose tests must run in one process: they share a cluster or addresses."""
    file = PurePosixPath(nodeid.partition("::")[0])
    by_file = file.parts[1] in BY_FILE
    return str(file if by_file else PurePosixPath(*file.parts[:2]))


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        # Linux divides the cores among sessions, and each actor has one. In a common session, all processes
        # of pytest together would get as much as one actor.
        os.setsid()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collecting makes many objects and little garbage. `gc.freeze` would hide them from Hypothesis."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if hasattr(config, "workerinput"):
        rank = {name: number for number, name in enumerate(FIRST)}
        items.sort(key=lambda item: rank.get(part(item.nodeid), len(rank)))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    from xdist.scheduler import LoadScopeScheduling

    class ByPart(LoadScopeScheduling):
        def _split_scope(self, nodeid: str) -> str:
            return part(nodeid)

    config.option.loadscopereorder = False
    return ByPart(config, log)
