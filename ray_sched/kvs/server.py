"""The embedded store on the network. It speaks Anna's protocol, as routing tier and storage server in one.

Every client that may connect may read and write all keys, because Anna's protocol has no users.
`wire/authentication.py` decides who may connect.

`ray_sched.kvs.exchange` explains the protocol. One thread serves all requests, in their order. It applies the
writes that have arrived, commits them together, and only then answers them and the reads between them. So a
write that was answered is durable, except for code on a full disk (`unsaved_code.py`).

Answers are never waited for: if a client takes no more, its answer is dropped and counted, and the client
asks again.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Final, TypeVar

import zmq
from google.protobuf.message import Message

from ray_sched.blobs.shared_files import remove_spare
from ray_sched.blobs.transfers import BlobServer
from ray_sched.core.calls.holders import HOLDS
from ray_sched.core.executors.cached_keys import CACHED_KEYS
from ray_sched.errors import BadMessageError, KvsError, LatticeMismatchError, StoreFullError
from ray_sched.kvs.cache_updates import CacheUpdates
from ray_sched.kvs.change_counters import ChangeCounters
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import DiskFullError
from ray_sched.kvs.transfers import Downloads, Uploads
from ray_sched.kvs.unsaved_code import writes_only_code
from ray_sched.kvs.value_files import name_of
from ray_sched.kvs.value_parts import PART_BYTES, LargeLWW, NoTransferError, split
from ray_sched.kvs.waiting_reads import WaitingReads
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire.authentication import ALL_USERS, Authenticator, Users
from ray_sched.wire.codec import parse
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import (
    FROM_ALL,
    KVS_FILES,
    KVS_ROUTING,
    KVS_ROUTING_THREADS,
    KVS_STORAGE,
    endpoint,
    tcp,
)
from ray_sched.wire.readiness import Readiness, Waker
from ray_sched.wire.sizes import MAX_VALUE_BYTES
from ray_sched.wire.sockets import Channels, bind_pull, new_context, raise_socket_limit, receive_batch

logger = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)

MAX_ANSWER_BYTES: Final = 1 << 28
"""How much the answers to one batch of requests may hold.

Further keys are answered with TIMEOUT, so that clients ask again.
"""
MAX_WHOLE_BYTES: Final = 2**31 - 2**21
"""Protobuf cannot put a larger value into one answer."""
BATCH: Final = 32
BATCH_BYTES: Final = 1 << 20
"""The most bytes in a batch of requests, so that no client waits long. A single request may be larger.

