"""Raises `Abandoned` in the thread of a function that has to stop: see `time_limits.py`.

The main thread gets a signal, which also ends a sleep or a system call. Another thread gets the exception
only when it executes Python code.
"""

from __future__ import annotations

import ctypes
import signal
import sys
import threading
import traceback
from types import FrameType
from typing import Final

from ray_sched.executor.run.call_stack import Abandoned
from ray_sched.executor.run.invocation import call
from ray_sched.runtime.remote_errors import is_internal_frame

BESIDE_OTHERS: Final = signal.SIGRTMAX
AS_LAST: Final = signal.SIGRTMAX - 2
"""The signals for the two values of `is_last`. The one in between is that of `alarm.py`."""


def install() -> None:
    """Install the signal handlers. Call this in the main thread."""
    for number in BESIDE_OTHERS, AS_LAST:
        signal.signal(number, _on_signal)


def raise_in(thread: int, *, is_last: bool = False) -> bool:
    """Raise `Abandoned` in a thread if it is in a function. Return whether it was raised.

    Calls share the code of ray_sched, such as that of a nested call. So that is interrupted only if the
    function `is_last` in its process.
    """
    if not _is_in_function(sys._current_frames().get(thread), is_last):
        return False
    number = AS_LAST if is_last else BESIDE_OTHERS
    if thread == threading.main_thread().ident and signal.getsignal(number) is _on_signal:
        signal.pthread_kill(thread, number)
    else:
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(Abandoned))
    return True


def _on_signal(number: int, frame: FrameType | None) -> None:
    if _is_in_function(frame, is_last=number == AS_LAST):  # it may have returned meanwhile
        raise Abandoned


def _is_in_function(frame: FrameType | None, is_last: bool) -> bool:
    if frame is None:
        return False
    if is_last and any(each.f_code is call.__code__ for each, _ in traceback.walk_stack(frame)):
        return True
    return not is_internal_frame(frame.f_code.co_filename, frame.f_code.co_name)
