"""The client's side of Anna's protocol, without sockets, clocks or threads.

Anna is a key-value store that is spread over many servers. To read or write a key, a client sends two
requests:

1. A `KeyAddressRequest` to the routing tier, which answers with the addresses of the storage servers that
   hold the key. Clients remember them.
2. A `KeyRequest` to one of these servers.

Each answer is a message of its own to one of the client's ports, so requests have ids. An answer may cover
only some of the keys that were asked for, come late, or never come. What is still missing is requested again,
with new ids, after a backoff. So a write may arrive twice. Late answers count, too.

Anna may keep a key on several servers, which exchange their changes only every 10 s. So a write goes to one
*replica* after the other, and so does a read until it finds the key. A replica that does not answer is left
out if another one has answered.

`Exchange` decides what to send and what answers mean: it takes operations, messages and times, and returns
effects, which `ray_sched.kvs.client` carries out.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple, TypeVar

from ray_sched.core.backoff import Backoff, with_jitter
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.errors import (
    BadMessageError,
    KvsError,
    LatticeMismatchError,
    RaySchedError,
    StoreFullError,
    TimedOutError,
)
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice, type_name
from ray_sched.kvs.value_parts import NoTransferError
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.codec import is_too_long, parse, too_long
from ray_sched.wire.ports import KVS_ROUTING, tcp
from ray_sched.wire.sizes import MAX_STORE_KEY_BYTES

Links = Mapping[str, anna.Links]
"""The links of the keys that a write has."""
NO_LINKS: Final[Links] = MappingProxyType({})
Results = dict[str, Lattice | None]
M = TypeVar("M", anna.KeyAddressResponse, anna.KeyResponse)

BACKOFF: Final = Backoff(0.02, 0.5)
SLOWEST_BYTES_PER_S: Final = 1 << 20
"""A large request gets extra time: as long as its bytes take at this speed."""
MAX_CACHED_KEYS: Final = 100_000
"""The most keys whose servers are remembered."""
RETRIED_ERRORS: Final = (anna.WRONG_THREAD, anna.TIMEOUT, anna.NO_SERVERS)


class LeftOut(NamedTuple):
    """A value that exists, but was not sent. `version` and `size` are known for last-writer-wins values."""

    version: int
    size: int
    file: str = ""
    """The name of a large value's file, and the server to ask for it: see `value_files.py`."""
    origin: str = ""


class SendRequest(NamedTuple):
    address: str
    message: bytes


class Reconnect(NamedTuple):
    """Close the connection to an address that did not answer, if it was opened before `older_than` (s)."""

    address: str
    older_than: float


class Completed(NamedTuple):
    operation: Operation
    error: RaySchedError | None


Effect = SendRequest | Reconnect | Completed


