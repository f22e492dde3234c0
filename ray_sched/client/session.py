"""`Session`, the part of a client that its functions, DAGs and shared state use."""

from __future__ import annotations

import contextlib
import os
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, cast

from ray_sched.basics.locks import new_lock
from ray_sched.basics.sleeping import sleep
from ray_sched.client.calls.owner import Calls
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.calls.routing import Router
from ray_sched.client.calls.submitter import ClientSide
from ray_sched.client.future import Future
from ray_sched.client.holds import ClientHolds
from ray_sched.client.options import Options
from ray_sched.client.peers.capabilities import Feature
from ray_sched.client.peers.contact import Contact
from ray_sched.client.request_builders import DagFunction, build_dag, check_replicas
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.refusals import check_access
from ray_sched.client.transport.replies import refusal, response_in
from ray_sched.code import sources
from ray_sched.code.large_variables import Piece
from ray_sched.code.namespaces import load_stored
from ray_sched.code.surroundings import SentEnvironment
from ray_sched.core.catalog.registry import (
    EXPIRES_S,
    FUNCTION_RECORDS,
    FUNCTIONS,
    GENERATED_MARK,
)
from ray_sched.core.values.needs import needs_in
from ray_sched.errors import (
    AccessDeniedError,
    DagExistsError,
    FunctionNotFoundError,
    InvalidDagError,
    NoResourcesError,
    NoSuchDagError,
    NotRunningError,
    QueueFullError,
    RefusedError,
    StoreDownError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import SLOWEST_BYTES_PER_S
from ray_sched.kvs.objects import payload_of, put_pieces
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.runtime import nesting
from ray_sched.runtime.needs import Hold
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.answer_forms import stored_at
from ray_sched.wire.codec import parse
from ray_sched.wire.internal_pb2 import FunctionRecord

CREATE_RETRY_S: Final = 0.5
"""The retry delay for creating a DAG when there is no capacity."""
RESTART_S: Final = 1.0
"""`check_function` skips its check for this time after a success: no group restarts faster."""
_Names = list[str]  # inside the class, `list` is a method


_sessions: weakref.WeakKeyDictionary[Session, None] = weakref.WeakKeyDictionary()
"""The sessions of this process, in the order in which they were made."""
_inherited: list[Any] = []
"""What a forked process has of its parent's connections. It must neither use nor free them."""


class OfProcess:
    """An attribute of a session that belongs to one process. After a fork, reading it connects again.

    Python asks this object only while the session has no such attribute, so it costs nothing otherwise.
    """

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, session: Session | None, owner: type) -> Any:
        if session is None:
            return self
        session._connect()
        return vars(session)[self._name]


