"""Tells a program what its function does on the executor: reading the environment, and `breakpoint()`."""

from __future__ import annotations

import linecache
import logging
import os
import sys
from typing import Any, Final

from ray_sched.code.source_lines import NO_FILE
from ray_sched.code.surroundings import describe_read
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.process import environment
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

TERMINAL: Final = "RAY_SCHED_DEBUG_TERMINAL"
"""The environment variable that names the terminal on which `breakpoint()` runs pdb."""
HOW_TO_DEBUG: Final = f'to stop there, connect with env={{"{TERMINAL}": os.ttyname(0)}}'


class ProgramNotices:
    """Sends notices and warnings to the program of the running function. Thread-safe."""

    def __init__(self, reports: Reports, programs: LoadedPrograms | None, functions: Functions) -> None:
        self.read_by_setup: list[str] = []
        """The environment variables that a `setup` has read. They are reported with the next call."""
        self._reports = reports
        self._programs = programs
        self._functions = functions
        self._pid = os.getpid()

    def install(self) -> None:
        """Take over the hooks of this process."""
        nesting.on_variable_read = self.on_read
        nesting.on_warning = self.warn
        sys.breakpointhook = self._on_breakpoint

    def on_read(self, name: str) -> None:
        """Report a variable that the running function has read, once for the calls that run in a row."""
        function, program = nesting.current(), self._programs and self._programs.current
        # Apps have their own variables, and Cloudburst clients send no surroundings.
        if function is None or not program or not program.files.surroundings:
            return
        if name in function.read_variables or not name.isprintable():
            return
        function.read_variables |= {name}
        if not function.requests:
            self.read_by_setup.append(name)
        elif (request := self._request()) is not None:
            read = describe_read(name, environment.value_of(name))
            self._reports.progress_later(request, cb.Progress(read=read))

    def report_setup(self) -> None:
        """Report `read_by_setup` for the running function."""
        names, self.read_by_setup = self.read_by_setup, []
        for name in names:
            self.on_read(name)

    def warn(self, text: str) -> None:
        """Send a warning to the program of the running function.

        It also goes to standard error if no program may show it, as for a job.
        """
        self._send_warning(text)
        request, program = self._request(), self._programs and self._programs.current
        is_of_handle = program and not program.files.surroundings
        if request is None or request.header.is_for_job or is_of_handle:
            sys.stderr.write(f"Warning: {text}\n")

    def _send_warning(self, text: str) -> None:
        if (request := self._request()) is not None:
            self._reports.progress(request, cb.Progress(warning=text))

    def _request(self) -> RunRequest | None:
        request = nesting.current_request()
        is_reachable = request is not None and request.owner is not None and os.getpid() == self._pid
        return request if is_reachable else None

    def _on_breakpoint(self, *args: Any, **keywords: Any) -> Any:
        # The user may have chosen a debugger, or none. Ray chooses its own, which waits for `ray debug`.
        if (chosen := os.environ.get("PYTHONBREAKPOINT")) and not chosen.startswith("ray."):
            return sys.__breakpointhook__(*args, **keywords)
        frame, advice = sys._getframe(1), HOW_TO_DEBUG
        file = frame.f_code.co_filename
        if file == NO_FILE and (source := self._functions.source_at(frame.f_code.co_name, frame.f_lineno)):
            file, lines = source.file, ["\n"] * (source.first - 1) + source.text.splitlines(keepends=True)
            linecache.cache[NO_FILE] = len(source.text), None, lines, NO_FILE  # for pdb
        if path := os.environ.get(TERMINAL):
            try:
                reader, writer = open(path, opener=_open_terminal), open(path, "w", opener=_open_terminal)  # noqa: SIM115
            except OSError as error:
                advice = f"this executor cannot open {TERMINAL} ({error.strerror})"
            else:
                import pdb

                return pdb.Pdb(stdin=reader, stdout=writer, nosigint=True).set_trace(frame)
        text = f"breakpoint() at {file}:{frame.f_lineno} was skipped: {advice}"
        logger.warning("%s", text)
        return self._send_warning(text)


def _open_terminal(path: str, flags: int) -> int:
    """Open a terminal without taking it as the controlling one, and without creating or emptying a file."""
    return os.open(path, flags & ~(os.O_CREAT | os.O_TRUNC) | os.O_NOCTTY)
