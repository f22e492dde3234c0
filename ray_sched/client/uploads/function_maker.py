"""`Client.function`, and what type checkers know about it."""

from __future__ import annotations

import builtins
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar, Unpack, overload

from ray_sched.client.functions import RemoteFunction, RemoteFunctionOf, plain
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Changes, Options
from ray_sched.client.peers.capabilities import Feature
from ray_sched.client.periodic import Periodic
from ray_sched.client.request_builders import check_consistency
from ray_sched.client.session import Session, not_registered
from ray_sched.client.uploads.registration import Registration, qualified_name
from ray_sched.code.function_code import is_async
from ray_sched.core.calls.option_rules import SIZE_OF_ASYNC
from ray_sched.core.catalog.registry import is_private
from ray_sched.errors import InvalidArgumentError
from ray_sched.releases import declarations
from ray_sched.runtime.around import Around, with_around
from ray_sched.runtime.served import Served, with_settings
from ray_sched.wire.codec import check_name

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")
U = TypeVar("U")

Results = Sequence[BaseException | R] | Coroutine[Any, Any, Sequence[BaseException | R]]
"""What a batch function returns if its callers get an `R`."""


class AnyResult:
    """A marker type for overloads, which only the return type of a generic function matches.

    Without it, type checkers would choose the overload for async functions.
    """


class Decorator(Protocol):
    """What `Client.function` returns without a function."""

    @overload
    def __call__(self, function: Callable[..., AnyResult], /) -> RemoteFunction[..., Any]: ...

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> RemoteFunctionOf[P, R, Coroutine[Any, Any, R]]: ...

    @overload
    def __call__(
        self, function: Callable[P, Iterator[R]], /
    ) -> RemoteFunctionOf[P, list[R], Iterator[R]]: ...

    @overload
    def __call__(
        self, function: Callable[P, AsyncIterator[R]], /
    ) -> RemoteFunctionOf[P, list[R], AsyncIterator[R]]: ...

    @overload
    def __call__(self, function: Callable[P, R], /) -> RemoteFunction[P, R]: ...


class BatchDecorator(Protocol):
    """What `Client.function` returns with `batch_size`: callers give and get one item of each list."""

    @overload
    def __call__(self, function: Callable[[list[T], list[U]], Results[R]], /) -> RemoteFunction[..., R]: ...

    @overload
    def __call__(self, function: Callable[[list[T]], Results[R]], /) -> RemoteFunction[[T], R]: ...

    @overload
    def __call__(self, function: Callable[[list[T]], Any], /) -> RemoteFunction[[T], Any]: ...

    @overload
    def __call__(self, function: Callable[..., Results[R]], /) -> RemoteFunction[..., R]: ...

    @overload
    def __call__(self, function: Callable[..., Any], /) -> RemoteFunction[..., Any]: ...


class FunctionOptions(Changes, total=False):
    name: str | None
    consistency: str
    setup: Callable[[], object] | None
    replicas: int | None
    around: Around | None


class BatchOptions(FunctionOptions, total=False):
    batch_wait_s: float | None


class DeclaredOptions(FunctionOptions, total=False):
    schedule: str | Periodic | Sequence[str | Periodic] | None


class DeclaredBatchOptions(DeclaredOptions, BatchOptions, total=False):
    pass


