"""`@ray_sched.function`: remote functions that need no client until they are called.

A function of a module is registered as `module.function`, so all programs with that module share it. While
old and new programs run side by side, the one that has started last decides its code. The store
has a `_Version` for each name, and programs with an earlier start leave the function alone. A program that
reloads a module counts as started then. Executors count as the program whose source files they run.

A new registration would change the variables of calls that still wait. So once the program has changed a
variable, only a job causes one. Other calls then run a private version, like that of `Client.submit`, and so
do all nested ones. A function with a batch or a `setup` has only its name: all programs share its executors.

Programs read the version again every `CHECK_S`. That repairs two registrations that have overlapped.

A deployed function is never registered: all programs call it by name.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import logging
import math
import os
import sys
import time
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Final, NamedTuple, ParamSpec, TypeVar, Unpack, overload

from ray_sched.client import tracing
from ray_sched.client.client import Client
from ray_sched.client.connecting import (
    default_client,
    one_at_a_time,
)
from ray_sched.client.functions import (
    RemoteFunction,
    RemoteFunctionOf,
    check_arguments,
    plain,
    unless_deployed,
)
from ray_sched.client.future import Future
from ray_sched.client.options import DEFAULTS, OF_FUNCTIONS, Changes, Options
from ray_sched.client.periodic import schedules_in
from ray_sched.client.request_builders import check_consistency
from ray_sched.client.session import Session
from ray_sched.client.uploads.function_maker import (
    AnyResult,
    BatchDecorator,
    DeclaredBatchOptions,
    DeclaredOptions,
    Decorator,
    check_keywords,
    check_threads,
    unnamed_handler,
)
from ray_sched.client.uploads.registration import Registration, Snapshot, qualified_name
from ray_sched.code import sources
from ray_sched.code.function_code import check_callable
from ray_sched.code.hashes import describe_code
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.core.catalog.releases import DEPLOYED, REMOVED
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    InvalidDagError,
    RefusedError,
    StoreDownError,
)
from ray_sched.releases import declarations, django_databases
from ray_sched.runtime import nesting
from ray_sched.runtime.around import with_around
from ray_sched.runtime.served import Served, with_settings
from ray_sched.serialization import own_modules
from ray_sched.serialization.pickling import find_in
from ray_sched.wire.codec import check_name

log = logging.getLogger(__name__)

P = ParamSpec("P")
R = TypeVar("R")

VERSIONS: Final = "ray_sched/versions/"
"""Prefix of the store keys of versions. A function's name or the hash of a program's sources follows."""
CHECK_S: Final = 60.0
"""How often versions are read. A version further in the future is ignored: its clock was wrong."""


@functools.cache
def _start_of(pid: int) -> float:
    """Return when this process started, in Unix seconds; the present time if the system does not say.

    `pid` is the key of the cache, because a fork has its own start.
    """
    return sources.process_began() or time.time()


_BEGAN_AT: Final = _start_of(os.getpid())
"""When this program started. Executors use it as the program's time of import.

