"""The start and the stop of local groups."""

from __future__ import annotations

import logging
import socket
import threading
import time
from pathlib import Path

import pytest

import ray_sched
import ray_sched.local
from ray_sched.cluster.group import Group
from ray_sched.ray_access import named_actors
from tests.addresses import module_address
from tests.local_mode.conftest import BASE, STOP_S
from tests.waiting import WAIT_S

HOST = module_address(__name__)
CONFIG = BASE.replace(host=HOST, **{"executor.count": 1})


def test_the_actor_handle_needs_rays_own_local_mode() -> None:
    with (
        ray_sched.local.start({}, ray_local_mode=False) as started,
        pytest.raises(ray_sched.NoLocalModeError, match=r"needs Ray's own local mode \(Ray 2\.53\)"),
    ):
        ray_sched.get_scheduler(started.name)


def test_jobs_survive_a_restart_with_a_store_file(
    group: Group, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with ray_sched.local.start({"kvs.path": str(tmp_path / "store")}) as first, ray_sched.connect() as client:
        assert first.config.user_ids
        assert not caplog.records
        client.pause("*")
        id = client.function(abs).enqueue(-3).id
    with ray_sched.local.start(first.config), ray_sched.connect() as client:
        assert client.resume("*")
        assert client.future(id).result(WAIT_S) == 3


def test_each_kind_has_an_executor_without_its_resources(group: Group) -> None:
    kinds = {"gpu": {}, "big": {"memory": "900GB", "runtime_env": {"env_vars": {"A": "1"}}}}
    with pytest.warns(UserWarning, match=r"ignores executor\.kinds\.big\.runtime_env"):
        started = ray_sched.local.start({"executor.kinds": kinds})
    with started, ray_sched.connect() as client:
        assert [client.function(abs, executor=kind)(-1).result(WAIT_S) for kind in kinds] == [1, 1]


def test_a_stopped_group_leaves_nothing(group: Group) -> None:
    own = logging.getLogger("ray_sched")
    before = (list(own.handlers), own.level, own.propagate)
    started = ray_sched.local.start(CONFIG)
    assert HOST in named_actors.roles_by_group()
    assert (own.handlers, own.level, own.propagate) == before
    ray_sched.local.stop(started, STOP_S)
    assert HOST not in named_actors.roles_by_group()
    socket.create_server((HOST, 5000)).close()
    assert not [thread.name for thread in threading.enumerate() if HOST in thread.name]


def test_a_second_group_of_the_name_is_refused(group: Group) -> None:
    with pytest.raises(ray_sched.AlreadyRunningError, match="is already running in this process"):
        ray_sched.local.start(BASE.replace(host=group.name))


def test_a_failed_start_raises_the_actors_own_error_and_leaves_other_groups_alone(
    group: Group, tmp_path: Path
) -> None:
    file = tmp_path / "store"
    file.write_bytes(b"this is no database" * 100)
    with pytest.raises(ray_sched.KvsError, match=str(file)):
        ray_sched.local.start(CONFIG.replace(**{"kvs.path": str(file)}))
    with socket.create_server((HOST, 5000)), pytest.raises(ray_sched.PortTakenError, match="5000"):
        ray_sched.local.start(CONFIG)
    assert HOST not in named_actors.roles_by_group()
    assert group.status(timeout_s=STOP_S)["ingress"]["waiting_calls"] == 0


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
