"""Finds and kills the processes of a group's actors."""

from __future__ import annotations

import contextlib
import os
import signal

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


def kill(processes: list[psutil.Process]) -> None:
    """Stop all of them first, so that none notices that another one ends."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            try:
                os.kill(process.pid, number)
            except ProcessLookupError:
                continue
    eventually(lambda: not any(map(runs, processes)), "all of them end")
