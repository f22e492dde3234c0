"""A group that needs keys, in this process."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.cli import key_files
from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.addresses import module_addresses
from tests.security.bait import Bait

HOST, EXECUTORS, CLIENT = module_addresses(__name__, 3)
"""Each has an address of its own, and so the tests know whose port it is."""


@pytest.fixture
def bait(tmp_path_factory: pytest.TempPathFactory) -> Bait:
    return Bait(tmp_path_factory.mktemp("bait"))


@pytest.fixture(scope="package")
def keys_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The keys of a group, and of a client named alice."""
    folder = tmp_path_factory.mktemp("keys")
    key_files.new("alice", folder)
    return folder


@pytest.fixture(scope="package")
def actors(keys_folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Any]]:
    """The actors of the group. It has two executors, and logs everything."""
    config = Config(host=HOST).replace(
        **{
            "security.curve": str(keys_folder),
            "kvs.path": str(tmp_path_factory.mktemp("store") / "store.db"),
            "executor.runtime_dir": str(tmp_path_factory.mktemp("runtime")),
        }
    )
    with ExitStack() as stack:
        log = logging.getLogger("ray_sched")
        stack.callback(log.setLevel, log.level)
        log.setLevel(logging.DEBUG)
        actors = stack.enter_context(group(config))
        for tid in range(2):
            executor = ExecutorServer(config, tid, ip=EXECUTORS)
            executor.start()
            stack.callback(executor.stop)
        yield actors


@pytest.fixture
def alice(actors: dict[str, Any], keys_folder: Path) -> Iterator[ray_sched.Client]:
    # No client without keys may have had this address before: see docs/security.md.
    with ray_sched.connect(HOST, keys=keys_folder / "clients" / "alice", local_ip=CLIENT) as client:
        yield client
