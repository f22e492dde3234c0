"""The result of a call."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import itertools
import os
import time
from collections.abc import Callable, Generator, Sequence
from typing import Any, ClassVar, Final, Generic, NamedTuple, TypeVar

from ray_sched.blobs.shared_files import Content
from ray_sched.client.futures_internals import ENDED, FINISHED, CompactFuture
from ray_sched.errors import (
    BadMessageError,
    DeadlockError,
    InvalidArgumentError,
    KeyMissingError,
    NotRunningError,
    RaySchedError,
    TimedOutError,
    why_command,
)
from ray_sched.kvs.lattices import (
    Lattice,
    OrderedSetLattice,
    SetLattice,
)
from ray_sched.kvs.objects import object_in, payload_of
from ray_sched.runtime import nesting, placeholders
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.runtime.current_call import Progress
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import as_error, dumps, from_content, from_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

R = TypeVar("R")

GRACE_S: Final = 1.0
"""Running calls get this long to end after an abort. Stopping one restarts its executor's process."""


class LargeResult:
    """A handle for a result that is still on its machine. `read` returns the result, or an error value."""

    def __init__(self, read: Callable[[], Content | bytes], on_taken: Callable[[], None]) -> None:
        self.read = read
        self.is_read = False
        """Whether the future has the result as an object."""
        self._on_taken = on_taken

    def __call__(self) -> Content | bytes:
        result, self.is_read = self.read(), True
        self._on_taken()
        return result


class Operations(NamedTuple):
    """What the futures of a client ask it to do: see `client/calls/futures.py`."""

    receive_until: Callable[[Callable[[], bool], float | None], None] = lambda is_done, timeout_s: None
    cancel: Callable[[Future[Any], bool], bool] = lambda future, force: False
    is_running: Callable[[Future[Any]], bool] = lambda future: False
    progress_of: Callable[[Future[Any]], Progress | None] = lambda future: None


_NO_OPERATIONS: Final = Operations()