class FunctionMaker(Session):
    """The base class of `Client` that makes remote functions."""

    @overload
    def function(
        self, function: Callable[..., AnyResult], **options: Unpack[FunctionOptions]
    ) -> RemoteFunction[..., Any]: ...

    @overload
    def function(
        self, function: Callable[P, Coroutine[Any, Any, R]], **options: Unpack[FunctionOptions]
    ) -> RemoteFunctionOf[P, R, Coroutine[Any, Any, R]]: ...

    @overload
    def function(
        self, function: Callable[P, Iterator[R]], **options: Unpack[FunctionOptions]
    ) -> RemoteFunctionOf[P, builtins.list[R], Iterator[R]]: ...

    @overload
    def function(
        self, function: Callable[P, AsyncIterator[R]], **options: Unpack[FunctionOptions]
    ) -> RemoteFunctionOf[P, builtins.list[R], AsyncIterator[R]]: ...

    @overload
    def function(
        self, function: Callable[P, R], **options: Unpack[FunctionOptions]
    ) -> RemoteFunction[P, R]: ...

    @overload
    def function(self, function: str, **options: Unpack[FunctionOptions]) -> RemoteFunction[..., Any]: ...

    @overload
    def function(self, **options: Unpack[FunctionOptions]) -> Decorator: ...

    @overload
    def function(self, *, batch_size: int, **options: Unpack[BatchOptions]) -> BatchDecorator: ...

    @overload
    def function(
        self,
        function: Callable[[builtins.list[T]], Results[R]],
        *,
        batch_size: int,
        **options: Unpack[BatchOptions],
    ) -> RemoteFunction[[T], R]: ...

    @overload
    def function(
        self, function: Callable[..., Any], *, batch_size: int, **options: Unpack[BatchOptions]
    ) -> RemoteFunction[..., Any]: ...

    def function(
        self,
        function: Any = None,
        *,
        name: str | None = None,
        executor: str | None = None,
        consistency: str = "normal",
        batch_size: int | None = None,
        batch_wait_s: float | None = None,
        setup: Callable[[], object] | None = None,
        replicas: int | None = None,
        around: Around | None = None,
        **options: Any,
    ) -> Any:
        """Return a remote function, whose calls run on executors. Usable as a decorator.

        Args:
            function: A Python function, or the name of a registered function.
            name: Register the function under this name, so that other programs can call it. An existing
                function with that name is replaced. Without a name, it is private to this program.
            executor: The [kind](executors.md#kinds) (executor pool) that runs it, such as "gpu".
            consistency: "single" or "multi" for [causal values](cloudburst.md#function-semantics).
            batch_size: The maximum size of a [batch](models.md) of calls. The function takes and returns
                lists.
            batch_wait_s: How long an incomplete batch waits for more calls, in seconds. Default: 0.
            setup: An initializer that [runs once](models.md) in each executor, before the first call there.
            replicas: The number of executors that keep a function with `setup` loaded. Default: 1.
            around: A function that returns a context manager, which wraps [each
                attempt](jobs.md#per-attempt-hooks).
            **options: The default [call options](options.md), such as `retries`.

        Raises:
            FunctionNotFoundError: No function with that name is registered.
            InvalidArgumentError: The object is not callable or cannot be pickled, or an option is invalid.

        Example:
            ```python
            @client.function
            def square(x: int) -> int:
                return x * x


            assert square(3).result() == 9
            ```
        """
        check_consistency(consistency)
        check_keywords(options)
        changes: Any = options
        of_calls = DEFAULTS.changed(changes) if options else DEFAULTS
        if function is None:
            return partial(
                self.function, name=name, executor=executor, consistency=consistency, batch_size=batch_size,
                batch_wait_s=batch_wait_s, setup=setup, replicas=replicas, around=around, **options,
            )  # fmt: skip
        if isinstance(function, RemoteFunction) and function.is_deployed(self):
            return self._deployed(
                function, (name, batch_size, batch_wait_s, setup, replicas, around), changes
            )
        if isinstance(function, RemoteFunction) and function.is_plain:
            function, executor = function.function, executor or function.executor
        if isinstance(function, RemoteFunction) and (batch_size or setup or around):
            function = function.name  # this program does not have its code
        function = with_settings(with_around(function, around), batch_size, batch_wait_s, setup, replicas)
        if isinstance(function, str):
            found = self._look_up(function)
            of_calls = found.changed(changes) if options else found
        check_threads(function, of_calls)
        if executor is not None:
            of_calls = replace(of_calls, executor=executor)
        if isinstance(function, str):
            return RemoteFunction(self, function, consistency, options=of_calls)
        registration = Registration(self, function, name, plain, kind=executor or "")
        if name is not None:
            self._publish(registration, of_calls if options else None)
        return RemoteFunction(self, registration, consistency, options=of_calls)

    def _deployed(self, function: RemoteFunction[..., Any], settings: Sequence[Any], changes: Changes) -> Any:
        """Return a deployed function with other call options. Raises if any of its `settings` is given."""
        if any(settings):
            raise InvalidArgumentError(
                f"function {function.title!r} is deployed: change its settings in its source file, and "
                "deploy it again"
            )
        return function.of_client(self).options(**changes) if changes else function.of_client(self)

    def _submit_with(self, options: Options, function: Callable[..., Any], *args: Any) -> Future[Any]:
        registration = Registration(self, function, None, plain, kind=options.executor or "")
        remote: RemoteFunction[..., Any] = RemoteFunction(self, registration, options=options)
        return remote(*args)

    def _look_up(self, name: str) -> Options:
        """Return the options of a registered function's decorator. Raises FunctionNotFoundError."""
        # A draining release still has the functions that the next one has removed.
        if check_name("a function", name) in declarations.deployed:
            return DEFAULTS
        if name not in self.list(name):
            raise not_registered(name)
        stored = self._kvs.get_bytes(OF_FUNCTIONS + name) if self.peer.has(Feature.SETTINGS) else None
        return Options.of_function(stored).of_decorator()

    def _publish(self, registration: Registration, options: Options | None) -> None:
        """Register a function with a name, and store its options for callers by name."""
        name, handler = registration.title, options and options.on_failure
        if callable(handler) and not (isinstance(handler, RemoteFunction) and not is_private(handler.name)):
            raise unnamed_handler(name, getattr(handler, "title", None) or qualified_name(handler))
        stored = options.message().SerializeToString() if options else b""
        registration.register()
        self._store_options(name, stored)

    def _store_options(self, name: str, options: bytes) -> None:
        """Replace the options that a decorator has given the earlier function of this name."""
        if not self.peer.has(Feature.SETTINGS):  # the scheduler reads none
            return
        if self._is_in_callback():
            self._kvs.put_bytes_future(OF_FUNCTIONS + name, options)
        elif options or self._kvs.get_bytes(OF_FUNCTIONS + name):
            self._kvs.put_bytes(OF_FUNCTIONS + name, options)


def check_keywords(keywords: Mapping[str, Any]) -> None:
    """Raise TypeError for a keyword that the two decorators do not take."""
    known = [*BatchOptions.__annotations__, "batch_size"]
    if unknown := keywords.keys() - known:
        raise TypeError(f"unknown option {min(unknown)!r}: expected one of {', '.join(known)}")


def check_threads(function: Any, options: Options) -> None:
    """Raise InvalidArgumentError if a decorator's `threads` or size does not suit its function."""
    if options.size and is_async(function):
        raise InvalidArgumentError(SIZE_OF_ASYNC)
    if options.threads is None:
        return
    if is_async(function):
        raise InvalidArgumentError("async functions overlap without `threads`: to bound them, use `limit`")
    if isinstance(function, Served) and function.settings.batch_size:
        raise InvalidArgumentError("threads and batch_size are mutually exclusive")


def unnamed_handler(function: str, handler: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"function {function!r} outlives this program, so its on_failure needs a name, too: define "
        f"{handler!r} with @ray_sched.function at the top of a module, or give it name="
    )
