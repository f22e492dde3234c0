"""The start and the stop of groups in Ray's local mode, and the error of versions that have none."""

from __future__ import annotations

import logging
import socket
import threading
import time
from pathlib import Path

import pytest

import ray_sched
import ray_sched.local
from ray_sched.cluster import local_mode, names
from ray_sched.cluster.group import Group
from tests.addresses import module_address
from tests.local_mode.conftest import BASE, STOP_S

pytestmark = pytest.mark.cluster

HOST = module_address(__name__)
CONFIG = BASE.replace(host=HOST, **{"executor.count": 1})

has_local_mode = pytest.mark.skipif(not local_mode.exists(), reason="this version of Ray has no local mode")


@pytest.mark.skipif(local_mode.exists(), reason="this version of Ray has local mode")
def test_a_later_ray_says_which_version_has_local_mode() -> None:
    with pytest.raises(
        ray_sched.NoLocalModeError, match=r"no local mode; the last version that has it is 2\.53"
    ):
        ray_sched.local.start(CONFIG)


@has_local_mode
def test_a_stopped_group_leaves_nothing(group: Group) -> None:
    own = logging.getLogger("ray_sched")
    before = (list(own.handlers), own.level, own.propagate)
    started = ray_sched.local.start(CONFIG)
    assert HOST in names.roles_by_group()
    assert (own.handlers, own.level, own.propagate) == before
    ray_sched.local.stop(started, STOP_S)
    assert HOST not in names.roles_by_group()
    socket.create_server((HOST, 5000)).close()
    assert not [thread.name for thread in threading.enumerate() if HOST in thread.name]


@has_local_mode
def test_a_second_group_of_the_name_is_refused(group: Group) -> None:
    with pytest.raises(ray_sched.AlreadyRunningError, match="is already running in this Ray cluster"):
        ray_sched.local.start(BASE.replace(host=group.name))


@has_local_mode
def test_a_failed_start_raises_the_actors_own_error_and_leaves_other_groups_alone(
    group: Group, tmp_path: Path
) -> None:
    file = tmp_path / "store"
    file.write_bytes(b"this is no database" * 100)
    with pytest.raises(ray_sched.KvsError, match=str(file)):
        ray_sched.local.start(CONFIG.replace(**{"kvs.path": str(file)}))
    with socket.create_server((HOST, 5000)), pytest.raises(ray_sched.PortTakenError, match="5000"):
        ray_sched.local.start(CONFIG)
    assert HOST not in names.roles_by_group()
    assert group.status(timeout_s=STOP_S)["ingress"]["waiting_calls"] == 0


@has_local_mode
def test_a_function_that_never_loads_ends_its_executor_but_not_this_process(
    group: Group, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"

    class Stuck:
        def __init__(self, library: object) -> None:
            while not gate.exists():
                time.sleep(0.01)

        def run(self, library: object) -> int:
            return 1

    started = ray_sched.local.start(CONFIG.replace(**{"executor.load_timeout_s": 0.2}))
    try:
        with ray_sched.connect(HOST) as client:
            client.register((Stuck, ()), "stuck")
            with pytest.raises(ray_sched.NoResourcesError):
                client.register_dag("never", ["stuck"])
        assert started.status(timeout_s=STOP_S)["ingress"]["waiting_calls"] == 0
    finally:
        gate.touch()
        ray_sched.local.stop(started, STOP_S)
