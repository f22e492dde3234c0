"""Shows what the function of a call prints (see `executor/prints.py`)."""

from __future__ import annotations

import contextlib
import contextvars
import sys
from typing import Final

from ray_sched.wire import cloudburst_pb2 as cb

MAX_EARLY: Final = 500
"""If so many lines have overtaken another one, that one is lost."""


class PrintedLines:
    """The lines of one function. `context` is that of its call: notebooks find the cell in it."""

    def __init__(self, context: contextvars.Context) -> None:
        self._context = context
        self._next = 0
        self._early: dict[int, str] = {}

    def add(self, progress: cb.Progress) -> None:
        """Write each line once, in order."""
        early, text = self._early, ""
        early.update(
            (number, line)
            for number, line in enumerate(progress.lines, progress.number)
            if number >= self._next
        )
        for number in sorted(early):
            if number != self._next and not progress.is_last and len(early) < MAX_EARLY:
                break
            self._next = number + 1
            text += early.pop(number) + "\n"
        if text and sys.stderr is not None:
            with contextlib.suppress(OSError, ValueError):  # it is closed
                self._context.copy().run(sys.stderr.write, text)
