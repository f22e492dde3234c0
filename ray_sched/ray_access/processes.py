"""The processes of a group: none of them may outlive the group's supervisor.

They have a mark in their environment. Every process below the supervisor inherits it, and keeps it when its
parent dies.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import hashlib
import os
import signal
import socket
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

MARK: Final = "RAY_SCHED_SUPERVISOR"
"""The environment variable that contains the mark."""
MAX_FILES: Final = 65_536
_PR_SET_CHILD_SUBREAPER: Final = 36
_PF_EXITING: Final = 0x4
_POLL_S: Final = 0.02
_EXIT_S: Final = 5.0
"""Time that the kernel gets to remove exiting processes."""


def adopt_orphans() -> None:
    """Become the parent of all descendants whose own parent dies (prctl(2))."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def raise_file_limit() -> None:
    """Let this process open as many files as it may, but at most `MAX_FILES`. Each connection is one."""
    import resource  # Windows has none

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_FILES)
    if soft != resource.RLIM_INFINITY and soft < most:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


@contextlib.contextmanager
def sigterm_blocked() -> Iterator[None]:
    """Let the processes that this thread starts in the block, and theirs, outlast a SIGTERM to all processes.

    Ray's programs install handlers of their own, but keep the mask that they inherit.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@functools.cache
def machine() -> str:
    """Return an id of this machine, its current boot, and this container."""
    boot = _id_in("/proc/sys/kernel/random/boot_id")
    return f"{socket.gethostname()} {boot} {os.readlink('/proc/self/ns/pid')}"


@functools.cache
def machine_id() -> str:
    """Return a hash of the hostname and /etc/machine-id, which survives a reboot.

    Both are needed, because clones of a machine image may share one of them.
    """
    return hashlib.sha256(f"{socket.gethostname()} {_id_in('/etc/machine-id')}".encode()).hexdigest()[:12]


def _id_in(file: str) -> str:
    with contextlib.suppress(OSError):  # containers and sandboxes may lack it
        return Path(file).read_text().strip()
    return "unknown"


def was_restarted(earlier: str) -> bool:
    """Return whether this is the machine that `machine` described, started again since."""
    return earlier.split()[:1] == machine().split()[:1] and earlier.split()[1:2] != machine().split()[1:2]


def start_time(pid: int) -> int:
    """Return when a process started, in clock ticks since boot; 0 if it does not run."""
    try:
        fields = _stat(Path(f"/proc/{pid}"))
    except OSError:
        return 0
    return 0 if fields[0] == "Z" else int(fields[19])


def marked(mark: str) -> list[int]:
    """Return the ids of this user's processes that have the mark, except this one."""
    variable = f"{MARK}={mark}".encode()
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        if int(process.name) != os.getpid():
            with contextlib.suppress(OSError):
                if variable in (process / "environ").read_bytes().split(b"\0"):
                    found.append(int(process.name))
    return found


def send_signal(pids: Iterable[int], number: int) -> None:
    """Send a signal to those of the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def end(mark: str, grace_s: float) -> None:
    """Wait `grace_s` for the marked processes to end, then kill the rest, so that their ports and files are
    free."""
    deadline = time.monotonic() + grace_s
    while remaining := marked(mark):
        if time.monotonic() > deadline:
            send_signal(remaining, signal.SIGKILL)
        reap()
        time.sleep(_POLL_S)
    # An exiting process has no environment, and so no mark, but may still hold ports: wait for all of them.
    exiting, deadline = _exiting(), time.monotonic() + _EXIT_S
    while exiting and time.monotonic() < deadline:
        reap()
        time.sleep(_POLL_S)
        exiting &= _exiting()
    reap()


def _exiting() -> set[tuple[int, int]]:
    """Return id and start time of exiting processes. A zombie counts only while it has further threads."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if process.stat().st_uid == os.getuid():
                fields = _stat(process)
                is_gone = fields[0] in "ZX" and len(os.listdir(process / "task")) <= 1
                if int(fields[6]) & _PF_EXITING and not is_gone:
                    found.add((int(process.name), int(fields[19])))
    return found


def _stat(process: Path) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on (proc(5)); the second may contain spaces."""
    return (process / "stat").read_text().rpartition(")")[2].split()


def reap() -> None:
    """Remove the zombies among the children of this process, such as adopted orphans."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
