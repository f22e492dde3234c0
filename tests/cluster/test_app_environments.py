"""Requirements are installed by the real pip, from folders and from indexes on loopback."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import pytest
import ray

import ray_sched
from ray_sched.cluster import app_environments, package_locks
from ray_sched.cluster.app_environments import KEPT, AppEnvironment
from ray_sched.cluster.app_packages import failure_text, variables_of, with_lock, with_requirements
from ray_sched.config import KindConfig
from ray_sched.errors import DeployError
from ray_sched.releases.requirements import OF_GROUP, read_requirements
from ray_sched.wire.apps_pb2 import PackageLock
from tests.waiting import eventually
from tests.wheels import hash_option, package_index, write_source, write_wheel

pytestmark = pytest.mark.slow

PROJECT = """
[project]
name = "shop"
version = "1"
requires-python = ">=3.10"
dependencies = ["flavour", "ray-sched"]

[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"
"""


@pytest.fixture(autouse=True)
def no_other_index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_INDEX_URL", tmp_path.as_uri())
    monkeypatch.setenv("PIP_NO_CACHE_DIR", "1")
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))


def lock_of(lines: Sequence[str], **of_kind: Any) -> PackageLock:
    wanted = with_requirements(KindConfig(runtime_env=of_kind), lines, 1)
    return package_locks.resolve(wanted.runtime_env, OF_GROUP)


def locked_environment(lock: PackageLock, **of_kind: Any) -> AppEnvironment:
    return AppEnvironment("group", with_lock(KindConfig(runtime_env=of_kind), lock, 1).runtime_env)


def environment_of(lines: Sequence[str], **of_kind: Any) -> AppEnvironment:
    return locked_environment(lock_of(lines, **of_kind), **of_kind)


def value_in(environment: AppEnvironment, modules: str, expression: str) -> str:
    environment.build()
    command = [environment.folder / "bin/python", "-I", "-c", f"import {modules}; print({expression})"]
    return subprocess.check_output(command, text=True).strip()


@pytest.mark.nightly
def test_a_release_has_its_own_copy_of_what_the_group_has_with_its_command(tmp_path: Path) -> None:
    version = metadata.version("uvicorn")
    write_wheel(tmp_path, "uvicorn", version)
    write_wheel(tmp_path, "flavour", "1", "uvicorn")
    environment = environment_of([f"-f {tmp_path}", "flavour"])
    assert value_in(environment, "uvicorn, pytest", "uvicorn.VERSION, pytest.__file__").split() == [
        version,
        pytest.__file__,
    ]
    assert subprocess.check_output([environment.folder / "bin/uvicorn"], text=True).strip() == version


@pytest.mark.parametrize("line", ["flavour", "{wheel}", "flavour @ file://${{WHEELS}}/{wheel.name}"])
@pytest.mark.nightly
def test_a_second_installation_gets_the_deployed_files_or_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    monkeypatch.setenv("WHEELS", str(tmp_path))
    write_wheel(tmp_path, "base", "1")
    wheel = write_wheel(tmp_path, "flavour", "1", "base")
    environment = environment_of([f"-f {tmp_path}", line.format(wheel=wheel)])
    write_wheel(tmp_path, "base", "2")
    assert value_in(environment, "base, flavour", "base.VERSION, flavour.VERSION") == "1 1"
    write_wheel(tmp_path, "flavour", "1", "base", code="VERSION = 'never deployed'")
    assert value_in(environment, "flavour", "flavour.VERSION") == "1"
    shutil.rmtree(environment.folder)
    with pytest.raises(DeployError, match="DO NOT MATCH THE HASHES"):
        environment.build()


@pytest.mark.nightly
def test_a_source_package_is_built_with_the_tool_that_it_pins(tmp_path: Path) -> None:
    write_wheel(tmp_path, "hypothesis", "0.1")
    write_source(tmp_path / "flavour-1", "flavour", "1", tool="hypothesis==0.1")
    shutil.make_archive(str(tmp_path / "flavour-1"), "gztar", tmp_path, "flavour-1")
    environment = environment_of([f"-f {tmp_path}", "flavour"])
    assert value_in(environment, "flavour", "flavour.TOOL") == "0.1"


@pytest.mark.nightly
def test_a_branch_is_locked_to_its_commit_and_the_other_packages_keep_their_hashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def commit(version: str) -> None:
        write_source(tmp_path / "flavour", "flavour", version)
        git = [
            "git",
            "-C",
            str(tmp_path / "flavour"),
            "-c",
            "user.name=test",
            "-c",
            "user.email=test@test.invalid",
        ]
        for command in (["init", "-b", "main"], ["add", "."], ["commit", "-m", version]):
            subprocess.run([*git, *command], check=True, capture_output=True)

    monkeypatch.setenv("SOURCES", str(tmp_path))
    commit("1")
    write_wheel(tmp_path, "base", "1")
    lock = lock_of([f"-f {tmp_path}", "base", "flavour @ git+file://localhost${SOURCES}/flavour@main"])
    assert "${SOURCES}/flavour@" in lock.lines[-1]
    commit("2")
    environment = locked_environment(lock)
    assert value_in(environment, "base, flavour", "base.VERSION, flavour.VERSION") == "1 1"
    write_wheel(tmp_path, "base", "1", code="VERSION = 'never deployed'")
    shutil.rmtree(environment.folder)
    with pytest.raises(DeployError, match="DO NOT MATCH THE HASHES"):
        environment.build()


@pytest.mark.nightly
def test_a_remote_requirements_file_is_read_only_once(tmp_path: Path) -> None:
    remote = tmp_path / "all.txt"
    with package_index(write_wheel(tmp_path, "flavour", "1"), remote) as index:
        remote.write_text(f"-i {index.url()}\nflavour")
        environment = environment_of([f"-r {index.url()}/all.txt"])
        remote.write_text("missing")
        assert value_in(environment, "flavour", "flavour.VERSION") == "1"


def test_a_kind_with_uv_is_locked_by_uv(tmp_path: Path) -> None:
    flavour, base = write_wheel(tmp_path, "flavour", "1", "base"), write_wheel(tmp_path, "base", "2")
    with package_index(flavour, base) as index:
        variables = {"UV_DEFAULT_INDEX": index.url(), "UV_NO_CONFIG": "1", "UV_NO_CACHE": "1"}
        lock = lock_of(["flavour"], uv=["base"], env_vars=variables)
    assert lock.lines == [f"base==2 {hash_option(base)}", f"flavour==1 {hash_option(flavour)}"]


@pytest.mark.nightly
def test_a_package_that_needs_ray_sched_gets_that_of_the_group(tmp_path: Path) -> None:
    write_wheel(tmp_path, "watchfiles", "1.0")
    flavour = write_wheel(tmp_path, "flavour", "1", "ray-sched[watch]", "ray")
    lock = lock_of([f"-f {tmp_path}", str(flavour)])
    assert [line.partition(" ")[0] for line in lock.lines] == ["-f", "flavour", "watchfiles==1.0"]


@pytest.mark.nightly
def test_a_package_that_would_break_the_executor_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DeployError, match="ResolutionImpossible"):
        lock_of([f"-f {tmp_path}", str(write_wheel(tmp_path, "pydantic", "1.0"))])
    environment = environment_of([str(write_wheel(tmp_path, "h11", "0.1"))])
    environment.build()
    check = "from ray_sched.cluster.app_packages import check_environment; check_environment()"
    checked = subprocess.run([environment.python, "-c", check], capture_output=True, text=True, check=False)
    assert "executors need uvicorn, which needs h11" in checked.stderr


@pytest.mark.nightly
def test_the_file_of_uv_export_installs_neither_ray_nor_ray_sched(tmp_path: Path) -> None:
    wheels = [write_wheel(tmp_path, "flavour", "1"), write_wheel(tmp_path, "ray", "1")]
    wheels.append(write_wheel(tmp_path, "ray_sched", "0.1", "ray"))
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    with package_index(*wheels) as index:
        export = ["export", "--no-config", "--no-cache", "--python", sys.executable, "-o", "all.txt"]
        command = [sys.executable, "-m", "uv", *export, "--default-index", index.url()]
        exported = subprocess.check_output(command, cwd=tmp_path, text=True)
        assert all(each in exported for each in ("-e .", "ray==1", "ray-sched==0.1", "--hash"))
        lines = read_requirements(tmp_path / "all.txt")
        environment = environment_of(lines, env_vars={"PIP_INDEX_URL": index.url()})
        found = value_in(
            environment, "flavour, ray, ray_sched", "flavour.VERSION, ray.__file__, ray_sched.__file__"
        )
    assert found == f"1 {ray.__file__} {ray_sched.__file__}"
    assert {each.name.partition("-")[0] for each in environment.packages.glob("ray*")} == set()


@pytest.mark.nightly
def test_hashes_are_checked_on_a_kind_whose_packages_have_none(tmp_path: Path) -> None:
    flavour, base = write_wheel(tmp_path, "flavour", "1"), write_wheel(tmp_path, "base", "2")
    of_kind = ["--no-index", f"-f {tmp_path}", "base", "flavour"]
    environment = environment_of([f"flavour==1 {hash_option(flavour)}"], pip=of_kind)
    assert value_in(environment, "base, flavour", "base.VERSION, flavour.VERSION") == "2 1"
    with pytest.raises(DeployError, match="DO NOT MATCH THE HASHES"):
        lock_of([f"flavour==1 {hash_option(base)}"], pip=of_kind)


def test_a_dependency_cannot_replace_ray_sched(tmp_path: Path) -> None:
    write_wheel(tmp_path, "ray_sched", "0.1")
    write_wheel(tmp_path, "flavour", "1", "ray-sched==0.1")
    with pytest.raises(DeployError, match="ResolutionImpossible"):
        environment_of(["--no-index", f"-f {tmp_path}", "flavour"]).build()


@pytest.mark.nightly
def test_a_copy_of_ray_sched_with_the_groups_version_has_no_effect(tmp_path: Path) -> None:
    copy = write_wheel(tmp_path, "ray_sched", ray_sched.__version__)
    environment = environment_of([str(write_wheel(tmp_path, "flavour", "1", f"ray-sched @ {copy.as_uri()}"))])
    assert value_in(environment, "flavour, ray_sched", "ray_sched.__file__") == ray_sched.__file__


def failure_of(*lines: str) -> str:
    with pytest.raises(DeployError) as raised:
        environment_of(lines).build()
    return failure_text(raised.value, variables_of(lines, KindConfig()))


@pytest.mark.parametrize(
    ("url", "value"),
    [
        ("http://{}/${{TOKEN}}/simple", "madeUp7"),
        ("http://${{TOKEN}}:x-oauth-basic@{}/a-1-py3-none-any.whl", "madeUp7"),
        ("http://127.0.0.1:${{TOKEN}}@{}/a-1-py3-none-any.whl", "made/Up7#x"),
    ],
)
@pytest.mark.nightly
def test_a_failure_shows_no_value_of_a_variable(
    monkeypatch: pytest.MonkeyPatch, url: str, value: str
) -> None:
    monkeypatch.setenv("TOKEN", value)
    with package_index() as index:
        url = url.format(f"127.0.0.1:{index.server_port}")
        text = failure_of(url if url.endswith(".whl") else f"{url}/a-1-py3-none-any.whl")
    assert "****" in text and "made" not in text and "Up7" not in text


@pytest.mark.nightly
def test_a_failure_names_its_cause_in_the_last_line(tmp_path: Path) -> None:
    wheel = write_wheel(tmp_path, "flavour", "1")
    assert failure_of(f"{wheel} --hash=sha256:{'0' * 64}").endswith("HASHES FROM THE REQUIREMENTS FILE")
    text = failure_of("-f /${NOT_SET}", "flavour=1")
    assert "'flavour=1'" in text and "line 2" not in text
    assert text.splitlines()[-1].startswith("Set ${NOT_SET} on all nodes")


def test_a_package_of_the_release_hides_that_of_the_group(tmp_path: Path) -> None:
    environment = environment_of([str(write_wheel(tmp_path, "hypothesis", "0.1"))])
    assert value_in(environment, "hypothesis", "hypothesis.VERSION") == "0.1"
    subprocess.run([sys.executable, "-c", "import hypothesis.errors"], check=True)


@pytest.mark.parametrize(("written", "sent"), [("${TOKEN}", ""), ("${TOKEN}:x-oauth-basic", "x-oauth-basic")])
@pytest.mark.parametrize("line", ["-i {index}\nflavour", "{host}/flavour-1-py3-none-any.whl"])
@pytest.mark.nightly
def test_a_token_in_a_variable_reaches_the_index_but_not_rays_log(
    tmp_path: Path, line: str, written: str, sent: str
) -> None:
    """Ray logs the options, and the output of this command."""
    with package_index(write_wheel(tmp_path, "flavour", "1")) as index:
        file = tmp_path / "all.txt"
        file.write_text(line.format(index=index.url(written + "@"), host=index.url(written + "@")[:-7]))
        lock = lock_of(read_requirements(file), env_vars={"TOKEN": "made-up"})
        index.requests.clear()
        options = with_lock(KindConfig(), lock, 1).runtime_env["pip"]
        file.write_text("\n".join(options["packages"]))
        command = [
            sys.executable,
            "-m",
            "pip",
            "install",
            "--dry-run",
            "-r",
            file,
            *options["pip_install_options"],
        ]
        output = subprocess.check_output(
            command, env={**os.environ, "TOKEN": "made-up"}, stderr=subprocess.STDOUT
        )
    assert f"made-up:{sent}" in index.requests
    assert "made-up" not in f"{options} {output!r}"


def test_only_the_used_and_the_latest_environments_are_kept() -> None:
    used, oldest, used_again, *others = (
        locked_environment(PackageLock(lines=[f"a=={n}"])) for n in range(KEPT + 2)
    )
    for age, each in enumerate((used, used_again, oldest, *others)):
        each.folder.mkdir(parents=True)
        (each.folder / "built").touch()
        os.utime(each.folder / "built", (age, age))
    used_again.note_use()
    app_environments.remove_unused("group", [used])
    eventually(lambda: not oldest.folder.exists())
    assert all(each.is_built for each in (used, used_again, *others))
