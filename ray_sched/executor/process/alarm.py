"""Ends the executor's process if a function holds the GIL beyond its time limit.

The I/O thread enforces time limits (`run/time_limits.py`), but it cannot run while C code holds the GIL,
for example in a regular expression. So a timer of the kernel ends the process a little later. It has a
signal of its own, because functions may use SIGALRM. The next process reports that (`previous_process.py`).

The timer interrupts no other call. It waits until each call of the process is past its own time limit, or
until the Ingress has given up the silent executor.
"""

from __future__ import annotations

import ctypes
import functools
import math
import os
import signal
import struct
import time
from typing import Final

GRACE_S: Final = 3.0
"""The I/O thread has this time to stop the function itself."""
SIGNAL: Final = signal.SIGRTMAX - 1
_EVENT: Final = struct.Struct("Pii48x")
"""`struct sigevent` of timer_create(2): a value, the signal, and 0 for SIGEV_SIGNAL."""
_TIMES: Final = struct.Struct("llll")
"""`struct itimerspec`: the seconds and nanoseconds of the interval, and those of the first expiry."""


def set_for(of_functions: list[float], of_tasks: list[float], silent_s: float) -> None:
    """Set the timer. The lists have the monotonic time at which each call's limit is over, or infinity.

    The timer runs only if a plain function has a limit. The Ingress gives up after a silence of `silent_s`.
    """
    ends_at = math.inf
    if of_functions:
        ends_at = min(max(of_functions + of_tasks), min(of_functions) + silent_s)
    left_s = 0.0 if ends_at == math.inf else max(0.0, ends_at - time.monotonic()) + GRACE_S
    library, timer = _timer()
    library.timer_settime(timer, 0, _TIMES.pack(0, 0, int(left_s), int(left_s % 1 * 1e9)), None)


@functools.cache
def _timer() -> tuple[ctypes.CDLL, ctypes.c_void_p]:
    """Return the C library, and the timer of this process. Raises OSError."""
    library, timer = ctypes.CDLL("librt.so.1", use_errno=True), ctypes.c_void_p()
    if library.timer_create(time.CLOCK_MONOTONIC, _EVENT.pack(0, SIGNAL, 0), ctypes.byref(timer)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return library, timer
