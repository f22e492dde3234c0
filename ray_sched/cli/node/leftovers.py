"""Stops a leftover Ray node: one that holds ray_sched's ports without a `ray-sched node run` process.

That happens if the process has crashed.

`ray stop` would end every Ray process of the machine, also those of other clusters.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Final

import click

from ray_sched.cli import stopping
from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.ray_access import processes, ray_environment, running_groups

_POLL_S: Final = 0.1
_EXIT_S: Final = 15.0
"""Time that Ray's processes get after each signal."""


def stop_node(port: int, *, has_crashed: bool) -> None:
    """Drain the group of the node whose raylet has this port, and end the node's processes."""
    with ray_environment.variables(ray_environment.TOKEN):
        for group in running_groups.find_all():
            if not group.folder:  # a group with a Ray cluster of its own is no part of this node
                _stop_group(group, is_draining=has_crashed)
    end(processes_of_node(port))


def _stop_group(group: running_groups.RunningGroup, *, is_draining: bool) -> None:
    if is_draining and group.alive:  # it drains since its parent died, and a signal would cut that short
        click.echo(f"Waiting up to {group.drain_s:g} s for the calls of the group on {group.host}.")
        _await_exit([group.pid], group.drain_s + _EXIT_S)
    try:
        if running_groups.find(group.host) is not None:
            stopping.stop(Config(host=group.host))
    except RaySchedError as error:  # Ray may have another version by now
        click.echo(f"ray-sched: warning: the group on {group.host} was not drained: {error}", err=True)


def sessions_of_node(port: int) -> list[str]:
    """Return the session folder of the raylet with this port, if one runs."""
    return [
        word.removeprefix("--session_dir=")
        for words in _commands().values()
        if f"--node_manager_port={port}" in words
        for word in words
        if word.startswith("--session_dir=")
    ]


def processes_of_node(port: int) -> list[int]:
    """Return the raylet with this port, and the processes that name its session. Workers end with it."""
    sessions = sessions_of_node(port)
    return [
        pid
        for pid, words in _commands().items()
        if any(word.startswith("--") and session in word for word in words for session in sessions)
    ]


def _commands() -> dict[int, list[str]]:
    """Return the command lines of the processes that this user may inspect, in this network namespace."""
    network, found = os.readlink("/proc/self/ns/net"), {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if os.readlink(process / "ns/net") == network:
                found[int(process.name)] = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    return found


def end(pids: list[int]) -> None:
    for number in signal.SIGTERM, signal.SIGKILL:
        processes.send_signal(filter(processes.start_time, pids), number)
        _await_exit(pids, _EXIT_S)


def _await_exit(pids: list[int], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while any(map(processes.start_time, pids)) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
