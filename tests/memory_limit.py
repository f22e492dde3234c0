"""Runs processes with little memory: in a control group, as in a container."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import WAIT_S

MOUNT = Path("/sys/fs/cgroup")


@contextlib.contextmanager
def memory_limit(size: int) -> Iterator[list[str]]:
    """Create a group whose processes have `size` bytes. Yields the beginning of a command that runs in it."""
    is_old = (MOUNT / "memory").is_dir()
    group = MOUNT / ("memory" if is_old else "") / f"ray_sched-tests-{os.getpid()}"
    try:
        group.mkdir()
        (group / ("memory.limit_in_bytes" if is_old else "memory.max")).write_text(str(size))
    except OSError as error:
        with contextlib.suppress(OSError):
            group.rmdir()
        pytest.skip(f"this machine does not let tests create a control group with a memory limit: {error}")
    try:
        yield ["sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh"]
    finally:
        deadline = time.monotonic() + WAIT_S
        while pids := (group / "cgroup.procs").read_text().split():
            for pid in map(int, pids):
                if pid:  # else it is in another process namespace
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            assert time.monotonic() < deadline, f"{pids} do not end"
            time.sleep(0.01)
        group.rmdir()
