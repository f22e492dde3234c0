"""A thread-safe client of Anna's protocol, for the embedded store and for Anna.

All network traffic goes through one thread. `ray_sched.kvs.exchange` explains the protocol and decides what
to send.
"""

from __future__ import annotations

import concurrent.futures
import logging
import math
import os
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, Protocol, Self, TypeVar

import zmq

from ray_sched.basics.locks import new_lock
from ray_sched.blobs.shared_files import Content
from ray_sched.config import Config
from ray_sched.core.calls.holders import HOLD_VALUE
from ray_sched.core.catalog.registry import is_deleted_dag
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError, PortTakenError, RaySchedError
from ray_sched.kvs.circuit_breaker import CircuitBreaker
from ray_sched.kvs.exchange import (
    NO_LINKS,
    Effect,
    Exchange,
    LeftOut,
    Links,
    Operation,
    Reconnect,
    Results,
    SendRequest,
)
from ray_sched.kvs.lattices import LWW, Lattice, Priority, type_name
from ray_sched.kvs.tasks import OnDone, Steps, Task, Tasks, read, write, write_file, write_large
from ray_sched.kvs.timestamps import Timestamps
from ray_sched.kvs.value_files import folder_of
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.authentication import ALL_USERS, Authenticator, Users
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import (
    FROM_GROUP,
    KVS_CLIENT_ADDRESS,
    KVS_CLIENT_OFFSETS,
    KVS_CLIENT_RESPONSE,
    MGMT_PORTS,
)
from ray_sched.wire.readiness import Readiness, Waker
from ray_sched.wire.relay_protocol import FROM_ROUTING, FROM_STORE
from ray_sched.wire.sizes import MAX_VALUE_BYTES
from ray_sched.wire.sockets import (
    Channels,
    bind_pull,
    bound_address,
    destroy_after,
    is_taken,
    new_context,
    receive_batch,
)

logger = logging.getLogger(__name__)

T = TypeVar("T")
Future = concurrent.futures.Future
Changes = dict[str, Lattice | LeftOut | None]

OFFSETS: Final = [
    offset
    for offset in reversed(range(20, KVS_CLIENT_OFFSETS))
    if KVS_CLIENT_ADDRESS + offset not in MGMT_PORTS
]
"""The port offsets to try, the highest first, because Cloudburst clients need their thread id plus 10."""
MAX_SERVER_SOCKETS: Final = 256
MAX_OPERATIONS: Final = 100_000
"""How many operations may be in flight."""


class RelayConnection(Protocol):
    """Exchanges messages with the store for a client that accepts no connections.

    `client/transport/connection.py` implements this.
    """

    def receive_from_store(self, on_answer: Callable[[bytes, bytes], None]) -> tuple[str, str]: ...
    def send_to_store(self, address: str, message: bytes) -> bool: ...


