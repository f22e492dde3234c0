"""`CloudburstConnection`, with the methods, arguments and return values of Cloudburst's client.

It sends the messages of a Cloudburst client. So a group treats its functions and calls as Cloudburst ones,
and it also works with a Cloudburst scheduler.
"""

from __future__ import annotations

import builtins
import logging
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from ray_sched.basics.sleeping import sleep
from ray_sched.client.cloudburst_results import CloudburstFuture, DirectResponses, stored_object
from ray_sched.client.connecting import open_contact
from ray_sched.client.peers.contact import Contact
from ray_sched.client.request_builders import DagFunction, build_dag
from ray_sched.errors import KeyMissingError
from ray_sched.kvs.anna_client import AnnaClient, put_as_cloudburst
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps_as_cloudburst
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.codec import check_name, parse

log = logging.getLogger(__name__)

CONNECT_S: Final = 60.0
"""The connection timeout. It is long, because a program may start before its scheduler."""
SILENCE_S: Final = 120.0
"""A request raises TimedOutError after this time without a sign of the scheduler."""


class NoSuchObjectError(KeyMissingError, ValueError):
    """The store has no such key. Cloudburst's client raises a ValueError for that."""


class CloudburstFunction:
    """A registered function. A call returns a future; None if the scheduler has refused it."""

    def __init__(self, name: str, connection: CloudburstConnection) -> None:
        self.name = name
        self._connection = connection

    def get_name(self) -> str:
        return self.name

    def __call__(self, *args: Any) -> CloudburstFuture | None:
        key = self._connection.exec_func(self.name, args)
        return self._connection.future(key) if key else None


