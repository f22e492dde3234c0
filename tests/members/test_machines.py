"""Three members under load, each in a network namespace. One vanishes without closing a connection."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S, RAY_SCHED, Foreground
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(900)]

HOSTS = [f"10.77.0.{number}" for number in (1, 2, 3)]
CLIENTS = "10.77.0.9"
LOAD = """
import concurrent.futures, itertools, json, os, sys, time
import ray_sched

folder, *hosts = sys.argv[1:]

def count(name):
    with open(f"{folder}/runs", "a") as runs:
        print(name, file=runs)

def load(host):
    with ray_sched.connect(host) as client, open(f"{folder}/{host}", "w", buffering=1) as log:
        for number in itertools.takewhile(lambda _: not os.path.exists(f"{folder}/stop"), itertools.count()):
            error = client.submit(count, f"{host}/{number}").exception(120)
            print(json.dumps([time.time(), number, error and type(error).__name__]), file=log)
            time.sleep(0.01)

with concurrent.futures.ThreadPoolExecutor() as threads:
    list(threads.map(load, hosts))
"""


def machine(host: str) -> str:
    return f"members-{os.getpid()}-{host}"


def ip(host: str, arguments: str) -> None:
    subprocess.run(["ip", "-n", machine(host), *arguments.split()], check=True)


def kill(host: str) -> None:
    listed = subprocess.run(
        ["ip", "netns", "pids", machine(host)], capture_output=True, text=True, check=False
    )
    for pid in listed.stdout.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


@pytest.fixture
def network() -> Iterator[None]:
    """A namespace for each host, with a bridge in that of the clients. No route leads outside."""
    try:
        for host in CLIENTS, *HOSTS:
            try:
                subprocess.run(["ip", "netns", "add", machine(host)], check=True)
            except (OSError, subprocess.CalledProcessError):
                pytest.skip("this needs iproute2, and the right to make network namespaces")
            ip(host, "link set lo up")
        for command in "link add hub type bridge", f"addr add {CLIENTS}/24 dev hub", "link set hub up":
            ip(CLIENTS, command)
        for number, host in enumerate(HOSTS):
            ip(CLIENTS, f"link add port{number} type veth peer name eth0 netns {machine(host)}")
            ip(CLIENTS, f"link set port{number} master hub up")
            ip(host, f"addr add {host}/24 dev eth0")
            ip(host, "link set eth0 up")
        yield
    finally:
        for host in CLIENTS, *HOSTS:
            with contextlib.suppress(OSError):
                kill(host)
                subprocess.run(["ip", "netns", "delete", machine(host)], check=False)


def start(host: str, folder: Path, *options: str) -> Foreground:
    variables = (
        f"RAY_SCHED_STATE_DIR={folder}/state-{host}",
        f"RAY_SCHED_EXECUTOR_RUNTIME_DIR={folder}/run-{host}",
    )
    up = *RAY_SCHED, "up", "--host", host, "--executors", "1", "--no-web", "--detach", *options
    return Foreground("ip", "netns", "exec", machine(host), "env", *variables, *up)


@pytest.mark.usefixtures("network")
def test_the_clients_of_a_dead_machine_continue_and_no_call_runs_twice(tmp_path: Path) -> None:
    def outcomes(host: str) -> list[tuple[float, int, str | None]]:
        log = tmp_path / host
        return [json.loads(line) for line in log.read_text().split("\n")[:-1]] if log.exists() else []

    def wait_for_calls() -> None:
        before = {host: len(outcomes(host)) for host in HOSTS}
        eventually(lambda: all(len(outcomes(host)) > before[host] + 100 for host in HOSTS))

    primary, victim, _ = HOSTS
    first = start(primary, tmp_path)
    assert first.wait() == 0, first.lines
    for member in [start(host, tmp_path, "--join", primary) for host in HOSTS[1:]]:
        assert member.wait() == 0, member.lines
    command = "ip", "netns", "exec", machine(CLIENTS), sys.executable, "-c", LOAD, str(tmp_path), *HOSTS
    with subprocess.Popen(command) as load:
        try:
            wait_for_calls()
            ip(CLIENTS, f"link set port{HOSTS.index(victim)} nomaster")
            kill(victim)
            wait_for_calls()
        finally:
            (tmp_path / "stop").touch()
        assert load.wait(PATIENCE_S) == 0

    runs = (tmp_path / "runs").read_text().split()
    assert len(runs) == len({*runs})
    for host in HOSTS:
        assert {f"{host}/{number}" for _, number, error in outcomes(host) if not error} <= {*runs}
        errors = [error for *_, error in outcomes(host) if error]
        assert errors == (["NotRunningError"] if host == victim else [])
    times = [at for at, _, error in outcomes(victim) if not error]
    print(f"The longest pause was {max(map(float.__sub__, times[1:], times)):.1f} s.")
