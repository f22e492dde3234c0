"""Remote functions: what executors run, and calling them."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Generic, NoReturn, ParamSpec, Self, TypeVar, Unpack

from ray_sched.client import tracing
from ray_sched.client.calls.option_values import Handler
from ray_sched.client.calls.pending_block import BlockMaker, CallTarget
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, Changes, Options
from ray_sched.client.request_builders import build_arguments, check_consistency
from ray_sched.client.session import Session
from ray_sched.client.streams import Items, Stream
from ray_sched.client.uploads.registration import MapVersions, Registration, qualified_name
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.code.captured import HasFunction, is_code, is_imported
from ray_sched.code.function_code import is_async, is_generator
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.errors import InvalidArgumentError, InvalidDagError, RaySchedError
from ray_sched.runtime import nesting
from ray_sched.runtime.around import without_settings
from ray_sched.runtime.needs import note
from ray_sched.runtime.remote_errors import title
from ray_sched.serialization import own_modules
from ray_sched.serialization.lazy_annotations import read_signature
from ray_sched.serialization.pickler import REDUCERS
from ray_sched.serialization.pickling import by_value
from ray_sched.wire import calls_pb2 as pb

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


# --- what executors run ---


def plain(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function as executors call it: with a library before the arguments."""

    def ray_sched_call(library: object, /, *args: Any, **keywords: Any) -> Any:
        return function(*args, **keywords)

    def ray_sched_begin(library: object, /, *args: Any, **keywords: Any) -> Any:
        if not hasattr(library, "completed"):
            raise RuntimeError("a Cloudburst executor cannot run generators or async functions")
        return function(*args, **keywords)

    call: Any = ray_sched_call
    if is_async(function) or is_generator(function):
        call = ray_sched_begin
        call.is_async = is_async(function)
    call.function = function  # for its signature
    return by_value(call, plain, function)


def unless_deployed(name_and_copy: tuple[str, Callable[..., Any]]) -> Callable[..., Any]:
    """Return a DAG's wrapper for a function of `@ray_sched.function`.

    The wrapper calls the deployed function of that name if there is one, and otherwise the given copy.
    """
    name, function = name_and_copy

    def ray_sched_copy(library: Any, /, *args: Any, **keywords: Any) -> Any:
        deployed = library.deployed(name) if hasattr(library, "deployed") else None
        return function(*args, **keywords) if deployed is None else deployed(library, *args, **keywords)

    return by_value(ray_sched_copy, unless_deployed, name_and_copy)


def nested_call(remote: RemoteFunction[..., Any]) -> Callable[..., Any]:
    """Return a DAG's wrapper for a function with `setup`.

    The wrapper makes a nested call, so the function runs on the executors that keep it loaded.
    """

    def ray_sched_nested(library: object, /, *args: Any, **keywords: Any) -> Any:
        caller, call = nesting.current(), remote
        if caller is not None and caller.requests:  # stopping this executor would not stop the function
            of_dag = caller.requests[0].header.options
            call = remote.options(time_limit_s=of_dag.time_limit_ms / 1000 or None, priority=of_dag.priority)
            if of_dag.affinity:
                call = call.options(affinity=of_dag.affinity)
            own = remote.call_options
            call = call.options(
                num_cpus=own.num_cpus or of_dag.num_cpus or None, memory=own.memory or of_dag.memory or None
            )
        return call(*args, **keywords).result()

    return by_value(ray_sched_nested, nested_call, remote)


def applying(callables: Iterable[Any]) -> Callable[..., Any]:
    """Return a function that calls its first argument with the others.

    It refers to the code of these callables: large variables are sent only with the function of a call.
    """
    own_modules.find()
    code = map(_code_of, callables)
    return _applying(tuple(dict.fromkeys(each for each in code if not is_imported(each))))


@lru_cache(maxsize=16)
def _applying(code: tuple[Any, ...]) -> Callable[..., Any]:
    def ray_sched_apply(function: Callable[..., Any], /, *args: Any, **keywords: Any) -> Any:
        _ = code
        return function(*args, **keywords)

    if code:  # errors and statistics name the user's function
        ray_sched_apply.ray_sched_title = qualified_name(code[0])  # type: ignore[attr-defined]
    return by_value(ray_sched_apply, _applying, code)


def _code_of(function: Any) -> Any:
    """Return the function or class that has the code of a callable."""
    while type(function) is partial:
        function = function.func
    if type(function) is MethodType:
        function = function.__self__
    return function if is_code(function) else type(function)


# --- in the client ---


