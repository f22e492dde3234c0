"""Runs commands as a person does, and checks that they leave nothing behind."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import psutil

from ray_sched.cluster.launch.bound_ports import group_ports
from ray_sched.config import Config

RAY_SCHED = [sys.executable, "-m", "ray_sched.cli.main"]
PATIENCE_S = 240.0
START_TIMEOUT = {"RAY_SCHED_START_TIMEOUT_S": "200"}
"""For busy machines."""


def run(*args: str) -> subprocess.CompletedProcess[str]:
    """Run `ray-sched`."""
    environment = {**os.environ, **START_TIMEOUT}
    return subprocess.run(
        [*RAY_SCHED, *args], env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )


class Foreground:
    """A command in the foreground of a terminal, with a process group of its own."""

    def __init__(self, *command: str) -> None:
        self.process = subprocess.Popen(
            command,
            env={**os.environ, **START_TIMEOUT},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.lines: list[str] = []
        self._has_ended = False
        self._changed = threading.Condition()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as output:
            for line in output:
                with self._changed:
                    self.lines.append(line)
                    self._changed.notify_all()
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def wait_for(self, text: str) -> None:
        """Wait until the command prints this text. Fails at once if it ends without."""
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended or text in "".join(self.lines), PATIENCE_S)
            assert text in "".join(self.lines), self.lines

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the process group, as a terminal does."""
        os.killpg(self.process.pid, number)

    def wait(self) -> int:
        code = self.process.wait(PATIENCE_S)
        self._reader.join(PATIENCE_S)
        return code


class Up(Foreground):
    """`ray-sched up`."""

    def __init__(self, *args: str) -> None:
        super().__init__(*RAY_SCHED, "up", *args)


def left_behind(state: Path) -> list[str]:
    """Return the processes that were started with this state folder."""
    found = []
    for process in psutil.process_iter():
        try:
            if process.pid != os.getpid() and process.environ().get("RAY_SCHED_STATE_DIR") == str(state):
                found.append(f"{process.pid} {' '.join(process.cmdline())}")
        except psutil.Error:
            continue
    return found


def runs(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def assert_nothing_left(state: Path, host: str) -> None:
    assert left_behind(state) == []
    assert list(state.glob("*.json")) == []
    for port in group_ports(Config(host=host)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