@dataclass(eq=False)
class Operation:
    """A read or a write of any number of keys."""

    type: anna.RequestType
    tuples: dict[str, anna.KeyTuple]
    """What to send for each key, without addresses."""
    wait_ms: int = 0
    """How long the embedded store may wait for a key that does not exist. Anna answers at once."""

    only_locates: bool = False
    """True if the operation is done when the servers are known."""
    min_s: float = 0.0
    """The least time from the last try to the end of the operation."""

    results: Results = field(default_factory=dict)
    """The answers so far. None if the key does not exist, was written, or is in `offers` or `left_out`."""
    offers: dict[str, anna.KeyTuple] = field(default_factory=dict)
    """Answers to a GET without a whole value: it can be read in parts, or this is a part."""
    left_out: dict[str, LeftOut] = field(default_factory=dict)
    errors: list[RaySchedError] = field(default_factory=list)
    number: int = 0
    tries: int = 0
    tried_at: float = 0.0
    due: float = 0.0
    """When this try times out, or the next one starts."""
    pending: dict[str, str] = field(default_factory=dict)
    """The keys without a result, each with the address that has to answer; "" after a refusal."""
    unlocated: set[str] = field(default_factory=set)
    """Pending keys whose servers were requested from the routing tier."""
    servers: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The servers of the other pending keys."""
    asked: dict[str, set[str]] = field(default_factory=dict)
    """The replicas of each key that have answered or timed out."""
    answers: dict[str, anna.KeyTuple] = field(default_factory=dict)
    """For pending keys, the answer of a replica. It counts if the next replica does not answer."""
    requests: int = 0
    """How many requests this try has sent."""
    request_ids: list[str] = field(default_factory=list)
    """The request ids of all tries, because a late answer counts, too."""
    refusal: str = ""

    @classmethod
    def get(cls, keys: Iterable[str], wait_ms: int = 0) -> Operation:
        return cls(anna.GET, {key: anna.KeyTuple(key=key) for key in keys}, wait_ms)

    @classmethod
    def get_changed(cls, versions: Mapping[str, int], max_bytes: int) -> Operation:
        """Read keys, without values of these versions or above this size. Anna treats this as a `get`."""
        tuples = {key: anna.KeyTuple(key=key, version=each, size=max_bytes) for key, each in versions.items()}
        return cls(anna.GET, tuples)

    @classmethod
    def find(cls, keys: Iterable[str]) -> Operation:
        """Ask whether keys exist. Anna treats this as a `get`."""
        return cls(anna.GET, {key: anna.KeyTuple(key=key, without_value=True) for key in keys})

    @classmethod
    def put(
        cls, lattices: Mapping[str, Lattice], ttl_s: int = 0, *, replaces: bool = False, unless: str = "",
        links: Links = NO_LINKS,
    ) -> Operation:  # fmt: skip
        tuples = {
            key: anna.KeyTuple(
                key=key,
                lattice_type=lattice.type,
                payload=lattice.serialize(),
                ttl_s=ttl_s,
                replaces=replaces,
                unless=unless,
                links=links.get(key),
            )
            for key, lattice in lattices.items()
        }
        return cls(anna.PUT, tuples)

    @classmethod
    def locate(cls, key: str) -> Operation:
        """Find out which servers hold a key, and whether they take parts."""
        return cls(anna.GET, {key: anna.KeyTuple(key=key)}, only_locates=True)

    @classmethod
    def get_part(cls, offer: anna.KeyTuple, part: int) -> Operation:
        """Read one part of a large value. `offer` is the store's answer that has announced the parts."""
        return cls(anna.GET, {offer.key: anna.KeyTuple(key=offer.key, transfer=offer.transfer, part=part)})

    @classmethod
    def put_part(cls, key: str, transfer: str, part: int, content: bytes) -> Operation:
        return cls(anna.PUT, {key: anna.KeyTuple(key=key, transfer=transfer, part=part, payload=content)})

    @classmethod
    def end_put(
        cls,
        key: str,
        transfer: str,
        parts: int,
        lattice: Lattice,
        ttl_s: int,
        *,
        replaces: bool,
        unless: str = "",
        links: Links = NO_LINKS,
    ) -> Operation:
        """Write the value whose parts the server has."""
        payload = LWW(lattice.timestamp, b"").serialize() if isinstance(lattice, LWW) else b""
        ending = anna.KeyTuple(
            key=key,
            lattice_type=lattice.type,
            payload=payload,
            ttl_s=ttl_s,
            replaces=replaces,
            unless=unless,
            links=links.get(key),
            transfer=transfer,
            parts=parts,
        )
        return cls(anna.PUT, {key: ending})

    @classmethod
    def remove(cls, empty: Mapping[str, Lattice]) -> Operation:
        """Return an operation that removes keys. Anna cannot do that, and stores the `empty` values."""
        operation = cls.put(empty)
        for each in operation.tuples.values():
            each.remove = True
        return operation