The same limit holds for the answers to clients that read parts.
"""
SMALL_BYTES: Final = 1 << 12
"""Smaller values are never sent in parts."""
CLEAN_UP_S: Final = 0.5
"""How often the server looks for keys and transfers that have expired, and updates caches."""

COUNTED: Final = (
    "address_requests", "requests", "gets", "puts",
    "bad_messages", "bad_addresses", "dropped_answers", "failed_batches",
)  # fmt: skip


class KvsServer:
    """Serves a store on ports 6450 to 6453 (routing tier), 6200 (storage server) and 6201 (files).

    `store` may be a function that opens the store. It is called once the ports are bound, so that the
    process that has the ports also has the file. The caller closes the store.
    """

    def __init__(
        self, ip: str, store: Store | Callable[[], Store], keys: Keys | None = None, users: Users = ALL_USERS
    ) -> None:
        self.ip = ip
        self._open = store if callable(store) else lambda: store
        self._budget_bytes = self._small_budget_bytes = 0
        """What is left of `MAX_ANSWER_BYTES` and `BATCH_BYTES` for the answers to a batch."""
        self._keys = keys
        self._users = users
        self._counts = dict.fromkeys(COUNTED, 0)
        self._warnings = RateLimitedWarnings(logger)
        self._waiting = WaitingReads(self._exists)
        self._clean_up_at = 0.0
        self._own_addresses = [tcp(ip, KVS_STORAGE)]
        self._clients: Channels
        self._wake: Waker
        self._file_server: BlobServer | None = None
        self._stopping = False
        self._thread: threading.Thread | None = None

    def start(self) -> None:
        """Bind the ports, open the store, and start the thread.

        Raises PortTakenError, ConfigError, KvsError, and what opening the store raises.
        """
        if self._thread is not None:
            raise KvsError("the key-value server is already started")
        context = new_context()
        connections = raise_socket_limit(context)
        self._authenticator = Authenticator(context, self._keys, self._users)
        try:
            # Cloudburst clients pick one of Anna's routing threads.
            routing = [self._bound(context, KVS_ROUTING + thread) for thread in range(KVS_ROUTING_THREADS)]
            storage = self._bound(context, KVS_STORAGE)
            self._store = self._open()
            self._uploads = Uploads(self._store)
            self._downloads = Downloads(self._store.large)
            self._changes = ChangeCounters(self.ip, is_store=True)
            to_caches = Channels(context, connections, host_names=False, only_connected=True)
            self._caches = CacheUpdates(self._store, to_caches)
            self._store.on_change = self._on_change
            if (files := self._store.large.files) is not None:
                ip, port = endpoint(self.ip, KVS_FILES)
                self._file_server = BlobServer(
                    ip, self._keys, files.content_of, on_idle=remove_spare, port=port, users=self._users
                )
        except BaseException:
            self._authenticator.close()
            context.destroy(0)
            raise
        self._wake = Waker()
        self._thread = threading.Thread(
            target=self._serve,
            args=(context, connections, routing, storage),
            name=f"kvs-server-{self.ip}",
            daemon=True,
        )
        self._thread.start()

    def _on_change(self, key: str) -> None:
        self._changes.add(key)
        self._caches.on_change(key)

    def _bound(self, context: zmq.Context[zmq.Socket[bytes]], port: int) -> zmq.Socket[bytes]:
        return bind_pull(
            context,
            self.ip,
            port,
            "another scheduler group or an Anna on the same address, or one that is still stopping,",
            max_message_bytes=MAX_VALUE_BYTES,
            authenticator=self._authenticator,
            admits=FROM_ALL,
        )

    def stop(self, timeout_s: float = 5.0) -> None:
        """Finish the current batch, free the ports and end the thread. May be called twice."""
        if self._thread is None or self._stopping:
            return
        self._stopping = True
        self._wake.wake()
        self._thread.join(timeout_s)
        if self._thread.is_alive():
            logger.warning("The key-value server on %s did not stop within %s s.", self.ip, timeout_s)
        else:
            self._wake.close()

    def stats(self) -> dict[str, int]:
        """Return the counters, the number of keys, and about how many bytes they take. Thread-safe."""
        return {**self._counts, "keys": len(self._store), "bytes": self._store.bytes}

    def _serve(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        connections: int,
        routing: list[zmq.Socket[bytes]],
        storage: zmq.Socket[bytes],
    ) -> None:
        # Clients choose these addresses. Looking up a host name would delay everybody's answers.
        self._clients = Channels(
            context, connections, host_names=False, keys=self._keys, detects_refusals=True
        )
        readiness = Readiness([*routing, storage], self._wake)
        try:
            while not self._stopping:
                try:
                    self._turn(readiness, storage)
                except Exception:  # a bug costs one batch, not the service
                    self._counts["failed_batches"] += 1
                    logger.exception("The key-value server on %s aborted a batch of requests.", self.ip)
                    readiness.check_all()
        finally:
            readiness.close()
            if self._file_server is not None:
                self._file_server.close()
            self._changes.close()
            self._caches.close()
            self._clients.close()
            self._authenticator.close()
            context.destroy(0)

    def _turn(self, readiness: Readiness, storage: zmq.Socket[bytes]) -> None:
        """Run one iteration of the server's loop: wait, serve requests, and handle due timers."""
        due = min(self._waiting.next_end(), self._clean_up_at)
        ready, _ = readiness.wait(max(0.0, due - time.monotonic()))
        self._changes.renew()
        now = time.monotonic()
        self._budget_bytes, self._small_budget_bytes = MAX_ANSWER_BYTES, BATCH_BYTES
        for socket in ready:
            messages = receive_batch(socket, readiness, BATCH, BATCH_BYTES)
            if socket is storage:
                self._apply(messages, now)
            else:
                self._name_servers(messages)
        if now >= due:
            self._answer_reads(self._waiting.take_ended(now))
            if now >= self._clean_up_at:
                self._clean_up(now)

    def _name_servers(self, messages: list[bytes]) -> None:
        """Answer requests to the routing tier: this server holds all keys."""
        for request in self._parse(anna.KeyAddressRequest, messages):
            self._counts["address_requests"] += 1
            response = anna.KeyAddressResponse(
                response_id=request.request_id, all_keys=True, part_bytes=PART_BYTES
            )
            for key in request.keys:
                response.addresses.add(key=key, ips=self._own_addresses)
            self._send(request.response_address, response)

    def _apply(self, messages: list[bytes], now: float) -> None:
        """Carry out requests to the storage server. The reads before the first write need no commit."""
        requests: list[anna.KeyRequest] = []
        for request in self._parse(anna.KeyRequest, messages):
            if request.type not in (anna.GET, anna.PUT):
                self._drop(f"unknown request type {request.type}")
                continue
            self._counts["requests"] += 1
            self._counts["gets" if request.type == anna.GET else "puts"] += len(request.tuples)
            self._waiting.admit(request, now, requests)
        for place, request in enumerate(requests):
            if request.type == anna.PUT:
                self._commit(requests[place:])
                return
            self._send(request.response_address, self._response(request))

    def _commit(self, requests: list[anna.KeyRequest]) -> None:
        """Carry out requests in one batch. Then answer them, and the reads that wait for their keys."""
        if len(requests) > 1 and self._store.unsaved:
            for request in requests:  # code needs a batch of its own
                self._commit([request])
            return
        try:
            with self._store.batch(is_code=len(requests) == 1 and writes_only_code(requests[0])):
                responses = [self._response(request) for request in requests]
        except KvsError as error:
            if len(requests) == 1:
                self._refuse(requests[0], error)
            else:
                for request in requests:  # so that a write that fails does not harm others
                    self._commit([request])
        else:
            for request, response in zip(requests, responses, strict=True):
                self._send(request.response_address, response)
            for request in requests:
                for pair in request.tuples:
                    self._answer_reads(self._waiting.take_for(pair.key))
        if self._store.has_garbage:
            self._clean_up_at = 0.0

    def _refuse(self, request: anna.KeyRequest, error: KvsError) -> None:
        self._counts["failed_batches"] += 1
        self._warnings.add("A write was not committed", error)
        response = anna.KeyResponse(type=request.type, response_id=request.request_id)
        is_full = isinstance(error, DiskFullError)
        for pair in request.tuples:  # clients try again after a TIMEOUT
            response.tuples.add(key=pair.key, error=anna.DISK_FULL if is_full else anna.TIMEOUT)
            self._uploads.drop(pair.transfer)
        self._send(request.response_address, response)

    def _answer_reads(self, requests: list[anna.KeyRequest]) -> None:
        for request in requests:
            self._send(request.response_address, self._response(request))

    def _clean_up(self, now: float) -> None:
        """Remove what has expired, and some parts of values that are gone. Update the caches."""
        self._clean_up_at = now + CLEAN_UP_S
        self._waiting.forget_idle(now)
        self._uploads.drop_idle()
        self._downloads.drop_idle()
        try:
            self._caches.send(now)
            self._store.expire()
            if self._store.sweep():
                self._clean_up_at = now
        except KvsError as error:
            self._warnings.add("The key-value store could not clean up", error)

    def _exists(self, key: str) -> bool:
        try:
            return key in self._store
        except KvsError:  # the request does not wait, and its answer has the error
            return True

    def _response(self, request: anna.KeyRequest) -> anna.KeyResponse:
        response = anna.KeyResponse(type=request.type, response_id=request.request_id)
        for pair in request.tuples:
            answer = response.tuples.add(key=pair.key)
            try:
                if request.type == anna.PUT:
                    self._put(pair, answer)
                elif pair.transfer:
                    answer.payload = self._downloads.part(pair.transfer, pair.part)
                else:
                    self._get(pair, answer, request.reads_parts)
            except NoTransferError:
                answer.error = anna.NO_TRANSFER
            except KvsError as error:
                if request.type == anna.PUT:
                    raise  # the batch is undone
                self._warnings.add("The key-value store could not read", error)
                answer.error = anna.TIMEOUT
            if pair.address_cache_size > 1:  # there is only one server, so these addresses are outdated
                answer.invalidate = True
        return response

    def _get(self, pair: anna.KeyTuple, answer: anna.KeyTuple, reads_parts: bool) -> None:
        lattice = self._store.get(pair.key)
        if lattice is None:
            answer.error = anna.KEY_DNE
            return
        answer.lattice_type = lattice.type
        if pair.without_value and not (isinstance(lattice, LWW) and not lattice.size):
            answer.without_value = True
            return
        if isinstance(lattice, LWW) and _is_unwanted(lattice, pair):
            answer.without_value = True
            answer.version, answer.size = lattice.version, lattice.size
            if isinstance(lattice, LargeLWW) and self._file_server is not None:
                answer.file = name_of(lattice.stored.number, lattice.version)
                answer.origin = self._file_server.origin
            return
        if isinstance(lattice, LargeLWW):  # it is read from the file only if it is sent
            answer.version = lattice.version if reads_parts else 0  # Cloudburst clients get Anna's bytes
            payload, size = b"", lattice.size
        else:
            payload = lattice.serialize()
            size = len(payload)
        if reads_parts and self._goes_in_parts(lattice, size):
            self._offer(answer, lattice, payload)
        elif size > self._budget_bytes < MAX_ANSWER_BYTES or size > MAX_WHOLE_BYTES:
            # A small request may name a large key many times.
            answer.lattice_type = anna.NONE
            answer.error = anna.TIMEOUT
        else:
            self._budget_bytes -= size
            self._small_budget_bytes -= size
            answer.payload = payload or lattice.serialize()

    def _goes_in_parts(self, lattice: Lattice, size: int) -> bool:
        if size <= SMALL_BYTES:
            return False
        return size > self._small_budget_bytes or (isinstance(lattice, LargeLWW) and size > PART_BYTES)

    def _offer(self, answer: anna.KeyTuple, lattice: Lattice, payload: bytes) -> None:
        """Start a download in parts, and announce it in `answer`. An LWW lattice needs no `payload`."""
        if isinstance(lattice, LargeLWW):
            answer.transfer, answer.parts = self._downloads.add_stored(lattice.stored), lattice.stored.parts
        elif isinstance(lattice, LWW):
            answer.transfer, answer.parts = self._downloads.add([lattice.value]), 1
        else:
            parts = split(payload)
            answer.transfer, answer.parts = self._downloads.add(parts, len(payload)), len(parts)
        if isinstance(lattice, LWW):
            answer.payload = LWW(lattice.timestamp, b"").serialize()

    def _put(self, pair: anna.KeyTuple, answer: anna.KeyTuple) -> None:
        answer.lattice_type = pair.lattice_type
        try:
            if pair.remove:
                self._store.remove(pair.key)
            elif pair.unless and self._store.get(pair.unless) is not None:
                self._uploads.drop(pair.transfer)
            elif not pair.transfer:
                self._store_lattice(pair, parse_lattice(pair.lattice_type, pair.payload))
            elif not pair.parts:
                self._uploads.add(pair.transfer, pair.key, pair.part, pair.payload, pair.size)
            elif not self._uploads.is_finished(pair.transfer):
                lattice = self._uploads.finish(
                    pair.transfer, pair.key, pair.parts, pair.lattice_type, pair.payload, pair.file
                )
                self._store_lattice(pair, lattice)
                self._uploads.remember(pair.transfer)
        except LatticeMismatchError:
            answer.error = anna.LATTICE
        except StoreFullError as error:
            answer.error = anna.FULL
            self._uploads.refuse(pair.transfer)
            self._warnings.add("The key-value store is full", error)
        except BadMessageError as error:
            answer.error = anna.LATTICE
            self._drop(f"a PUT of {pair.key[:100]!r}: {error}")

    def _store_lattice(self, pair: anna.KeyTuple, lattice: Lattice) -> None:
        if not pair.replaces and pair.key.startswith(CACHED_KEYS):  # native nodes replace their lists
            self._caches.on_list(pair.key, lattice)
        links = pair.links
        if links.holder and not links.holder.startswith(HOLDS):
            raise BadMessageError(f"{links.holder[:100]!r} is not a hold key")
        self._store.put(
            pair.key, lattice, pair.ttl_s, replaces=pair.replaces, needs=links.needs, holder=links.holder
        )

    def _parse(self, kind: type[M], messages: list[bytes]) -> list[M]:
        """Return the requests in the messages, and drop the malformed ones."""
        requests = []
        for message in messages:
            try:
                requests.append(parse(kind, message))
            except BadMessageError as error:
                self._drop(str(error))
        return requests

    def _drop(self, reason: str) -> None:
        self._counts["bad_messages"] += 1
        self._warnings.add("The key-value server dropped a malformed message", reason)

    def _send(self, address: str, answer: Message) -> None:
        try:
            if self._clients.send(address, answer.SerializeToString()):
                return
        except BadMessageError as error:
            self._counts["bad_addresses"] += 1
            self._warnings.add("The key-value server cannot respond", error)
            return
        # A client with other keys may have had this port. ZeroMQ never reconnects after such a handshake.
        self._clients.drop(address, older_than=time.monotonic() - 1.0, linger_ms=1000)
        if not self._clients.send(address, answer.SerializeToString()):
            self._counts["dropped_answers"] += 1
            self._warnings.add(
                "The key-value server dropped a response", f"the send queue to {address} is full"
            )


def _is_unwanted(lattice: LWW, pair: anna.KeyTuple) -> bool:
    """Return whether a GET asks to leave out a value, because the client has it or finds it too large."""
    return 0 < pair.size < lattice.size or (pair.version != 0 and pair.version == lattice.version)
