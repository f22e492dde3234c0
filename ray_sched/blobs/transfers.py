"""Copies blobs (files as in `shared_files`) from machine to machine, without passing the Ingress.

Executors serve the large results of their machine, and programs serve their large arguments. Whoever needs a
blob fetches it from an *origin*: "ADDRESS TOKEN". With access keys, ZeroMQ encrypts the connection.

A request is one frame. Each reply is one or more messages; a single empty one means "not here".

| request | reply |
| --- | --- |
| `TOKEN get NAME START` | `SIZE END`, and then the bytes from `START` to `END`, in chunks |
| `TOKEN get NAME 0 COPY` | the same, or `try` and a line for each copy to try first (see `copies.py`) |
| `TOKEN VERB NAME` | a text: the server's owner chooses the verbs |

`COPY` is the reader's own origin, and the name of its copy there. `END` equals `START` while the server is
still waiting for these bytes itself.
"""

from __future__ import annotations

import contextlib
import hmac
import mmap
import secrets
import selectors
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import zmq

# This module keeps the memory of messages that are sent without a copy, and frees it at the exit. It is
# imported now, so that this happens after the exit handlers of clients, during which a server still sends.
import zmq.utils.garbage

from ray_sched.basics.sleeping import sleep
from ray_sched.blobs import shared_files
from ray_sched.blobs.copies import SPREAD_BYTES, Copy, Source, Trees
from ray_sched.errors import BadMessageError
from ray_sched.wire.authentication import ALL_USERS, Authenticator, Users
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import FROM_EXECUTORS
from ray_sched.wire.readiness import Socket, Waker
from ray_sched.wire.sockets import LITERAL_ADDRESS, bound_address, new_context

CHUNK_BYTES: Final = 1 << 22
RANGE_BYTES: Final = 1 << 26
"""The most bytes for one request.

The range is large, because a function in the server's process makes each step of its thread wait for the GIL.
"""
CONNECT_S: Final = 3.0
GONE_S: Final = 10
"""A connection ends when the other machine has acknowledged nothing for this time."""
SILENT_S: Final = 60.0
"""A request fails if the server sends nothing for this time, although its machine answers."""
LOOK_S: Final = 0.2
"""The time between two checks whether the connection is still there."""
MAX_REQUEST_BYTES: Final = 1000
MAX_IDLE: Final = 32
"""The most connections that stay open for the next transfer."""
MAX_COPIES: Final = 1000
"""How many of its latest copies a server offers."""
ARRIVAL_S: Final = 0.02
"""The delay between requests for bytes that the server is still waiting for."""
TRY: Final = b"try"

Write = Callable[[memoryview, int, int], None]
"""Takes a chunk, its position, and the size of the blob."""


class RedirectError(Exception):
    """The origin has asked its reader to try other copies first."""

    def __init__(self, sources: list[Source]) -> None:
        self.sources = sources


