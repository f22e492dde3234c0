"""After which errors a call may be repeated (`retry_on`), and the backoff that a `Retry` requests."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from ray_sched.core.calls.option_rules import is_delay
from ray_sched.errors import BadMessageError, ExecutionError, Retry
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome
from ray_sched.wire.codec import parse


def outcome_after(error: type[BaseException], retry_on: Sequence[str]) -> Outcome.Kind:
    """Return MAY_RETRY if `retry_on` allows another attempt, else FAILED.

    Each error of a function also counts as an ExecutionError, as it does for its caller.
    """
    classes = {f"{each.__module__}:{each.__qualname__}" for each in (*error.__mro__, *ExecutionError.__mro__)}
    is_allowed = not retry_on or not classes.isdisjoint(retry_on) or issubclass(error, Retry)
    return Outcome.MAY_RETRY if is_allowed else Outcome.FAILED


def requested_backoff_s(answer: bytes) -> float | None:
    """Return the backoff that a function has requested with `Retry`, from its error value; else None."""
    with contextlib.suppress(BadMessageError):
        error = parse(cb.Value, answer).error
        if error.HasField("retry_after_s") and is_delay(error.retry_after_s):
            return error.retry_after_s
    return None


def encode_backoff(seconds: float) -> bytes:
    """Return the bytes to append to an error value, so that `requested_backoff_s` finds this backoff."""
    return cb.Value(error=cb.RemoteError(retry_after_s=seconds)).SerializeToString()
