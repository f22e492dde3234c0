"""Who can use the Ray cluster that `ray-sched up` starts: its user, whatever is set, and nobody else."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray

from ray_sched.ray_access.ray_environment import OWN_CLUSTER, TOKEN
from tests.addresses import module_address
from tests.commands import PATIENCE_S, RAY_SCHED

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
]

HOST = module_address(__name__)
LIST_FUNCTIONS = """
import logging, os, ray, ray_sched
from ray._raylet import get_authentication_mode
from ray.util import serialization_addons

def state():
    variables = {name: value for name, value in os.environ.items() if name.startswith("RAY_")}
    return variables, logging.getLogger("ray").handlers[:], serialization_addons.apply

before, mode = state(), get_authentication_mode()
print(ray.get(ray_sched.get_scheduler().list.remote('')))
ray.shutdown()
assert state() == before, (state(), before)
assert get_authentication_mode() == mode
"""
IN_A_JOB = """
import os, sys, ray_sched

before = dict(os.environ)
with ray_sched.connect() as client:
    print(client.list())
assert "ray" not in sys.modules and dict(os.environ) == before
"""
JOIN = "import ray, sys; ray.init(address=sys.argv[1])"


class User:
    """A user with a home folder, and only the given variables of Ray."""

    def __init__(self, home: Path) -> None:
        home.mkdir()
        self.home = home

    def runs(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        others = {name: value for name, value in os.environ.items() if name not in OWN_CLUSTER}
        own = {"HOME": str(self.home), "RAY_SCHED_STATE_DIR": str(self.home / "state")}
        return subprocess.run(
            command,
            env={**others, **own, **variables},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )


@pytest.fixture(scope="module")
def user(tmp_path_factory: pytest.TempPathFactory) -> Iterator[User]:
    """The user who has started a group."""
    user = User(tmp_path_factory.mktemp("homes") / "user")
    up = user.runs(*RAY_SCHED, "up", "--host", HOST, "--executors", "0", "--detach")
    assert up.returncode == 0, up.stderr
    yield user
    down = user.runs(*RAY_SCHED, "down", "--host", HOST)
    assert down.returncode == 0, down.stderr


@pytest.fixture
def address(user: User) -> str:
    """The address of the group's Ray cluster."""
    found: str = json.loads((user.home / "state" / f"{HOST}.json").read_text())["ray_address"]
    return found


def test_its_user_has_access(user: User) -> None:
    status = user.runs(*RAY_SCHED, "status", "--host", HOST, RAY_AUTH_MODE="disabled")
    assert status.stdout.startswith(f"Group {HOST}: 7 actors"), status.stderr
    assert "Traceback" not in status.stderr


def test_a_program_gets_the_scheduler_and_its_ray_stays_as_it_was(user: User) -> None:
    listed = user.runs(sys.executable, "-c", LIST_FUNCTIONS, RAY_AUTH_MODE="disabled")
    assert (listed.returncode, listed.stdout) == (0, "[]\n"), listed.stderr


def test_a_job_finds_the_group_and_its_process_stays_as_it_was(user: User, address: str) -> None:
    listed = user.runs(sys.executable, "-c", IN_A_JOB, RAY_ADDRESS=address, RAY_JOB_CONFIG_JSON_ENV_VAR="{}")
    assert (listed.returncode, listed.stdout) == (0, "[]\n"), listed.stderr


def test_rays_own_commands_find_it(user: User, address: str) -> None:
    by_default = ray.__version__.split(".") >= ["2", "61"]
    command = sys.executable, "-m", "ray.scripts.scripts", "status", "--address", address
    status = user.runs(*command, **({} if by_default else TOKEN))
    assert "Total Usage" in status.stdout, status.stderr


@pytest.mark.parametrize("mode", ["disabled", "token"])
def test_another_user_cannot_join(address: str, tmp_path: Path, mode: str) -> None:
    refused = User(tmp_path / "stranger").runs(sys.executable, "-c", JOIN, address, RAY_AUTH_MODE=mode)
    assert refused.returncode == 1
    assert "AuthenticationError" in refused.stderr


def test_only_its_user_can_read_the_token(user: User) -> None:
    assert (user.home / ".ray").stat().st_mode & 0o777 == 0o700
    assert (user.home / ".ray" / "auth_token").stat().st_mode & 0o777 == 0o600
