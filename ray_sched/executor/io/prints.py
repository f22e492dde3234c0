"""Sends what functions print and log to the Ingress for their callers, and keeps it for `ray-sched logs`.

Each line is sent at once, because the process may end right after it. The Ingress also gets the lines of each
job, and keeps them if the job fails.

A record of `logging` is sent with the lines that it has produced, so that the program can show either. The
record is not sent if a handler here writes it elsewhere, such as to a file: the same handler in the program
would write it again.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any, Final, TextIO

from ray_sched.code.source_lines import NO_FILE
from ray_sched.code.surroundings import is_group_logger
from ray_sched.core.catalog.registry import GENERATED_MARK, is_private
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.process.process_settings import (
    has_own_log_level,
    keep_log_levels_in_imports,
    set_callers_log_level,
)
from ray_sched.observe import log_records
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb

BURST: Final = 500
"""How many lines a call may print at once."""
LINES_PER_S: Final = 100
"""How many further lines a call may print each second. The other lines are only counted."""
FREE_RECORDS: Final = 10_000
"""How many records of `logging` a call may send before their lines count for these limits."""
MAX_LINE: Final = 2000
KEPT_LINES: Final = 1000
"""How many of a call's latest lines are kept."""
KEPT_BYTES: Final = 10_000_000
"""The limit for the kept lines of all calls."""
MAX_OPEN: Final = 1000
"""The limit for `Prints.open`. A thread that a function has left behind may print after its call."""


class _Output:
    """The lines of a call."""

    def __init__(self, request: RunRequest, place: str) -> None:
        self.request = request
        self.source = f"{place} {request.number}"
        self.lines: deque[str] = deque(maxlen=KEPT_LINES)
        self.count = 0
        self._rest = ""
        self._allowed, self._counted_at = BURST, time.monotonic()
        self._left_out = 0
        self._records = 0

    def write(self, text: str, *, is_last: bool = False) -> list[str]:
        """Add text, and return the new lines."""
        *lines, rest = (self._rest + text).split("\n")
        self._rest = rest[rest.rfind("\r", 0, -1) + 1 :][: MAX_LINE + 1]  # a progress bar overwrites its line
        if is_last and rest:
            lines.append(rest)
            self._rest = ""
        if seconds := int(time.monotonic() - self._counted_at):
            self._allowed = max(self._allowed, min(BURST, self._allowed + seconds * LINES_PER_S))
            self._counted_at += seconds
        new = self._gap() if self._allowed else []
        taken = lines[: self._allowed]
        self._allowed -= len(taken)
        self._left_out += len(lines) - len(taken)
        new += [*map(_shown, taken), *(self._gap() if is_last else ())]
        name = self.request.function.partition(GENERATED_MARK)[0]
        if is_private(self.request.function):
            name = name.rpartition(".")[2]
        new = [f"[{name}] {line}" for line in new]
        self.lines += new
        self.count += len(new)
        return new

    def _gap(self) -> list[str]:
        number, self._left_out = self._left_out, 0
        return [f"... {number:,} {('line' if number == 1 else 'lines')} omitted"] if number else []

    def write_record(self, text: str) -> list[str]:
        """Add the text of a record, and return the new lines."""
        self._records += 1
        if self._records <= FREE_RECORDS:
            self._allowed += text.count("\n")
        return self.write(text)

    def end_line(self) -> list[str]:
        """Return the unfinished line, and the note on dropped lines."""
        return self.write("", is_last=True)


def _shown(line: str) -> str:
    line = line.rstrip("\r").rpartition("\r")[2]
    return line[:MAX_LINE].encode(errors="replace").decode() + (" ..." if len(line) > MAX_LINE else "")


class _Logging(threading.local):
    text: list[str] | None = None
    """While this thread handles a record: what the handlers print."""


