"""Errors as HTTP answers: problem details (RFC 9457)."""

from __future__ import annotations

import contextlib
import http
import json
from collections.abc import Mapping
from typing import Any, Final

from starlette.responses import Response

from ray_sched.core.runs.run_log import CANCELLED
from ray_sched.errors import (
    FunctionNotFoundError,
    NoResourcesError,
    NoSuchDagError,
    NoSuchLimitError,
    RaySchedError,
    RefusedError,
    TimedOutError,
    failed,
)
from ray_sched.web import tokens
from ray_sched.wire import cloudburst_pb2 as cb

MEDIA_TYPE: Final = "application/problem+json"
RETRY_AFTER_S: Final = 1

_PHRASES: Final = {status.value: status.phrase for status in http.HTTPStatus}
_BY_CAUSE: Final = {
    cb.RemoteError.RAISED: (500, "The function raised an error"),
    cb.RemoteError.EXECUTOR_DIED: (500, "The executor died"),
    cb.RemoteError.OUT_OF_MEMORY: (500, "Memory ran out"),
    cb.RemoteError.TIME_LIMIT: (504, "The function ran for too long"),
    cb.RemoteError.CANCELLED: (409, "The call was cancelled"),
    cb.RemoteError.BAD_ARGUMENTS: (422, "Wrong arguments"),
}


class ProblemError(Exception):
    """Ends a request with an error."""

    def __init__(self, status: int, detail: str, title: str = "", **more: Any) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.content = {
            "type": "about:blank",
            "title": title or _PHRASES.get(status, "Error"),
            "status": status,
            "detail": detail,
            **more,
        }

    @property
    def is_cancelled(self) -> bool:
        return self.status == http.HTTPStatus.CONFLICT or self.detail.startswith(CANCELLED)

    def response(self, headers: Mapping[str, str] | None = None) -> Response:
        retry = (
            {"Retry-After": str(RETRY_AFTER_S)} if self.status == http.HTTPStatus.SERVICE_UNAVAILABLE else {}
        )
        body = json.dumps(self.content).encode()
        return Response(body, self.status, {**retry, **(headers or {})}, MEDIA_TYPE)


def number_in(text: str, name: str, least: float, most: float, is_whole: bool = False) -> float:
    """Return the value of a numeric parameter. Raises ProblemError."""
    with contextlib.suppress(ValueError):
        if least <= (number := int(text) if is_whole else float(text)) <= most:
            return number
    allowed = f"{'an integer ' if is_whole else ''}between {least:.10g} and {most:.10g}"
    raise ProblemError(422, f"{name} must be {allowed}, got {text[:100]!r}")


def problem_of(error: RaySchedError) -> ProblemError:
    """Return the answer for a request that the group did not carry out."""
    if isinstance(error, (FunctionNotFoundError, NoSuchDagError, NoSuchLimitError)):
        status = 404
    elif isinstance(error, TimedOutError):
        status = 504
    elif isinstance(error, RefusedError) and not isinstance(error, NoResourcesError):
        status = 422
    else:
        status = 503
    return ProblemError(status, str(error))


def problem_in(value: cb.Value, refused: RefusedError, what: str) -> ProblemError:
    """Return the answer for a call whose result is an error value. `refused` is what that stands for."""
    remote = value.error
    if isinstance(refused, (FunctionNotFoundError, NoResourcesError)) or remote.cause not in _BY_CAUSE:
        return problem_of(failed(what, refused, ""))
    if 400 <= remote.http_status <= 599:
        return ProblemError(remote.http_status, str(refused))
    status, title = _BY_CAUSE[remote.cause]
    detail = str(refused)
    if not remote.traceback:
        is_raised = remote.cause == cb.RemoteError.RAISED  # then no function raised it, but the scheduler
        return ProblemError(status, detail, "The call failed" if is_raised else title)
    last_line = remote.traceback.rstrip().rpartition("\n")[2]  # has the type, too
    detail = last_line if last_line.endswith(detail) else detail
    if tokens.current.get() is not None:  # a traceback shows source code
        return ProblemError(status, detail, title)
    return ProblemError(status, detail, title, traceback=remote.traceback)