def bind(name: str, signature: inspect.Signature, args: Any, keywords: Any) -> inspect.BoundArguments:
    """Bind arguments. Raises TypeError, as a call of the function does."""
    try:
        return signature.bind(*args, **keywords)
    except TypeError as error:
        raise TypeError(f"{name}() {error}") from None


def check_arguments(function: Any, args: Sequence[Any], keywords: Mapping[str, Any]) -> Sequence[str]:
    """Raise TypeError if a call would. Return the keywords that could be given by position, in that order."""
    if not keywords and type(function) is FunctionType:  # a signature would add a quarter to an `enqueue`
        code = function.__code__
        if code.co_argcount == len(args) and not code.co_kwonlyargcount:
            return ()
    name = qualified_name(function)
    try:
        signature = read_signature(function)
        try:
            bound = bind(name, signature, args, keywords)
        except TypeError:  # a decorator may take other arguments than the function that it wraps
            bind(name, read_signature(without_settings(function), follow_wrapped=False), args, keywords)
            return ()
    except ValueError:  # some builtin functions have no signature
        return ()
    return [*signature.parameters][len(args) : len(bound.args)]


def with_handler(client: Any, options: Options) -> Options:
    """Return the options with a registered function as `on_failure`, or with none if no job can follow.

    The job's own `Client` registers it, so that it lasts as long as the job. Raises as `enqueue`.
    """
    handler = options.on_failure
    if handler is None or isinstance(handler, Handler):
        return options
    if not options.detached and options.key is None:  # a job may join a call with an idempotency key
        return replace(options, on_failure=None)
    if isinstance(handler, str):
        client.check_function(handler, None)
        return options
    remote = client._remote(handler, for_jobs=True)
    if not isinstance(remote, RemoteFunction):
        raise InvalidArgumentError(
            f"on_failure must be a function, got {handler!r}: wrap it in a function that calls it"
        )
    remote._registered()
    return replace(options, on_failure=remote.as_handler())


def header_for_schedule(
    client: Session, name: str, options: Options, needs: ArgumentDependencies
) -> pb.CallHeader:
    """Return the header of a schedule's jobs, and note what they need. Raises InvalidArgumentError."""
    if options.key is not None or options.is_delayed:
        raise InvalidArgumentError(
            f"{title(name)!r}: a scheduled job cannot have the options `key`, `delay_s` or `at`"
        )
    if needs.futures:
        raise InvalidArgumentError(
            f"{title(name)!r}: a schedule cannot take a future as an argument: pass its result"
        )
    for key, keeper in needs.values.items():
        note(key, keeper)
    of_jobs = with_handler(client, options.of_job)
    if isinstance(handler := of_jobs.on_failure, Handler):
        _note(CallTarget(handler.name, b"", handler.keeper))
    header = of_jobs.header(name)
    header.note, header.queue, header.database = options.note, options.queue, options.database
    return header


def _note(target: CallTarget) -> str:
    """Note that a pickle or a schedule needs a function, and return its name."""
    if is_private(target.name):
        note(FUNCTIONS + target.name, target.register)
    return target.name


class NameOfOthers:
    """An attribute that other libraries have. Reading it raises an AttributeError that says what to use."""

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> NoReturn:
        raise AttributeError(f"a remote function has no {self._name!r}: {self._advice}")