class KvsClient:
    """Reads and writes keys of a key-value store.

    Answers arrive at `local_ip`, on ports 6460 + offset and 6760 + offset, with the highest offset that has
    two free ports; if there is none, on any free ports. If there is a `relay`, the answers arrive through it.
    Each request is tried `retries` + 1 times, for `timeout_s` each. An Anna in cluster mode has 4
    `routing_ports`.

    The constructor raises ConfigError if `local_ip` is not an address of this machine.
    Methods that read or write raise TimedOutError, LatticeMismatchError if the key holds another lattice
    type, BadMessageError if an answer does not parse, or KvsError.

    Methods that end in `_future` do not wait; their futures have these errors. Callbacks of the futures
    run in the client's thread: they must not block, nor call the methods that wait.
    """

    def __init__(
        self,
        routing_host: str,
        local_ip: str,
        *,
        timeout_s: float = 3.0,
        retries: int = 2,
        routing_ports: int = 1,
        keys: Keys | None = None,
        users: Users = ALL_USERS,
        relay: RelayConnection | None = None,
        breaker: CircuitBreaker | None = None,
    ) -> None:
        self._breaker = breaker
        self._timeout_s = timeout_s
        self._timestamps = Timestamps()
        self._context = new_context()
        self._authenticator = (
            Authenticator(self._context) if relay else Authenticator(self._context, keys, users)
        )
        self._wake = Waker()
        self._relay = relay
        self._relayed: deque[tuple[bytes, bytes]] = deque()
        """The answers that came through the relay, as pairs of origin and answer."""
        self._sockets: dict[zmq.Socket[bytes], bytes] = {}
        """The sockets that receive answers, each with the origin of its answers."""
        try:
            if relay is not None:
                addresses = relay.receive_from_store(self._on_relayed)
            else:
                responses, routing = _bind(self._context, local_ip, self._authenticator)
                self._sockets = {responses: FROM_STORE, routing: FROM_ROUTING}
                addresses = bound_address(responses, keys), bound_address(routing, keys)
        except BaseException as error:
            self._authenticator.close()
            destroy_after(error, self._context)
            self._wake.close()
            raise
        self.addresses = addresses
        """The two addresses for answers: from the storage servers, and from the routing tier."""
        self._exchange = Exchange(
            routing_host,
            f"{local_ip}:{os.urandom(6).hex()}",
            *addresses,
            routing_ports=routing_ports,
            timeout_s=timeout_s,
            retries=retries,
            rng=random.Random(),
        )
        self._routing_host = routing_host
        self._has_moved = False
        self._failures: deque[RaySchedError] = deque()
        self._silent_since = math.inf
        """When the first request since the latest answer was sent."""
        self._tasks = Tasks(self._start)
        self._submitted: deque[Task] = deque()
        self._on_done: dict[Operation, OnDone] = {}
        """The callbacks of the operations in flight."""
        self._servers = Channels(self._context, MAX_SERVER_SOCKETS, keys=keys)
        self._warnings = RateLimitedWarnings(logger)
        self._lock = new_lock()
        self._closed = False
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name=f"kvs-client-{local_ip}", daemon=True)
        self._thread.start()

    @classmethod
    def of_group(cls, config: Config, breaker: CircuitBreaker | None = None) -> KvsClient:
        """Return a client for an actor on the group's host."""
        return cls(
            config.kvs_host,
            config.host,
            timeout_s=config.kvs.timeout_s,
            retries=config.constants.kvs_retries,
            routing_ports=config.kvs.routing_ports,
            keys=Keys.of_group(config.security.curve),
            users=config.user_ids,
            breaker=breaker,
        )

    @property
    def host(self) -> str:
        """The present address of the store's routing tier."""
        return self._routing_host

    def get(self, key: str) -> Lattice | None:
        """Return the key's lattice; None if the key does not exist.

        An empty last-writer-wins value also gives None, because an Anna keeps one for a deleted key.
        """
        return self._wait(self.get_future(key))

    def get_many(self, keys: Iterable[str]) -> Results:
        """Return the lattices of all keys."""
        return self._wait(self.get_many_future(keys))

    def get_changed(self, versions: Mapping[str, int], max_bytes: int = 0) -> Changes:
        """Return the lattices of keys, and `LeftOut` for those that still have the given `LWW.version`.

        Version 0 means that the caller has no copy. With `max_bytes`, the embedded store also leaves out
        last-writer-wins values that are larger.
        """
        return self._wait(self.get_changed_future(versions, max_bytes))

    def deleted(self, keys: Iterable[str]) -> list[str]:
        """Return which of these DAGs were deleted. Those that never existed are left out."""
        return self._wait(self._submit(self._read_deleted(Operation.get(keys))))

    def existing(self, keys: Iterable[str]) -> list[str]:
        """Return the keys that exist. The embedded store neither reads nor sends their values."""
        return self._wait(self.existing_future(keys))

    def existing_future(self, keys: Iterable[str]) -> Future[list[str]]:
        return self._submit(self._find(Operation.find(keys)))

    def put(self, key: str, lattice: Lattice) -> None:
        """Merge a lattice into the key's value."""
        self._wait(self.put_future(key, lattice))

    def put_many(
        self, lattices: Mapping[str, Lattice], ttl_s: int = 0, *, replaces: bool = False,
        links: Links = NO_LINKS,
    ) -> None:  # fmt: skip
        """Merge each lattice into its key's value, the large ones first.

        After an error, some may have been written. For the options see `put_future`.
        """
        large = {key: lattice for key, lattice in lattices.items() if _is_large(lattice)}
        put = partial(self.put_future, ttl_s=ttl_s, replaces=replaces, links=links)
        for written in [put(key, each) for key, each in large.items()]:
            self._wait(written)
        small = {key: lattice for key, lattice in lattices.items() if key not in large}
        self._wait(self._submit(write(Operation.put(small, ttl_s, replaces=replaces, links=links))))

    def remove(self, *keys: str) -> None:
        """Remove keys, whatever they hold. Anna cannot do that, and stores empty values."""
        self._wait(self.remove_future(*keys))

    def remove_future(self, *keys: str) -> Future[None]:
        return self._submit(write(Operation.remove({key: self.last_write(key, b"") for key in keys})))

    def hold(self, needs: Mapping[str, Iterable[str]], ttl_s: int) -> None:
        """Write hold keys, each with the keys that it needs: see `core/calls/holders.py`."""
        self._wait(self.hold_future(needs, ttl_s))

    def hold_future(self, needs: Mapping[str, Iterable[str]], ttl_s: int) -> Future[None]:
        lattices = {holder: self.last_write(holder, HOLD_VALUE) for holder in needs}
        links = {holder: anna.Links(needs=keys) for holder, keys in needs.items()}
        return self._submit(write(Operation.put(lattices, ttl_s, replaces=True, links=links)))

    def get_bytes(self, key: str) -> bytes | None:
        """Return the value of a last-writer-wins key; None if the key does not exist."""
        lattice = self.get(key)
        if lattice is None:
            return None
        if not isinstance(lattice, LWW):
            raise LatticeMismatchError(f"the key {key!r} holds a {type_name(lattice.type)} lattice, not LWW")
        return lattice.value

    def put_bytes(self, key: str, value: bytes) -> None:
        """Write a last-writer-wins key.

        The embedded store always takes the new value. In Anna, a value that another client wrote shortly
        before may win.
        """
        self._wait(self.put_bytes_future(key, value))

    def put_expiring(
        self, key: str, value: bytes, ttl_s: int, *, needs: Iterable[str] = (), holder: str = ""
    ) -> None:
        """Write a last-writer-wins key, which the embedded store removes after `ttl_s` seconds; 0: never.

        For `needs` and `holder` see `Links` in anna.proto.
        """
        links = links_of(key, needs, holder)
        self._wait(self.put_future(key, self.last_write(key, value), ttl_s, replaces=True, links=links))

    def put_file(
        self, key: str, content: Content, ttl_s: int, *, needs: Iterable[str] = (), holder: str = ""
    ) -> None:
        """Write as `put_expiring` does, and let the store keep the value as a file: see `value_files.py`."""
        timestamp = self.last_write(key, b"").timestamp
        name = os.path.basename(content.path) if self.is_near() else ""
        links = links_of(key, needs, holder)
        self._wait(self._submit(write_file(self._exchange, key, timestamp, content, name, ttl_s, links)))

    def is_near(self) -> bool:
        """Return whether this process sees the store's files."""
        return os.path.isdir(folder_of(self.host))

    def get_future(self, key: str, wait_s: float = 0.0) -> Future[Lattice | None]:
        """Return a future of the key's lattice.

        If the key does not exist, the embedded store answers as soon as it does, or after `wait_s` seconds.
        That wait is at most half the time-out.
        """
        wait_ms = int(min(wait_s, self._timeout_s / 2) * 1000)
        return self._submit(self._read_one(key, wait_ms))

    def get_many_future(self, keys: Iterable[str]) -> Future[Results]:
        return self._submit(self._read(Operation.get(keys)))

    def get_changed_future(self, versions: Mapping[str, int], max_bytes: int = 0) -> Future[Changes]:
        return self._submit(self._read_changed(Operation.get_changed(versions, max_bytes)))

    def put_future(
        self, key: str, lattice: Lattice, ttl_s: int = 0, *, replaces: bool = False, unless: str = "",
        links: Links = NO_LINKS,
    ) -> Future[None]:  # fmt: skip
        """Merge a lattice into the key's value, and return a future of the write.

        With `ttl_s`, the embedded store removes the key after that many seconds. With `replaces`, a
        last-writer-wins lattice replaces the embedded store's value whatever its timestamp. The embedded
        store writes nothing if it has the key `unless`.
        """
        if _is_large(lattice):
            return self._submit(
                write_large(
                    self._exchange, key, lattice, ttl_s, replaces=replaces, unless=unless, links=links
                )
            )
        return self._write({key: lattice}, ttl_s, replaces, unless, links)

    def put_many_future(
        self, lattices: Mapping[str, Lattice], ttl_s: int = 0, *, replaces: bool = False
    ) -> Future[None]:
        """Write lattices like `put_future`, in one operation. If there are several, each has to be small."""
        if len(lattices) == 1:
            return self.put_future(*next(iter(lattices.items())), ttl_s, replaces=replaces)
        return self._write(lattices, ttl_s, replaces, "", NO_LINKS)

    def _write(
        self, lattices: Mapping[str, Lattice], ttl_s: int, replaces: bool, unless: str, links: Links
    ) -> Future[None]:
        operation = Operation.put(lattices, ttl_s, replaces=replaces, unless=unless, links=links)
        if self._exchange.has_replicas:
            timestamps = [each.timestamp for each in lattices.values() if isinstance(each, LWW)]
            operation.min_s = max(map(self._timestamps.lead_s, timestamps), default=0.0)
        return self._submit(write(operation))

    def put_bytes_future(self, key: str, value: bytes) -> Future[None]:
        return self.put_future(key, self.last_write(key, value), replaces=True)

    def last_write(self, key: str, value: bytes) -> LWW:
        """Return the lattice that `put_bytes` writes, for callers that may have to write it again."""
        return LWW(self._timestamps.next(key, avoids_tie=self._exchange.has_replicas), value)

    def take_silence(self, seconds: float) -> bool:
        """Return whether the store has been silent for `seconds` since a request. If so, reset the timer."""
        is_silent = time.monotonic() >= self._silent_since + seconds
        if is_silent:
            self._silent_since = math.inf
        return is_silent

    def move(self, routing_host: str, relay: RelayConnection | None = None) -> None:
        """Continue with a store at this address, and with this relay's present addresses for answers."""
        self._relay = relay or self._relay
        addresses = self._relay.receive_from_store(self._on_relayed) if self._relay else self.addresses
        with self._lock:
            if (routing_host, addresses) != (self._routing_host, self.addresses) and not self._closed:
                self._routing_host, self.addresses, self._has_moved = routing_host, addresses, True
                self._wake.wake()

    def fail_requests(self, error: RaySchedError) -> None:
        """End the operations in flight with an error. The client stays usable."""
        self._failures.append(error)
        self._wake.wake()

    def is_in_callback(self) -> bool:
        """Return whether this thread runs a callback, which must not wait for the store."""
        return threading.current_thread() is self._thread

    def close(self, timeout_s: float = 5.0) -> None:
        """End the thread and free the ports. What is in flight fails with KvsError. May be called twice."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._wake.wake()
        if not self.is_in_callback():
            self._thread.join(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _read(self, operation: Operation) -> Steps[Results]:
        results = yield from read(operation)
        for key, lattice in results.items():
            if isinstance(lattice, LWW):
                self._timestamps.on_read(key, lattice.timestamp)
                if not lattice.value:
                    results[key] = None
        return results

    def _read_changed(self, operation: Operation) -> Steps[Changes]:
        results = yield from self._read(operation)
        changes: Changes = {**results, **operation.left_out}
        for key, lattice in results.items():
            known = operation.tuples[key].version
            if known and isinstance(lattice, LWW) and lattice.version == known:  # Anna sends it all the same
                changes[key] = LeftOut(known, lattice.size)
        return changes

    def _read_deleted(self, operation: Operation) -> Steps[list[str]]:
        results = yield from read(operation)
        return [
            key
            for key, lattice in results.items()
            if isinstance(lattice, LWW) and is_deleted_dag(lattice.value)
        ]

    def _find(self, operation: Operation) -> Steps[list[str]]:
        if operation.tuples:
            yield operation
        found = {**operation.results, **operation.offers, **operation.left_out}
        return [
            key
            for key, value in found.items()
            if value is not None and not (isinstance(value, LWW) and not value.value)
        ]

    def _read_one(self, key: str, wait_ms: int) -> Steps[Lattice | None]:
        return (yield from self._read(Operation.get([key], wait_ms)))[key]

    def _submit(self, steps: Steps[T]) -> Future[T]:
        if os.getpid() != self._pid:  # this process has neither the thread nor a usable lock
            raise KvsError("a key-value client cannot be used after a fork: connect in the new process")
        task = Task(steps, Future())
        with self._lock:
            if self._closed:
                raise KvsError("the client is closed: connect again")
            if len(self._submitted) + len(self._tasks) >= MAX_OPERATIONS:
                raise KvsError(f"{MAX_OPERATIONS} requests to the key-value store are in flight: try again")
            self._submitted.append(task)
            self._wake.wake()
        return task.future

    def _wait(self, future: Future[T]) -> T:
        """Wait for a future's result. This needs no time limit, because each request has one."""
        if self.is_in_callback():
            raise KvsError("a callback of a key-value client must not wait for it: use the _future methods")
        return future.result()

    def _run(self) -> None:
        readiness = Readiness(self._sockets, self._wake)
        try:
            while not self._closed:
                due = self._exchange.next_due()
                if due is not None and self._breaker is not None:
                    due = self._check_breaker(self._breaker, due)
                ready, woken = readiness.wait(None if due is None else max(0.0, due - time.monotonic()))
                if woken:
                    if self._has_moved:
                        self._follow_move()
                    while self._failures:
                        self._fail_operations(self._failures.popleft())
                    while self._submitted:
                        self._tasks.begin(self._submitted.popleft())
                while self._relayed:
                    self._on_answer(*self._relayed.popleft())
                for socket in ready:
                    for answer in receive_batch(socket, readiness):
                        self._on_answer(self._sockets[socket], answer)
                self._carry_out(self._exchange.tick(time.monotonic()))
        except Exception:
            logger.exception("The key-value client failed, and so do all its pending requests.")
        finally:
            with self._lock:
                self._closed = True
                self._wake.close()
            readiness.close()
            self._servers.close()
            self._authenticator.close()
            self._context.destroy(0)
            self._fail_all()

    def _check_breaker(self, breaker: CircuitBreaker, due: float) -> float:
        """Fail the operations in flight if the store is down. Return when the next timer is due."""
        if (now := time.monotonic()) >= breaker.due_at and (error := breaker.check(now)) is not None:
            self._fail_operations(error)
        return min(due, breaker.due_at)

    def _fail_operations(self, error: RaySchedError) -> None:
        self._servers.close()  # or the store would get the queued requests when it is back
        self._carry_out(self._exchange.fail_all(error))

    def _follow_move(self) -> None:
        self._has_moved = False
        self._servers.close()
        self._carry_out(self._exchange.move(self._routing_host, *self.addresses, time.monotonic()))

    def _start(self, operation: Operation, on_done: OnDone) -> None:
        self._on_done[operation] = on_done
        self._carry_out(self._exchange.submit(operation, time.monotonic()))

    def _on_relayed(self, origin: bytes, answer: bytes) -> None:
        with self._lock:
            if not self._closed:
                self._relayed.append((origin, answer))
                self._wake.wake()

    def _on_answer(self, origin: bytes, answer: bytes) -> None:
        self._silent_since = math.inf
        if self._breaker is not None:
            self._breaker.on_answer()
        handle = self._exchange.on_response if origin == FROM_STORE else self._exchange.on_addresses
        try:
            self._carry_out(handle(answer, time.monotonic()))
        except Exception:  # a bug costs this answer, and the operation is retried
            logger.exception("The key-value client could not handle a response.")

    def _carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SendRequest):
                self._send(effect)
            elif isinstance(effect, Reconnect):
                self._servers.drop(effect.address, effect.older_than)
            else:
                self._on_done.pop(effect.operation)(effect.error)

    def _send(self, effect: SendRequest) -> None:
        if self._breaker is not None:
            self._breaker.on_request(time.monotonic())
        if self._silent_since == math.inf:
            self._silent_since = time.monotonic()
        try:
            send = self._servers.send if self._relay is None else self._relay.send_to_store
            sent = send(effect.address, effect.message)
        except BadMessageError as error:
            self._warnings.add("The routing tier returned an invalid address", error)
            return
        if not sent:  # the try times out, and the next one sends again
            self._warnings.add(
                "The key-value client could not send", f"the send queue to {effect.address} is full"
            )

    def _fail_all(self) -> None:
        error = KvsError("the key-value client was closed before the response arrived")
        for task in self._submitted:
            if task.future.set_running_or_notify_cancel():
                task.future.set_exception(error)
        self._submitted.clear()
        self._tasks.fail_all(error)