class Prints:
    """Collects and sends the lines that calls print. Thread-safe."""

    def __init__(self, reports: Reports, place: str) -> None:
        self._reports = reports
        self._place = place
        self.open: dict[RunRequest, _Output] = {}
        """The runs that have printed and not ended."""
        self._kept: OrderedDict[str, str] = OrderedDict()
        self._kept_bytes = 0
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self.source_at: Callable[[str, int], cb.SourceLines | None] = lambda function, line: None
        """See `Functions.source_at`."""
        self._logging = _Logging()
        self._level = 0
        """The log level of this process; 0 if callers cannot change it."""

    def capture(self) -> None:
        """Take over the process's standard output and error."""
        sys.stdout, sys.stderr = _Copying(sys.stdout, self), _Copying(sys.stderr, self)
        self._level = logging.WARNING
        if logging.lastResort is not None:  # it writes to `sys.stderr` unless functions add handlers
            logging.lastResort.setLevel(logging.NOTSET)
            logging.lastResort.setFormatter(logging.Formatter(logging.BASIC_FORMAT))
        keep_log_levels_in_imports()
        # A handler of our own at the root would make `logging.basicConfig` do nothing.
        call_handlers = logging.Logger.callHandlers

        def handle(logger: logging.Logger, record: logging.LogRecord) -> None:
            if self._is_for_program(logger):
                if has_own_log_level(logger):
                    setattr(record, log_records.HAS_OWN_LEVEL, True)
                self._send_record(record, partial(call_handlers, logger, record))
            else:
                call_handlers(logger, record)

        logging.Logger.callHandlers = handle  # type: ignore[method-assign, assignment]

    def _is_for_program(self, logger: logging.Logger) -> bool:
        if not self._level or self._logging.text is not None or is_group_logger(logger.name):
            return False
        request = self._request()
        return (
            request is not None and bool(request.header.prints) and all(map(_is_console, _handlers(logger)))
        )

    def _send_record(self, record: logging.LogRecord, call_handlers: Callable[[], None]) -> None:
        if record.pathname == NO_FILE and (source := self.source_at(record.funcName, record.lineno)):
            path = PurePath(source.file)
            record.pathname, record.filename, record.module = source.file, path.name, path.stem
        printed: list[str] = []
        self._logging.text = printed
        try:
            call_handlers()
        finally:
            self._logging.text = None
        text, sent = "".join(printed), None
        with suppress(Exception):  # the arguments do not fit the message, which a handler has reported
            sent = cb.LoggedRecord(attributes=log_records.to_json(record), is_silent=not text)
            text = text or f"{record.levelname}:{record.name}:{record.getMessage()}\n"
        if (request := self._request()) is not None:
            self.write_for(request, text, sent)

    def keep_level(self) -> None:
        """Ignore the levels of callers from now on: an app configures its own logging."""
        self._level = 0

    def set_level(self, level: int) -> None:
        """Use the log level of the caller's program."""
        if level != self._level and level and self._level:
            self._level = level
            set_callers_log_level(level)

    def write(self, text: str) -> None:
        """Add text to the lines of the call for which this thread works."""
        if self._logging.text is not None:
            self._logging.text.append(text)
        elif (request := self._request()) is not None:
            self.write_for(request, text)

    def _request(self) -> RunRequest | None:
        return nesting.current_request() if os.getpid() == self._pid else None

    def write_for(self, request: RunRequest, text: str, record: cb.LoggedRecord | None = None) -> None:
        """Add text to the lines of a call that has not ended. `record` is what has produced the text."""
        with self._lock:
            if request not in self.open:
                if len(self.open) >= MAX_OPEN:
                    self.end(next(iter(self.open)))
                self.open[request] = _Output(request, self._place)
            output = self.open[request]
            # The program may show the record in place of its lines, so these must not include other text.
            if record is not None:
                self._send(output, output.end_line())
            self._send(output, output.write(text) if record is None else output.write_record(text), record)

    def of(self, call_id: str) -> list[str]:
        """Return what a call has printed here, in all its attempts."""
        with self._lock:
            running = [output for request, output in self.open.items() if request.id == call_id]
            return self._kept.get(call_id, "").splitlines() + [
                line for each in running for line in each.lines
            ]

    def end(self, request: RunRequest) -> None:
        """Send the last lines of a call, and keep all of them."""
        with self._lock:
            output = self.open.pop(request, None)
            if output is not None:
                self._send(output, output.end_line())
                self.keep({request.id: "".join(f"{line}\n" for line in output.lines)})

    def keep(self, texts: Mapping[str, str]) -> None:
        """Keep what calls have printed, by their ids."""
        with self._lock:
            for id, text in texts.items():
                self._kept[id] = self._kept.get(id, "") + text
                self._kept_bytes += len(text)
            while self._kept_bytes > KEPT_BYTES or len(self._kept) > KEPT_BYTES // 1000:
                self._kept_bytes -= len(self._kept.popitem(last=False)[1])

    def kept(self) -> dict[str, str]:
        """Return what the calls that have ended have printed, by their ids."""
        with self._lock:
            return dict(self._kept)

    def _send(self, output: _Output, lines: list[str], record: cb.LoggedRecord | None = None) -> None:
        if not lines:
            return
        progress = cb.Progress(
            source=output.source, number=output.count - len(lines), lines=lines, record=record
        )
        if output.request.header.prints:
            self._reports.progress(output.request, progress)
        elif output.request.header.is_for_job:
            self._reports.progress_later(output.request, progress)


def _handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _is_console(handler: logging.Handler) -> bool:
    """Return whether a handler does nothing but print."""
    return isinstance(handler, logging.NullHandler) or isinstance(getattr(handler, "stream", None), _Copying)


class _Copying:
    """A text file that also writes to `Prints`."""

    def __init__(self, file: TextIO, prints: Prints) -> None:
        self._file = file
        self._prints = prints

    def write(self, text: str) -> int:
        self._file.write(text)
        self._prints.write(text)
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)
