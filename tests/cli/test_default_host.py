"""Which group a command means on a head node."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ray_sched.cli.main import main
from ray_sched.client.transport import port_probe
from ray_sched.ray_access import ray_connection, running_groups
from ray_sched.ray_access.processes import start_time
from ray_sched.ray_access.running_groups import RunningGroup

HEAD = "192.0.2.1"


@pytest.fixture(autouse=True)
def no_groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    monkeypatch.delenv("RAY_SCHED_HOST", raising=False)
    monkeypatch.setattr(port_probe, "greeting_address", lambda host: "")


def claim(host: str) -> RunningGroup:
    entry = RunningGroup(host, host, "", os.getpid(), start_time(os.getpid()))
    running_groups.claim(entry)
    return entry


def host_of(command: str) -> str | None:
    name, *arguments = command.split()
    return main.commands[name].make_context(name, arguments).params["host"]


@pytest.mark.parametrize("command", ["status", "jobs", "backup file", "logs", "status --host 127.0.1.1"])
def test_commands_find_the_group_of_the_head(command: str) -> None:
    claim(HEAD)
    claim("127.0.0.9")
    assert host_of(command) == HEAD


@pytest.mark.parametrize("hosts", [[], ["127.0.0.9"], [HEAD, "127.0.0.1"], [HEAD, "192.0.2.2"]])
def test_no_other_group_is_guessed(hosts: list[str]) -> None:
    for host in hosts:
        claim(host)
    assert host_of("status") is None


def test_down_guesses_no_host() -> None:
    claim(HEAD)
    assert host_of("down") is None


def test_the_users_choice_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    claim(HEAD)
    assert host_of("status --host 127.0.0.1") == "127.0.0.1"
    assert host_of("status --address 192.0.2.2:6379") is None
    monkeypatch.setenv("RAY_SCHED_HOST", "192.0.2.2")
    assert host_of("status") is None


def test_a_forwarded_port_comes_first(monkeypatch: pytest.MonkeyPatch) -> None:
    claim(HEAD)
    monkeypatch.setattr(port_probe, "greeting_address", lambda host: f"{host}:5009")
    assert host_of("jobs") is None


def test_a_cron_job_sends_the_token_without_the_variables_of_a_login(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    running_groups.set_ray_address(claim(HEAD), f"{HEAD}:6379")
    monkeypatch.delenv("RAY_AUTH_MODE")
    assert ray_connection._needs_token(f"{HEAD}:6379")
    assert not ray_connection._needs_token(f"{HEAD}:6380")
