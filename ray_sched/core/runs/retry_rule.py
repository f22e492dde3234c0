"""The rule of the option `retry_on`: after which errors a call may be repeated."""

from __future__ import annotations

from collections.abc import Sequence

from ray_sched.errors import ExecutionError, Retry
from ray_sched.wire.calls_pb2 import Outcome


def outcome_after(error: type[BaseException], retry_on: Sequence[str]) -> Outcome.Kind:
    """Return MAY_RETRY if `retry_on` allows another attempt, else FAILED.

    Each error of a function also counts as an ExecutionError, as it does for its caller.
    """
    classes = {f"{each.__module__}:{each.__qualname__}" for each in (*error.__mro__, *ExecutionError.__mro__)}
    is_allowed = not retry_on or not classes.isdisjoint(retry_on) or issubclass(error, Retry)
    return Outcome.MAY_RETRY if is_allowed else Outcome.FAILED