class Exchange:
    """The operations in progress, and the known servers of each key. All times are of one monotonic clock.

    No other client may use the same `client_id`. Storage servers answer to `respond_to`, and the routing
    tier to `respond_addresses_to`.
    """

    def __init__(
        self,
        routing_host: str,
        client_id: str,
        respond_to: str,
        respond_addresses_to: str,
        *,
        routing_ports: int,
        timeout_s: float,
        retries: int,
        rng: random.Random,
    ) -> None:
        self._routing = [tcp(routing_host, KVS_ROUTING + thread) for thread in range(routing_ports)]
        self._client_id = client_id
        self._respond_to = respond_to
        self._respond_addresses_to = respond_addresses_to
        self._timeout_s = timeout_s
        self._retries = retries
        self._rng = rng
        self._servers = BoundedDict[str, tuple[str, ...]](MAX_CACHED_KEYS)
        """The known servers by key; the key that was used last is at the end."""
        self._servers_of_all: tuple[str, ...] = ()
        """Servers that hold every key, as the embedded store does."""
        self._operations: dict[int, Operation] = {}
        self._requests: dict[str, tuple[Operation, int]] = {}
        """The operation of each request, and its try."""
        self.part_bytes = 0
        """The size of the parts in which servers take large values; 0 if they take none, or none is known
        yet.
        """
        self.has_replicas = False
        """True once the routing tier has named several servers for a key."""
        self._timers: list[tuple[float, int]] = []
        """A heap of (due, operation number). Entries of finished operations and earlier tries are skipped."""
        self._numbers = itertools.count(1)

    def next_due(self) -> float | None:
        """Return when to call `tick`; None if nothing is in flight."""
        while self._timers:
            due, number = self._timers[0]
            operation = self._operations.get(number)
            if operation is not None and operation.due == due:
                return due
            heapq.heappop(self._timers)
        return None

    def submit(self, operation: Operation, now: float) -> list[Effect]:
        """Start an operation on at least one key."""
        operation.number = next(self._numbers)
        operation.pending = dict.fromkeys(operation.tuples, "")
        self._operations[operation.number] = operation
        return self._try(operation, now)

    def move(self, routing_host: str, respond_to: str, respond_addresses_to: str, now: float) -> list[Effect]:
        """Use other addresses from now on, and try all operations again."""
        self._routing = [tcp(routing_host, KVS_ROUTING + thread) for thread in range(len(self._routing))]
        self._respond_to, self._respond_addresses_to = respond_to, respond_addresses_to
        self._servers.clear()
        self._servers_of_all = ()
        return [effect for each in [*self._operations.values()] for effect in self._try(each, now)]

    def fail_all(self, error: RaySchedError) -> list[Effect]:
        """End all operations with an error."""
        return [effect for each in [*self._operations.values()] for effect in self._fail(each, error)]

    def tick(self, now: float) -> list[Effect]:
        """Handle the time-outs and backoffs that have ended."""
        effects: list[Effect] = []
        while (due := self.next_due()) is not None and due <= now:
            operation = self._operations[heapq.heappop(self._timers)[1]]
            silent = {address for address in operation.pending.values() if address}
            if not silent:
                effects += self._try(operation, now) if operation.pending else self._finish(operation)
                continue
            # The server may have been replaced by one elsewhere, or the connection may be dead.
            self._servers_of_all = ()
            for key, address in [*operation.pending.items()]:
                self._servers.pop(key, None)
                operation.asked.setdefault(key, set()).add(address)
                if key in operation.answers:
                    self._add_result(operation, operation.answers[key])
            effects += [Reconnect(address, operation.tried_at) for address in sorted(silent)]
            effects += self._retry(operation, now) if operation.pending else self._finish(operation)
        return effects

    def on_addresses(self, message: bytes, now: float) -> list[Effect]:
        if (matched := self._match(anna.KeyAddressResponse, message)) is None or not matched[2]:
            return []
        answer, operation, _ = matched
        self.part_bytes = answer.part_bytes
        if answer.all_keys and answer.addresses:
            self._servers_of_all = tuple(answer.addresses[0].ips)
        for found in answer.addresses:
            if found.key not in operation.unlocated:  # it was located before
                continue
            if found.ips and answer.error == anna.NO_ERROR:
                operation.unlocated.discard(found.key)
                operation.servers[found.key] = tuple(found.ips)
                self.has_replicas |= len(found.ips) > 1
                if not self._servers_of_all:
                    self._servers[found.key] = operation.servers[found.key]
                    self._servers.move_to_end(found.key)
            else:
                self._no_server(operation, found.key)
        if answer.error != anna.NO_ERROR:
            for key in list(operation.unlocated):
                self._no_server(operation, key)
        if not operation.unlocated:
            return self._request_values(operation, operation.servers, now)
        if operation.requests == 1 and len(operation.tuples) > 1:
            # When Anna's routing tier has to look up a key elsewhere, it answers for that key alone and
            # forgets the others of the request.
            return self._request_servers(operation, one_by_one=True)
        return []

    def on_response(self, message: bytes, now: float) -> list[Effect]:
        if (matched := self._match(anna.KeyResponse, message)) is None:
            return []
        answer, operation, is_current = matched
        for_next_replica = []
        for result in answer.tuples:
            if result.invalidate or result.error == anna.WRONG_THREAD:
                self._servers.pop(result.key, None)
            server = operation.pending.get(result.key)
            if server is None:  # another answer had it
                continue
            if self.has_replicas and is_current and server and _goes_on(operation, result, server):
                operation.asked.setdefault(result.key, set()).add(server)
                operation.answers[result.key] = result
                for_next_replica.append(result.key)
            elif result.error not in RETRIED_ERRORS:
                self._add_result(operation, result)
            elif is_current and server:
                reason = f"{server} returned {anna.AnnaError.Name(result.error)} for {result.key!r}"
                self._refuse(operation, result.key, reason)
        if for_next_replica:
            self._start_timeout(operation, now)
            return self._request_values(operation, for_next_replica, now)
        # After a late answer, the next try goes on, or begins after a backoff.
        return self._settle(operation, now) if is_current or not operation.pending else []

    def _match(self, kind: type[M], message: bytes) -> tuple[M, Operation, bool] | None:
        """Return an answer, the operation that waits for it, and whether it belongs to the present try."""
        try:
            answer = parse(kind, message)
        except BadMessageError:
            return None
        found = self._requests.get(answer.response_id)
        return None if found is None else (answer, found[0], found[1] == found[0].tries)

    def _try(self, operation: Operation, now: float) -> list[Effect]:
        operation.tries += 1
        operation.tried_at = now
        operation.refusal = ""
        self._start_timeout(operation, now)
        operation.requests = 0
        if self._servers_of_all:
            operation.servers = dict.fromkeys(operation.pending, self._servers_of_all)
        else:
            operation.servers = {key: self._servers[key] for key in operation.pending if key in self._servers}
            for key in operation.servers:
                self._servers.move_to_end(key)
        operation.unlocated = operation.pending.keys() - operation.servers.keys()
        if operation.unlocated:
            return self._request_servers(operation, one_by_one=operation.tries > 1)
        return self._request_values(operation, operation.servers, now)

    def _start_timeout(self, operation: Operation, now: float) -> None:
        sent_bytes = sum(len(operation.tuples[key].payload) for key in operation.pending)
        self._set_timer(operation, now + self._timeout_s + sent_bytes / SLOWEST_BYTES_PER_S)

    def _request_servers(self, operation: Operation, *, one_by_one: bool) -> list[Effect]:
        effects: list[Effect] = []
        keys = sorted(operation.unlocated)
        for group in [[key] for key in keys] if one_by_one else [keys]:
            address = self._rng.choice(self._routing)
            operation.pending.update(dict.fromkeys(group, address))
            request = anna.KeyAddressRequest(
                response_address=self._respond_addresses_to,
                keys=group,
                request_id=self._new_request_id(operation),
            )
            effects.append(SendRequest(address, request.SerializeToString()))
        return effects

    def _request_values(self, operation: Operation, keys: Iterable[str], now: float) -> list[Effect]:
        """Send one request to each server. Of a key's replicas, pick one that was not asked yet."""
        if operation.only_locates:
            return self._finish(operation)
        requests: dict[str, anna.KeyRequest] = {}
        for key in keys:
            servers = operation.servers[key]
            address = (
                servers[0] if len(servers) == 1 else self._rng.choice(_unasked(operation, key) or servers)
            )
            operation.pending[key] = address
            request = requests.get(address)
            if request is None:
                request = requests[address] = anna.KeyRequest(
                    type=operation.type,
                    response_address=self._respond_to,
                    request_id=self._new_request_id(operation),
                    wait_ms=operation.wait_ms,
                    reads_parts=operation.type == anna.GET,
                )
            pair = request.tuples.add()
            pair.CopyFrom(operation.tuples[key])
            pair.address_cache_size = len(servers)
        effects: list[Effect] = [
            SendRequest(address, request.SerializeToString()) for address, request in requests.items()
        ]
        return effects + self._settle(operation, now)

    def _add_result(self, operation: Operation, result: anna.KeyTuple) -> None:
        key, error, sent = result.key, _error_in(operation, result), operation.tuples[result.key]
        del operation.pending[key]
        operation.results[key] = None
        if error == anna.NO_ERROR:
            if operation.type == anna.GET and result.without_value:
                operation.left_out[key] = LeftOut(result.version, result.size, result.file, result.origin)
            elif operation.type == anna.GET and (result.transfer or sent.transfer):
                operation.offers[key] = result
            elif operation.type == anna.GET:
                try:
                    operation.results[key] = _lattice_in(result)
                except BadMessageError as bad:
                    operation.errors.append(BadMessageError(f"the value of the key {key!r}: {bad}"))
        elif error == anna.LATTICE and is_too_long(key, MAX_STORE_KEY_BYTES):
            operation.errors.append(too_long(f"the key {key[:30]!r}...", key, MAX_STORE_KEY_BYTES))
        elif error == anna.LATTICE:
            held = (
                f"the key {key!r} does not accept a {type_name(sent.lattice_type)} lattice, because it holds"
            )
            advice = "Anna deletes only values from `put`" if sent.remove else "delete it first"
            operation.errors.append(
                LatticeMismatchError(f"{held} another type: {advice}, or use another key")
            )
        elif error == anna.FULL:
            operation.errors.append(
                StoreFullError(
                    f"the key-value store is full and did not store {key!r}: delete keys, or raise "
                    "kvs.max_bytes"
                )
            )
        elif error == anna.DISK_FULL:
            operation.errors.append(
                KvsError(
                    f"the disk is full, so the key-value store did not store {key!r}: delete keys, or free "
                    "disk space"
                )
            )
        elif error == anna.NO_TRANSFER:
            operation.errors.append(NoTransferError(f"the transfer of {key!r} was interrupted"))
        elif error != anna.KEY_DNE or operation.type != anna.GET:
            operation.errors.append(KvsError(f"the key-value store returned error {error} for {key!r}"))

    def _no_server(self, operation: Operation, key: str) -> None:
        operation.unlocated.discard(key)
        routing = operation.pending[key]
        self._refuse(operation, key, f"the routing tier at {routing} knows no server for {key!r}")

    def _refuse(self, operation: Operation, key: str, reason: str) -> None:
        operation.pending[key] = ""
        operation.refusal = reason

    def _settle(self, operation: Operation, now: float) -> list[Effect]:
        """Finish the operation if all results are there; retry it if no answer is awaited any more."""
        if not operation.pending:
            if now >= operation.tried_at + operation.min_s:
                return self._finish(operation)
            self._set_timer(operation, operation.tried_at + operation.min_s)
            return []
        return [] if any(operation.pending.values()) else self._retry(operation, now)

    def _retry(self, operation: Operation, now: float) -> list[Effect]:
        """Start a backoff, or give up after the last try."""
        if operation.tries > self._retries:
            return self._fail(operation, self._failure(operation))
        operation.pending = dict.fromkeys(operation.pending, "")
        operation.unlocated = set()
        self._set_timer(operation, now + with_jitter(BACKOFF.delay_s(operation.tries), self._rng.random()))
        return []

    def _failure(self, operation: Operation) -> RaySchedError:
        silent = sorted({address for address in operation.pending.values() if address})
        pending = list(operation.pending)
        keys = ", ".join(map(repr, pending[:3])) + (", ..." if len(pending) > 3 else "")
        tries = f"{operation.tries} {'try' if operation.tries == 1 else 'tries'}"
        if not silent:
            return KvsError(f"the key-value store could not serve {keys} in {tries}: {operation.refusal}")
        what = anna.RequestType.Name(operation.type)
        return TimedOutError(
            f"no response from the key-value store at {', '.join(silent)} to a {what} of {keys} in {tries} "
            f"of {self._timeout_s:g} s; is it running, and is its address right?"
        )

    def _fail(self, operation: Operation, error: RaySchedError) -> list[Effect]:
        operation.errors.append(error)
        return self._finish(operation)

    def _finish(self, operation: Operation) -> list[Effect]:
        for request_id in operation.request_ids:
            del self._requests[request_id]
        del self._operations[operation.number]
        return [Completed(operation, operation.errors[0] if operation.errors else None)]

    def _new_request_id(self, operation: Operation) -> str:
        request_id = f"{self._client_id}:{next(self._numbers)}"
        operation.requests += 1
        operation.request_ids.append(request_id)
        self._requests[request_id] = operation, operation.tries
        return request_id

    def _set_timer(self, operation: Operation, due: float) -> None:
        operation.due = due
        heapq.heappush(self._timers, (due, operation.number))


