"""All errors of this package.

Subclasses of `RefusedError` are the cluster's replies to requests. Each error passes its arguments to
`Exception`, so that it can be pickled between actors.
"""

from __future__ import annotations

import sys

if sys.version_info >= (3, 11):
    _AnyTimeoutError = TimeoutError
else:
    import asyncio
    import concurrent.futures

    class _AnyTimeoutError(TimeoutError, concurrent.futures.TimeoutError, asyncio.TimeoutError):
        """A base that `except` catches with each of Python 3.10's three `TimeoutError` classes."""


class RaySchedError(Exception):
    """Base class of all errors of this package."""


class ConfigError(RaySchedError, ValueError):
    """A setting has a value that is not allowed. The message names the field, the value and what is
    allowed."""


class PortTakenError(RaySchedError, OSError):
    """A port that the group needs is taken. The message names the port and, if known, who holds it."""


class NotRunningError(RaySchedError, ConnectionError):
    """No scheduler group runs there."""


class AccessDeniedError(NotRunningError):
    """The group runs, but does not admit this client. The message says which key or setting is missing."""


class AlreadyRunningError(RaySchedError):
    """A scheduler group of that name, or on that host, runs already."""


class NoLocalModeError(RaySchedError):
    """This version of Ray, or this process, cannot run a group in Ray's local mode."""


class TimedOutError(RaySchedError, _AnyTimeoutError):
    """No answer came in time. The message says what was missing, and after how long."""


class BadMessageError(RaySchedError, ValueError):
    """A peer sent bytes that cannot be parsed, or a message with invalid content."""


class InvalidArgumentError(BadMessageError):
    """An argument or option has an invalid value, such as `chunksize=0`."""


class OtherPythonError(BadMessageError):
    """The executors have another version of Python, so they cannot run this program's byte code."""


class RefusedError(RaySchedError):
    """The cluster refused a request. The subclasses are the error codes of the wire protocol."""


class FunctionNotFoundError(RefusedError, LookupError):
    """The function is not registered."""


class NotPinnedError(RefusedError):
    """The function is not pinned on the executor."""


class ExecutionError(RefusedError):
    """The function raised an exception. Clients raise an error that is also of that exception's type."""


class ExecutorDiedError(ExecutionError):
    """The executor's process ended while it ran the call: it crashed, or the function ended it."""


class OutOfMemoryError(ExecutorDiedError, MemoryError):
    """Memory ran out, and the executor that used most of it was ended. The message says how much that was."""


class TimeLimitError(ExecutionError, _AnyTimeoutError):
    """The function ran longer than its `time_limit_s` and was ended."""


class CallCancelledError(ExecutionError):
    """The call was cancelled by somebody else (`ray-sched cancel`)."""


class ResultLostError(ExecutionError):
    """A large result is gone, because its machine has failed, and its call has no `retries` left."""


class NotPrimaryError(RefusedError):
    """Only the primary of several schedulers takes this request. Our client then sends it there."""


class UnknownInputError(RefusedError):
    """The scheduler does not have a call whose result another one needs. Our client then sends the result."""

    advice = b""
    """Not for users: how the client can send the call instead."""


class NoSuchDagError(RefusedError, LookupError):
    """No DAG of that name exists."""


class NoSuchLimitError(RefusedError, LookupError):
    """No limit of that name exists."""


class DeployError(RaySchedError):
    """A release of an app did not get ready. The earlier one still serves."""


class DeadlockError(RaySchedError, RuntimeError):
    """A function waits for a call that cannot start before it ends, because both have the same lock."""


class Retry(RaySchedError):
    """A function raises this to end its attempt, and to have another one, whatever `retry_on` says.

    That takes one of the call's `retries`. If none is left, the call fails with this error.

    Args:
        reason: The error of this attempt, as lists of jobs show it.
        after_s: The seconds until the next attempt. Default: as after other errors.

    Example:
        ```python
        @ray_sched.function(retries=10)
        def fetch(url: str) -> str:
            raise ray_sched.Retry("too many requests", after_s=120)
        ```
    """

    after_s: float | None = None

    def __init__(self, reason: str = "", *, after_s: float | None = None) -> None:
        is_number = isinstance(after_s, (int, float)) and not isinstance(after_s, bool)
        if after_s is not None and not (is_number and 0 <= after_s <= 1e9):
            raise InvalidArgumentError(
                f"after_s = {after_s!r} is not allowed: give seconds, from 0 to a billion"
            )
        super().__init__(reason or "the function asks for another attempt, which takes one of its `retries`")
        self.after_s = after_s


class HttpError(RaySchedError):
    """A function raises `HttpError(status, detail)` to answer an HTTP request with a status from 400 to 599.

    A caller in Python gets the error itself. With a status below 500, the call has no further attempt.
    """

    def __init__(self, status: int, detail: str = "") -> None:
        if not isinstance(status, int) or not 400 <= status <= 599:
            raise InvalidArgumentError(f"status = {status!r} is not allowed: give a number from 400 to 599")
        self.status, self.detail = int(status), str(detail)
        super().__init__(self.status, self.detail)

    def __str__(self) -> str:
        return self.detail or f"status {self.status}"


class NoResourcesError(RefusedError):
    """No executor can take the request now. A later try may succeed."""


class QueueFullError(NoResourcesError):
    """Too many calls wait for executors. Our client sends such calls again."""


class DagExistsError(RefusedError):
    """A DAG of that name exists. Delete it first."""


class InvalidDagError(RefusedError, ValueError):
    """The DAG's description is not valid. The message says why."""


class KvsError(RaySchedError):
    """The key-value store refused a request."""


class KeyMissingError(KvsError, LookupError):
    """The store key does not exist."""


class LatticeMismatchError(KvsError, TypeError):
    """The store key holds a value of another lattice type."""


def why_command(id: str, host: str) -> str:
    """Return the command that shows what happened to a call."""
    host = host.partition(":")[0]
    return f"ray-sched why {id}" + (f" --host {host}" if host not in ("", "127.0.0.1") else "")


def failed(what: str, error: RefusedError, why: str) -> RefusedError:
    """Return the error that a caller gets. It names the call and, after a failed run, the `why` command."""
    reason = str(error)
    if not reason and isinstance(error, FunctionNotFoundError):
        reason = "no such function is registered: register it first"
    hint = f" (where: {why})" if isinstance(error, ExecutionError) else ""
    return type(error)(f"{what} failed: {reason or type(error).__name__}{hint}")
