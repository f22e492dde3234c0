"""When the client repeats a call.

| what happened | the call is repeated |
| --- | --- |
| The scheduler's queue is full. | always, after 0.2 s; never over HTTP |
| The executor gave the call back unstarted: it was stopping, or busy with a long call. | always, at once |
| The executor is on another machine, but the arguments are in shared memory. | always, at once |
| The group was started anew, and lacks this client's function or DAG. | once, after registering it again |
| The function raised an error, or reached its time limit. | `retries` times, if the error is in `retry_on` |
| The executor died while it ran the call. | `retries` times |
| The executor was ended because memory ran out: the call would end the next one, too. | never |
| An item of its stream has come. | never |
| Anything else: the call was refused or cancelled, or no reply came. | never |

The pauses between `retries` grow from 0.1 s to 10 s. Every pause varies by up to a half, so that many clients
do not come back at the same moment. Each time the call gets a new id.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.client.options import Options
from ray_sched.errors import BadMessageError, ExecutionError, FunctionNotFoundError
from ray_sched.kvs.lattices import Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization.values import error_in
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import RETRY_AFTER_MS, parse

FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 10.0


class Retry(NamedTuple):
    """Repeat the call."""

    pause_s: float
    """The mean pause before it."""
    is_failure: bool = False
    """Whether this uses up one of the call's `retries`."""
    without_shared_memory: bool = False
    after_registration: bool = False
    """Register the function or DAG first. If this client never did, the call fails."""


QUEUE_FULL: Final = Retry(RETRY_AFTER_MS / 1000)


def may_be_error(result: bytes) -> bool:
    return result.find(b"ERROR", 0, 64) >= 0


def retry_after(result: bytes | Lattice, options: Options, failures: int, what: str) -> Retry | None:
    """Return how to repeat a call that had this result; None if it is not repeated.

    `failures` is how often it has failed, with this time. `what` names the call in errors.
    """
    if isinstance(result, bytes) and not may_be_error(result):  # nearly always
        return None
    try:
        value = parse(cb.Value, result if isinstance(result, bytes) else payload_of(result))
    except BadMessageError:
        return None
    refusal = error_in(value)
    if refusal is None:
        return None
    if isinstance(refusal, FunctionNotFoundError):
        return Retry(0.0, after_registration=True)
    cause = value.error.cause
    if cause == cb.RemoteError.NOT_STARTED:
        return Retry(0.0)
    if cause == cb.RemoteError.NOT_SHARED:
        return Retry(0.0, without_shared_memory=True)
    if (
        failures > options.retries
        or cause in (cb.RemoteError.CANCELLED, cb.RemoteError.OUT_OF_MEMORY)
        or not isinstance(refusal, ExecutionError)
    ):
        return None
    if cause != cb.RemoteError.EXECUTOR_DIED:
        error = error_of(value, refusal, what, "")
        if not isinstance(error, options.retry_on):
            return None
    return Retry(min(float(FIRST_PAUSE_S * 2 ** (failures - 1)), LONGEST_PAUSE_S), is_failure=True)