class RemoteFunction(HasFunction, Generic[P, R]):
    """A function that runs on executors. Calling it returns a `Future` immediately.

    `ray_sched.function`, `Client.function` and `Client.register` return remote functions.

    Example:
        ```python
        future = square(3)
        assert future.result() == 9
        ```
    """

    if not TYPE_CHECKING:  # type checkers would accept these names
        remote = NameOfOthers("f(3) returns a future, and f(3).result() its result")
        delay = NameOfOthers("f.enqueue(3) enqueues a job")
        apply_async = NameOfOthers("f.options(delay_s=60).enqueue(3) enqueues a job with options")

    function: Callable[P, R]
    """The Python function, which runs in this process. It is None if only the function's name is known.

    On an executor that is so for a function with a `name`, a kind, a `setup` or a `batch_size`.
    """
    _pickled_fingerprint = ""
    """A copy on an executor shares idempotency keys with the original, whatever calls have changed there."""
    _of_map: MapVersions | None = None

    def __init__(
        self,
        client: Session,
        name: str | Registration,
        consistency: str = "normal",
        *,
        options: Options = DEFAULTS,
        function: Any = None,
        register: Callable[[], object] | None = None,
    ) -> None:
        """`function` is the Python function, if it is known. `register` registers it under a `name`."""
        self._client = client
        self._name = name
        self._body = b""
        self._result_code = name.result_code if isinstance(name, Registration) else set[Any]()
        self._has_versions = isinstance(name, Registration) and name.is_private
        self._consistency = consistency
        self._options = options
        self._register = name.register if isinstance(name, Registration) else register
        self.is_plain = self._register is not None
        """Whether the function is called without a library as its first argument."""
        self.function = name.function if isinstance(name, Registration) else function

    @property
    def name(self) -> str:
        """The function's registered name. Reading it registers the function if necessary."""
        name = self.of_client()._name
        return name if isinstance(name, str) else name.register()

    @property
    def title(self) -> str:
        """The function's name without a hash. Reading it registers nothing."""
        return title(self._name) if isinstance(self._name, str) else self._name.title

    @property
    def is_sent_by_name(self) -> bool:
        """Internal: whether nested calls run what this program has registered, instead of a copy."""
        return isinstance(self._name, str) or not self._name.is_sent_whole

    @property
    def has_options(self) -> bool:
        """Whether the function has other options than `executor`, `num_cpus` and `memory`.

        Those that a lookup by name has found do not count.
        """
        found = () if self.is_plain else self._options.declared
        unset = {name: getattr(DEFAULTS, name) for name in ("executor", "num_cpus", "memory", *found)}
        return replace(self._options.values, **unset) != DEFAULTS

    @property
    def call_options(self) -> Options:
        """Internal: the options of this function's calls."""
        return self._options

    @property
    def executor(self) -> str | None:
        """The kind of executor that this program has chosen for it."""
        return self._options.executor

    def __dir__(self) -> list[str]:
        """Leave out `name`, which registers: mocks, debuggers and `inspect` read all that is listed here."""
        return [each for each in super().__dir__() if each != "name"]

    def __get__(self, instance: object, owner: type | None = None) -> Callable[..., Future[R]]:
        """Bind the function to an object, as a method. The object is sent as the first argument."""
        call: Callable[..., Future[R]] = self
        return call if instance is None else partial(call, instance)

    def options(self, **changes: Unpack[Changes]) -> Self:
        """Return a copy of this function with different call options.

        See [Call options](options.md), for example `retries`, `time_limit_s` and `key`.

        Raises:
            InvalidArgumentError: An option has an invalid value.

        Example:
            ```python
            careful = square.options(retries=3, time_limit_s=60)
            assert careful(2).result() == 4
            ```
        """
        return self.with_options(self._options.changed(changes))  # type: ignore[return-value]

    def with_options(self, options: Options) -> RemoteFunction[P, R]:
        other: RemoteFunction[P, R] = object.__new__(RemoteFunction)
        vars(other).update(vars(self), _options=options)
        return other

    def of_client(self, client: Session | None = None) -> RemoteFunction[P, R]:
        """Return the function bound to a client. Only functions from `ray_sched.function` lack one."""
        return self

    def for_calls(self, client: Session | None = None) -> RemoteFunction[P, R]:
        """Return what `of_client` does, for `__call__`, `stream` and maps."""
        return self

    def is_deployed(self, client: Session) -> bool:
        """Internal: return whether the function's code belongs to an app."""
        return False

    def for_dag(self, client: Session) -> RemoteFunction[P, R]:
        """Return the function of which a DAG contains a copy."""
        return self

    def __call__(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Submit a call of the function, and return its `Future`."""
        if (trace := tracing.current()) is not None:
            if self.function is None:
                self.function = self._client.stored_function(self.name)
                if self.executor is None and (kind := self._client.stored_kind(self.name)):
                    self._options = replace(self._options, executor=kind)
            step: Any = trace.add(self, args, keywords)
            return step  # type: ignore[no-any-return]
        return self.for_calls()._call(args, keywords)

    def enqueue(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Enqueue a background [job](jobs.md), and return its future once the job is persisted.

        The job outlives this program, and the future can be discarded. Neither the program's exit nor the end
        of a `with` block waits for the job.

        Raises:
            TypeError: The function does not take these arguments.
            RefusedError: The job was rejected, for example because the disk or the queue is full.
            NotRunningError: The group is down. The job was not enqueued.
            TimedOutError: The group did not respond. The job may have been enqueued. With an idempotency key
                (the option `key`), it is safe to retry.

        Example:
            ```python
            job = square.enqueue(3)
            assert client.future(job.id).result() == 9
            ```
        """
        if tracing.current() is not None:
            raise InvalidDagError(
                f"cannot enqueue {self!r} while tracing a DAG: enqueue it inside one of the DAG's functions"
            )
        remote = self.of_client()
        client = remote._client
        client.warn_unless_durable(stacklevel=3)
        # A function with a library gets the items of a tuple as arguments, so their number is not known.
        try:
            in_position = remote._in_position(args, keywords) if keywords or remote.is_plain else ()
        except TypeError:
            if keywords or not remote._has_known_key():  # it may be that of a job of earlier code
                raise
            in_position = ()
        with client.router.unless_primary_down():
            target = remote._registered()
            options = remote._for_call(remote._options.of_job)
            return client.router.maker(target.name, options).call_function(
                target.name,
                args,
                keywords,
                options=options,
                consistency=remote._consistency,
                timeout_s=client.timeout_or_default(None),
                in_position=in_position,
                enqueues=True,
                target_for=remote._registered_with,
            )

    async def aenqueue(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        """Like `enqueue`, but without blocking the event loop: `job = await square.aenqueue(3)`.

        If the awaiting task is cancelled, the job may still be enqueued.
        """
        return await asyncio.to_thread(self.enqueue, *args, **keywords)

    def _registered_with(self, code: frozenset[Any]) -> CallTarget | None:
        """Return what `_registered` does if the code in a job's arguments needs another version."""
        if not isinstance(self._name, Registration) or not self._name.is_private:
            return None
        if target := self._name.target_for(code, may_send_body=False):
            self._client.check_function(target.name, target.register)
        return target

    def _has_known_key(self) -> bool:
        key, client = self._options.key, self._client
        return bool(key and client.router.primary().channel.state_of(key, client.timeout_or_default(None)))

    def for_schedule(
        self, client: Session, args: Sequence[Any], keywords: dict[str, Any]
    ) -> tuple[pb.CallHeader, bytes]:
        """Return the header and the arguments of a schedule's jobs. Raises as `enqueue`, and TypeError."""
        remote, needs = self.of_client(client), ArgumentDependencies()
        in_position, target = remote._in_position(args, keywords), remote._registered()
        name = target.name
        arguments = build_arguments(
            f"function {title(name)!r}", name, args, keywords, needs, False, in_position
        )
        target = remote._registered_with(needs.needed) or target
        _note(target)
        header = header_for_schedule(client, target.name, remote._options, needs)
        header.consistency = check_consistency(remote._consistency)
        return header, arguments.SerializeToString()

    def as_handler(self) -> Handler:
        """Internal: return the function as another function's `on_failure`."""
        try:
            self._in_position([None], {})
        except TypeError as error:
            raise InvalidArgumentError(
                f"on_failure must accept one argument, the failed job: {error}"
            ) from None
        name, options = self._handler_name(), replace(self._options, on_failure=None)
        keeper = self._target().register if is_private(name) else None
        return Handler(name, options.message().SerializeToString(), keeper)

    def _handler_name(self) -> str:
        return self.name

    def _target(self) -> CallTarget:
        """Return the registered version. The store keeps it while the result exists."""
        remote = self.of_client()
        if isinstance(remote._name, str):
            return CallTarget(remote._name, b"", remote._register)
        return remote._name.registered()

    def _for_call(self, options: Options) -> Options:
        """Return the options with the registered handler, and with the fingerprint for an idempotency key."""
        if options.on_failure is not None:
            options = with_handler(self._client, options)
        return options if options.key is None else replace(options, fingerprint=self._fingerprint())

    def _fingerprint(self) -> str:
        if self._pickled_fingerprint or isinstance(self._name, str):
            return self._pickled_fingerprint
        return self._name.fingerprint

    def _registered(self) -> CallTarget:
        """Make sure that the group has the function, and return its `_target`."""
        target = self._target()
        self._client.check_function(target.name, self._register)
        return target

    def stream(self: RemoteFunction[P, list[T]], /, *args: P.args, **keywords: P.kwargs) -> Stream[T]:
        """Call a generator function on an executor, and return a `Stream` of its items.

        Example:
            ```python
            for word in words.stream("to be or not"):
                print(word)
            ```
        """
        items = Items()
        self.for_calls()._call(args, keywords, items=items)
        return Stream(items)

    def call(
        self,
        *args: Any,
        response_key: str | None = None,
        consistency: str | None = None,
        timeout_s: float | None = None,
    ) -> Future[R]:
        """Call the function with Cloudburst's options, and return its `Future`.

        Args:
            *args: The function's arguments.
            response_key: Write the result to this store key.
            consistency: "normal", "single" or "multi". See `Client.register`. Default: the function's
                consistency.
            timeout_s: The timeout for the scheduler to accept the call, in seconds. Default: the client's
                timeout.
        """
        return self.for_calls()._call(args, {}, response_key or "", consistency, timeout_s)

    def _call(
        self,
        args: Sequence[Any],
        keywords: dict[str, Any] | None = None,
        response_key: str = "",
        consistency: str | None = None,
        timeout_s: float | None = None,
        items: Items | None = None,
    ) -> Future[R]:
        client = self._client
        in_position = self._in_position(args, keywords or {}) if keywords or items is not None else ()
        try:
            own = self._name
            name, body, register = (
                (own, self._body, self._register) if isinstance(own, str) else own.for_call()
            )
        except RaySchedError as error:
            if isinstance(error, ValueError) or items:  # the caller's mistake, or a stream without a future
                raise
            return client.failed(qualified_name(self.function), error)
        future = client.router.maker(name, self._options).call_function(
            name,
            args,
            keywords,
            options=DEFAULTS if self._options is DEFAULTS else self._for_call(self._options),
            response_key=response_key,
            consistency=consistency or self._consistency,
            timeout_s=client.timeout_or_default(timeout_s),
            register=register,
            items=items,
            function=body,
            in_position=in_position,
            target_for=self._target_for if self._has_versions else None,
        )
        if self._result_code:
            future.code = future.code.union(self._result_code)
        return future

    def _target_for(self, code: frozenset[Any]) -> CallTarget | None:
        if isinstance(self._name, Registration):
            return self._name.target_for(code, may_send_body=True)
        return None if self._of_map is None else self._of_map.target_for(code)

    def fixed(self, is_brief: bool) -> RemoteFunction[P, R]:
        """Return the function as it is now, whatever the program changes later. For `Client.map`.

        With `is_brief`, the function gets so few calls that it is sent inside them. Raises as `name` does.
        """
        if (remote := self.for_calls()) is not self:
            return remote.fixed(is_brief)
        if isinstance(self._name, str):
            return self
        name, body, register = first = self._name.target(may_send_body=is_brief)
        options = self._for_call(self._options)
        fixed: RemoteFunction[P, R] = RemoteFunction(self._client, name, self._consistency, options=options)
        fixed._body, fixed._register, fixed._result_code = body, register, self._result_code
        if self._name.is_private:
            fixed._of_map = MapVersions(self._name, first, may_send_body=is_brief)
            fixed._has_versions = True
        return fixed

    def block_maker(self, chunk_size: int) -> BlockMaker | None:
        """Internal: return the `BlockMaker` of a `fixed` function. See `CallMaker.block_maker`."""
        return self._client.router.maker(self.name, self._options).block_maker(
            self.name,
            chunk_size,
            options=self._options,
            consistency=self._consistency,
            timeout_s=self._client.timeout_or_default(None),
            register=self._register,
            function=self._body,
            versions=self._of_map,
        )

    def _in_position(self, args: Sequence[Any], keywords: dict[str, Any]) -> Sequence[str]:
        """Return the keywords that could be given by position, in that order. Raises TypeError."""
        if not callable(self.function):
            return ()
        return check_arguments(self.function, args if self.is_plain else (None, *args), keywords)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduce_to(_note(self._target()))  # the standard pickler cannot write code

    def _reduce_with_code(self) -> tuple[Any, ...]:
        return self._reduce_to(_note(self._target()) if self.is_sent_by_name else self.function)

    def _reduce_to(self, name_or_code: Any) -> tuple[Any, ...]:
        parts = _remote_function, (self._client, name_or_code, self._consistency, self._options)
        fingerprint = self._fingerprint()
        return (*parts, {"_pickled_fingerprint": fingerprint}) if fingerprint else parts

    def __repr__(self) -> str:
        name = self._name if isinstance(self._name, str) else qualified_name(self.function)
        return f"RemoteFunction({name!r})"


REDUCERS[RemoteFunction] = RemoteFunction._reduce_with_code


class RemoteFunctionOf(RemoteFunction[P, R], Generic[P, R, T]):
    """For type checkers: a remote function whose Python function returns a coroutine or an iterator, `T`."""

    function: Callable[P, T]  # type: ignore[assignment]


def _remote_function(
    client: Session, function: str | Callable[..., Any], consistency: str, options: Options
) -> RemoteFunction[..., Any]:
    name = function if isinstance(function, str) else Registration(client, function, None, plain)
    return RemoteFunction(client, name, consistency, options=options)
