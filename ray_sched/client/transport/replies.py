"""The scheduler's replies to requests: a refusal becomes an error."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any, Final

from ray_sched.errors import (
    NotPrimaryError,
    QueueFullError,
    RaySchedError,
    RefusedError,
    StoppingError,
    StoreDownError,
)
from ray_sched.runtime.remote_errors import without_hashes
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import ERRORS, advised, parse
from ray_sched.wire.message_types import REPORT

_REASONS: Final[dict[int, str]] = {
    cb.FUNC_NOT_FOUND: "a function that it needs is not registered: register it first",
    cb.NOT_PINNED: "the function is no longer pinned on the executor: try again",
    cb.NO_SUCH_DAG: "no DAG of that name exists: register it first",
    cb.NO_RESOURCES: "no executor is available: try again later, or start more executors",
    cb.DAG_ALREADY_EXISTS: "a DAG of that name already exists: delete it first",
}
"""The reasons for the error codes of Cloudburst schedulers, which send none."""


def response_in(
    reply: list[bytes] | RaySchedError, what: str, invalid: type[RefusedError] = RefusedError
) -> cb.GenericResponse:
    """Return the response in a reply, or raise its error. `what` names the request in errors.

    `invalid` is raised for an execution error, if the request executes nothing.
    """
    if isinstance(reply, RaySchedError):
        raise reply
    raw, *reason = reply
    response = parse(cb.GenericResponse, raw)
    if response.success:
        return response
    text = without_hashes(b"".join(reason).decode(errors="replace"))
    if response.retry_after_ms:
        raise QueueFullError(f"{what}: {text}")
    if response.needs_primary:
        raise NotPrimaryError(f"{what}: {text}")
    if response.is_stopping:
        raise StoppingError(f"{what}: {text}")
    if response.is_store_down:
        raise StoreDownError(f"{what}: {text}")
    if response.advice:
        raise advised(f"{what}: {text}", response.advice)
    raise refusal(response.error, text, what, invalid)


def body_in(reply: list[bytes], what: str) -> bytes:
    """Return the first part of a reply that is no `GenericResponse`. Raises the error of a refusal."""
    if any(reply[1:]):
        response_in(reply, what)
    return reply[0]


def read_report(request: Callable[..., list[bytes]], timeout_s: float, name: str, *args: Any) -> Any:
    """Return a report about the group (`actors/stats_reporter.py`). `request` is as `Connection.request`."""
    parts, what = [json.dumps([name, *args]).encode(), REPORT], f"read the group's {name}"
    return json.loads(body_in(request(ports.FUNCTION_CALL, parts, what, timeout_s, attempts=2), what))


def refusal(
    code: cb.CloudburstError, reason: str, what: str, invalid: type[RefusedError] = RefusedError
) -> RefusedError:
    """Return the error for an error code of the scheduler."""
    kind = invalid if code == cb.EXECUTION_ERROR else ERRORS.get(code, RefusedError)
    return kind(f"{what}: {reason or _REASONS.get(code, 'the scheduler refused it without a reason')}")