No function was imported earlier, so executors never register one again with their own variables.
"""
_names: set[str | None] = set()
"""The names that this program has declared."""


_OF_CODE: Final = ("batch_size", "batch_wait_s", "setup", "replicas")


@overload
def function(
    function: Callable[..., AnyResult], /, **options: Unpack[DeclaredOptions]
) -> RemoteFunction[..., Any]: ...


@overload
def function(
    function: Callable[P, Coroutine[Any, Any, R]], /, **options: Unpack[DeclaredOptions]
) -> RemoteFunctionOf[P, R, Coroutine[Any, Any, R]]: ...


@overload
def function(
    function: Callable[P, Iterator[R]], /, **options: Unpack[DeclaredOptions]
) -> RemoteFunctionOf[P, list[R], Iterator[R]]: ...


@overload
def function(
    function: Callable[P, AsyncIterator[R]], /, **options: Unpack[DeclaredOptions]
) -> RemoteFunctionOf[P, list[R], AsyncIterator[R]]: ...


@overload
def function(function: Callable[P, R], /, **options: Unpack[DeclaredOptions]) -> RemoteFunction[P, R]: ...


@overload
def function(**options: Unpack[DeclaredOptions]) -> Decorator: ...


@overload
def function(*, batch_size: int, **options: Unpack[DeclaredBatchOptions]) -> BatchDecorator: ...


@overload
def function(
    function: Callable[..., Any], /, *, batch_size: int, **options: Unpack[DeclaredBatchOptions]
) -> RemoteFunction[..., Any]: ...


def function(function: Any = None, /, **options: Any) -> Any:
    """Return a remote function that connects lazily, at its first call. Usable as a decorator.

    A module-level function is registered as `module.function`. A function that is defined in a script, a
    notebook or another function is private to this program. See [Jobs](jobs.md#defining-jobs) for the group
    that it connects to.

    Args:
        function: A Python function.
        **options: The options of `Client.function`, which include the call options. Also `schedule`: a cron
            expression, a `Periodic`, or a list of them. It takes effect when the function is deployed.

    Raises:
        InvalidArgumentError: The object is not callable, or an option is invalid.

    Example:
        ```python
        @ray_sched.function(retries=5)
        def send_mail(order: int) -> None: ...


        send_mail.enqueue(17)
        ```
    """
    schedules = schedules_in(options.pop("schedule", None))
    check_keywords(options)
    of_code = {name: options.pop(name, None) for name in _OF_CODE}
    around = options.pop("around", None)
    changes: Any = {name: value for name, value in options.items() if name in Changes.__annotations__}
    settings = {name: value for name, value in options.items() if name in ("name", "executor", "consistency")}
    handler = changes.get("on_failure")
    if callable(handler) and not isinstance(handler, RemoteFunction):
        handler = changes["on_failure"] = _declared_handler(handler)
    of_calls = DEFAULTS.changed(changes).of_decorator() if changes else DEFAULTS
    check_consistency(settings.get("consistency", "normal"))

    def declare(decorated: Any) -> DeclaredFunction[..., Any]:
        check_callable(decorated, qualified_name(decorated))
        if isinstance(decorated, RemoteFunction):
            raise InvalidArgumentError(
                f"{decorated!r} is already a remote function: use its `options` method"
            )
        name = settings.get("name")
        name = _name_of(decorated) if name is None else check_name("a function", name)
        if name is not None and isinstance(handler, RemoteFunction) and not _has_name(handler):
            raise unnamed_handler(name, handler.title)
        imported_at = time.time() if name in _names else max(_BEGAN_AT, _start_of(os.getpid()))
        _names.add(name)
        code = with_settings(with_around(decorated, around), **of_code)
        check_threads(code, of_calls)
        declaration = _Declaration(code, {**settings, "name": name}, of_calls, imported_at)
        if schedules and name is None and decorated.__module__ != "__main__":
            raise InvalidArgumentError(
                f"{qualified_name(decorated)} has a schedule, so it needs a name: define it at the top "
                "level of a module, or pass `name`"
            )
        for each in schedules:
            check_arguments(decorated, each.args, each.kwargs)
        if name is not None and declarations.collected is not None:
            serialized = tuple(each.serialized(name) for each in schedules)
            declarations.collected[name] = declaration.for_release()._replace(schedules=serialized)
        return DeclaredFunction(declaration)

    return declare if function is None else declare(function)


@functools.cache
def _declared_handler(handler: Callable[..., Any]) -> RemoteFunction[..., Any]:
    """Declare a handler only once: a second declaration would count as a reload of its module."""
    declared: RemoteFunction[..., Any] = function(handler)
    return declared


def _has_name(remote: RemoteFunction[..., Any]) -> bool:
    if isinstance(remote, DeclaredFunction):
        return remote._declaration.name is not None
    return not is_private(remote.name)


def _name_of(function: Any) -> str | None:
    """Return the name of a function that a module defines."""
    module, path = getattr(function, "__module__", None), getattr(function, "__qualname__", "<")
    is_in_module = module not in (None, "__main__", "__mp_main__") and "<" not in path
    return f"{module}.{path}" if is_in_module and not inspect.ismethod(function) else None


class DeclaredFunction(RemoteFunction[P, R]):
    """What `function` returns. Each use goes to a `RemoteFunction` with a client: see `of_client`."""

    def __init__(self, declaration: _Declaration, options: Options | None = None) -> None:
        """Without `options`, this is the object that the decorator returns."""
        if options is None:
            functools.update_wrapper(self, declaration.function, updated=())
            declaration.decorated = self
        self._declaration = declaration
        self._options = options or declaration.options
        self.function = declaration.function
        self.is_plain = True

    @property
    def title(self) -> str:
        return self._declaration.name or qualified_name(self.function)

    @property
    def has_options(self) -> bool:
        """Whether the function's options differ from those of its decorator."""
        return super().has_options and self._options.values != self._declaration.options.values

    @property
    def is_sent_by_name(self) -> bool:
        return self._declaration.name is not None and isinstance(self.function, Served)

    def with_options(self, options: Options) -> RemoteFunction[P, R]:
        return DeclaredFunction(self._declaration, options)

    def of_client(self, client: Session | None = None) -> RemoteFunction[P, R]:
        return self._bound(client, may_be_private=False)

    def for_calls(self, client: Session | None = None) -> RemoteFunction[P, R]:
        return self._bound(client, may_be_private=not self._options.detached and self._options.key is None)

    def _bound(self, client: Session | None, *, may_be_private: bool) -> RemoteFunction[P, R]:
        nesting.depth_of_calls()  # raises while an executor imports the module
        client = client if isinstance(client, Client) else default_client()
        remote: RemoteFunction[P, R] = self._declaration.remote(client, may_be_private=may_be_private)
        return remote if remote._options is self._options else remote.with_options(self._options)

    def _handler_name(self) -> str:
        return self._declaration.name or self.name  # a release reads it without a client

    def is_deployed(self, client: Session) -> bool:
        return self._declaration.name is not None and _is_deployed(client, self._declaration.name)

    def for_dag(self, client: Session) -> RemoteFunction[P, R]:
        if (name := self._declaration.name) is None:
            return self
        if not self.is_deployed(client):
            copy = unless_deployed((name, self.function))
            return RemoteFunction(client, name, options=self._options, function=copy)
        return RemoteFunction(client, name, function=client.stored_function(name))  # it calls by name

    def __call__(self, /, *args: P.args, **keywords: P.kwargs) -> Future[R]:
        if tracing.current() is not None and super().has_options:
            raise InvalidDagError(
                f"{self!r} has call options: inside a DAG, set the options on the DAG instead"
            )
        return super().__call__(*args, **keywords)

    def __reduce__(self) -> Any:
        declaration = self._declaration
        if self is not declaration.decorated:
            return DeclaredFunction.with_options, (declaration.decorated, self._options)
        if declaration.is_in_module():
            return vars(self)["__qualname__"]
        return _declared, (self.function, declaration.settings, self._options)

    def __repr__(self) -> str:
        return f"RemoteFunction({self.title!r})"


def _declared(function: Any, settings: dict[str, Any], options: Options) -> DeclaredFunction[..., Any]:
    """Unpickle a declared function. Its import time is unknown, so it counts as the oldest version."""
    return DeclaredFunction(_Declaration(function, settings, options, 0.0))


class _Version(NamedTuple):
    imported_at: float
    """When the program that has registered the function started, in Unix seconds."""
    code: str = ""
    """The hash of the function's own bytecode."""


class _Bound(NamedTuple):
    """A declared function that is bound to a client, with the data to tell when to register it again."""

    client: Client
    remote: Any
    renewal: int = 0
    """`Renewals.number` when it was made."""
    check_at: float = math.inf
    snapshot: Snapshot | None = None
    """The state of the code that this program has registered; None if another program's code is used."""
    private: Any = None
    """The function without its public name; None if its calls need that name."""

    def is_current(self) -> bool:
        return (
            self.renewal == self.client.router.renewals.number
            and time.monotonic() < self.check_at
            and (self.snapshot is None or self.snapshot.is_current())
        )


class _Declaration:
    """A decorated function. `settings` are for `Client.function`, and `options` for its calls."""

    def __init__(self, function: Any, settings: dict[str, Any], options: Options, imported_at: float) -> None:
        self.function = function
        self.settings = settings
        self.options = options
        self.name: str | None = settings["name"]
        self.decorated: Any = None
        self._imported_at = imported_at
        self._bound: _Bound | None = None
        self._has_warned = False

    def for_release(self) -> declarations.Declared:
        return declarations.Declared(
            getattr(self.function, "__module__", ""),
            self.function,
            plain,
            self.options.message().SerializeToString(),
            self.settings.get("executor") or "",
        )

    def is_in_module(self) -> bool:
        """Return whether others find the function by importing its module."""
        if _name_of(self.decorated) is None:
            return False
        module = sys.modules.get(self.decorated.__module__)
        return find_in(module, self.decorated.__qualname__) is self.decorated

    def remote(self, client: Client, *, may_be_private: bool = False) -> Any:
        """Return the function with a client, and register it if that is due. Raises as `Client.function`."""
        bound = self._bound
        if bound is None or bound.client is not client or not bound.is_current():
            if may_be_private and bound and bound.client is client and self._has_left_name(bound):
                return bound.private
            with one_at_a_time(client._host), client.router.unless_down():
                is_first = self._bound is None or self._bound.client is not client
                bound = self._bind_or_keep(client)
                if is_first and self.name is not None and nesting.home is None and not _is_for_test(client):
                    self._bind_neighbours(client)
                if self.name is not None and django_databases.is_test_run():
                    _warn_of_real_database(client, self.name)
        is_nested = may_be_private and nesting.home is not None
        return (bound.private if is_nested else None) or bound.remote

    def _has_left_name(self, bound: _Bound) -> bool:
        """Return whether the program has changed a variable since it has registered the name."""
        if bound.private is None or bound.snapshot is None or bound.snapshot.has_same_variables():
            return False
        if time.monotonic() >= bound.check_at:
            with contextlib.suppress(StoreDownError):
                if _is_deployed(bound.client, bound.remote.name):
                    return False
            self._bound = bound._replace(check_at=time.monotonic() + CHECK_S)
        return True

    def _bind_or_keep(self, client: Client) -> _Bound:
        """Bind the function to a client. If the store is down, keep the current binding.

        That is safe, because no program can replace the function without the store.
        """
        try:
            return self._bind(client)
        except StoreDownError:
            kept = self._bound and self._bound._replace(check_at=time.monotonic() + CHECK_S)
            if kept is None or kept.client is not client or not kept.is_current():
                raise
            self._bound = kept
            return kept

    def _bind_neighbours(self, client: Client) -> None:
        """Register the module's other functions, too: their jobs may wait, and this program may call none."""
        variables = getattr(sys.modules.get(getattr(self.function, "__module__", "")), "__dict__", {})
        for each in [*variables.values()]:
            if type(each) is DeclaredFunction and each._declaration.name is not None:
                with contextlib.suppress(BadMessageError):  # its own call raises this
                    each._declaration._bind(client)

    def _bind(self, client: Client) -> _Bound:
        before, renewal = self._bound, client.router.renewals.number
        if before is not None and before.client is not client:
            before = None
        if before is not None and before.is_current():
            return before
        own_modules.find()
        if self.is_in_module() and not own_modules.is_own(self.function.__module__):
            # Executors have the installed module. With this name, pickle refers to the function there.
            self.function.__qualname__ = f"{self.decorated.__qualname__}.function"
            if isinstance(self.function, Served):
                self.function.__wrapped__.__qualname__ = f"{self.decorated.__qualname__}.function.__wrapped__"
        imported_at = self._imported_at if nesting.home is None else _imported_by_program(client)
        if self.name is not None and isinstance(handler := self.options.on_failure, DeclaredFunction):
            handler._declaration._bind(client)  # callers by name do not register it
        is_deployed = self.name is not None and _is_deployed(client, self.name)
        if self.name is None or (imported_at is None and not is_deployed):
            bound = _Bound(client, private := self._private(client, before), renewal, private=private)
        else:
            snapshot = None
            if imported_at is not None and not is_deployed:
                with _unless_deployed(client, self.name):
                    snapshot = self._register(client, self.name, imported_at, before and before.snapshot)
            remote: Any = RemoteFunction(
                client,
                self.name,
                self.settings.get("consistency", "normal"),
                options=self.options,
                function=self.function,
                register=functools.partial(self.remote, client),
            )
            needs_name = is_deployed or isinstance(self.function, Served)
            private = None if needs_name else self._private(client, before)
            bound = _Bound(client, remote, renewal, time.monotonic() + CHECK_S, snapshot, private)
        self._bound = bound
        return bound

    def _private(self, client: Client, before: _Bound | None) -> Any:
        """Return the function without its public name."""
        if before is not None and before.private is not None:
            return before.private
        kind, consistency = self.settings.get("executor") or "", self.settings.get("consistency", "normal")
        registration = Registration(client, self.function, None, plain, kind=kind, title=self.name or "")
        return RemoteFunction(client, registration, consistency, options=self.options)

    def _register(
        self, client: Client, name: str, imported_at: float, snapshot: Snapshot | None
    ) -> Snapshot | None:
        """Register the function unless the group has the same or later code. Return `_Bound.snapshot`."""
        code = getattr(inspect.unwrap(self.function), "__code__", None)
        own = _Version(imported_at, _hash(describe_code(code).encode() if code else b""))
        known, is_program = _read(client, name), nesting.home is None
        if known is not None and known.imported_at >= imported_at and client.kvs.existing([FUNCTIONS + name]):
            if known.imported_at > imported_at or not is_program:
                if known.code != own.code and is_program and not self._has_warned:
                    self._has_warned = True
                    log.warning(
                        "%s runs different code, which a more recently started program has registered", name
                    )
                return None
            if snapshot is not None and snapshot.is_current():
                return snapshot
        if snapshot is not None:
            snapshot.warn_if_calls_wait(client, name)
        _write(client, name, own)
        client.kvs.put_bytes(OF_FUNCTIONS + name, self.options.message().SerializeToString())
        try:
            Registration(
                client, self.function, name, plain, kind=self.settings.get("executor") or ""
            ).register()
        except BaseException:
            _write(client, name, known or _Version(0.0), waits=False)
            raise
        if (other := _read(client, name)) != own:
            # Two registrations have overlapped. With the earlier time, the later program repeats its own.
            _write(client, name, min(own, other or own))
        if not is_program:
            return None
        _write(client, _hash(sources.current().archive), _Version(_BEGAN_AT))
        return Snapshot(client, self.function)


def _is_for_test(client: Client) -> bool:
    """Return whether a group is local, and cannot have jobs from earlier programs."""
    return client._host in nesting.local_hosts and not client.peer.is_durable


def _warn_of_real_database(client: Client, name: str) -> None:
    """Warn if a Django test calls a function that runs on other databases. It may not use them."""
    release = django_databases.live_release_of(name, client.release_messages())
    if release is not None and (difference := django_databases.differences_from_test(release)):
        warnings.warn(
            f"a test calls {name} in the app {release.app}, which uses another database ({difference}): "
            f"call {name}.function directly, or mock it",
            stacklevel=1,
        )


def _is_deployed(client: Session, name: str) -> bool:
    """Return whether a function is deployed, or was at some time while this program ran."""
    if name in declarations.deployed or client.kvs.get_bytes(DEPLOYED + name):
        return True
    return float(client.kvs.get_bytes(REMOVED + name) or 0) >= _BEGAN_AT


@contextlib.contextmanager
def _unless_deployed(client: Client, name: str) -> Iterator[None]:
    """Ignore the refusal of a registration that came just after the function's first deployment."""
    try:
        yield
    except RefusedError:
        if not _is_deployed(client, name):
            raise


def _imported_by_program(client: Client) -> float | None:
    """On an executor, return the time of the program whose function runs; None if it has registered none."""
    version = _read(client, _hash(sources.current().archive))
    return None if version is None else version.imported_at


def _read(client: Client, name: str) -> _Version | None:
    imported_at, _, code = (client.kvs.get_bytes(VERSIONS + name) or b"").decode().partition(" ")
    if not imported_at or float(imported_at) > time.time() + CHECK_S:
        return None
    return _Version(float(imported_at), code)


def _write(client: Client, name: str, version: _Version, *, waits: bool = True) -> None:
    put = client.kvs.put_bytes if waits else client.kvs.put_bytes_future
    put(VERSIONS + name, f"{version.imported_at!r} {version.code}".encode())


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]
