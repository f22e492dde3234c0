"""Gives the last failure of a job to the log handlers of the user's code, and to Sentry if that code uses it.

The record has the exception, and so the user's data. It does not go to the group's log: the Ingress writes a
line without that data there.

Handlers may be slow, because they send mails. So the event loop and the I/O thread leave them to a thread.
"""

from __future__ import annotations

import concurrent.futures
import contextvars
import sys
import types
from contextlib import AbstractContextManager, suppress
from typing import Final

from ray_sched.core.runs.requests import RunRequest
from ray_sched.observe.logs import logger_of_jobs
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import title
from ray_sched.wire.calls_pb2 import Outcome

FLUSH_S: Final = 3.0
"""Time that handlers have before the process ends."""


def is_last_failure_of_job(request: RunRequest, kind: Outcome.Kind) -> bool:
    if kind == Outcome.MAY_RETRY:
        return request.header.is_for_job and request.attempt > request.header.retries
    return request.header.is_for_job and kind in (Outcome.FAILED, Outcome.NOT_RUN)


class FailureLog:
    """Logs failed jobs. Only the thread that holds the executor's lock may use it.

    `unlocked` releases that lock.
    """

    def __init__(self, unlocked: AbstractContextManager[object]) -> None:
        self._unlocked = unlocked
        self._thread = concurrent.futures.ThreadPoolExecutor(1, "executor-failures")
        self._has_logged = False

    def add(self, request: RunRequest, error: BaseException, *, may_block: bool) -> None:
        self._has_logged, context = True, contextvars.copy_context()
        if may_block:
            with self._unlocked:
                context.run(_log, request, error)
        else:
            self._thread.submit(context.run, _log, request, error)

    def flush(self) -> None:
        """Wait until the records have left the process, but for at most `FLUSH_S`."""
        if self._has_logged:
            concurrent.futures.wait([self._thread.submit(_flush_sentry)], FLUSH_S)


def traceback_of(thread: int) -> types.TracebackType | None:
    """Return where a thread is now."""
    frame, traceback = sys._current_frames().get(thread), None
    while frame is not None:
        traceback = types.TracebackType(traceback, frame, frame.f_lasti, frame.f_lineno or 0)
        frame = frame.f_back
    return traceback


def _log(request: RunRequest, error: BaseException) -> None:
    nesting.work_for_no_function()  # what handlers print or call does not belong to a job
    id = request.id.partition("/")[0] if request.header.is_step else request.id
    facts = {"job_id": id, "job_function": title(request.function), "job_attempts": request.attempt}
    logged, request.logged_error = request.logged_error, None  # its frames refer to the request
    if error is not logged:
        with suppress(BaseException):  # handlers are the user's code
            logger_of_jobs().error(
                "Job %s of %s failed", id, facts["job_function"], exc_info=error, extra=facts
            )
    # Version 3 of Sentry's SDK makes no events of records by default. It ignores a repeated exception.
    if (sentry := sys.modules.get("sentry_sdk")) is not None:
        with suppress(Exception):
            sentry.capture_exception(error, tags=facts)


def _flush_sentry() -> None:
    """Send Sentry's queued events now, because a forced exit skips the SDK's `atexit` hook."""
    if (sentry := sys.modules.get("sentry_sdk")) is not None:
        sentry.flush(FLUSH_S)
