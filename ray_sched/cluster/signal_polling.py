"""Lets a Ray worker poll for signals five times a second, instead of a hundred times.

The poll is a timer in the event loop of the worker's main thread, and Ray has no setting for it. It takes the
GIL each time, and half of an idle actor's CPU time. So a thread makes the loop's timerfd a one-shot source of
its epoll instance, and enables it once in each period. Actor calls wake the loop through another descriptor,
and are not delayed. An actor notices SIGTERM and `exit_actor` up to one period later.

Fallback: Ray keeps its rate on other processors, in sandboxes that hide a thread's system call, and if its
loop looks different.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import select
import struct
import threading
from pathlib import Path
from time import sleep
from typing import Final

PERIOD_S: Final = 0.2

_MACHINE: Final = "x86_64"
"""The next two constants differ between processors."""
_EPOLL_WAIT: Final = "232"
_EPOLL_EVENT: Final = struct.Struct("=IQ")
_EPOLL_CTL_MOD: Final = 3
_SOURCE: Final = re.compile(r"^tfd: +(\d+) .* data: +(\w+)", re.MULTILINE)
"""A line of an epoll instance's `fdinfo`: see proc_pid_fdinfo(5)."""
_TIMER: Final = "anon_inode:[timerfd]"
_RAYS_SOURCES: Final = ["anon_inode:[eventfd]", _TIMER]


def slow_down() -> None:
    """Start the thread. Call this only in an actor's own process."""
    if os.uname().machine == _MACHINE:
        threading.Thread(target=_run, name="signal-polling", daemon=True).start()


def _run() -> None:
    with contextlib.suppress(OSError):
        while True:
            sleep(PERIOD_S)
            call, *arguments = Path("/proc/self/syscall").read_text().split()  # that of the main thread
            if call == _EPOLL_WAIT:
                # The copy remains this epoll instance, even if Ray closes it and reuses the number.
                with contextlib.closing(select.epoll.fromfd(os.dup(int(arguments[0], 16)))) as loop:
                    _throttle_timer(loop.fileno())


def _throttle_timer(epoll: int) -> None:
    """Enable the loop's timer once in each period, until it is closed. Return at once for other loops."""
    sources = _SOURCE.findall(Path(f"/proc/self/fdinfo/{epoll}").read_text())
    kinds = [os.readlink(f"/proc/self/fd/{descriptor}") for descriptor, _ in sources]
    if sorted(kinds) != _RAYS_SOURCES:
        return
    timer, data = sources[kinds.index(_TIMER)]
    # `select.epoll.modify` would overwrite the data, by which Ray's loop recognizes its timer.
    once = _EPOLL_EVENT.pack(select.EPOLLIN | select.EPOLLONESHOT, int(data, 16))
    epoll_ctl = ctypes.PyDLL(None).epoll_ctl
    while epoll_ctl(epoll, _EPOLL_CTL_MOD, int(timer), once) == 0:
        sleep(PERIOD_S)
