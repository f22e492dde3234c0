"""Shows what the function of a call prints (see `executor/io/prints.py`)."""

from __future__ import annotations

import contextlib
import contextvars
import sys

from ray_sched.wire import cloudburst_pb2 as cb


class PrintedLines:
    """The lines of one function. `context` is that of its call: notebooks find the cell in it."""

    def __init__(self, context: contextvars.Context) -> None:
        self._context = context
        self._next = 0

    def add(self, progress: cb.Progress) -> None:
        """Write the lines. Those that come twice are written once."""
        text = "".join(f"{line}\n" for line in progress.lines[max(0, self._next - progress.number) :])
        self._next = max(self._next, progress.number + len(progress.lines))
        if text and sys.stderr is not None:
            with contextlib.suppress(OSError, ValueError):  # it is closed
                self._context.copy().run(sys.stderr.write, text)
