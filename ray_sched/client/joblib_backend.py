"""The joblib backend of `Client.joblib`, which runs joblib's batches as calls."""

from __future__ import annotations

import contextlib
import contextvars
import queue
import threading
from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, Final, Protocol

from joblib.parallel import (
    AutoBatchingMixin,
    FallbackToBackend,
    ParallelBackendBase,
    SequentialBackend,
    parallel_config,
    register_parallel_backend,
)

from ray_sched.basics.locks import new_condition
from ray_sched.blobs import own_files
from ray_sched.client.calls.routing import Router
from ray_sched.client.functions import applying
from ray_sched.client.future import Future, stop_running
from ray_sched.client.mapping import LEAST_AHEAD
from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.private_arrays import with_private_arrays
from ray_sched.code.captured import is_imported
from ray_sched.errors import InvalidArgumentError, RaySchedError
from ray_sched.runtime import nesting
from ray_sched.serialization import pickling
from ray_sched.wire.message_types import ExecutorCounts

NAME: Final = "ray_sched"
"""The name of this backend for joblib."""
UNKNOWN_EXECUTORS: Final = 100
"""The number of executors that is assumed for a group without a known limit."""
LEAST_JOBS: Final = 2
"""The minimum for a negative `n_jobs`. With one job, joblib would run the tasks in the program."""
MOST_BYTES: Final = 1 << 28
"""While the arguments in flight exceed this size, no batch is sent ahead of the executors."""
MOST_FUNCTIONS: Final = 16
"""How many combinations of task functions are cached."""

Callback = Callable[[Future[Any]], None]


class _Client(Protocol):
    """What this module uses of a `Client`."""

    router: Router
    peer: Peer

    def _remote(self, function: Any) -> Any: ...

    def failed(self, what: str, error: BaseException) -> Future[Any]: ...

    def count_executors(self) -> ExecutorCounts: ...


