"""The real 0.7.0, from git, is told to upgrade by a group of this version."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import ray_sched
from tests.addresses import module_addresses
from tests.apps.shop import running_group
from tests.commands import run
from tests.released.__main__ import ROOT
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

HOST, OLD_HOST = module_addresses(__name__, 2)
OLD_COMMIT = "f56f9b50"
ADVICE = f"the group runs ray_sched {ray_sched.__version__} (protocol 2), but the client runs ray_sched 0.7.0"


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Starts a group. Returns a function that runs Python with the package of 0.7.0."""
    folder = tmp_path_factory.mktemp("old")
    command = ["git", "archive", OLD_COMMIT, "ray_sched"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("git does not have the release")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)

    def python(*arguments, **variables):
        variables |= {"PYTHONPATH": str(folder), "RAY_SCHED_STATE_DIR": str(folder / "state")}
        return subprocess.run(
            [sys.executable, *arguments], cwd=folder, env=os.environ | variables, capture_output=True,
            text=True, timeout=3 * WAIT_S, check=False,
        )  # fmt: skip

    with running_group(HOST, Path(tmp_path_factory.mktemp("new"))):
        yield python


def command(*arguments):
    return "-m", "ray_sched.cli.main", *arguments


@pytest.mark.parametrize(
    "arguments",
    [("-c", "import ray_sched; ray_sched.connect()"), command("status"), command("jobs")],
    ids=["connect", "status", "jobs"],
)
def test_a_client_is_told_to_upgrade(old, arguments):
    done = old(*arguments)
    assert done.returncode and ADVICE in done.stderr and "upgrade the client" in done.stderr


def test_a_connected_client_does_not_wait_for_another_primary(old):
    program = (
        "from ray_sched.cli.reading import open_connection; "
        f"assert not open_connection('{HOST}', '', None, {WAIT_S}, spreads=False)[1].member_address"
    )
    done = old("-c", program)
    assert done.returncode == 0, done.stderr


def test_a_member_is_told_to_upgrade(old):
    done = old(*command("up", "--detach", "--private", "--host", OLD_HOST, "--join", HOST))
    assert done.returncode and "upgrade the client" in done.stderr


def test_an_executor_is_told_to_upgrade_and_gets_no_call(old):
    up = command("up", "--detach", "--host", OLD_HOST, "--executors", "1")
    started = old(*up, RAY_SCHED_EXECUTOR_SCHEDULER_IPS=f"{OLD_HOST},{HOST}")
    try:
        assert started.returncode == 0, started.stderr
        eventually(lambda: "upgrade the older one" in old(*command("logs", "--host", OLD_HOST)).stdout)
        assert f"upgrade the executor {OLD_HOST}:0" in run("logs", "--host", HOST).stdout
        assert OLD_HOST not in run("status", "--host", HOST).stdout
    finally:
        old(*command("down", "--host", OLD_HOST))
