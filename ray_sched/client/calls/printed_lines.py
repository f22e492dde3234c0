"""Shows what the function of a call prints, logs and warns of (see `executor/io/prints.py`)."""

from __future__ import annotations

import contextlib
import contextvars
import logging
import sys
import warnings

from ray_sched.code.surroundings import warning_for
from ray_sched.observe import log_records
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)

_warned: set[str] = set()


class PrintedLines:
    """The lines of one function. `context` is that of its call: notebooks find the cell in it."""

    def __init__(self, context: contextvars.Context) -> None:
        self._context = context
        self._next = 0

    def add(self, progress: cb.Progress) -> None:
        """Write the lines, or pass their log record to the program's handlers. Skip redelivered lines."""
        text = "".join(f"{line}\n" for line in progress.lines[max(0, self._next - progress.number) :])
        self._next = max(self._next, progress.number + len(progress.lines))
        if not text or (progress.HasField("record") and self._context.copy().run(_log, progress.record)):
            return
        if sys.stderr is not None:
            with contextlib.suppress(OSError, ValueError):  # it is closed
                self._context.copy().run(sys.stderr.write, text)


def _log(sent: cb.LoggedRecord) -> bool:
    """Pass a record to the program's handlers. Return False if its lines are to be shown instead."""
    record = log_records.from_json(sent.attributes)
    logger = logging.getLogger(record.name)
    is_nested = nesting.on_warning is not None  # the executor passes it on to the function's program
    if not (logger.hasHandlers() or is_nested):
        return sent.is_silent
    has_own_level = hasattr(record, log_records.HAS_OWN_LEVEL)
    if logger.isEnabledFor(record.levelno) or (has_own_level and record.levelno > logger.manager.disable):
        with contextlib.suppress(Exception):  # an error of a filter is not the call's
            logger.handle(record)
    return True


def show_notice(progress: cb.Progress, context: contextvars.Context | None) -> None:
    """Show a function's warning, or warn of the environment variable that it has read. Each shows once."""
    if nesting.on_warning is not None and nesting.on_variable_read is not None:  # the call is a nested one
        run = (context or contextvars.Context()).copy().run
        if progress.warning:
            run(nesting.on_warning, progress.warning)
        elif progress.HasField("read"):
            run(nesting.on_variable_read, progress.read.name)
        return
    text = warning_for(progress.read) if progress.HasField("read") else progress.warning
    if text and text not in _warned:
        _warned.add(text)
        try:
            warnings.warn_explicit(text, UserWarning, "ray_sched", 0)
        except UserWarning:  # a filter has made it an error, but this is not the program's thread
            log.warning("%s", text)
