"""The files about the groups on this machine."""

from __future__ import annotations

import dataclasses
import json
import os
import pwd
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from ray_sched.errors import AlreadyRunningError, ConfigError, NotRunningError
from ray_sched.journal.runtime_folder import runtime_folder
from ray_sched.ray_access import processes, ray_connection, running_groups
from ray_sched.ray_access.running_groups import RunningGroup
from tests.namespaces import fill, with_small_disk

HOST = "127.0.5.70"
OWN = RunningGroup(HOST, "one", "", os.getpid(), processes.start_time(os.getpid()))


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    return tmp_path / "state"


def test_a_host_is_claimed_once_and_free_again_when_forgotten() -> None:
    running_groups.claim(OWN)
    with pytest.raises(AlreadyRunningError, match=rf"127\.0\.5\.70 \(process {os.getpid()}\)"):
        running_groups.claim(OWN)
    running_groups.set_ray_address(OWN, "127.0.0.1:1")
    found = running_groups.find(HOST)
    assert found is not None and found.ray_address == "127.0.0.1:1"
    running_groups.forget(dataclasses.replace(OWN, pid=1))  # another process does not own it
    assert running_groups.find(HOST) == found
    running_groups.forget(OWN)
    assert running_groups.find(HOST) is None


def test_a_detached_group_keeps_its_host_while_its_ray_cluster_answers() -> None:
    with socket.create_server((HOST, 0)) as cluster:
        detached = RunningGroup(HOST, "one", f"{HOST}:{cluster.getsockname()[1]}", 0, 0)
        running_groups.claim(detached)
        with pytest.raises(AlreadyRunningError, match="in the Ray cluster at"):
            running_groups.claim(OWN)
    running_groups.claim(OWN)
    running_groups.forget(detached)
    assert running_groups.find(HOST) == OWN


def test_a_group_in_an_existing_ray_cluster_outlives_the_process_that_started_it() -> None:
    with socket.create_server((HOST, 0)) as cluster:
        address = f"{HOST}:{cluster.getsockname()[1]}"
        running_groups.claim(dataclasses.replace(OWN, pid_started=1, ray_address=address))
        found = running_groups.find(HOST)
        assert found is not None and (found.pid, found.ray_address) == (0, address)
        assert running_groups.find(HOST) == found, "`ray-sched down` finds it"
    running_groups.claim(OWN)
    assert running_groups.find(HOST) == OWN


@pytest.mark.parametrize("content", ["", "{}", "[]", "not json"])
def test_an_invalid_file_is_removed(state: Path, content: str) -> None:
    file = running_groups.state_folder() / f"{HOST}.json"
    file.write_text(content)
    assert running_groups.find(HOST) is None
    assert not file.exists()
    assert state.stat().st_mode & 0o077 == 0


def test_the_file_of_a_later_version_is_read() -> None:
    running_groups.claim(OWN)
    file = running_groups.state_folder() / f"{HOST}.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "new": 1}))
    assert running_groups.find(HOST) == OWN


def test_a_dead_supervisor_holds_no_host_and_its_folder_is_removed(tmp_path: Path) -> None:
    folder = tmp_path / "ray"
    folder.mkdir()
    running_groups.claim(dataclasses.replace(OWN, pid_started=1, folder=str(folder)))
    running_groups.claim(OWN)
    assert running_groups.find(HOST) == OWN
    assert not folder.exists()


def test_only_returns_the_single_group_or_the_named_one() -> None:
    with pytest.raises(NotRunningError, match="no scheduler group of this user"):
        running_groups.only()
    running_groups.claim(OWN)
    assert running_groups.only() == running_groups.only("one") == OWN
    two = dataclasses.replace(OWN, host="127.0.5.71", group="two")
    running_groups.claim(two)
    with pytest.raises(
        NotRunningError, match="several scheduler groups are running; specify one of one, two"
    ):
        running_groups.only()
    assert running_groups.only("two") == two
    with pytest.raises(NotRunningError, match="no scheduler group 'three'"):
        running_groups.only("three")


