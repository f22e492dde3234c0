"""Ray's local mode: all actors of a group live in the process of the program that started them.

Ray 2.53 is the last version that has local mode. It runs a call inside `.remote()`, in the thread of the
caller, and ends the process if two threads call actors at the same time. So only the program's own calls go
through Ray. Calls between actors come from many threads; this module runs them, and provides what Ray
provides to actors in processes of their own:

- threads for each concurrency group, so that actors which call each other do not block each other;
- copies of arguments and results, so that no object is shared between actors;
- errors of constructors, which would abort the process;
- an event loop for async methods.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import pickle
import threading
import traceback
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, Final

import ray
from ray import cloudpickle
from ray.exceptions import ActorDiedError, RayTaskError

from ray_sched.cluster import ray_internals

_MODE: Final = getattr(ray, "LOCAL_MODE", None)
_actors: dict[str, _Actor] = {}
_lock: Final = threading.Lock()


def exists() -> bool:
    return _MODE is not None


def is_on() -> bool:
    return _MODE is not None and ray_internals.is_in_mode(_MODE)


def adapted(cls: type[Any], name: str, groups: Mapping[str, int]) -> type[Any]:
    """Return a subclass of an actor's class whose instance `find` returns under `name`."""
    coroutines = inspect.getmembers(cls, inspect.iscoroutinefunction)
    members = {each: _blocking(method) for each, method in coroutines}
    return type(cls.__name__, (_Adapter, cls), {**members, "_name": name, "_groups": dict(groups)})


def _blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that runs an async method to its end."""

    @functools.wraps(method)
    def run(*args: Any, **keywords: Any) -> Any:
        with ThreadPoolExecutor(1) as thread:  # the caller's thread may have a running loop
            return thread.submit(asyncio.run, method(*args, **keywords)).result()

    return run


def actor_names() -> list[str]:
    with _lock:
        return list(_actors)


def find(name: str) -> Any:
    """Return an object that other actors use like an actor's handle, or None."""
    return _actors.get(name)


class _Adapter:
    _name: str
    _groups: dict[str, int]
    _error: Exception | None = None

    def __init__(self, *args: Any) -> None:
        try:
            super().__init__(*args)
        except Exception as error:
            self._error = error
            return
        with _lock:
            _actors[self._name] = _Actor(self, self._groups)

    def ready(self) -> Any:
        if self._error is not None:
            raise self._error
        return super().ready()  # type: ignore[misc]

    def stop(self) -> None:
        with _lock:
            actor = _actors.pop(self._name, None)
        if actor is not None:
            super().stop()  # type: ignore[misc]
            actor.close()


class _Actor:
    """Stands in for an actor's handle in `actor.method.remote(...).future()`."""

    def __init__(self, instance: Any, groups: Mapping[str, int]) -> None:
        self._instance = instance
        self._pools = {
            group: ThreadPoolExecutor(threads, thread_name_prefix=f"local-{type(instance).__name__}-{group}")
            for group, threads in {ray_internals.DEFAULT_GROUP: 1, **groups}.items()
        }

    def __getattr__(self, method: str) -> Any:
        def remote(*args: Any) -> Any:
            future = self.submit(method, args)
            return SimpleNamespace(future=lambda: future)

        return SimpleNamespace(remote=remote)

    def submit(self, method: str, args: tuple[Any, ...]) -> Future[Any]:
        bound = getattr(self._instance, method)
        pickled = cloudpickle.dumps(args)
        pool = self._pools[ray_internals.concurrency_group(bound)]
        result: Future[Any] = Future()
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