class BlobServer:
    """Serves what `content_of` returns for a name; that raises OSError for unknown ones.

    `verbs` answer further requests. `on_idle` is called when none has come for `shared_files.SPARE_S`.
    It listens at `port` if that is free, and else at any. Raises OSError if it cannot listen.
    """

    def __init__(
        self,
        ip: str,
        keys: Keys | None,
        content_of: Callable[[str], shared_files.Content],
        verbs: Mapping[str, Callable[[str], str]] | None = None,
        on_idle: Callable[[], None] = lambda: None,
        port: int = 0,
        users: Users = ALL_USERS,
    ) -> None:
        self._content_of, self._verbs, self._on_idle = content_of, verbs or {}, on_idle
        self._trees = Trees()
        self._copies = OrderedDict[str, Copy]()
        self._token = secrets.token_hex(8)
        self._context = new_context()
        self._authenticator = Authenticator(self._context, keys, users)
        self._socket = socket = _new_socket(self._context, zmq.ROUTER)
        socket.maxmsgsize = MAX_REQUEST_BYTES
        try:
            self._authenticator.protect(socket, FROM_EXECUTORS)
            try:
                socket.bind(f"tcp://{ip}:{port or '*'}")
            except zmq.ZMQError:
                socket.bind(f"tcp://{ip}:*")
        except zmq.ZMQError as error:
            self._authenticator.close()
            self._context.destroy(0)
            raise OSError(f"cannot listen on {ip}: {error}") from error
        self.origin = f"{bound_address(socket, keys)} {self._token}"
        self._is_closed, self._waker = False, Waker()
        self._thread = threading.Thread(target=self._run, name="blobs", daemon=True)
        self._thread.start()

    def offer(self, copy: Copy) -> Source:
        """Serve a copy from now on, and return where others find it."""
        self._copies[copy.name] = copy
        if len(self._copies) > MAX_COPIES:
            self._copies.popitem(last=False)
        return Source(self.origin, copy.name)

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._waker.wake()
            self._thread.join()
            self._waker.close()
            self._authenticator.close()
            self._context.term()

    def _run(self) -> None:
        with self._socket:
            while not self._is_closed:
                if _wait(self._socket, zmq.POLLIN, shared_files.SPARE_S, self._waker):
                    peer, *_, request = self._socket.recv_multipart()
                    self._serve(peer, request)
                elif not self._is_closed:
                    with contextlib.suppress(OSError):
                        self._on_idle()

    def _serve(self, peer: bytes, request: bytes) -> None:
        replies: list[bytes | memoryview] = [b""]
        with contextlib.suppress(OSError, ValueError, KeyError):
            token, verb, name, *rest = request.decode().split()
            if not hmac.compare_digest(token.encode(), self._token.encode()):
                raise PermissionError
            if verb == "get":
                start, *copy = rest
                reader = Source(" ".join(copy[:-1]), copy[-1]) if copy else None
                replies = self._get(name, max(0, int(start)), reader)
            else:
                replies = [self._verbs[verb](name).encode()]
        for reply in replies:
            self._socket.send_multipart([peer, reply], copy=False)

    def _get(self, name: str, start: int, reader: Source | None) -> list[bytes | memoryview]:
        try:
            available, size = self._available(name)
        except FileNotFoundError:  # earlier readers may have found it elsewhere
            available, size = None, SPREAD_BYTES
        if reader is not None and size >= SPREAD_BYTES and (sources := self._trees.join(name, reader)):
            return [b"\n".join([TRY, *(" ".join(each).encode() for each in sources)])]
        if available is None:
            raise FileNotFoundError(name)
        end = max(start, min(start + RANGE_BYTES, len(available)))
        chunks = [available[at : min(at + CHUNK_BYTES, end)] for at in range(start, end, CHUNK_BYTES)]
        return [b"%d %d" % (size, end), *chunks]

    def _available(self, name: str) -> tuple[memoryview, int]:
        if (copy := self._copies.get(name)) is not None:
            return copy.available()
        whole = self._content_of(name).whole
        return whole, len(whole)


class Fetcher:
    """Makes requests to origins. Thread-safe. Its methods raise OSError; FileNotFoundError for "not here"."""

    def __init__(self, keys: Keys | None) -> None:
        self._keys = keys
        self._lock = threading.Lock()
        self._context: zmq.Context[Socket] | None = None
        self._idle: dict[str, Socket] = {}
        self._in_use = 0

    def ask(self, origin: str, verb: str, name: str) -> str:
        with self._connection(origin) as (socket, token):
            return _request(socket, f"{token} {verb} {name}").decode()

    def get(self, origin: str, name: str, write: Write, copy: Source | None = None) -> None:
        """Fetch a blob. With the reader's own `copy`, this may raise RedirectError instead."""
        with self._connection(origin) as (socket, token):
            reply = _request(socket, " ".join([token, "get", name, "0", *(copy or ())]))
            if not reply.startswith(TRY):
                _receive(socket, f"{token} get {name}", reply, write)
                return
        lines = reply.decode(errors="replace").splitlines()[1:]
        raise RedirectError([Source(*line.rpartition(" ")[::2]) for line in lines])

    def read(self, origin: str, name: str) -> shared_files.Content:
        """Return a blob in the memory of this process."""
        memory: list[bytearray | mmap.mmap] = []

        def write(chunk: memoryview, at: int, size: int) -> None:
            if not memory:
                memory.append(_new_memory(size))
            memory[0][at : at + len(chunk)] = chunk

        self.get(origin, name, write)
        return shared_files.Content(memory[0])

    def close(self) -> None:
        """Close the idle connections. A later request opens another one."""
        with self._lock:
            while self._idle:
                self._idle.popitem()[1].close()
            if self._context is not None and not self._in_use:
                self._context.term()
                self._context = None

    @contextlib.contextmanager
    def _connection(self, origin: str) -> Iterator[tuple[Socket, str]]:
        address, _, token = origin.partition(" ")
        with self._lock:
            socket = self._idle.pop(origin, None)
            context = self._context = self._context or new_context()
            self._in_use += 1
        is_usable = False
        try:
            if socket is not None and not socket.poll(0, zmq.POLLOUT):  # its connection has ended meanwhile
                socket.close()
                socket = None
            socket = socket or self._connect(context, address)
            yield socket, token
            is_usable = True
        except (zmq.ZMQError, BadMessageError, ValueError) as error:
            raise ConnectionError(f"{address}: {error}") from error
        finally:
            with self._lock:
                self._in_use -= 1
                if socket is not None and (
                    not is_usable or self._idle.setdefault(origin, socket) is not socket
                ):
                    socket.close()
                if len(self._idle) > MAX_IDLE:
                    self._idle.pop(next(iter(self._idle))).close()

    def _connect(self, context: zmq.Context[Socket], address: str) -> Socket:
        parts = LITERAL_ADDRESS.fullmatch(address)
        if parts is None or (self._keys is None) != (parts[3] is None):
            raise ConnectionError(f"{address[:100]!r} is not a valid address of a blob server")
        socket = _new_socket(context, zmq.DEALER)
        # So the socket can send only while it has its first connection.
        socket.immediate, socket.reconnect_ivl = 1, -1
        if self._keys is not None:
            self._keys.connect(socket, 0, parts[3])
        socket.connect(f"tcp://{parts[1]}:{parts[2]}")
        return socket


