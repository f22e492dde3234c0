"""Local mode: all actors of a group run in threads of the program that started them.

`ThreadRuntime` needs no Ray cluster. It provides what Ray provides to actors in processes of their own:

- threads for each concurrency group, so that actors which call each other do not block each other;
- copies of arguments and results, so that no object is shared between actors;
- errors of constructors, which `ready` raises;
- an event loop for async methods.

`RayLocalRuntime` adds Ray's own local mode, which ended with Ray 2.53. That mode runs a call inside
`.remote()`, and ends the process if two threads call actors at the same time. So only the program's own calls
go through Ray.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import functools
import inspect
import pickle
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, Final

import ray
from ray import cloudpickle
from ray.exceptions import ActorDiedError, GetTimeoutError, RayTaskError

from ray_sched.errors import AlreadyRunningError, NoLocalModeError
from ray_sched.ray_access import actor_runtime, named_actors, ray_internals
from ray_sched.ray_access.actor_runtime import ActorRuntime, load_class, ray_class

LAST_VERSION: Final = "2.53"
"""The last version of Ray with a local mode of its own."""
_actors: dict[str, _Actor] = {}
"""The actors of all local groups, by name."""


def exists() -> bool:
    """Return whether this version of Ray has a local mode of its own."""
    return actor_runtime.LOCAL_MODE is not None


class ThreadRuntime(ActorRuntime):
    """Runs the actors of one group in threads."""

    has_processes = False

    def __init__(self, group: str) -> None:
        self._group = group

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Register this object as the group's runtime within the block. Raises AlreadyRunningError."""
        if actor_runtime.local.setdefault(self._group, self) is not self:
            raise AlreadyRunningError(
                f"a scheduler group {self._group!r} is already running in this process; stop it with "
                "local.stop(group), or choose another host"
            )
        try:
            yield
        finally:
            for name in self.actor_names(named_actors.NAMESPACE):
                self.kill(name, None)
            del actor_runtime.local[self._group]

    def start(self, cls: str, name: str, options: Mapping[str, Any], args: tuple[Any, ...]) -> Any:
        adapted(load_class(cls))(name, *args)
        return _actors[name]

    def actor_names(self, namespace: str) -> list[str]:
        return [name for name in _actors.copy() if named_actors.group_and_role(name)[0] == self._group]

    def find(self, name: str, namespace: str) -> Any:
        return _actors.get(name)

    def ray_handle(self, name: str, namespace: str) -> Any:
        raise NoLocalModeError(
            f"the local group {self._group!r} has no actor handle, which needs Ray's own local mode (Ray "
            f"{LAST_VERSION}): use ray_sched.connect(), or start a group with: ray-sched up"
        )

    def get(self, reply: Any, timeout_s: float) -> Any:
        if not self.wait([reply], timeout_s):
            raise GetTimeoutError
        return self._future_of(reply).result()

    def wait(self, replies: Sequence[Any], timeout_s: float, *, for_all: bool = False) -> list[Any]:
        futures = {self._future_of(reply): reply for reply in replies}
        until = concurrent.futures.ALL_COMPLETED if for_all else concurrent.futures.FIRST_COMPLETED
        return [futures[each] for each in concurrent.futures.wait(futures, timeout_s, until).done]

    def _future_of(self, reply: Any) -> Future[Any]:
        future: Future[Any] = reply.future()
        return future

    def kill(self, name: str, handle: Any) -> None:
        """Free the name, and refuse further calls. Nothing can end the actor's threads."""
        if (actor := _actors.pop(name, None)) is not None:
            actor.close()


