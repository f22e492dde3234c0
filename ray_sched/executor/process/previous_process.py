"""Finds out why the previous process of an executor ended, and what it had run.

Each process has a file. The memory guard writes its reason there before it kills the process. After a fatal
signal, Python's `faulthandler` writes the signal and the stack there. After that of `alarm.py`, it writes
only the stacks. The next process reads the file.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import re
import threading
import traceback
from typing import Final, NamedTuple

from ray_sched.core.calls.sessions import ENDED
from ray_sched.executor.process import alarm, memory_guard
from ray_sched.runtime.remote_errors import is_internal_frame
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

SIGNALS: Final = {
    "Segmentation": "SIGSEGV",
    "Aborted": "SIGABRT",
    "Bus": "SIGBUS",
    "Illegal": "SIGILL",
    "Floating": "SIGFPE",
}
"""By the first word of the description that `faulthandler` writes."""
HELD_GIL: Final = (
    "the executor was terminated, because a function exceeded its time limit while holding the GIL"
)
STATE_MEMORY: Final = (
    " at its peak; state at least that with the option `memory`, so that fewer calls run beside it"
)
_STACKS: Final = ("Thread 0x", "Current thread 0x")
_FATAL: Final = re.compile(r"Fatal Python error: ((\w+).*)")
_FRAME: Final = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)


class ProcessEnd(NamedTuple):
    """The error for the calls that a process ran when it ended."""

    reason: str = ENDED
    cause: cb.RemoteError.Cause = cb.RemoteError.EXECUTOR_DIED
    traceback: str = ""

    def outcome(self) -> pb.Outcome:
        """Return the calls' outcome. Out of memory allows no retry: it would kill the next executor, too."""
        kind = pb.Outcome.FAILED if self.cause == cb.RemoteError.OUT_OF_MEMORY else pb.Outcome.MAY_RETRY
        value = failure(self.reason, cause=self.cause, traceback=self.traceback)
        return pb.Outcome(kind=kind, error=self.reason, value=value)


def take_over(path: os.PathLike[str], executor: str) -> ProcessEnd:
    """Return how the previous process ended, and record the end of this process in the same file."""
    end = _parsed(memory_guard.register(path, executor))
    if end.reason != ENDED:
        logger.warning("the previous process of this executor was killed: %s", end.traceback or end.reason)
    file = os.open(path, os.O_WRONLY | os.O_APPEND)
    faulthandler.enable(file, all_threads=False)
    faulthandler.register(alarm.SIGNAL, file, chain=True)
    os.register_at_fork(after_in_child=_leave_file)
    return end


def _leave_file() -> None:
    """In a forked child, send crash reports to standard error, so they do not look like the executor's."""
    faulthandler.enable(2, all_threads=False)
    faulthandler.unregister(alarm.SIGNAL)


def _parsed(text: str) -> ProcessEnd:
    if not text:
        return ProcessEnd()
    if text.startswith(_STACKS):
        return ProcessEnd(HELD_GIL, cb.RemoteError.TIME_LIMIT)
    fatal = _FATAL.match(text)
    if fatal is None:
        return ProcessEnd(f"{text}{STATE_MEMORY}", cb.RemoteError.OUT_OF_MEMORY)
    cause = f"{SIGNALS.get(fatal[2], 'a signal')} ({fatal[1]})"
    frames = [
        traceback.FrameSummary(_unescaped(file), int(line), _unescaped(function))
        for file, line, function in reversed(_FRAME.findall(text))
    ]
    while frames and (
        frames[0].filename in (threading.__file__, "<string>")
        or is_internal_frame(frames[0].filename, frames[0].name)
    ):
        del frames[0]
    stack = "".join(traceback.format_list(frames))
    return ProcessEnd(f"{ENDED}: {cause}", traceback=f"Traceback (most recent call last):\n{stack}{cause}\n")


def _unescaped(name: str) -> str:
    """Undo the escapes of `faulthandler`, which writes ASCII only."""
    return re.sub(
        r"\\(x[0-9a-f]{2}|u[0-9a-f]{4}|U000[0-9a-f]{5})", lambda code: chr(int(code[1][1:], 16)), name
    )
