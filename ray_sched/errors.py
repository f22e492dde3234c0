"""The exception classes of ray_sched.

Subclasses of `RefusedError` are the cluster's replies to requests. Each error passes its arguments to
`Exception`, so that it can be pickled between actors.
"""

from __future__ import annotations


class RaySchedError(Exception):
    """Base class of all ray_sched exceptions."""


class ConfigError(RaySchedError, ValueError):
    """A setting has an invalid value. The message names the setting, the value and the allowed values."""


class PortTakenError(RaySchedError, OSError):
    """A port that the group needs is already in use. The message names the port and, if known, its owner."""


class NotRunningError(RaySchedError, ConnectionError):
    """No group is running at the given address, or the client is closed."""


class AccessDeniedError(NotRunningError):
    """The group is running, but refuses this client. The message names the missing access key or setting."""


class AlreadyRunningError(RaySchedError):
    """A group with that name, or on that host, is already running."""


class NoLocalModeError(RaySchedError):
    """The actor handle of a local group needs Ray's own local mode, which ended with Ray 2.53."""


class TimedOutError(RaySchedError, TimeoutError):
    """An operation timed out. The message names the operation and the timeout."""


class BadMessageError(RaySchedError, ValueError):
    """A peer sent a malformed message, or a value cannot be deserialized."""


class InvalidArgumentError(BadMessageError):
    """An argument or option has an invalid value, such as `chunksize=0`."""


class OtherPythonError(BadMessageError):
    """Code exists only as bytecode of another Python version than the one that has to run it."""


class RefusedError(RaySchedError):
    """The group rejected a request, or a call failed. The subclasses map to the protocol's error codes."""


class FunctionNotFoundError(RefusedError, LookupError):
    """The function is not registered."""


class NotPinnedError(RefusedError):
    """The function is not pinned on the executor."""


class ExecutionError(RefusedError):
    """The function raised an exception. The client's error is also an instance of that exception's class."""


class ExecutorDiedError(ExecutionError):
    """The executor process crashed or exited while it was running the call."""


class OutOfMemoryError(ExecutorDiedError, MemoryError):
    """Memory ran out, and the executor that used the most was killed. The message says how much it used."""


class TimeLimitError(ExecutionError, TimeoutError):
    """The function exceeded its `time_limit_s` and was terminated."""


class CallCancelledError(ExecutionError):
    """The call was cancelled from outside this program, for example with `ray-sched cancel`."""


class ResultLostError(ExecutionError):
    """A large result was lost in a node failure, and its call has no `retries` left."""


class NotPrimaryError(RefusedError):
    """Only the primary scheduler accepts this request. A native client resends it there."""


class UnknownInputError(RefusedError):
    """The scheduler does not know a dependency of a call. A native client then sends its result."""

    advice = b""
    """Internal: how the client can send the call instead."""


class NoSuchDagError(RefusedError, LookupError):
    """No DAG with that name exists."""


class NoSuchLimitError(RefusedError, LookupError):
    """No limit with that name exists."""


class DeployError(RaySchedError):
    """A release of an app did not become ready. The previous release is still live."""


class DeadlockError(RaySchedError, RuntimeError):
    """A function waits for a call that needs a lock that the function holds."""


class Retry(RaySchedError):
    """Raise this in a function to retry its call, regardless of `retry_on`.

    It consumes one of the call's `retries`. If none is left, the call fails with this error.

    Args:
        reason: The error message of this attempt, as shown in job listings.
        after_s: The delay before the retry, in seconds. Default: the call's usual backoff.

    Example:
        ```python
        @ray_sched.function(retries=10)
        def fetch(url: str) -> str:
            raise ray_sched.Retry("too many requests", after_s=120)
        ```
    """

    after_s: float | None = None

    def __init__(self, reason: str = "", *, after_s: float | None = None) -> None:
        from ray_sched.basics.plain_numbers import plain_number  # here, to keep `import ray_sched` small

        after_s = plain_number(after_s)
        is_number = isinstance(after_s, (int, float)) and not isinstance(after_s, bool)
        if after_s is not None and not (is_number and 0 <= after_s <= 1e9):
            raise InvalidArgumentError(f"after_s must be a number of seconds from 0 to 1e9, got {after_s!r}")
        super().__init__(reason or "the function requested a retry, which consumes one of its `retries`")
        self.after_s = after_s


class HttpError(RaySchedError):
    """Raise `HttpError(status, detail)` in a function to respond with an HTTP status from 400 to 599.

    A Python caller receives the exception itself. A call with a status below 500 is not retried.
    """

    def __init__(self, status: int, detail: str = "") -> None:
        from ray_sched.basics.plain_numbers import plain_number

        if not isinstance(plain_number(status), int) or not 400 <= status <= 599:
            raise InvalidArgumentError(f"status must be an integer from 400 to 599, got {status!r}")
        self.status, self.detail = int(status), str(detail)
        super().__init__(self.status, self.detail)

    def __str__(self) -> str:
        return self.detail or f"status {self.status}"


class NoResourcesError(RefusedError):
    """No executor has capacity for the request. A retry may succeed."""


class QueueFullError(NoResourcesError):
    """The queue of waiting calls is full. A native client resends the call automatically."""


class StoppingError(NoResourcesError):
    """The scheduler is shutting down. A native client resends the call to another member."""


class StoreDownError(TimedOutError):
    """The key-value store is not running, so the request did not wait for its timeout."""


class DagExistsError(RefusedError):
    """A DAG with that name already exists. Delete it first."""


class InvalidDagError(RefusedError, ValueError):
    """The DAG's definition is invalid. The message says why."""


class KvsError(RaySchedError):
    """The key-value store rejected a request."""


class StoreFullError(KvsError):
    """The write would exceed `kvs.max_bytes`."""


def may_pass(error: BaseException | None) -> bool:
    """Return whether a write to the store may succeed later: the store is silent, closed or full."""
    return isinstance(error, TimedOutError) or type(error) in (KvsError, StoreFullError)


class KeyMissingError(KvsError, LookupError):
    """The store key does not exist."""


class LatticeMismatchError(KvsError, TypeError):
    """The store key holds a value of a different lattice type."""


def why_command(id: str, host: str) -> str:
    """Return the command that shows what happened to a call."""
    host = host.partition(":")[0]
    return f"ray-sched why {id}" + (f" --host {host}" if host not in ("", "127.0.0.1") else "")


def failed(what: str, error: RefusedError, why: str) -> RefusedError:
    """Return the error that a caller gets. It names the call and, after a failed run, the `why` command."""
    reason = str(error)
    if not reason and isinstance(error, FunctionNotFoundError):
        reason = "no such function is registered: register it first"
    hint = f" (details: {why})" if isinstance(error, ExecutionError) else ""
    return type(error)(f"{what} failed: {reason or type(error).__name__}{hint}")