def links_of(key: str, needs: Iterable[str], holder: str = "") -> Links:
    """Return the links for a write of one key."""
    return {key: anna.Links(needs=needs, holder=holder)} if needs or holder else NO_LINKS


def _is_large(lattice: Lattice) -> bool:
    size = lattice.size if isinstance(lattice, (LWW, Priority)) else len(lattice.serialize())
    return size > PART_BYTES


def _bind(
    context: zmq.Context[zmq.Socket[bytes]], ip: str, authenticator: Authenticator
) -> tuple[zmq.Socket[bytes], zmq.Socket[bytes]]:
    """Bind and return the sockets for responses and for addresses.

    Ports with an offset are preferred, as Cloudburst clients use them. But stores answer at any port.
    """

    def bound(port: int) -> zmq.Socket[bytes]:
        return bind_pull(
            context,
            ip,
            port,
            "another client",
            max_message_bytes=MAX_VALUE_BYTES,
            authenticator=authenticator,
            admits=FROM_GROUP,
        )

    for offset in OFFSETS:
        if is_taken(ip, KVS_CLIENT_RESPONSE + offset):
            continue
        try:
            responses = bound(KVS_CLIENT_RESPONSE + offset)
        except PortTakenError:
            continue
        try:
            return responses, bound(KVS_CLIENT_ADDRESS + offset)
        except PortTakenError:
            responses.close(0)
    return bound(0), bound(0)