class Session:
    """Registers functions and DAGs, and calls them. Thread-safe."""

    _kvs: KvsClient = cast(Any, OfProcess())
    router: Router = cast(Any, OfProcess())
    holds: ClientHolds = cast(Any, OfProcess())

    def __init__(self, contact: Contact, *, timeout_s: float, shows_prints: bool) -> None:
        self._timeout_s = timeout_s
        self._shows_prints = shows_prints
        self.environment = SentEnvironment()
        """Internal: the environment variables that this client sends with its functions."""
        self._has_warned = False
        self._open(contact, None)
        self._found_at: dict[str, float] = {}
        """When the group last had each function, for `enqueue`."""
        self.latest_parts: Sequence[Hold] = ()
        """Internal: the source files and large variables of the latest function. The next may need them."""
        self._host = contact.connection.host
        self.is_connected = True
        """False in a forked process, until it uses the session."""
        self.is_closed = False
        self._connecting = new_lock()
        _sessions[self] = None

    def _open(self, contact: Contact, renewals: Renewals | None) -> None:
        """Make the attributes that belong to this process."""
        self._contact, self.peer = contact, contact.peer
        self._kvs = contact.kvs
        client = ClientSide(
            shows_prints=self._shows_prints,
            renewals=Renewals(renewals),
            before_exit=self._before_exit,
            submit=self._submit_with,
        )
        self.router = Router(contact, client)
        self.holds = ClientHolds(contact, self.router)
        self._renewals = client.renewals

    @property
    def calls(self) -> Calls:
        """Internal: the session of the scheduler that gets plain calls now."""
        return self.router.member

    @property
    def _connection(self) -> Connection:
        return self.router.member.connection

    def _is_in_callback(self) -> bool:
        """Return whether this thread receives for the client, and so must not wait for the store."""
        return self._connection.is_in_callback() or self._kvs.is_in_callback()

    def _before_exit(self) -> None:
        """Run at a normal end of the program. Subclasses may still make calls here."""

    def _submit_with(self, options: Options, function: Callable[..., Any], *args: Any) -> Future[Any]:
        """Call a Python function for the client's own needs, also while it shuts down."""
        raise NotImplementedError

    @property
    def kvs(self) -> KvsClient:
        return self._kvs

    def _after_fork(self) -> None:
        self._connecting = new_lock()
        if self.is_connected:
            self.is_connected = False
            _inherited.extend(vars(self).pop(name) for name in self._of_process())

    def _of_process(self) -> _Names:
        return [name for name in dir(type(self)) if isinstance(getattr(type(self), name), OfProcess)]

    def _connect(self) -> None:
        with self._connecting:
            if self.is_connected:
                return
            if self.is_closed:
                raise NotRunningError("the client is closed: create a new one with ray_sched.connect()")
            self._open(self._contact.reopen(self._timeout_s), self._renewals)
            self.is_connected = True

    def list(self, prefix: str = "", *, timeout_s: float | None = None) -> _Names:
        """Return the sorted names of the registered functions that start with `prefix`."""
        what, parts = f"list functions {prefix!r}", self.peer.request_parts(prefix.encode())
        raw, *reason = self.router.request(
            ports.LIST, parts, what, self.timeout_or_default(timeout_s), attempts=READ_ATTEMPTS
        )
        # A refusal is a GenericResponse. The two message types have no field in common.
        error = parse(cb.GenericResponse, raw).error
        if error:
            raise refusal(error, b"".join(reason).decode(errors="replace"), what)
        return sorted(parse(shared_pb2.StringSet, raw).keys)

    def register_message(self, message: cb.Function, timeout_s: float | None = None) -> Hold | None:
        """Register a function. If its name identifies its content, return its hold, and upload it once."""
        if not message.expires:  # no later call of this client may find out
            self.renew_if_lost([message])
        of_sources = self.register_program(message, timeout_s)
        if message.expires:
            return self.holds.hold(FUNCTIONS + message.name, partial(self._register, message, timeout_s))
        self._register(message, timeout_s)
        del of_sources  # the function holds them now
        return None

    def _register(
        self, message: cb.Function, timeout_s: float | None, *, ttl_s: int = 0, holder: str = ""
    ) -> None:
        """Send a function. A large one goes straight to the store, in parts, so it blocks no request."""
        name, body = message.name, message.body  # protobuf copies it each time
        is_in_callback = self._is_in_callback()
        is_large = len(body) > PART_BYTES and self.peer.takes_body_from_store and not is_in_callback
        is_archive = self.peer.needs_archive_in_store(name) and not is_in_callback
        if (is_large and message.expires) or is_archive:  # the scheduler would only store it
            self._upload(name, body, needs_in(body), ttl_s=ttl_s, holder=holder)
            return
        timeout_s = self.timeout_or_default(timeout_s)
        if is_large:
            key = f"{FUNCTIONS}{name}{GENERATED_MARK}{os.urandom(16).hex()}"
            self._kvs.put_expiring(key, body, EXPIRES_S)
            timeout_s += len(body) / SLOWEST_BYTES_PER_S
            message = cb.Function(
                name=name, body=stored_at(key), signature=message.signature, kind=message.kind,
                batch_size=message.batch_size, batch_wait_s=message.batch_wait_s,
                replicas=message.replicas, owner=message.owner,
            )  # fmt: skip
        raw = message.SerializeToString() + cb.Function(holder=holder).SerializeToString()
        self._request(ports.FUNCTION_CREATE, raw, f"register function {name!r}", timeout_s)
        self.router.renewals.code.add(name, body)

    def renew_if_lost(self, messages: Iterable[cb.Function]) -> None:
        """Internal: start a renewal if the store has lost code that `register_message` would skip."""
        names = {name for message in messages for name in (message.name, message.program)}
        keys, now = [*filter(self.holds.is_stored, (FUNCTIONS + name for name in names))], time.monotonic()
        if not keys or self._is_in_callback():
            return
        with contextlib.suppress(TimedOutError):
            if len(self._kvs.existing(keys)) < len(keys):
                self.router.renewals.begin(now)

    def register_program(self, message: cb.Function, timeout_s: float | None = None) -> Hold | None:
        """Return the hold on the source files that a function needs, if any. Upload them once."""

        def upload(*, ttl_s: int, holder: str) -> None:
            self._register(sources.message_of(message.program), timeout_s, ttl_s=ttl_s, holder=holder)

        return self.holds.hold(FUNCTIONS + message.program, upload) if message.program else None

    def register_piece(self, piece: Piece) -> Hold:
        """Return the hold on a large variable. Upload it once."""
        if self._is_in_callback():
            upload = partial(
                self._register, cb.Function(name=piece.name, body=piece.content, expires=True), None
            )
        else:  # without a message, which would copy it
            upload = partial(self._upload, piece.name, piece.content, ())
        return self.holds.hold(FUNCTIONS + piece.name, upload)

    def _upload(self, name: str, body: bytes, needs: Sequence[str], *, ttl_s: int, holder: str) -> None:
        """Write unnamed code straight to the store. While that is down, the member holds it."""
        pieces = [memoryview(b""), memoryview(body)]  # a store's file has a pickle's start, and the rest
        try:
            put_pieces(self._kvs, FUNCTIONS + name, pieces, ttl_s, needs=needs, holder=holder)
        except StoreDownError:
            raw = cb.Function(name=name, body=body, expires=True, holder=holder).SerializeToString()
            if len(raw) >= self.peer.max_message_bytes:
                raise
            self._request(ports.FUNCTION_CREATE, raw, f"register function {name!r}", None)
        self.router.renewals.code.add(name, body)

    def stored_function(self, name: str) -> Any:
        """Return the Python function that is registered under a name. Raises FunctionNotFoundError."""
        lattice = self._kvs.get(FUNCTIONS + name)
        if lattice is None:
            raise not_registered(name)
        return load_stored(payload_of(lattice))

    def stored_kind(self, name: str) -> str | None:
        """Return the kind of executor with which a function was registered."""
        return parse(FunctionRecord, self._kvs.get_bytes(FUNCTION_RECORDS + name) or b"").kind or None

    def register_dag(
        self,
        name: str,
        functions: Sequence[str | DagFunction],
        connections: Iterable[tuple[str, str]] = (),
        *,
        colocated: Iterable[str] = (),
        timeout_s: float = 60.0,
        wait_s: float = 0.0,
        replace: bool = False,
        num_replicas: int = 0,
    ) -> None:
        """Create a DAG of registered functions, and pin them. Waits if executors must start first.

        Args:
            name: The name of the DAG.
            functions: Function names or `DagFunction` objects.
            connections: The edges, as pairs (source, sink) of function names. The sink receives the result of
                the source.
            colocated: Functions that should be placed on the same node.
            timeout_s: The request timeout in seconds.
            wait_s: How long to keep retrying, in seconds, if there is no capacity and the group does not
                scale up.
            replace: Replace an existing DAG with that name, without interrupting calls.
            num_replicas: The minimum number of executors on which each function is pinned. 0 means
                `scheduler.num_replicas`.

        Raises:
            DagExistsError: A DAG with that name already exists.
            FunctionNotFoundError: One of the functions is not registered.
            InvalidDagError: The functions and connections do not form a DAG.
            NoResourcesError: There are not enough free executors.

        Example:
            ```python
            client.register_dag("pipeline", ["increase", "square"], [("increase", "square")])
            assert client.call_dag("pipeline", {"increase": [1]}).result() == 4
            ```
        """
        dag = build_dag(name, functions, connections, colocated)
        self.register_dag_message(
            dag, timeout_s=timeout_s, wait_s=wait_s, replace=replace, num_replicas=num_replicas
        )

    def register_dag_message(
        self, dag: cb.Dag, *, timeout_s: float = 60.0, wait_s: float = 0.0, replace: bool, num_replicas: int
    ) -> None:
        """Internal: create a DAG from its message, as `register_dag` does."""
        name = dag.name
        if any(function.kind for function in dag.functions):
            self.peer.require(Feature.KINDS, f"DAG {name!r}", InvalidDagError)
        for function in dag.functions:
            size = Options(num_cpus=function.num_cpus or None, memory=function.memory or None)
            self.peer.check_options(name, size)
        dag.replace, dag.num_replicas = replace, check_replicas(name, num_replicas)
        if GENERATED_MARK in name:
            dag.program = (
                (nesting.program_of_calls() or self.calls.program) if self.peer.tracks_programs else ""
            )
            self.calls.channel.keep_in_touch()
        raw = dag.SerializeToString()
        deadline = time.monotonic() + wait_s
        while True:
            try:
                self._request(ports.DAG_CREATE, raw, f"register DAG {name!r}", timeout_s, InvalidDagError)
                again = partial(
                    self.register_dag_message, dag, wait_s=wait_s, replace=replace, num_replicas=num_replicas
                )
                names = [function.name for function in dag.functions]
                self.router.renewals.code.dags[name] = names
                self.router.renewals.by_name[name] = partial(self._renew_dag, name, names, again)
                return
            except QueueFullError:  # executors start for it
                left_s = CREATE_RETRY_S
            except NoResourcesError:
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    raise
            sleep(min(CREATE_RETRY_S, left_s))

    def _renew_dag(self, name: str, functions: Sequence[str], register: Callable[[], object]) -> None:
        """Recreate a DAG after the group has restarted. Raises NoSuchDagError if it was deleted."""
        if all(function in self.list(function) for function in functions):
            raise NoSuchDagError(f"no DAG {name!r} exists: it was deleted")
        for function in functions:
            if renew := self.router.renewals.by_name.get(function):
                renew()
        with contextlib.suppress(DagExistsError):  # another call was faster
            register()

    def warn_unless_durable(self, stacklevel: int) -> None:
        """Warn once if the group does not persist jobs. Raises BadMessageError if it cannot run jobs."""
        self.peer.require(Feature.JOBS)
        if self._has_warned or nesting.home is not None or self._host in nesting.local_hosts:
            return
        if not self.router.primary().peer.is_durable:
            self._has_warned = True
            warnings.warn(
                "this group loses its jobs and schedules when it stops: to persist them, set kvs.path "
                "(--kvs-path), or use `ray-sched up` without --temporary",
                stacklevel=stacklevel,
            )

    def check_function(self, name: str, register: Callable[[], object] | None) -> None:
        """Register a function again if the group was started anew without it.

        Other calls find that out from their results, but a job's result may never be read. Raises
        FunctionNotFoundError, NotRunningError.
        """
        now = time.monotonic()
        if now < self._found_at.get(name, -RESTART_S) + RESTART_S or self._is_in_callback():
            return
        # A new version skips the upload of the parts that it has in common with earlier ones.
        keys = {FUNCTIONS + name, *(hold.key for hold in self.latest_parts if register is not None)}
        try:
            exists = len(self._kvs.existing(keys)) == len(keys)
        except AccessDeniedError:
            raise
        except TimedOutError as error:
            primary = self.calls.contact.joined
            group = f"store of the primary, {primary}," if primary else f"group on {self._host}"
            raise NotRunningError(
                f"the {group} is not responding, so no job of {title(name)!r} was enqueued: is it running "
                "(`ray-sched up`)?"
            ) from error
        if not exists:
            if (register := register or self.router.renewals.by_name.get(name)) is None:
                raise not_registered(name)
            self.router.renewals.begin(now)
            try:
                register()
            except NoSuchDagError:  # the name is that of a DAG
                raise not_registered(name) from None
        self._found_at[name] = now

    def check_access(self) -> None:
        """Internal: raise AccessDeniedError if the group refuses this client now."""
        check_access(self._connection.group_address, self._connection.keys)

    def timeout_or_default(self, timeout_s: float | None) -> float:
        return self._timeout_s if timeout_s is None else timeout_s

    def failed(self, what: str, error: BaseException) -> Future[Any]:
        """Return the future of a call that could not be sent."""
        future: Future[Any] = Future(what, "", None, self._host)
        future.set_exception(error)
        return future

    def _request(
        self,
        port: int,
        body: bytes,
        what: str,
        timeout_s: float | None,
        invalid: type[RefusedError] = RefusedError,
    ) -> None:
        """Send a request once, and raise its refusal. See `response_in`."""
        parts = self.peer.request_parts(body)
        reply = self.router.request(port, parts, what, self.timeout_or_default(timeout_s))
        self.router.on_catalog_changed()
        response_in(reply, what, invalid)


def not_registered(function: str) -> FunctionNotFoundError:
    return FunctionNotFoundError(f"no function {function!r} is registered: register it first")


def open_sessions(host: str = "") -> list[Session]:
    """Return the sessions that are not closed, the latest last: all, or those with this host."""
    found = [reference() for reference in _sessions.keyrefs()]
    opened = [each for each in found if each and each._contact.again and not each.is_closed]
    return [each for each in opened if host in ("", each._host)]


def _after_fork() -> None:
    for session in [*_sessions]:
        session._after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)