class Backend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """A joblib backend. joblib sizes the batches by their run time, as it does for its own processes."""

    supports_retrieve_callback = True
    supports_sharedmem = False
    default_n_jobs = -1

    def __init__(self, client: _Client | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._given = client
        self._loop: _Loop | None = None
        self._n_jobs = 1
        self.parallel: Any = None

    @property
    def _client(self) -> _Client:
        """The client. The constructor needs none, because programs may make all registered backends."""
        if self._given is None:
            raise InvalidArgumentError(
                f"the joblib backend {NAME!r} needs a client: use `with client.joblib():`"
            )
        return self._given

    def __reduce__(self) -> tuple[Any, ...]:
        return Backend, (self._given,), {"nesting_level": self.nesting_level}

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning: pass -1 for all executors")
        if n_jobs is None or n_jobs > 0:
            return n_jobs or 1
        return max(LEAST_JOBS, _most_executors(self._client) + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Any = None, **options: Any) -> int:
        if n_jobs == 1:  # joblib then warns of options that have no effect
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        if parallel is not self.parallel:  # joblib does not say which of its loops it aborts
            own = type(self)(self._client, nesting_level=self.nesting_level)
            own.parallel = parallel
            raise FallbackToBackend(own)
        self._n_jobs = self.effective_n_jobs(n_jobs)
        return self._n_jobs

    def start_call(self) -> None:
        self._loop = _Loop(self._client, self._n_jobs)

    def submit(self, batch: Any, callback: Callback) -> None:
        assert self._loop is not None
        self._loop.add(batch, callback)

    apply_async = submit

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def retrieval_context(self) -> contextlib.AbstractContextManager[None]:
        """Return the context in which joblib waits. In a remote function, it frees the executor meanwhile."""
        return nesting.waiting()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        if self._loop is not None:
            self._loop.abort()

    def stop_call(self) -> None:
        if self._loop is not None:
            self._loop.close()

    def terminate(self) -> None:
        self.reset_batch_stats()  # the next function may be much slower


def _most_executors(client: _Client) -> int:
    counts = client.count_executors()
    return max(counts.present, counts.most or UNKNOWN_EXECUTORS)


class _Loop:
    """The batches of one call of a `Parallel`. Thread-safe.

    One thread sends them, so it may wait for an upload even in a notebook. Another thread calls joblib back.
    That waits for joblib's lock and reads the program's iterator, which the client's own thread must not do.
    """

    def __init__(self, client: _Client, n_jobs: int) -> None:
        self._client = client
        self._remote = lru_cache(MOST_FUNCTIONS)(lambda run: client._remote(run).fixed(is_brief=False))
        """Returns a remote function. As in a map, only the first batch checks the variables for changes."""
        # The group runs all batches that it has. So with more executors than `n_jobs`, none is sent ahead.
        self._most = n_jobs if n_jobs < _most_executors(client) else float("inf")
        self._waiting = deque[tuple[Any, Callback]]()
        self._in_flight: set[Future[Any]] = set()
        self._bytes = 0
        self._is_closed = False
        self._changed = new_condition()
        self._callbacks = queue.SimpleQueue[Callable[[], None] | None]()
        for work in (self._send_all, self._call_back):
            context = contextvars.copy_context()  # it has the depth of the calls
            threading.Thread(target=context.run, args=[work], name="joblib", daemon=True).start()

    def add(self, batch: Any, callback: Callback) -> None:
        with self._changed:
            self._waiting.append((batch, callback))
            self._changed.notify()

    def close(self) -> list[Future[Any]]:
        """Send no further batch. Return the calls in flight, the latest first."""
        with self._changed:
            self._is_closed = True
            self._waiting.clear()
            self._changed.notify()
            self._callbacks.put(None)
            return sorted(self._in_flight, key=lambda future: -future.number)

    def abort(self) -> None:
        """Cancel the batches that wait, and stop those that run."""
        self._stop(self.close())

    def _stop(self, futures: list[Future[Any]]) -> None:
        with contextlib.suppress(RaySchedError):  # the program gets the reason for the abort instead
            self._client.router.member.futures.cancel_all(futures)
            stop_running(futures)

    def _send_all(self) -> None:
        own_files.expects_reuse.set(True)
        own_files.keeps_small_pickles.set(True)  # only native executors can run a batch
        while self._send_next():
            pass
        self._remote.cache_clear()  # joblib keeps the loop, and the functions may hold large values

    def _send_next(self) -> bool:
        """Wait until a batch may be sent, and send it. Return False if the loop has ended."""
        present = self._count_present() if self._bytes >= MOST_BYTES else 0
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or (self._waiting and self._has_capacity(present)))
            if self._is_closed:
                return False
            batch, callback = self._waiting.popleft()
        future = self._send(batch)
        with self._changed:
            self._in_flight.add(future)
            self._bytes += future.argument_bytes
            is_late = self._is_closed
        future.add_done_callback(partial(self._on_done, callback))
        if is_late:
            self._stop([future])
        return True

    def _count_present(self) -> int:
        with contextlib.suppress(RaySchedError):  # the calls report that
            return self._client.count_executors().present or LEAST_AHEAD  # a Cloudburst scheduler names none
        return 0

    def _has_capacity(self, executors: int) -> bool:
        """Return whether another batch may be sent, given the limits on batches and bytes in flight.

        The byte limit always allows one batch more than there are executors, so that the group scales up.
        """
        count = len(self._in_flight)
        return count < self._most and (self._bytes < MOST_BYTES or count <= executors)

    def _send(self, batch: Any) -> Future[Any]:
        try:
            functions = {id(item[0]): item[0] for item in batch.items}
            run = applying(functions.values())
            if numbered := tuple(filter(_is_sent_once, functions.values())):
                numbers = {id(function): number for number, function in enumerate(numbered)}
                batch.items = [
                    (numbers.get(id(function), function), *rest) for function, *rest in batch.items
                ]
                run = _with_functions((run, numbered))
            is_separated = len(batch) > 1 and self._client.peer.takes_parts
            future: Future[Any] = self._remote(run)(_Batch(batch) if is_separated else batch)
            return future
        except BaseException as error:  # joblib would wait for ever
            return self._client.failed("a batch of joblib", error)

    def _on_done(self, callback: Callback, future: Future[Any]) -> None:
        with self._changed:
            self._in_flight.discard(future)
            self._bytes -= future.argument_bytes
            self._changed.notify()
            if not self._is_closed:
                self._callbacks.put(partial(callback, future))

    def _call_back(self) -> None:
        while (callback := self._callbacks.get()) is not None:
            callback()
            del callback  # it has the result


def _is_sent_once(function: Any) -> bool:
    """Return whether tasks can refer to a function by number. A closure may share objects with arguments."""
    is_plain = type(function) is FunctionType and not function.__closure__
    return is_plain and not is_imported(function) and not pickling.executors_python


@lru_cache(MOST_FUNCTIONS)
def _with_functions(parts: tuple[Callable[..., Any], tuple[FunctionType, ...]]) -> Callable[..., Any]:
    """Return a function that runs a batch whose tasks have numbers in place of these functions.

    Otherwise each batch would contain a script's function with all its global variables.
    """
    apply, functions = parts

    def ray_sched_batch(batch: Any) -> Any:
        tasks = getattr(batch, "_batch", batch)
        tasks.items = [(functions[each] if type(each) is int else each, *rest) for each, *rest in tasks.items]
        return apply(batch)

    vars(ray_sched_batch).update(vars(apply))  # its title
    return pickling.by_value(ray_sched_batch, _with_functions, parts)


class _Batch:
    """A batch whose tasks cannot change each other's large arrays."""

    def __init__(self, batch: Any) -> None:
        self._batch = batch

    def __call__(self) -> Any:
        self._batch.items = with_private_arrays(self._batch.items)
        return self._batch()


def config(client: _Client) -> contextlib.AbstractContextManager[Any]:
    """Return a context in which joblib uses this backend.

    It does not set `n_jobs`. With that, scikit-learn would start threads even to predict one row.
    """
    context: contextlib.AbstractContextManager[Any] = parallel_config(NAME, client=client)
    return context


register_parallel_backend(NAME, Backend)
