"""The requirements of a release. `tests/deploy/cluster` installs them on several machines, under load."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path
from typing import Any

import pytest
import ray

from ray_sched.client.client import Client
from ray_sched.cluster.app_packages import failure_text, with_requirements
from ray_sched.code.requirements import read_requirements
from ray_sched.config import KindConfig
from ray_sched.errors import BadMessageError, DeployError, InvalidArgumentError
from ray_sched.wire.apps_pb2 import AppReleases
from tests.apps.shop import CAPACITY
from tests.waiting import eventually
from tests.wheels import write_wheel

APP = """
import sys, ray_sched

@ray_sched.function(name="flavoured")
def flavoured():
    import flavour
    return flavour.VERSION, sys.prefix
"""


def test_a_file_becomes_lines_that_need_no_other_file(tmp_path: Path) -> None:
    others = [
        "b @ https://host/b.whl#sha256=1",
        "git+https://host/c",
        "-f /wheels",
        "-i https://me:${TOKEN}@host:8/a",
        "zope.interface",
    ]
    (tmp_path / "more").mkdir()
    (tmp_path / "more/base.txt").write_text("\n".join(["--requirement=../all.txt", *others]))
    (tmp_path / "all.txt").write_text("# top\na==1 \\\n    --hash=sha256:0  # why\n\n-r more/base.txt\n")
    assert read_requirements(tmp_path / "all.txt") == ["a==1 --hash=sha256:0", *others]


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("-e .", "line 2: a relative path"),
        ("vendor/a-1-py3-none-any.whl", "line 2: a relative path"),
        ("--index-url https://me:secret@host/simple", "line 2: Ray would log the password"),
        ("-c pins.txt", "line 2: constraints"),
        ("-r missing.txt", "missing.txt cannot be read"),
    ],
)
def test_lines_that_cannot_work_on_another_machine_are_refused(tmp_path: Path, line: str, words: str) -> None:
    (tmp_path / "all.txt").write_text(f"a\n{line}")
    with pytest.raises(InvalidArgumentError, match=words):
        read_requirements(tmp_path / "all.txt")


@pytest.mark.parametrize("given", [{"pip": ["a"]}, {"pip": {"packages": ["a"]}}, {"uv": ["a"]}])
def test_requirements_extend_those_of_the_kind_within_our_bounds(given: dict[str, Any]) -> None:
    kind = KindConfig(runtime_env={**given, "env_vars": {"N": "1"}})
    environment = with_requirements(kind, ["b"], 9000.5).runtime_env
    (installer,) = given
    packages = environment[installer]["packages"]
    assert packages[:2] == ["a", "b"] and f"ray=={ray.__version__}" in packages
    assert any(each.startswith("pydantic") for each in packages)
    assert (environment["env_vars"], environment["config"]) == ({"N": "1"}, {"setup_timeout_seconds": 9001})
    assert with_requirements(kind, [], 1) is kind


def test_a_kind_with_another_python_takes_no_requirements() -> None:
    with pytest.raises(InvalidArgumentError, match="has `conda`"):
        with_requirements(KindConfig(runtime_env={"conda": "other"}), ["a"], 1)


def test_an_error_has_no_traceback_and_no_password() -> None:
    error = RuntimeError("Traceback\nLast 50 lines of stdout:\n    ERROR: https://me:secret@host/a\n")
    assert failure_text(error).splitlines()[1:] == ["ERROR: https://****@host/a"]


@pytest.mark.slow
@pytest.mark.cluster
def test_a_group_that_would_ignore_requirements_gets_no_release(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tasty.py").write_text(APP)
    (tmp_path / "all.txt").write_text("flavour")
    monkeypatch.setattr(client, "_reply_patiently", lambda request: AppReleases())
    with pytest.raises(BadMessageError, match="without requirements: upgrade it"):
        client.deploy("tasty", folder=tmp_path, requirements="all.txt")


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.timeout(1200)  # Ray copies the whole environment for each attempt
def test_a_full_group_stops_an_old_executor_only_after_the_installation(
    client: Client, tmp_path: Path
) -> None:
    (tmp_path / "tasty.py").write_text(APP)
    wheel = write_wheel(tmp_path, "flavour", "1")
    (tmp_path / "all.txt").write_text(
        f"{wheel} --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}"
    )
    client.deploy("tasty", folder=tmp_path, executors=(CAPACITY, CAPACITY))

    def executors() -> int:
        return sum(each.executors for each in client.apps() if each.app == "tasty")

    eventually(lambda: executors() == CAPACITY)
    with pytest.raises(DeployError, match="raise --timeout-s"):
        client.deploy("tasty", folder=tmp_path, requirements="all.txt", timeout_s=2)
    assert executors() == CAPACITY

    client.deploy("tasty", folder=tmp_path, requirements="all.txt", draft=True)
    version, prefix = client.function("flavoured")().result()
    assert version == "1" and prefix != sys.prefix
    assert not any(each.settings.requirements for each in client.release_messages())
    wheel.unlink()
    client.deploy("tasty", folder=tmp_path, requirements="all.txt", draft=True)
    assert client.function("flavoured")().result() == (version, prefix)
