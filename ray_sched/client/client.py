"""The client: what `ray_sched.connect` returns."""

from __future__ import annotations

import builtins
import concurrent.futures
import contextlib
import os
import threading
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from functools import partial
from numbers import Integral, Real
from types import FunctionType
from typing import Any, Final, Literal, ParamSpec, Protocol, TypeVar, Unpack, overload

from ray_sched.basics.locks import new_lock
from ray_sched.client import tracing
from ray_sched.client.calls.job_filters import JobFilters, Selection, has_filters
from ray_sched.client.dags import RemoteDag
from ray_sched.client.functions import RemoteFunction, applying, plain, with_handler
from ray_sched.client.future import Future
from ray_sched.client.graphs import computing
from ray_sched.client.jobs import Job
from ray_sched.client.mapping import MapOptions, with_progress
from ray_sched.client.mapping import Mapping as MappedCalls
from ray_sched.client.options import DEFAULTS, Changes
from ray_sched.client.peers.contact import Contact
from ray_sched.client.request_builders import Continuation, by_function, check_consistency, check_replicas
from ray_sched.client.shared_values import Shared
from ray_sched.client.transport.connection import READ_ATTEMPTS
from ray_sched.client.transport.replies import read_report
from ray_sched.client.uploads.closures import Closures
from ray_sched.client.uploads.deployments import Deployments
from ray_sched.client.uploads.function_maker import FunctionMaker
from ray_sched.client.uploads.registration import LatestFunctions, Registration
from ray_sched.client.values.aliases import CallableObjects
from ray_sched.client.values.item_packer import ItemPacker, are_passive
from ray_sched.code.captured import Captured
from ray_sched.code.function_code import build_function
from ray_sched.core.catalog.registry import is_private
from ray_sched.errors import InvalidArgumentError, NotRunningError, RaySchedError, TimedOutError
from ray_sched.wire import ports
from ray_sched.wire.blocks import MAX_ITEMS
from ray_sched.wire.codec import WANTS_REASON, check_name
from ray_sched.wire.message_types import ExecutorCounts

P = ParamSpec("P")
R = TypeVar("R")

_WITHOUT_OBJECTS: Final = frozenset((FunctionType, type, str, RemoteFunction, RemoteDag))
"""Callables of other types, such as methods and partial functions, are pickled with objects."""
_SEQUENCES: Final = (list, tuple, range)
_BRIEF: Final = 200
"""If a map has at most this many items, its function is sent inside its calls."""


def _pack_item(
    objects: CallableObjects, call: Callable[..., Future[Any]], pack: Callable[[Sequence[Any]], R],
    item: Sequence[Any],
) -> R | Callable[[], Future[Any]]:  # fmt: skip
    """Pack an item as `BlockMaker.pack` does, unless it shares an object with the callable."""
    return partial(call, *item) if objects.are_in(item) else pack(item)


class OwnGroup(Protocol):
    """A group that stops when its client is closed."""

    host: str
    """The group's address, for `ray-sched status --host`."""

    @property
    def url(self) -> str:
        """The URL of the group's web page, including the token."""

    def wait_for(self, name: str) -> None:
        """Internal: wait for an event of the group's start."""

    def stop(self) -> None: ...