class RayLocalRuntime(ThreadRuntime):
    """Gives the program Ray's handles of the actors. Ray must run in its local mode."""

    ray_handle = ActorRuntime.ray_handle

    def start(self, cls: str, name: str, options: Mapping[str, Any], args: tuple[Any, ...]) -> Any:
        return ray_class(adapted(load_class(cls))).options(name=name, **options).remote(name, *args)

    def _future_of(self, reply: Any) -> Future[Any]:
        future = super()._future_of(reply)
        if isinstance(reply, ray.ObjectRef):  # its call has ended, but Ray sets the future in another thread
            concurrent.futures.wait([future])
        return future

    def kill(self, name: str, handle: Any) -> None:
        super().kill(name, handle)
        if (in_ray := self.ray_handle(name, named_actors.NAMESPACE)) is not None:
            ray.kill(in_ray, no_restart=True)


@functools.cache
def adapted(cls: Any) -> Any:
    """Return the subclass of an actor's class for local mode. Its first argument is the actor's name."""
    coroutines = inspect.getmembers(cls, inspect.iscoroutinefunction)
    return type(cls.__name__, (_Adapter, cls), {each: _blocking(method) for each, method in coroutines})


def _blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that runs an async method to its end."""

    @functools.wraps(method)
    def run(*args: Any, **keywords: Any) -> Any:
        with ThreadPoolExecutor(1) as thread:  # the caller's thread may have a running loop
            return thread.submit(asyncio.run, method(*args, **keywords)).result()

    return run


class _Adapter:
    _error: Exception | None = None

    def __init__(self, name: str, *args: Any) -> None:
        self._actor_name = name
        try:
            super().__init__(*args)
        except Exception as error:  # Ray's local mode would abort the process
            self._error = error
        _actors[name] = _Actor(self, getattr(self, "CONCURRENCY_GROUPS", {}))

    def ready(self) -> Any:
        if self._error is not None:
            raise self._error
        return super().ready()  # type: ignore[misc]

    def stop(self) -> None:
        if (actor := _actors.pop(self._actor_name, None)) is not None:
            actor.close()
            if self._error is None:
                super().stop()  # type: ignore[misc]


class _Reply:
    """Stands in for an `ObjectRef`."""

    def __init__(self, future: Future[Any]) -> None:
        self.future = lambda: future


class _Actor:
    """Stands in for an actor's handle in `actor.method.remote(...).future()`."""

    def __init__(self, instance: Any, groups: Mapping[str, int]) -> None:
        self._instance = instance
        self._pools = {
            group: ThreadPoolExecutor(threads, thread_name_prefix=f"local-{type(instance).__name__}-{group}")
            for group, threads in {ray_internals.DEFAULT_GROUP: 1, **groups}.items()
        }

    def __getattr__(self, method: str) -> Any:
        return SimpleNamespace(remote=lambda *args: _Reply(self.submit(method, args)))

    def submit(self, method: str, args: tuple[Any, ...]) -> Future[Any]:
        bound = getattr(self._instance, method)
        pickled = cloudpickle.dumps(args)
        pool = self._pools[ray_internals.concurrency_group(bound)]
        result: Future[Any] = Future()
        if self._instance._error is not None and method not in ("ready", "stop"):
            result.set_exception(ActorDiedError())
            return result
        try:
            pool.submit(_run, bound, method, pickled).add_done_callback(lambda run: _copy(run, result))
        except RuntimeError:  # the pool is closed
            result.set_exception(ActorDiedError())
        return result

    def close(self) -> None:
        for pool in self._pools.values():
            pool.shutdown(wait=False, cancel_futures=True)


def _run(bound: Any, method: str, args: bytes) -> Any:
    try:
        return pickle.loads(cloudpickle.dumps(bound(*pickle.loads(args))))
    except Exception as error:
        wrapped = RayTaskError(method, traceback.format_exc(), error, proctitle=method, ip="127.0.0.1")
        raise wrapped.as_instanceof_cause() from None


def _copy(run: Future[Any], result: Future[Any]) -> None:
    """Copy the outcome of a run; calls that were cancelled fail as they do when Ray's actors end."""
    error = ActorDiedError() if run.cancelled() else run.exception()
    if error is not None:
        result.set_exception(error)
    else:
        result.set_result(run.result())
