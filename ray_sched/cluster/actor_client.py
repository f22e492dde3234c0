"""Calls from one actor to another actor of its group, without waiting for the result."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar

import ray
from ray.exceptions import RayTaskError

from ray_sched import errors
from ray_sched.cluster import names
from ray_sched.errors import NotRunningError, RaySchedError, TimedOutError
from ray_sched.observe.logs import fields

log = logging.getLogger(__name__)

P = ParamSpec("P")
R = TypeVar("R")
OnResult = Callable[[Any, BaseException | None], None]


class ActorClient:
    """Calls the actor that has a role in a group. Thread-safe."""

    def __init__(self, group: str, role: str, *, unanswered: int = 4) -> None:
        """`unanswered` is how many notifications may wait for the actor's answer at once."""
        self.role = role
        self._group = group
        self._handle: Any = None
        self._free = threading.Semaphore(unanswered)

    def ask(self, method: str, *args: Any) -> Future[Any]:
        try:
            if self._handle is None:
                self._handle = names.find_for_actor(self._group, self.role)
            future: Future[Any] = getattr(self._handle, method).remote(*args).future()
            future.add_done_callback(self._forget_dead_handle)
        except (RaySchedError, ray.exceptions.RayError) as error:
            future = Future()
            future.set_exception(error)
        return future

    def get(self, method: str, *args: Any, timeout_s: float) -> Any:
        """Return a method's result. Raises TimedOutError, NotRunningError, and what the method raises."""
        try:
            return self.ask(method, *args).result(timeout_s)
        except ray.exceptions.RayError as error:  # first: an actor's TimedOutError is a TimeoutError
            raise unwrap_error(self.role, error) from None
        except TimeoutError:
            raise TimedOutError(
                f"the {self.role} actor did not respond to {method} within {timeout_s:g} s"
            ) from None

    def notify(self, method: str, *args: Any) -> bool:
        """Call a method and ignore its result.

        If too many notifications are unanswered, do nothing and return False.
        """
        if not self._free.acquire(blocking=False):
            return False
        self.ask(method, *args).add_done_callback(self._on_notified)
        return True

    def _forget_dead_handle(self, future: Future[Any]) -> None:
        """Drop the handle of a dead actor. It survives a restart by Ray, but not a new actor of that name."""
        if isinstance(future.exception(), ray.exceptions.ActorDiedError):
            self._handle = None

    def _on_notified(self, future: Future[Any]) -> None:
        error = future.exception()
        if isinstance(error, RayTaskError) and not isinstance(error, RaySchedError):
            kind = type(getattr(error, "cause", error)).__name__
            log.error("an actor failed to handle a notification", extra=fields(of=self.role, error=kind))
        self._free.release()


class Worker:
    """Threads that make calls, so that the caller does not wait: `.remote()` takes up to a millisecond."""

    def __init__(self, name: str, threads: int = 1, *, waiting: int = 1000) -> None:
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix=name)
        self._free = threading.Semaphore(waiting)
        self._is_closed = False

    def ask(self, actor: ActorClient, method: str, args: tuple[Any, ...], on_result: OnResult) -> bool:
        """Call an actor's method, and then `on_result(result, error)`. Return as `run` does.

        `on_result` runs in the thread that receives all of Ray's replies. It must not call another actor
        there, because looking up an actor waits for such a reply. It can call `run`.
        """

        def on_done(future: Future[Any]) -> None:
            error = future.exception()
            on_result(None if error else future.result(), error)

        return self.run(lambda: actor.ask(method, *args).add_done_callback(on_done))

    def notify(self, actor: ActorClient, method: str, *args: Any) -> bool:
        return self.run(lambda: actor.notify(method, *args))

    def run(self, call: Callable[[], Any]) -> bool:
        """Make a call in one of the threads. Return False if too many calls wait, or after `close`."""
        if not self._free.acquire(blocking=False):
            return False

        def run() -> None:
            self._free.release()
            try:
                call()
            except Exception:
                if not self._is_closed:  # an actor that stops also closes what its last call uses
                    log.exception("a background call failed")

        try:
            self._pool.submit(run)
        except RuntimeError:  # the pool is closed
            return False
        return True

    def close(self) -> None:
        self._is_closed = True
        self._pool.shutdown(wait=False, cancel_futures=True)


class Threads:
    """Threads for the blocking work of an async actor.

    Each kind of work has its own threads, so that slow work delays only its own kind.
    """

    def __init__(self, name: str, counts: Mapping[str, int]) -> None:
        self._pools = {
            kind: ThreadPoolExecutor(count, thread_name_prefix=f"{name}-{kind}")
            for kind, count in counts.items()
        }

    async def run(self, kind: str, work: Callable[P, R], /, *args: P.args, **keywords: P.kwargs) -> R:
        return await asyncio.wrap_future(self._pools[kind].submit(work, *args, **keywords))

    def close(self) -> None:
        for pool in self._pools.values():
            pool.shutdown(wait=False, cancel_futures=True)


def unwrap_error(role: str, error: Exception) -> RaySchedError:
    if isinstance(error, RaySchedError) and not isinstance(error, RayTaskError):
        return error
    if isinstance(error, RayTaskError):
        cause = error.cause
        if isinstance(cause, RaySchedError):
            return cause
        return RaySchedError(f"{role} failed: {type(cause).__name__}: {cause}")
    if isinstance(error, ray.exceptions.ActorUnschedulableError):
        return NotRunningError(
            f"{role} cannot run, because its Ray node is gone or lacks the resources: see `ray status`. If "
            "the autoscaler has removed the node, start the group on the head, with its address as --host"
        )
    # If an actor's constructor fails, Ray gives only text, with the constructor's error in the last line.
    kind, _, message = str(error).strip().rpartition("\n")[2].partition(": ")
    own = getattr(errors, kind.rpartition(".")[2], None)
    if isinstance(own, type) and issubclass(own, RaySchedError):
        return own(message)
    return RaySchedError(f"{role} died: {kind}: {message}" if message else f"{role} died: {kind}")
