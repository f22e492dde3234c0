"""The CPU time of a group and its client. Unlike the wall time, it hardly depends on other programs."""

from __future__ import annotations

import contextlib
import ctypes
import resource
import time
from collections.abc import Callable, Iterable

import psutil

_libc = ctypes.CDLL(None)


def cpu_and_wall_s(work: Callable[[], object], group_pid: int) -> tuple[float, float]:
    """Return the CPU time and the wall time of some work.

    The CPU time is that of this program, the commands that it runs, and the processes of a group.
    """
    pids = [each.pid for each in psutil.Process(group_pid).children(recursive=True)]
    before = _cpu_times_s(pids)
    own_s, began = _own_s(), time.perf_counter()
    work()
    wall_s, own_s = time.perf_counter() - began, _own_s() - own_s
    return own_s + sum(used_s - before[pid] for pid, used_s in _cpu_times_s(before).items()), wall_s


def _own_s() -> float:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def _cpu_times_s(pids: Iterable[int]) -> dict[int, float]:
    """Return the CPU times of the processes that still run. Those of psutil are only exact to 10 ms."""
    times_s, clock = {}, ctypes.c_int()
    for pid in pids:
        if _libc.clock_getcpuclockid(pid, ctypes.byref(clock)) == 0:
            with contextlib.suppress(OSError):
                times_s[pid] = time.clock_gettime(clock.value)
    return times_s
