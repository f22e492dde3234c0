"""Calls that write a line to a file for each run, and that end when the test lets them.

Tests, their programs and executors all import this module.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from ray_sched.client.client import Client
from tests.waiting import eventually

KINDS = ("plain", "job", "key")
SLOW_S = 120.0
"""Enough for a restart on a busy machine."""


def each(value: object) -> dict[str, object]:
    return dict.fromkeys(KINDS, value)


def lines(path: Path) -> list[str]:
    return path.read_text().splitlines() if path.exists() else []


def note(path: Path, line: object = "") -> int:
    """Add a line to a file, and return how many it has."""
    with path.open("a") as file:
        file.write(f"{line}\n")
    return len(lines(path))


def wait_for(path: Path) -> None:
    while not path.exists():
        time.sleep(0.05)


def work(folder: Path, kind: str) -> int:
    """Return which run of its call this is."""
    run = note(folder / kind, os.getpid())
    while not ((folder / f"end {run}").exists() or (folder / "end").exists()):
        time.sleep(0.05)
    note(folder / "ended")
    return run


class Calls:
    """One call of each kind. Its files are in a folder, so that several processes can have this object."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        self.folder = folder
        self.key = str(folder)
        self.futures: dict[str, Any] = {}

    def make(self, client: Client, **options: Any) -> Calls:
        """Return when the group has accepted the calls, and the client knows that."""
        function = client.function(work)
        by_kind: dict[str, dict[str, Any]] = {
            "plain": {},
            "job": {"detached": True},
            "key": {"key": self.key},
        }
        for kind, own in by_kind.items():
            self.futures[kind] = function.options(**own, **options)(self.folder, kind)
        sent = client.calls.table.sent
        eventually(lambda: all(call.is_accepted for call in [*sent.values()]), "they are accepted", SLOW_S)
        return self

    def repeat_key(self, client: Client) -> object:
        """Call with the same key again, and return the outcome."""
        return outcome(client.function(work).options(key=self.key)(self.folder, "key"))

    def runs(self) -> dict[str, int]:
        return {kind: len(lines(self.folder / kind)) for kind in KINDS}

    def pids(self) -> set[int]:
        """Return the processes of the latest runs."""
        return {int(lines(self.folder / kind)[-1]) for kind in KINDS}

    def wait_until_running(self) -> Calls:
        eventually(lambda: self.runs() == each(1), "all run", SLOW_S, self.runs)
        return self

    def let_end(self, run: int | None = None) -> Calls:
        """Let the run with this number end, or all."""
        (self.folder / ("end" if run is None else f"end {run}")).touch()
        return self

    def wait_until_ended(self) -> None:
        eventually(lambda: len(lines(self.folder / "ended")) >= len(KINDS), "the functions return", SLOW_S)

    def outcomes(self) -> dict[str, object]:
        return {kind: outcome(future) for kind, future in self.futures.items()}


def outcome(future: Any) -> object:
    """Return the result, or the name of the error's class."""
    error = future.exception(SLOW_S)
    return future.result() if error is None else type(error).__name__