class Client(FunctionMaker, Deployments, concurrent.futures.Executor):
    """Runs functions and DAGs on a group. Create one with `ray_sched.connect` or `ray_sched.start`.

    A client is a `concurrent.futures.Executor`: it has `submit` and `map`, and leaving a `with` block waits
    for all pending calls. It is thread-safe, and reconnects automatically after a fork. Remote functions can
    use it, too: on an executor, it connects to that executor's scheduler.

    Every method raises `TimedOutError` if the scheduler does not reply in time. The request may still have
    taken effect. Invalid arguments raise `InvalidArgumentError` or `InvalidDagError` before anything is sent.

    Example:
        ```python
        with ray_sched.connect() as client:

            @client.function
            def square(x: int) -> int:
                return x * x

            assert square(3).result() == 9
        ```
    """

    def __init__(
        self,
        contact: Contact,
        *,
        timeout_s: float,
        shows_prints: bool = False,
        reopen: Callable[[str, float], Client] | None = None,
        is_shared: bool = False,
    ) -> None:
        """`reopen` unpickles the client, from the host and `timeout_s`."""
        super().__init__(contact, timeout_s=timeout_s, shows_prints=shows_prints)
        self._reopen = reopen
        self.is_shared = is_shared
        """Whether the functions of an executor share this client, so that none of them may close it."""
        self._latest_functions = LatestFunctions(self._unnamed)
        """The functions that `submit` and `map` have used recently."""
        self._closures = Closures(self)
        self._is_shut_down = False
        self._maps: list[MappedCalls] = []
        """The maps that still have calls to make."""
        self._maps_lock = new_lock()
        self.group: OwnGroup | None = None
        """The group that `ray_sched.start` has started for this client."""

    def connect_again(self) -> Client:
        """Internal: open another client like this one. Raises NotRunningError."""
        contact = self._contact.reopen(self._timeout_s)
        client = Client(contact, timeout_s=self._timeout_s, shows_prints=True, reopen=self._reopen)
        client.environment = self.environment
        return client

    def __reduce__(self) -> tuple[Any, ...]:
        if self._reopen is None:
            raise TypeError("this client cannot be pickled: call ray_sched.connect() inside the function")
        return self._reopen, (self._host, self._timeout_s)

    # --- functions ---

    @overload  # type: ignore[override]
    def submit(
        self, fn: Callable[P, Future[R] | Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[R]: ...

    @overload
    def submit(
        self, fn: Callable[P, Iterator[R] | AsyncIterator[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Future[builtins.list[R]]: ...

    @overload
    def submit(self, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Future[R]: ...

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Schedule `fn(*args, **kwargs)` on an executor, and return a `Future` for its result.

        Args:
            fn: Any callable. It needs no decorator.
            *args: Positional arguments for `fn`.
            **kwargs: Keyword arguments for `fn`.

        Example:
            ```python
            assert client.submit(pow, 2, 10).result() == 1024
            ```
        """
        if type(fn) not in _WITHOUT_OBJECTS and CallableObjects(fn).are_in((*args, *kwargs.values())):
            fn, args = applying([fn]), (fn, *args)
        may_split = self.peer.splits_code and not kwargs and tracing.current() is None
        if may_split and (parts := self._closures.split(fn)) is not None:
            fn, args = parts[0], (parts[1], *args)
        future: Future[Any] = self._remote(fn)(*args, **kwargs)
        return future

    @overload  # type: ignore[override]
    def map(
        self,
        fn: Callable[..., Future[R] | Coroutine[Any, Any, R]],
        /,
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: bool = False,
        errors: Literal["raise"] = "raise",
    ) -> Iterator[R]: ...

    @overload
    def map(
        self,
        fn: Callable[..., Iterator[R] | AsyncIterator[R]],
        /,
        *iterables: Iterable[Any],
        **options: Unpack[MapOptions],
    ) -> Iterator[builtins.list[R]]: ...

    @overload
    def map(
        self, fn: Callable[..., R], /, *iterables: Iterable[Any], **options: Unpack[MapOptions]
    ) -> Iterator[R]: ...

    @overload
    def map(
        self, fn: Any, /, *iterables: Iterable[Any], errors: Literal["return"], **options: Unpack[MapOptions]
    ) -> Iterator[Any]: ...

    def map(
        self,
        fn: Callable[..., Any],
        /,
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        progress: bool = False,
        errors: str = "raise",
    ) -> Iterator[Any]:
        """Apply a function to each item in parallel, and return an iterator over the results, in order.

        The calls are submitted immediately, and see the current values of the program's variables. An input
        iterator is consumed lazily, by default up to 10,000 items or 256 MB ahead of the results that you
        have read. It may therefore be infinite.

        Args:
            fn: Any callable.
            *iterables: The arguments: one iterable for each parameter of `fn`.
            timeout: The timeout for all results, in seconds from this call. After it, a missing result raises
                `TimedOutError`. None means no timeout.
            chunksize: The number of items that are sent to an executor together, up to 1,000. Default: chosen
                automatically from their run time.
            buffersize: The maximum number of items to submit ahead of the results that you have read.
            progress: Show a progress bar.
            errors: With "return", a failed call yields its exception in place of its result. By default, the
                first exception is raised, with a note that identifies the item.

        Example:
            ```python
            assert list(client.map(abs, [-1, 2, -3])) == [1, 2, 3]
            ```
        """
        if chunksize is not None and (not isinstance(chunksize, Integral) or chunksize < 1):
            raise InvalidArgumentError(f"chunksize must be an integer >= 1, got {chunksize!r}")
        remote, blocks = self._remote(fn), None
        title, chunk_size = remote.title, min(int(chunksize or 0), MAX_ITEMS)
        if tracing.current() is not None:
            return iter([remote(*item) for item in zip(*iterables, strict=False)])
        if is_fixed := isinstance(remote, RemoteFunction):
            is_brief = any(type(each) in _SEQUENCES and not each[_BRIEF:] for each in iterables)  # type: ignore[index]
            remote = remote.fixed(is_brief)
            if (blocks := remote.block_maker(chunk_size)) and is_private(remote.name):
                is_passive = buffersize is None and are_passive(iterables)
                packer = ItemPacker(blocks, self._share_for_items, is_passive=is_passive)
                blocks = blocks._replace(pack=packer.pack)
            if type(fn) not in _WITHOUT_OBJECTS:
                objects = CallableObjects(fn)
                remote = partial(self._call_item, fn, objects, remote)
                blocks = blocks and blocks._replace(pack=partial(_pack_item, objects, remote, blocks.pack))
        mapped = MappedCalls(
            remote, iterables, blocks, is_fixed=is_fixed, chunk_size=chunk_size, errors=errors,
            timeout_s=timeout, ahead=buffersize, title=title,
        )  # fmt: skip
        self.calls.channel.answers.maps[id(mapped)] = mapped
        if not mapped.is_sent:
            with self._maps_lock:
                self._maps = [each for each in (*self._maps, mapped) if not each.is_sent]
        results = mapped.results()
        return with_progress(results, iterables) if progress else results

    def _share_for_items(self, value: Any) -> Shared[Any] | None:
        """Upload a value that the items of a map have in common; return None if that is not possible."""
        if self._is_in_callback():
            return None
        with contextlib.suppress(RaySchedError):
            if self.count_executors().are_native:
                shared: Shared[Any] = self.share(value, copy=False)
                return shared
        return None

    def _call_item(
        self, fn: Any, objects: CallableObjects, remote: Callable[..., Future[Any]], *item: Any
    ) -> Future[Any]:
        if objects.are_in(item):
            remote, item = self._latest_functions.of(applying([fn])), (fn, *item)
        return remote(*item)

    @overload
    def cancel(self, id: str, *, force: bool = True, timeout_s: float | None = None) -> bool: ...

    @overload
    def cancel(self, *, force: bool = True, **filters: Unpack[JobFilters]) -> builtins.list[Job]: ...

    def cancel(
        self, id: str | None = None, *, force: bool = True, timeout_s: float | None = None, **filters: Any
    ) -> Any:
        """Cancel a call by its id. If another program submitted it, that program gets `CallCancelledError`.

        Args:
            id: The call's id, as shown by `ray-sched status` and `Future.id`.
            force: Terminate the function if it is running. This ends the process that runs it.
            timeout_s: The request timeout in seconds. Default: the client's timeout.
            **filters: Instead of an id: cancel all jobs that match these filters. See `jobs`.

        Returns:
            True if the call was cancelled before it was dispatched to an executor. With filters: the jobs
            that were cancelled or are being terminated.

        Raises:
            RefusedError: No cancellable job matches the filters.
        """
        if has_filters(id, filters):
            return self._cancel_jobs(Selection(**filters), force)
        name, timeout_s = check_name("a call", id), self.timeout_or_default(timeout_s)
        self._wait_for_own_jobs(timeout_s)
        answers = [
            each.futures.cancel(name, force, timeout_s) for each in self.router.holders_of(name, timeout_s)
        ]
        return any(answers)

    def future(self, id_or_key: str, *, timeout_s: float | None = None) -> Future[Any]:
        """Return the future of an existing call. Any program may have submitted it.

        The call may be pending or finished. A result is retained for a day (`kvs.result_ttl_s`) if its
        function ran for a second or longer, or if the call has the option `key` or `detached`.

        Args:
            id_or_key: The call's id (`Future.id`) or its idempotency key.
            timeout_s: The request timeout in seconds. Default: the client's timeout.

        Raises:
            KeyMissingError: The call is unknown.

        Example:
            ```python
            id = square.options(detached=True)(3).id
            assert client.future(id).result() == 9
            ```
        """
        name, timeout_s = check_name("a call", id_or_key), self.timeout_or_default(timeout_s)
        self._wait_for_own_jobs(timeout_s)
        return self.router.holder_of(name, timeout_s).futures.find(name, timeout_s)

    def register(
        self, function: Any, name: str, *, consistency: str = "normal", timeout_s: float | None = None
    ) -> RemoteFunction[..., Any]:
        """Register a Cloudburst-style function, which executors call as `function(library, ...)`.

        For a function that does not take the library, use `function`.

        Args:
            function: The function, or a tuple `(cls, args)` for a class with a `run` method. Each executor
                creates one instance, `cls(library, *args)`, and calls its `run(library, ...)`.
            name: The name to register. An existing function with that name is replaced.
            consistency: See `function`.
            timeout_s: The request timeout in seconds. Default: the client's timeout.

        Raises:
            InvalidArgumentError: The object is not callable, or cannot be pickled.
            RefusedError: The scheduler cannot store the function.
        """
        check_consistency(consistency)
        message = build_function(function, name, surroundings=self.environment.surroundings())
        self.register_message(message, timeout_s)
        self._store_options(name, b"")
        self.router.renewals.by_name[name] = partial(self.register_message, message)
        return RemoteFunction(self, name, consistency, function=function)

    def _remote(self, function: Any, *, for_jobs: bool = False) -> Any:
        if self._is_shut_down:
            raise RuntimeError("the client was shut down: create a new one with ray_sched.connect()")
        if self.calls.shutdown.has_left:
            raise RuntimeError(
                "cannot schedule new futures after interpreter shutdown: submit calls before the program "
                "exits"
            )
        if isinstance(function, RemoteFunction) and tracing.current() is None:
            return function.of_client(self) if for_jobs else function.for_calls(self)
        if isinstance(function, (RemoteFunction, RemoteDag)):
            return function
        return self.function(function) if isinstance(function, str) else self._latest_functions.of(function)

    def _unnamed(self, function: Callable[..., Any], captured: Captured) -> RemoteFunction[..., Any]:
        return RemoteFunction(self, Registration(self, function, None, plain, captured))

    # --- DAGs ---

    @overload
    def dag(
        self, function: Callable[P, Future[R]], *, name: str | None = None, num_replicas: int = 0
    ) -> RemoteDag[P, R]: ...

    @overload
    def dag(
        self, function: Callable[P, R], *, name: str | None = None, num_replicas: int = 0
    ) -> RemoteDag[P, R]: ...

    @overload
    def dag(
        self, *, name: str | None = None, num_replicas: int = 0
    ) -> Callable[[Callable[P, R]], RemoteDag[P, R]]: ...

    def dag(self, function: Any = None, *, name: str | None = None, num_replicas: int = 0) -> Any:
        """Build a DAG by tracing a Python function that calls remote functions. Usable as a decorator.

        The Python function runs once, in this program, with placeholders as arguments. A call of the DAG runs
        only the recorded remote calls, on the executors. The Python function can therefore pass results on,
        but cannot inspect them.

        Args:
            function: The Python function to trace.
            name: Register the DAG under this name. An existing DAG with that name is replaced.
            num_replicas: The minimum number of executors on which each function is pinned. 0 means
                `scheduler.num_replicas`.

        Raises:
            InvalidDagError: The function inspects a result, or calls no remote function. Without a `name`,
                the first call of the DAG raises this.

        Example:
            ```python
            @client.dag
            def fourth_power(x: int) -> ray_sched.Future[int]:
                return square(square(x))


            assert fourth_power(3).result() == 81
            ```
        """
        if function is None:
            return lambda decorated: self.dag(decorated, name=name, num_replicas=num_replicas)
        return RemoteDag.of(self, function, name, check_replicas(name or "", num_replicas))

    def call_dag(
        self,
        name: str,
        args: Mapping[str, Sequence[Any]] | Sequence[Any] | None = None,
        *,
        direct_response: bool = True,
        output_key: str | None = None,
        consistency: str = "normal",
        client_id: str | None = None,
        continuation: Continuation | None = None,
        timeout_s: float | None = None,
        **options: Unpack[Changes],
    ) -> Future[Any]:
        """Call a registered DAG by name, and return a `Future` for its result.

        The future raises `NoSuchDagError` if no DAG with that name exists.

        Args:
            name: The name of the DAG.
            args: A mapping from function names to lists of arguments. The results of upstream functions are
                appended to these. For a DAG from `dag`: the list of its arguments.
            direct_response: Ignored. It is accepted for compatibility with Cloudburst.
            output_key: Write the result to this store key.
            consistency: "single" or "multi" for [causal values](cloudburst.md#function-semantics).
            client_id: The id of this writer in the vector clocks of causal values.
            continuation: A DAG to call with the result.
            timeout_s: The timeout for the scheduler to accept the call, in seconds. Default: the client's
                timeout.
            **options: See `RemoteDag.options`.
        """
        chosen = with_handler(self, DEFAULTS.of_dag(options))
        return self.router.maker(name, chosen).call_dag(
            name,
            by_function(name, args),
            continuation,
            options=chosen,
            output_key=output_key or "",
            consistency=consistency,
            client_id=client_id or "",
            timeout_s=self.timeout_or_default(timeout_s),
        )

    def delete_dag(self, name: str, *, timeout_s: float = 60.0) -> None:
        """[Delete a DAG](pipelines.md#delete-a-dag). Its pins are released after its pending calls finish.

        Raises:
            NoSuchDagError: No DAG with that name exists.
        """
        check_name("a DAG", name)
        for calls in self.router.sessions():
            calls.shutdown.flush_dag(name, timeout_s)  # the request could overtake these calls
        self._request(ports.DAG_DELETE, name.encode(), f"delete DAG {name!r}", timeout_s)
        self.router.renewals.by_name.pop(name, None)

    # --- the client as a whole ---

    def joblib(self) -> contextlib.AbstractContextManager[Any]:
        """Return a context manager in which joblib and scikit-learn's `n_jobs` use the executors.

        See [joblib and scikit-learn](dask.md#joblib-and-scikit-learn).

        Example:
            ```python
            with client.joblib():
                GridSearchCV(model, parameters, n_jobs=-1).fit(data, labels)
            ```
        """
        from ray_sched.client import joblib_backend

        return joblib_backend.config(self)

    def timeline(
        self, path: str | os.PathLike[str], *, last_s: float | None = None, timeout_s: float | None = None
    ) -> None:
        """Write the group's latest attempts to a file in the Trace Event format.

        Open the file in Perfetto, or replay it with `ray-sched sim --trace`. See
        [Find out why a run is slow](guides/slow-runs.md). On a joined [member](schedulers.md), the file also
        has the attempts of the primary.

        Args:
            path: The file. An existing one is replaced.
            last_s: Write only this many seconds, up to the end of the latest attempt.
            timeout_s: The request timeout in seconds. Default: the client's timeout.

        Raises:
            InvalidArgumentError: The file cannot be written.
        """
        from ray_sched.observe import timeline

        if not isinstance(path, (str, os.PathLike)):
            raise InvalidArgumentError(f"path must be the name of a file, got {path!r}")
        if last_s is not None and not (isinstance(last_s, Real) and last_s > 0):
            raise InvalidArgumentError(f"last_s must be a number > 0, got {last_s!r}")
        if self.group is not None:  # `start` returns before the actor for reports runs
            self.group.wait_for("ready")
        router, timeout_s = self.router, self.timeout_or_default(timeout_s)

        def download(request: Callable[..., list[bytes]]) -> timeline.Recording:
            return timeline.download(partial(read_report, request, timeout_s, "timeline"))

        member = None
        while member is not router.member:  # after a failover, it is not known which member has replied
            member = router.member
            runs = [download(router.request)]
        try:
            if member.contact.joined and (primary := router.primary()) is not member:
                runs.append(download(primary.connection.request))
        except (NotRunningError, TimedOutError) as error:
            warnings.warn(f"{path} lacks the attempts of the primary: {error}", stacklevel=2)
        timeline.write(timeline.merged(runs, last_s), path)

    def count_executors(self) -> ExecutorCounts:
        """Internal: return the group's current and maximum number of executors."""
        _, *about = self.router.request(
            ports.CONNECT, [WANTS_REASON], "count the executors", self._timeout_s, attempts=READ_ATTEMPTS
        )
        return ExecutorCounts.parse(b"".join(about).decode())

    def __call__(self, graph: Any, keys: Any, /, **options: Any) -> Any:
        """Compute keys of a [Dask](dask.md) graph. Dask calls this for `compute(scheduler=client)`."""
        if self._is_shut_down:
            raise RuntimeError("the client was shut down: create a new one with ray_sched.connect()")
        return computing.compute(self, graph, keys, options)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Close the client after its pending calls finish, like `concurrent.futures.Executor.shutdown`.

        Afterwards, `submit` and `map` raise `RuntimeError`.

        Args:
            wait: Block until all calls are done. If False, a background thread waits for them.
            cancel_futures: Cancel the calls that have not been dispatched to an executor.
        """
        if not self.is_connected:
            self.close()
            return
        if cancel_futures:
            self.stop_maps()
            for future in reversed(self.router.unfinished()):  # or later ones take the places of earlier ones
                future.cancel()
        self._is_shut_down = not self.is_shared
        if wait:
            self._finish()
        elif not self.is_shared:
            threading.Thread(target=self._finish, name="shutdown").start()

    def stop_maps(self, error: Exception | None = None) -> None:
        """Internal: let the maps make no further calls. See `Mapping.stop`."""
        for mapped in self._maps:
            mapped.stop(error)

    def _finish(self) -> None:
        if not self.is_shared:
            for calls in self.router.sessions():
                calls.shutdown.close_streams()  # they would wait for their readers
        for mapped in self._maps:
            mapped.send_all()
        concurrent.futures.wait(self.router.unfinished())
        self.close()

    def _before_exit(self) -> None:
        for mapped in self._maps:
            mapped.on_exit()
        if self.group is not None:  # it ends with this program
            self.calls.shutdown.close_streams()
            while unfinished := self.router.unfinished():  # callbacks may make further calls
                concurrent.futures.wait(unfinished)

    def _after_fork(self) -> None:
        super()._after_fork()
        self._maps, self._maps_lock = [], new_lock()
        self._latest_functions = LatestFunctions(self._unnamed)

    def close(self) -> None:
        """Close the client immediately. Pending futures raise `NotRunningError`."""
        if self.is_shared:
            return
        self._is_shut_down = self.is_closed = True
        if not self.is_connected:  # the connection is that of the parent process
            return
        self.stop_maps(NotRunningError("the client was closed before all calls of the map were submitted"))
        self.holds.close()
        self.router.close(ends_group=self.group is not None)
        self._kvs.close()
        if self.group is not None:
            self.group.stop()

    def __exit__(self, kind: Any, error: BaseException | None, trace: Any) -> None:
        """Wait for all calls. If the block or this wait raises, cancel the waiting calls."""
        if self.is_shared or not self.is_connected:
            self.shutdown(wait=False)
        elif error is not None:
            self._cancel_and_close()
        else:
            try:
                self.shutdown()
            except BaseException:  # Ctrl-C: a block that only makes calls spends its time in this wait
                self._cancel_and_close()
                raise

    def _cancel_and_close(self) -> None:
        if not self.is_closed:
            self.stop_maps()
            self.calls.futures.cancel_all(self.router.unfinished())
        self.close()
