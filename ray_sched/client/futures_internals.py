"""All uses of the private names of `concurrent.futures`. A Python without them is refused at import.

`concurrent.futures.wait` and `as_completed` work on a future's private attributes, so a subclass that is
smaller or faster than the standard future has to provide these.
"""

from __future__ import annotations

import _thread
import concurrent.futures
import threading
from collections.abc import Callable
from concurrent.futures._base import CANCELLED, CANCELLED_AND_NOTIFIED, PENDING
from concurrent.futures._base import FINISHED as FINISHED
from operator import attrgetter
from typing import Any, Final, TypeVar

from ray_sched.basics import locks
from ray_sched.runtime import nesting

R = TypeVar("R")

ENDED: Final = (FINISHED, CANCELLED, CANCELLED_AND_NOTIFIED)
_ATTRIBUTES: Final = {"_condition", "_state", "_result", "_exception", "_waiters", "_done_callbacks"}

if not _ATTRIBUTES.issubset(vars(concurrent.futures.Future())):
    raise ImportError("ray_sched does not support this Python's concurrent.futures: use Python 3.11 to 3.14")


class _Condition(_thread.RLock):  # type: ignore[misc]
    """A small `threading.Condition`. The real one takes 1 KB, and few futures are ever waited for."""

    __slots__ = ("waiting",)
    waiting: threading.Condition | None
    if locks.NEEDS_ENTER:
        __enter__: Any = locks.enter

    def wait(self, timeout: float | None = None) -> None:
        self.waiting = self.waiting or threading.Condition(self)
        self.waiting.wait(timeout)

    def notify_all(self) -> None:
        if self.waiting is not None:
            self.waiting.notify_all()
            self.waiting = None


class _NestedEvent(threading.Event):
    """An event for which a function waits while its executor runs other calls."""

    def wait(self, timeout: float | None = None) -> bool:
        if self.is_set() or (timeout is not None and timeout <= 0):
            return self.is_set()
        with nesting.waiting():
            return super().wait(timeout)


class _Waiters(list[Any]):
    """The waiters of `concurrent.futures.wait` and `as_completed`. No future can end while one is added."""

    check: Callable[[], None] | None = None

    def append(self, waiter: Any) -> None:
        if self.check is not None:
            self.check()
        if not isinstance(waiter.event, _NestedEvent) and nesting.current() is not None:
            waiter.event = _NestedEvent()
        super().append(waiter)


class CompactFuture(concurrent.futures.Future[R]):
    """The base class of `ray_sched.Future`, which provides `check_wait` and `is_in_store`."""

    # Few futures need lists for these, and each object makes garbage collection slower.
    _done_callbacks: Any = ()
    _waiting: Any = ()
    _result: Any = None
    _exception: BaseException | None = None
    # These getters run no bytecode. They neither wait nor take the lock.
    raw_state: Any = property(attrgetter("_state"))
    """Not for users: the state, such as `FINISHED`."""
    raw_result: Any = property(attrgetter("_result"))
    """Not for users: the argument of `set_result`, or None."""
    raw_error: Any = property(attrgetter("_exception"))
    """Not for users: the argument of `set_exception`, or None."""
    locks: frozenset[str] = frozenset()
    """Not for users: the locks that the call needs, and that its caller has."""

    def __init__(self) -> None:
        # As the standard library's constructor, but with a smaller condition.
        condition: Any = _Condition()
        condition.waiting = None
        self._condition = condition
        self._state = PENDING

    @property
    def _waiters(self) -> Any:  # type: ignore[override]
        """The waiters of `concurrent.futures.wait` and `as_completed`, which hold the lock."""
        if self._waiting == ():
            self._waiting = _Waiters()
            if self.locks:
                self._waiting.check = self.check_wait  # type: ignore[attr-defined]
        return self._waiting

    def add_done_callback(self, fn: Callable[[Any], object]) -> None:
        """Call `fn` with this future when it is done; at once if it is done already."""
        with self._condition:
            if self._done_callbacks == ():
                self._done_callbacks = []
        super().add_done_callback(fn)

    def _invoke_callbacks(self) -> None:
        """Run the callbacks, and then drop them.

        Many refer to this future, so a large result would stay until the next collection of cycles.
        """
        try:
            super()._invoke_callbacks()  # type: ignore[misc]
        finally:
            self._done_callbacks = ()

    def set_result(self, result: Any) -> None:
        with self._condition:
            if self._state == PENDING and not self._waiting and not self._done_callbacks:
                self._result, self._state = result, FINISHED
                self._condition.notify_all()
                return
        super().set_result(result)
        # Only reading the result shows whether it is an error.
        if any(getattr(waiter, "stop_on_exception", False) for waiter in [*self._waiting]):
            # Reading it from the store waits, which this thread must not.
            if self.is_in_store:  # type: ignore[attr-defined]
                threading.Thread(target=self._wake_if_failed, name="result", daemon=True).start()
            else:
                self._wake_if_failed()

    def _wake_if_failed(self) -> None:
        """If this future has failed, wake the callers of `wait(..., return_when=FIRST_EXCEPTION)`."""
        if self.exception() is not None:
            for waiter in [*self._waiting]:
                if getattr(waiter, "stop_on_exception", False):
                    waiter.event.set()

    @property
    def has_callbacks(self) -> bool:
        """Not for users: whether the future has callbacks."""
        return bool(self._done_callbacks)

    def has_ended(self) -> bool:
        """Not for users: as `done`, but it never waits, and takes no lock."""
        return self._state in ENDED


class LazyState:
    """A mixin for a `CompactFuture` that notices its first use.

    Every use of a future reads `_state`, also that by `concurrent.futures.wait`. So that attribute is
    deleted, and `__getattr__` restores it.
    """

    def call_at_first_use(self, watch: Callable[[Any], None]) -> None:
        """Call `watch` with this future when it is first used. After Ctrl-C, it is called a second time."""
        self._watch = watch
        self._is_deferred = True
        del self._state

    def __getattr__(self, name: str) -> Any:
        if name != "_state":
            raise AttributeError(f"a future has no attribute {name!r}")
        try:
            vars(self).setdefault(name, PENDING)
            if vars(self).pop("_is_deferred", False):
                self._watch(self)
        except KeyboardInterrupt:
            vars(self).setdefault(name, PENDING)
            vars(self).pop("_is_deferred", False)
            if not self.has_ended():
                self._watch(self)
            raise
        return self._state

    @property
    def is_watched(self) -> bool:
        return "_is_deferred" not in vars(self)