class Future(CompactFuture[R], Generic[R]):
    """The eventual result of a call.

    It is a `concurrent.futures.Future`, so `as_completed` and `wait` accept it. It is also awaitable in
    asyncio. Pass it as an argument of another call, directly or inside a list or a dictionary, to make that
    call depend on it: the call starts when the result is ready, and receives the result. A large result stays
    on its node until `result` is called.

    Example:
        ```python
        future = square(3)
        assert future.result(timeout=30) == 9
        assert square(future).result() == 81
        ```
    """

    numbers: ClassVar[itertools.count[int]] = itertools.count()
    first_own: ClassVar[int] = 0
    """Futures with lower numbers are from before a fork."""
    _outcome: tuple[Any, BaseException | None] | None = None
    """The result as an object, or the function's error."""
    stays_open: Callable[[str], bool]
    """Set with `locks`. Returns True if the call with a given id will not end soon."""
    keyed: Any = None
    """Internal: the `PendingCall` of a call with an idempotency key, until its arguments are compared."""
    source_id = ""
    """Internal: the id or idempotency key of the found or joined call whose result this future has."""
    has_own_result = False
    """Internal: True if the future gets its result from the scheduler, although the call has a result key."""
    code: frozenset[Any] = frozenset()
    """Internal: the program's code that the result may contain. See `code/definitions.py`."""
    argument_bytes = 0
    """The size of the call's arguments, unless they are only numbers and short texts."""

    def __init__(
        self,
        what: str,
        id: str,
        key: str | None,
        host: str,
        operations: Operations = _NO_OPERATIONS,
    ) -> None:
        """`what` names the call in errors.

        `set_result` takes a serialized `Value`, a lattice, a function that reads the lattice, or a
        `LargeResult`.
        """
        CompactFuture.__init__(self)
        self._operations = operations
        self.host = host
        """Internal: the host of the call's group."""
        self.what = what
        self.number = next(self.numbers)
        self.id = id
        """The call's id."""
        self.key = key
        """The store key to which the result is written; None if it is only sent to this client."""

    def sibling(self, id: str) -> Future[Any]:
        """Internal: return a future for another call of the same function, at the same scheduler."""
        return Future(self.what, id, None, self.host, self._operations)

    def move(self, host: str, operations: Operations) -> None:
        """Internal: let the future belong to another scheduler, which gets its call."""
        self.host, self._operations = host, operations

    @property
    def why(self) -> str:
        """The command that shows what happened to the call: `ray-sched why ID`."""
        return why_command(self.key or self.id, self.host)

    def result(self, timeout: float | None = None) -> R:
        """Wait for the call to finish, and return its result.

        Args:
            timeout: The timeout in seconds. None means no timeout.

        Raises:
            Exception: The exception that the function raised. It is also an `ExecutionError`.
            ExecutorDiedError: The executor process crashed or exited while it was running the function.
            OutOfMemoryError: The executor was killed because memory ran out.
            TimeLimitError: The function exceeded its `time_limit_s`.
            RefusedError: The call could not run. Its subclass says why, for example `FunctionNotFoundError`.
            TimedOutError: The timeout expired. The call continues, and you can call `result` again.
            BadMessageError: The result cannot be deserialized, for example because a module is missing.
            ResultLostError: The result was large, and was lost in a node failure.
            NotRunningError: The client was closed.
            CancelledError: The call was cancelled.
        """
        value, error = self.outcome(timeout)
        if error is not None:
            raise error
        result: R = value
        return result

    def get(self, timeout_s: float = 60.0) -> R:
        """Return the result, like `result`, but with a default timeout of 60 seconds."""
        if timeout_s is None:
            raise InvalidArgumentError(
                "timeout_s must be a number of seconds, got None: use result() to wait without a timeout"
            )
        return self.result(timeout_s)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the call to finish, and return the exception that `result` would raise, or None.

        Args:
            timeout: The timeout in seconds. None means no timeout.

        Raises:
            TimedOutError: The timeout expired.
            CancelledError: The call was cancelled.
        """
        # Only fetching a large result would show an error. asyncio needs that: it calls `result` unguarded.
        is_large = self._outcome is None and self._wait(timeout) is None and self.large is not None
        if is_large and running_loop() is None:
            return None
        return self.outcome(timeout)[1]

    @property
    def large(self) -> LargeResult | None:
        """Internal: the handle of the result, if that is large."""
        return self.raw_result if type(self.raw_result) is LargeResult else None

    @property
    def is_in_store(self) -> bool:
        """Internal: True if the scheduler has only named the store key of the result."""
        return callable(self.raw_result) and self.large is None

    @property
    def at_hand(self) -> bytes | None:
        """Internal: the serialized result, if it has come in a message."""
        return self.raw_result if type(self.raw_result) is bytes else None

    def done(self, timeout_s: float = 0.0) -> bool:
        """Return whether the call has finished. Wait up to `timeout_s` seconds for that."""
        if timeout_s <= 0 and not self.has_ended():
            timeout_s = nesting.polling_wait_s()
        if timeout_s > 0:
            concurrent.futures.wait([self], timeout_s)
        return self.has_ended()

    def running(self) -> bool:
        """Return whether the call was dispatched to an executor. This queries the scheduler.

        If it was, `cancel` needs `force`.
        """
        return not self.has_ended() and self._operations.is_running(self)

    def progress(self) -> Progress | None:
        """Return the latest report from `current_call().progress`. This queries the scheduler.

        Returns None before the first report of an attempt, and after the call has finished.

        Raises:
            TimedOutError: The scheduler did not respond.
        """
        return None if self.has_ended() else self._operations.progress_of(self)

    def cancel(self, force: bool = False) -> bool:
        """Cancel the call if it has not been dispatched to an executor.

        Args:
            force: Terminate the function if it is running. This ends the process that runs it.

        Returns:
            True if the call is cancelled. `result` then raises `concurrent.futures.CancelledError`.
        """
        if not self.has_ended() and self._operations.cancel(self, force) and super().cancel():
            self.set_running_or_notify_cancel()
        return self.cancelled()

    def reference(self) -> CloudburstReference:
        """Return a reference to the result's store key. A call gets the value that is there when it runs.

        Raises:
            InvalidArgumentError: The call has no result key.
        """
        if self.key is None:
            raise InvalidArgumentError(
                f"{self!r} has no result key: set one in the call, or pass the future itself"
            )
        return CloudburstReference(self.key)

    def raw(self, timeout: float | None = None) -> bytes:
        """Return the result as a serialized `Value`, which may be an error value.

        Raises TimedOutError, and the error with which the call ended without a result.
        """
        error = self._wait(timeout)
        if error is not None:
            raise error
        received = self._received() if self.large is None else self._read_again(self.large)
        if isinstance(received, Content):
            return dumps(from_content(received), by_name=True)
        return received if isinstance(received, bytes) else payload_of(received)

    def _read_again(self, large: LargeResult) -> Content | bytes:
        """Read a large result again from its source, because the program may have modified the object.

        A closed client has released what was read. Then the object is pickled instead.
        """
        if self._outcome is None or self._outcome[1] is not None:
            return large.read()
        with contextlib.suppress(RaySchedError):
            if isinstance(content := large.read(), Content):
                return content
        return dumps(self._outcome[0], by_name=True)

    def __await__(self) -> Generator[Any, None, R]:
        self.check_wait()
        result = asyncio.wrap_future(self)
        return (result if self.has_ended() else nesting.Awaited(result)).__await__()

    def __reduce__(self) -> tuple[Any, ...]:
        if (name_of := placeholders.naming.get()) is None:
            raise TypeError(
                "a future can only be serialized as an argument of a call: pass it as one, or use its "
                "result()"
            )
        return placeholders.result_of, (name_of(self),)

    def __dask_tokenize__(self) -> tuple[str, str, int]:
        """Return a token for Dask, which names a task after its arguments."""
        return self.host, self.id, self.number

    def __repr__(self) -> str:
        return f"Future({self.what}, id={self.id!r})"

    def check_wait(self) -> None:
        """Internal: raise DeadlockError if this thread would wait forever."""
        for lock, (holder, is_own) in nesting.held_locks().items() if self.locks else ():
            if lock in self.locks and not self.has_ended() and (is_own or self.stays_open(holder)):
                who = (
                    "this call holds"
                    if is_own
                    else f"call {holder} holds while it may be waiting for this call"
                )
                raise DeadlockError(
                    f"{self.what} needs the lock {lock!r}, which {who}: call the Python function directly, "
                    "or do not wait for the result" + ("" if is_own else ", or make this call a job")
                )

    def _wait(self, timeout: float | None) -> BaseException | None:
        """Wait until the call has ended. Return its error if it ended without a result."""
        if self.raw_state in ENDED:
            return self.raw_error if self.raw_state == FINISHED else super().exception()
        if self.locks:
            self.check_wait()
        until = None if timeout is None else time.monotonic() + timeout
        with nesting.waiting():
            self._operations.receive_until(self.has_ended, timeout)
            if self.raw_state == FINISHED:
                return self.raw_error  # type: ignore[no-any-return]
            try:
                return super().exception(None if until is None else until - time.monotonic())
            except TimeoutError:
                raise self.timed_out(timeout) from None

    def timed_out(self, timeout_s: float | None) -> TimedOutError:
        """Internal: return the error for a wait that has ended without a result."""
        return TimedOutError(
            f"no result of {self.what} arrived within {timeout_s:.3g} s: increase the "
            f"timeout, or inspect the call with: {self.why}"
        )

    def _received(self) -> bytes | Lattice | Content:
        received: Any = self.raw_result
        result: bytes | Lattice | Content = received() if callable(received) else received
        return result

    def outcome(self, timeout: float | None = None) -> tuple[Any, BaseException | None]:
        """Return the result and None, or None and the error. Waits and raises as `exception` does."""
        if self._outcome is None:
            error = self._wait(timeout)
            try:
                self._outcome = self._decode(self._received()) if error is None else (None, error)
            except (KeyMissingError, NotRunningError) as missing:  # the store does not have it
                self._outcome = None, missing
            except Exception as failure:  # asyncio would wait forever if `exception` raised it
                return None, failure  # the next attempt may succeed
        return self._outcome

    def _decode(self, received: bytes | Lattice | Content) -> tuple[Any, BaseException | None]:
        try:
            if not isinstance(received, bytes):
                if isinstance(received, Content):
                    return from_content(received), None
                if isinstance(received, (SetLattice, OrderedSetLattice)):
                    return object_in(received), None
                received = payload_of(received)
            value = parse(cb.Value, received)
            result = from_value(value)
        except BadMessageError as error:
            return None, BadMessageError(f"the result of {self.what} cannot be read: {error}")
        refusal = as_error(result) if type(result) is tuple else None
        return (result, None) if refusal is None else (None, error_of(value, refusal, self.what, self.why))


def stop_running(futures: Sequence[Future[Any]]) -> None:
    """Give calls `GRACE_S` to end, and then terminate their functions. Raises RaySchedError."""
    try:
        concurrent.futures.wait(futures, GRACE_S)
    finally:  # a second Ctrl-C ends only the wait
        for future in futures:
            future.cancel(force=True)


def _after_fork() -> None:
    Future.first_own = next(Future.numbers)


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)
