"""A group whose policy is a module in the working directory."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

import ray_sched
from ray_sched.cli import group_status
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from tests.addresses import module_address
from tests.commands import PATIENCE_S, Up, run
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

HOST = module_address(__name__)
POLICY = """
from ray_sched.policy import Policy

class Only(Policy):
    def __init__(self, number):
        self.suffix = f":{number:d}"

    def place_call(self, call, candidates):
        if call.options["affinity"]:
            raise KeyError(call.options["affinity"])
        return self.place_pin(None, candidates.all)

    def place_pin(self, pin, candidates):
        return next((each for each in candidates if each.name.endswith(self.suffix)), None)
"""


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Group]:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "only.py").write_text(POLICY)
    with monkeypatch.context() as patch:
        patch.chdir(tmp_path)
        policy = "--policy", "only:Only", "--policy-option", "number=1"
        up = Up("--host", HOST, "--executors", "2", "--no-web", "--detach", *policy)
    assert up.wait() == 0, up.lines
    with group_status.attached(Config(host=HOST)) as attached:
        yield attached
    assert run("down", "--now", "--host", HOST).returncode == 0


def test_the_policy_places_calls_and_pins_also_after_an_error_and_a_restart(group: Group) -> None:
    status = partial(group_status.of_group, group)
    eventually(lambda: len(status()["executors"]) == 2, "both executors report")
    actors = status()["actors"]
    chosen = actors[names.executor_role(HOST, 1)]["pid"]
    with ray_sched.connect(HOST, timeout_s=PATIENCE_S) as client:
        pid = client.function(os.getpid)

        def check(name: str) -> None:
            faulty, others = pid.options(affinity=name)(), [pid() for _ in range(20)]
            assert {each.result(PATIENCE_S) for each in others} == {chosen}
            assert faulty.result(PATIENCE_S)
            assert f"KeyError: '{name}'" in run("status", "--host", HOST).stdout
            functions = [f"{name}_a", f"{name}_b"]
            for function in functions:
                client.function(lambda x: x, name=function)
                client.register_dag(function, [function], [])
            other, only = status()["executors"]
            assert {*functions} <= {*only["functions"]} - {*other["functions"]}

        def restart(role: str) -> None:
            before = actors[role]["pid"]
            os.kill(before, signal.SIGKILL)
            eventually(lambda: status()["actors"][role].get("pid", before) != before, f"{role} restarts")

        check("before")
        restart(names.INGRESS)
        restart(names.POLICY)
        check("after")
