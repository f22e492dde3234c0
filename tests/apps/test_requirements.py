"""The requirements of a release. `tests/deploy/cluster` installs them on several machines, under load."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from ray_sched.client.client import Client
from ray_sched.client.uploads.deployments import _warn_of_packages
from ray_sched.cluster.app_packages import failure_text, with_lock, with_requirements
from ray_sched.cluster.executor_kinds import _settings_of
from ray_sched.cluster.messages import WantedRelease
from ray_sched.config import KindConfig
from ray_sched.errors import DeployError, InvalidArgumentError
from ray_sched.wire.apps_pb2 import AppRelease, PackageLock, ReleaseSettings
from tests.apps.shop import CAPACITY, Project, RunningGroup
from tests.commands import PATIENCE_S
from tests.waiting import eventually
from tests.wheels import hash_option, package_index, write_wheel

APP = """
import sys, ray_sched

@ray_sched.function(name="flavoured")
def flavoured():
    import flavour
    return flavour.VERSION, sys.prefix
"""


@pytest.mark.parametrize("given", [{"pip": ["a"]}, {"pip": {"packages": ["a"]}}, {"uv": ["a"]}])
def test_requirements_extend_those_of_the_kind_and_a_lock_replaces_both(given: dict[str, Any]) -> None:
    kind = KindConfig(runtime_env={**given, "env_vars": {"N": "1"}})
    environment = with_requirements(kind, ["b"], 9000.5).runtime_env
    (installer,) = given
    assert environment[installer]["packages"] == ["a", "b"]
    assert (environment["env_vars"], environment["config"]) == ({"N": "1"}, {"setup_timeout_seconds": 9001})
    assert with_lock(kind, PackageLock(lines=["c==1"]), 1).runtime_env[installer]["packages"] == ["c==1"]


def test_another_python_resolves_the_same_versions_again() -> None:
    lock = PackageLock(lines=["--no-index", "a==1 --hash=sha256:0"], python="cpython-27").SerializeToString()
    kind, is_locked = _settings_of(
        KindConfig(), WantedRelease("cpu", 1, 1, 1, requirements=("a",), lock=lock)
    )
    assert not is_locked and kind.runtime_env["pip"]["packages"] == ["a", "a==1"]


@pytest.mark.parametrize(("other", "is_allowed"), [("b @ git+https://host/b@1", True), ("b==1", False)])
def test_only_a_repository_may_lack_a_hash_in_a_file_with_hashes(other: str, is_allowed: bool) -> None:
    environment = with_requirements(KindConfig(), ["a==1 --hash=sha256:0", other], 1).runtime_env
    assert ("--no-require-hashes" in environment["pip"]["packages"]) == is_allowed


def test_a_kind_with_another_python_takes_no_requirements() -> None:
    with pytest.raises(InvalidArgumentError, match="has `conda`"):
        with_requirements(KindConfig(runtime_env={"conda": "other"}), ["a"], 1)


def test_an_error_has_no_traceback_and_no_password() -> None:
    error = RuntimeError("Traceback\nLast 50 lines of stdout:\n    ERROR: https://me:secret@host/a\n")
    assert failure_text(error, set()).splitlines()[1:] == ["ERROR: https://****@host/a"]


@pytest.mark.parametrize("kind", ["cpu", "reports"])
def test_a_change_of_the_kind_gets_a_warning(caplog: pytest.LogCaptureFixture, kind: str) -> None:
    live = AppRelease(state=AppRelease.SERVING, settings=ReleaseSettings(kind="reports"))
    _warn_of_packages([live], [AppRelease(request="1", settings=ReleaseSettings(kind=kind))], "1")
    assert ("changes the kind from reports to" in caplog.text) == (kind == "cpu")


@pytest.mark.cluster
@pytest.mark.nightly
def test_a_deployment_says_what_it_leaves_out_or_drops_and_needs_its_wheel_folder(
    group: RunningGroup, client: Client, tmp_path: Path
) -> None:
    project, wheels = Project(tmp_path / "project", group.host), tmp_path / "wheels"
    deploy = "deploy", "tasty", "--requirements", "all.txt"

    def messages(*arguments: str) -> str:
        with project.start_command(*arguments) as process:
            _, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, errors
        return errors

    with package_index(write_wheel(tmp_path, "flavour", "1")) as index:
        lines = f"-i {index.url()}\n-f {wheels}\nflavour\nray==2.0\nray-sched==0.1"
        project.write({"tasty.py": APP, "all.txt": lines})
        assert f"--find-links {wheels} does not exist on" in project.failure(*deploy)
        assert not index.requests
        wheels.mkdir()
        write_wheel(wheels, "flavour", "2")
        assert messages(*deploy).count("Left out of the requirements: ray, ray-sched.") == 1
    assert client.function("flavoured")().result()[0] == "2"
    assert "drops these packages of release 2: flavour. To keep them" in messages("deploy", "tasty")


@pytest.mark.nightly
@pytest.mark.cluster
def test_a_full_group_stops_an_old_executor_only_after_the_installation(
    client: Client, tmp_path: Path
) -> None:
    (tmp_path / "tasty.py").write_text(APP)
    wheel = write_wheel(tmp_path, "flavour", "1")
    client.deploy("tasty", folder=tmp_path, executors=(CAPACITY, CAPACITY))

    def executors() -> int:
        return sum(each.executors for each in client.apps() if each.app == "tasty")

    eventually(lambda: executors() == CAPACITY)
    with package_index(wheel) as index:
        (tmp_path / "all.txt").write_text(f"-i {index.url()}\nflavour==1 {hash_option(wheel)}")
        index.is_answering.clear()
        with pytest.raises(DeployError, match="raise --timeout-s"):
            client.deploy("tasty", folder=tmp_path, requirements="all.txt", timeout_s=2)
        assert executors() == CAPACITY

        index.is_answering.set()
        client.deploy("tasty", folder=tmp_path, requirements="all.txt", draft=True)
    version, prefix = client.function("flavoured")().result()
    assert version == "1" and prefix != sys.prefix
    assert not any(each.settings.requirements or each.lock.lines for each in client.release_messages())
    client.deploy("tasty", folder=tmp_path, requirements="all.txt", draft=True)  # without the index
    assert client.function("flavoured")().result() == (version, prefix)