def _new_memory(size: int) -> bytearray | mmap.mmap:
    """Return memory for a blob. Large ones get huge pages, which take a fifth of the time to fill."""
    if size < CHUNK_BYTES or not hasattr(mmap, "MADV_HUGEPAGE"):
        return bytearray(size)
    memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # the kernel has none
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def _new_socket(context: zmq.Context[Socket], kind: int) -> Socket:
    socket = context.socket(kind)
    socket.linger, socket.tcp_maxrt = 0, GONE_S * 1000
    socket.tcp_keepalive, socket.tcp_keepalive_idle = 1, GONE_S // 2
    socket.tcp_keepalive_intvl, socket.tcp_keepalive_cnt = 1, GONE_S // 2
    return socket


def _wait(socket: Socket, event: int, timeout_s: float, waker: Waker | None = None) -> bool:
    """Return whether an event comes in time, and before the waker is woken.

    This does not wait within ZeroMQ, which would stop all threads under gevent.
    """
    if socket.poll(0, event):
        return True
    until = time.monotonic() + timeout_s
    with selectors.DefaultSelector() as selector:
        selector.register(socket.fileno(), selectors.EVENT_READ, socket)
        if waker is not None:
            selector.register(waker.fileno(), selectors.EVENT_READ, waker)
        while (left_s := until - time.monotonic()) > 0:
            if any(key.data is waker for key, _ in selector.select(left_s)):
                return False
            if socket.poll(0, event):
                return True
    return False


def _receive(socket: Socket, request: str, reply: bytes, write: Write) -> None:
    """Receive the bytes that a first `reply` has announced, and request the others."""
    done, progress_at = 0, time.monotonic()
    while True:
        size, end = map(int, reply.split())
        for at in range(done, end, CHUNK_BYTES):
            write(_reply(socket).buffer, at, size)
        if 0 < size <= end:
            return
        if end > done:
            done, progress_at = end, time.monotonic()
        elif time.monotonic() - progress_at > SILENT_S:
            raise TimeoutError(f"the server has received nothing for {SILENT_S:g} s")
        else:
            sleep(ARRIVAL_S)
        reply = _request(socket, f"{request} {done}")


def _request(socket: Socket, request: str) -> bytes:
    if not _wait(socket, zmq.POLLOUT, CONNECT_S):
        raise ConnectionError(f"no connection within {CONNECT_S:g} s")
    socket.send(request.encode(), zmq.NOBLOCK)
    if not (reply := _reply(socket).bytes):
        raise FileNotFoundError(request.split()[2])
    return reply


def _reply(socket: Socket) -> zmq.Frame:
    until = time.monotonic() + SILENT_S
    while time.monotonic() < until:
        if _wait(socket, zmq.POLLIN, LOOK_S):
            return socket.recv(copy=False)
        if not socket.poll(0, zmq.POLLIN | zmq.POLLOUT):
            raise ConnectionError("the connection was closed")
    raise TimeoutError(f"no response within {SILENT_S:g} s")