def test_files_of_other_machines_and_containers_are_left_alone() -> None:
    elsewhere = dataclasses.replace(OWN, pid=1, pid_started=1, machine="other boot pid:[1]")
    running_groups.claim(elsewhere)
    file = running_groups.state_folder() / f"{HOST}.json"
    assert running_groups.find(HOST) is None and running_groups.find_all() == []
    running_groups.claim(OWN)
    assert running_groups.find_all() == [OWN]
    running_groups.forget(OWN)
    assert running_groups.find(HOST) is None
    assert '"other boot' in file.read_text()


@pytest.mark.parametrize(
    "state_there",
    [{"pid": 0, "ray_address": f"{HOST}:1"}, {"machine": f"{socket.gethostname()} boot pid:[1]"}],
    ids=["detached", "same hostname"],
)
def test_machines_with_one_home_folder_keep_their_own_groups(state_there: dict[str, object]) -> None:
    running_groups.claim(dataclasses.replace(OWN, machine_id="other", **state_there))
    assert running_groups.find_all() == []
    running_groups.claim(OWN)
    file = running_groups.state_folder() / f"{HOST}.json"
    assert json.loads(file.read_text())["machine_id"] == "other"
    file.unlink()  # the other machine stops its group
    assert running_groups.find_all() == [OWN]


def test_a_group_ends_when_its_machine_is_started_again() -> None:
    name, boot, _ = processes.machine().split()
    running_groups.claim(dataclasses.replace(OWN, machine=f"{name} not-{boot} pid:[1]"))
    running_groups.claim(OWN)
    assert running_groups.find(HOST) == OWN


def test_every_process_of_a_user_has_the_same_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Cron, sudo and systemd set other variables than a login."""
    monkeypatch.delenv("RAY_SCHED_STATE_DIR")
    user = SimpleNamespace(pw_dir=str(tmp_path))
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: user)
    before = running_groups.state_folder()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.setenv("HOME", "/")
    assert running_groups.state_folder() == before == tmp_path / ".local" / "state" / "ray_sched"


def test_a_user_without_a_home_folder_has_a_folder_for_temporary_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As with the random user ids of OpenShift."""
    monkeypatch.delenv("RAY_SCHED_STATE_DIR")
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: SimpleNamespace(pw_dir="/proc"))
    monkeypatch.setenv("HOME", "/proc")
    assert running_groups.state_folder() == runtime_folder()
    with pytest.raises(ConfigError, match=r"no writable home folder.*--temporary"):
        running_groups.store_file("one", HOST)


@pytest.mark.parametrize(
    "entries", [{}, {os.getuid(): SimpleNamespace(pw_dir="/proc")}], ids=["none", "unusable"]
)
def test_without_a_home_folder_in_passwd_the_store_is_under_home(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, entries: dict[int, SimpleNamespace]
) -> None:
    monkeypatch.delenv("RAY_SCHED_STATE_DIR")
    monkeypatch.setattr(pwd, "getpwuid", entries.__getitem__)
    monkeypatch.setenv("HOME", str(tmp_path))
    assert running_groups.store_file("one", HOST) == tmp_path / ".local/state/ray_sched/stores/one.db"


def test_a_folder_that_cannot_be_used_is_named_with_its_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", "/proc/none")
    with pytest.raises(ConfigError, match="RAY_SCHED_STATE_DIR: cannot write to the folder /proc/none"):
        running_groups.state_folder()


def test_only_the_user_reads_what_is_written() -> None:
    running_groups.claim(OWN)
    assert (running_groups.state_folder() / f"{HOST}.json").stat().st_mode & 0o077 == 0


@pytest.mark.slow
def test_groups_start_and_stop_on_a_full_disk(tmp_path: Path) -> None:
    code = f"import {__name__} as here; here.start_on_a_full_disk()"
    subprocess.run([*with_small_disk(tmp_path, "1m"), sys.executable, "-c", code], check=True)


def start_on_a_full_disk() -> None:
    token = running_groups.state_folder() / "token"
    ray_connection.write_once(token, "first")
    running_groups.claim(OWN)
    for _ in range(200):  # the reserve must not get used up
        running_groups.forget(OWN)
        fill(token.with_name("log"))
        ray_connection.write_once(token, "later")
        running_groups.claim(OWN)
        fill(token.with_name("log"))
        running_groups.set_ray_address(OWN, "127.0.0.1:1")
        assert running_groups.find(HOST)
    assert token.read_text() == "first"