class CloudburstConnection:
    """A connection to a scheduler, for one thread at a time.

    Args:
        func_addr: The address of the scheduler.
        ip: The address of this machine, to which results are sent.
        tid: Has no effect: each connection finds free ports.
        local: False if the store may be Anna in cluster mode.

    Raises:
        NotRunningError: No scheduler has answered within a minute.
    """

    response_timeout_s = 1.0
    """After this time without its direct response, `call_dag` returns None."""

    def __init__(self, func_addr: str, ip: str, tid: int = 0, local: bool = False) -> None:
        routing_ports = 1 if local else ports.KVS_ROUTING_THREADS
        self._contact = contact = open_contact(func_addr, ip, routing_ports, None, CONNECT_S)
        self._responses = DirectResponses(ip, contact.connection.keys, contact.users)
        self._close = weakref.finalize(self, _close, contact, self._responses)
        self.kvs_client = AnnaClient(contact.kvs)
        self.rid = 0

    def close(self) -> None:
        """Free the ports. The end of the program does that, too."""
        self._close()

    # --- functions ---

    def register(self, function: Any, name: str) -> CloudburstFunction:
        """Register a function, or a class as `(cls, arguments)`. Raises RuntimeError if that is refused."""
        message = cb.Function(name=name, body=dumps_as_cloudburst(function))
        response, reason = self._request(ports.FUNCTION_CREATE, message.SerializeToString(), name)
        if not response.success:
            raise RuntimeError(f"function {name!r} was not registered: {reason}")
        return CloudburstFunction(name, self)

    def get_function(self, name: str) -> CloudburstFunction | None:
        """Return a registered function; None if there is none of that name."""
        if name in self._functions(name):
            return CloudburstFunction(name, self)
        log.warning("no function %r is registered", name)
        return None

    def list(self, prefix: str | None = None) -> None:
        """Print the names of the registered functions that start with `prefix`."""
        for name in self._functions(prefix or ""):
            print(name)  # noqa: T201

    def exec_func(self, name: str, args: Iterable[Any]) -> str:
        """Call a function, and return the store key of its result; "" if the call is refused."""
        call = cb.FunctionCall(name=name, request_id=self.rid, arguments=_arguments(args))
        self.rid += 1
        return self._request(ports.FUNCTION_CALL, call.SerializeToString(), name)[0].response_id

    def future(self, key: str) -> CloudburstFuture:
        """Return the future of the result at a store key."""
        return CloudburstFuture(key, self._contact.kvs, self)

    # --- DAGs ---

    def register_dag(
        self,
        name: str,
        functions: Sequence[str | tuple[str, Sequence[Any]]],
        connections: Iterable[tuple[str, str]],
        gpu_functions: Sequence[Any] = (),
        batching_functions: Sequence[Any] = (),
        colocated: Iterable[str] = (),
    ) -> tuple[bool, int]:
        """Create a DAG. Return whether that has succeeded, and the `CloudburstError`.

        A pair of a name and its invalid results is a MULTIEXEC function. Raises RuntimeError if a function is
        not registered, and InvalidDagError if a connection names a function that the DAG does not have.
        """
        parts, registered = [], self._functions("")
        for each in functions:
            function, invalid = each if isinstance(each, tuple) else (each, ())
            if function not in registered:
                raise RuntimeError(f"function {function!r} is not registered: register it before its DAG")
            parts.append(
                DagFunction(
                    function,
                    gpu=each in gpu_functions,
                    batching=each in batching_functions,
                    multiexec=isinstance(each, tuple),
                    invalid_results=tuple(invalid),
                )
            )
        message = build_dag(name, parts, connections, colocated).SerializeToString()
        response, _ = self._request(ports.DAG_CREATE, message, name)
        return response.success, response.error

    def call_dag(
        self,
        dname: str,
        arg_map: Mapping[str, Any],
        direct_response: bool = False,
        consistency: cb.ConsistencyType = cb.NORMAL,
        output_key: str | None = None,
        client_id: str | None = None,
        dry_run: bool = False,
        continuation: cb.DagCall | None = None,
    ) -> Any:
        """Call a DAG. Return a `CloudburstFuture`; with `direct_response`, the result itself.

        `arg_map` has a list of arguments, or a single one, for each function. With `dry_run`, nothing is
        called, and the return value can be the `continuation` of another call.

        Raises RuntimeError, with the number of the `CloudburstError` as its text, if the call is refused.
        """
        call = cb.DagCall(name=dname, consistency=consistency, output_key=output_key, client_id=client_id)
        for function, given in arg_map.items():
            call.function_args[function].CopyFrom(_arguments(given if type(given) is list else [given]))
        if continuation is not None:
            if bool(continuation.response_address) != bool(direct_response):
                raise RuntimeError("a call and its continuation need the same direct_response")
            call.continuation.name = continuation.name
            call.continuation.call.CopyFrom(continuation)
        if direct_response:
            _set_response_address(call, self._responses.address())
        if dry_run:
            return call
        try:
            response, _ = self._request(ports.DAG_CALL, call.SerializeToString(), dname)
            if not response.success:
                raise RuntimeError(str(response.error))
            if direct_response:
                return self._responses.receive(self.response_timeout_s)
        except BaseException:  # the call may run all the same
            self._responses.abandon()
            raise
        return self.future(response.response_id)

    def delete_dag(self, dname: str) -> tuple[bool, int]:
        """Delete a DAG. Return whether that has succeeded, and the `CloudburstError`."""
        response, _ = self._request(ports.DAG_DELETE, dname.encode(), dname)
        return response.success, response.error

    # --- the store ---

    def get_object(self, key: str) -> Any:
        """Return the value at a store key. Raises NoSuchObjectError."""
        lattice = self._contact.kvs.get(check_name("a store key", key))
        if lattice is None:
            raise NoSuchObjectError(f"the key-value store has no key {key!r}")
        return stored_object(lattice)

    def put_object(self, key: str, value: Any) -> dict[str, bool]:
        """Store a value, and return `{key: True}`. A set is merged with the stored set."""
        put_as_cloudburst(self._contact.kvs, check_name("a store key", key), _as_sent(value))
        return {key: True}

    # --- requests ---

    def _functions(self, prefix: str) -> builtins.list[str]:
        raw, *_ = self._contact.connection.request(ports.LIST, [prefix.encode()], "list functions", SILENCE_S)
        return sorted(parse(shared_pb2.StringSet, raw).keys)

    def _request(self, port: int, body: bytes, name: str) -> tuple[cb.GenericResponse, str]:
        """Return the response, and the reason of a refusal. Repeat a request while a queue is full."""
        parts, what = self._contact.peer.request_parts(body), f"the request for {name!r}"
        while True:
            raw, *reasons = self._contact.connection.request(port, parts, what, SILENCE_S)
            response = parse(cb.GenericResponse, raw)
            if not response.retry_after_ms:
                break
            sleep(response.retry_after_ms / 1000)
        reason = b"".join(reasons).decode(errors="replace") or f"error {response.error}"
        if not response.success and response.error != cb.DAG_ALREADY_EXISTS:
            log.warning("%s was refused: %s", what, reason)  # the return values have no field for it
        return response, reason


def _as_sent(value: Any) -> Any:
    return CloudburstReference(value.obj_id, True) if isinstance(value, CloudburstFuture) else value


def _arguments(given: Iterable[Any]) -> cb.Arguments:
    return cb.Arguments(values=[cb.Value.FromString(dumps_as_cloudburst(_as_sent(each))) for each in given])


def _set_response_address(call: cb.DagCall, address: str) -> None:
    """Set the address in a call and its continuations. Theirs may be that of an abandoned port."""
    call.response_address = address
    if call.continuation.name:
        _set_response_address(call.continuation.call, address)


def _close(contact: Contact, responses: DirectResponses) -> None:
    responses.close()
    contact.connection.close()
    contact.kvs.close()