def _unasked(operation: Operation, key: str) -> list[str]:
    asked = operation.asked.get(key, ())
    return [server for server in operation.servers.get(key, ()) if server not in asked]


def _goes_on(operation: Operation, result: anna.KeyTuple, server: str) -> bool:
    """Return whether a further replica gets a key's request, after this answer of `server`."""
    expected = anna.NO_ERROR if operation.type == anna.PUT else anna.KEY_DNE
    has_others = any(other != server for other in _unasked(operation, result.key))
    return has_others and _error_in(operation, result) == expected


def _lattice_in(result: anna.KeyTuple) -> Lattice:
    lattice = parse_lattice(result.lattice_type, result.payload)
    if result.version and isinstance(lattice, LWW):
        return LWW(lattice.timestamp, lattice.value, result.version)
    return lattice


def _error_in(operation: Operation, result: anna.KeyTuple) -> int:
    """Return the error code of an answer, corrected for two quirks of Anna.

    A GET that reports a missing key but has a lattice type has succeeded. A PUT that reports another lattice
    type than the written one has failed.
    """
    if operation.type == anna.GET and result.error == anna.KEY_DNE and result.lattice_type:
        return anna.NO_ERROR  # the key exists, and its value is empty
    if operation.type == anna.PUT and not result.error:
        # Our server repeats the type, too.
        return (
            anna.NO_ERROR
            if result.lattice_type == operation.tuples[result.key].lattice_type
            else anna.LATTICE
        )
    return result.error
