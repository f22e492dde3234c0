"""Finds and kills the processes of a group's actors and programs, and its fork servers."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.commands import Up, runs
from tests.waiting import eventually


def actors_of(up: Up) -> list[psutil.Process]:
    found = []
    for process in psutil.Process(up.process.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):  # it has just ended
            if "Actor" in process.name():  # not Ray's own agents
                found.append(process)
    return found


class Forked(NamedTuple):
    servers: list[psutil.Process]
    of_programs: list[psutil.Process]


def forked_with(state: Path) -> Forked:
    """Return the fork servers and the programs' processes of the group with this state folder."""
    found = Forked([], [])
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, ProcessLookupError):
            is_own = process.environ().get("RAY_SCHED_STATE_DIR") == str(state)
            if is_own and "pool.fork_server" in " ".join(process.cmdline()):
                # Only a program's process leads a session. Its parent changes when its server dies.
                is_of_program = os.getsid(process.pid) == process.pid
                (found.of_programs if is_of_program else found.servers).append(process)
    return found


def kill(processes: list[psutil.Process]) -> None:
    """Stop all of them first, so that none notices that another one ends."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            try:
                os.kill(process.pid, number)
            except ProcessLookupError:
                continue
    eventually(lambda: not any(map(runs, processes)), "all of them end")
