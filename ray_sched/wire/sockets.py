"""ZeroMQ: contexts, receiving without waiting, channels, and bound ports.

A sender has one connection to each peer, so its messages arrive in order. Messages are lost only if that
connection breaks.

Some functions call pyzmq's backend directly: its convenience methods take longer than the sending itself.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import math
import re
import socket as sockets
import struct
import time
import traceback
from collections import OrderedDict, deque
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

import zmq
import zmq.backend

from ray_sched.errors import BadMessageError, ConfigError, InvalidArgumentError, PortTakenError
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import tcp
from ray_sched.wire.readiness import Readiness, Socket, has_message

HIGH_WATER_MARK: Final = 10_000
"""How many messages may wait in a socket."""
BATCH: Final = 256
MAX_SOCKETS: Final = 20_000
"""Connections that a process keeps. There are fewer if it may not open three files for each."""
FREE_S: Final = 0.1
"""Time in which a closed socket has freed its files."""
MAX_LINGERING: Final = 32
"""How many evicted sockets may linger at once. Each still holds its file descriptors."""

MONITOR_EVENT: Final = struct.Struct("=HI")
"""The first part of a monitor's message: the event, and usually the connection's file descriptor."""

KEEP_ALIVE: Final = {"KEEPIDLE": 15, "KEEPINTVL": 5, "KEEPCNT": 3}
"""TCP probes a connection after 15 idle seconds, so that firewalls do not forget it. It closes the connection
after three probes without an answer, 5 s apart."""


def new_context() -> zmq.Context[Socket]:
    """Return a context whose sockets keep their connections alive."""
    context: zmq.Context[Socket] = zmq.Context()
    context.setsockopt(zmq.TCP_KEEPALIVE, 1)
    options = zmq.TCP_KEEPALIVE_IDLE, zmq.TCP_KEEPALIVE_INTVL, zmq.TCP_KEEPALIVE_CNT
    for option, value in zip(options, KEEP_ALIVE.values(), strict=True):
        context.setsockopt(option, value)
    return context


def destroy_after(error: BaseException, context: zmq.Context[Socket]) -> None:
    """Destroy a context after an error that was raised while its sockets were made."""
    if not isinstance(error, Exception):
        # Ctrl-C can come before the context has listed a new socket. Only the traceback holds that
        # socket then, and `destroy` would wait for it forever.
        traceback.clear_frames(error.__traceback__)
    context.destroy(0)


def keep_alive(connection: sockets.socket) -> None:
    """Turn on TCP keep-alive for a socket outside of ZeroMQ. A listener's connections inherit it."""
    connection.setsockopt(sockets.SOL_SOCKET, sockets.SO_KEEPALIVE, 1)
    for name, value in KEEP_ALIVE.items():
        if (option := getattr(sockets, f"TCP_{name}", None)) is not None:  # macOS lacks the first
            connection.setsockopt(sockets.IPPROTO_TCP, option, value)


# --- sending and receiving ---

DONTWAIT: Final = int(zmq.DONTWAIT)
DONTWAIT_SNDMORE: Final = int(zmq.DONTWAIT | zmq.SNDMORE)
send_part: Final = zmq.backend.Socket.send
"""`send_part(socket, bytes, flags)`, as `socket.send`."""
receive_part: Final = zmq.backend.Socket.recv
"""`receive_part(socket, flags)` returns the next part as bytes; with a third argument of False, as a `Frame`.
"""


def receive(socket: Socket, *first: bytes) -> list[bytes]:
    """Return all parts of the next message, after the parts in `first`. Raises zmq.Again if there is none."""
    frames = [*first]
    while True:
        # A `Frame` takes twice as long as bytes, but knows whether it is the last part.
        frame = receive_part(socket, DONTWAIT, False)
        frames.append(frame.bytes)
        if not frame.more:
            return frames


def take_message(socket: Socket) -> list[bytes] | None:
    """Return all parts of the next message; None if there is none."""
    return receive(socket) if has_message(socket) else None


def take_request(socket: Socket) -> list[bytes] | None:
    """As `take_message`, for a ROUTER socket: its first part, the sender's identity, is never the last."""
    return receive(socket, receive_part(socket, DONTWAIT)) if has_message(socket) else None


def receive_batch(
    socket: Socket, readiness: Readiness, most: int = BATCH, most_bytes: float = math.inf
) -> list[bytes]:
    """Return waiting messages, until there are `most` or they have `most_bytes`.

    If more are waiting, the next `readiness.wait` returns the socket again.
    Messages should have one part; of others, return the last.
    """
    messages: list[bytes] = []
    while has_message(socket):
        if len(messages) >= most or most_bytes <= 0:
            readiness.check(socket)
            break
        messages.append(receive(socket)[-1])
        most_bytes -= len(messages[-1])
    return messages


# --- addresses ---

_KEY: Final = r"(?:/([0-9a-f]{64}))?"
LITERAL_ADDRESS: Final = re.compile(
    r"tcp://(\[[0-9A-Fa-f:.]{2,64}\]|\d{1,3}(?:\.\d{1,3}){3}):(\d{1,5})" + _KEY
)
"""IP address, port, and the port's public key if the group uses CURVE (see `curve`)."""
ADDRESS: Final = re.compile(r"tcp://(\[[0-9A-Fa-f:.]{2,64}\]|[A-Za-z0-9._-]{1,253}):(\d{1,5})" + _KEY)
"""A ZeroMQ address with an IP address or a host name."""
REFUSAL_S: Final = 3.0
GREETING: Final = b"\xff"
"""The first byte that ZeroMQ sends on a new connection."""


def refuses(address: str) -> bool:
    """Return whether the computer at a ZeroMQ address refuses connections to that port."""
    parts = ADDRESS.fullmatch(address)
    if parts is None:
        return False
    try:
        with sockets.create_connection((parts[1].strip("[]"), int(parts[2])), REFUSAL_S):
            return False
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)


def greets(ip: str, port: int) -> bool:
    """Return whether ZeroMQ greets a new connection. It does so while Python is busy, but not if the process
    is suspended."""
    try:
        with sockets.create_connection((ip, port), REFUSAL_S) as connection:
            return connection.recv(1) == GREETING
    except OSError:
        return False


@lru_cache(maxsize=4096)
def check_response_address(address: str) -> None:
    """Raise InvalidArgumentError if executors cannot send results to the address."""
    parts = LITERAL_ADDRESS.fullmatch(address) if len(address) < 256 else None
    if parts is not None and 0 < int(parts[2]) < 1 << 16:
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(parts[1].strip("[]"))
            return
    raise InvalidArgumentError(
        f"results cannot be sent to {address[:300]!r}: use an address like tcp://127.0.0.1:6460 or "
        "tcp://[::1]:6460, with an IP address and not a host name"
    )


def raise_socket_limit(context: zmq.Context[Socket]) -> int:
    """Let a new context have as many sockets as this process may open files for, and return their number."""
    import resource  # Windows has none, and only needs few sockets

    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    most = MAX_SOCKETS if files == resource.RLIM_INFINITY else min(MAX_SOCKETS, files // 3)
    context.set(zmq.MAX_SOCKETS, most + 2 * MAX_LINGERING)
    return most


def send_parts(socket: Socket, parts: Sequence[bytes]) -> None:
    """Send a message without waiting. Raises zmq.Again if the socket's queue is full."""
    for part in parts[:-1]:
        send_part(socket, part, DONTWAIT_SNDMORE)
    send_part(socket, parts[-1], DONTWAIT)


def _connect_watched(socket: Socket, address: str) -> bool:
    """Connect a socket. Returns False if the connection has ended before `connect` returned.

    After a refused handshake, ZeroMQ never reconnects, and sends fail. But libzmq 4.3.5 misses a refusal that
    comes this early: the socket goes on taking messages.
    """
    try:
        ends = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    except zmq.ZMQError:  # no files are left for a monitor
        socket.disable_monitor()
        socket.connect(address)
        return True
    try:
        socket.connect(address)
        return not has_message(ends)
    finally:
        socket.disable_monitor()  # an event without a reader would block ZeroMQ's thread
        ends.close(0)


class Channels:
    """One channel, a PUSH socket, for each peer's address. Not thread-safe.

    The least recently used one is evicted when there are too many.

    Args:
        limit: How many sockets are kept.
        host_names: Whether addresses may have host names. Looking one up blocks the whole context.
        keys: Encrypts all sockets.
        evicted_linger_ms: How long an evicted socket may go on sending what waits in it, unless many do so.
        only_connected: A socket takes messages only while it is connected.
        detects_refusals: Discard a socket whose handshake is refused during `connect`. The check needs two
            spare sockets, and is skipped without them.
    """

    def __init__(
        self,
        context: zmq.Context[Socket],
        limit: int,
        *,
        host_names: bool = True,
        keys: Keys | None = None,
        evicted_linger_ms: int = 0,
        only_connected: bool = False,
        detects_refusals: bool = False,
    ) -> None:
        self._context = context
        self._limit = limit
        self._pattern = ADDRESS if host_names else LITERAL_ADDRESS
        self._keys = keys
        self._evicted_linger_ms = evicted_linger_ms
        self._only_connected = only_connected
        self._detects_refusals = detects_refusals
        self._evicted_at: deque[float] = deque(maxlen=MAX_LINGERING)
        """When the latest lingering sockets were evicted."""
        self._freed_at = -math.inf
        """When a socket was closed because there were no files for another one."""
        self._sockets: OrderedDict[str, tuple[Socket, float]] = OrderedDict()
        """Each socket with the time at which it was opened."""

    def __len__(self) -> int:
        return len(self._sockets)

    def send(self, address: str, *parts: bytes) -> bool:
        """Send a message without waiting.

        Returns False if the socket's queue is full, the peer has refused the handshake, or the process has no
        capacity for another socket. Raises BadMessageError if the address is not valid.
        """
        socket = self._socket(address)
        if socket is None:
            return False
        try:
            send_parts(socket, parts)
        except zmq.Again:
            return False
        return True

    def send_one(self, address: str, message: bytes) -> bool:
        """Send a message of one part, as `send` does."""
        try:
            self._sockets.move_to_end(address)
            send_part(self._sockets[address][0], message, DONTWAIT)
        except KeyError:
            return self.send(address, message)
        except zmq.Again:
            return False
        return True

    def send_all(self, address: str, messages: Sequence[bytes]) -> int:
        """Send messages of one part in order. Returns how many the socket took."""
        sent = 0
        socket = self._socket(address)
        if socket is None:
            return sent
        try:
            for message in messages:
                send_part(socket, message, DONTWAIT)
                sent += 1
        except zmq.Again:
            pass
        return sent

    def has_capacity(self, address: str) -> bool:
        """Return whether the address's socket takes another message. True if there is no socket yet."""
        found = self._sockets.get(address)
        return found is None or bool(int(found[0].getsockopt(zmq.EVENTS)) & zmq.POLLOUT)

    def drop(self, address: str, older_than: float = float("inf"), linger_ms: int = 0) -> None:
        """Close an address's socket if it was opened before `older_than` (s).

        It may go on sending what waits in it for `linger_ms`.
        """
        found = self._sockets.get(address)
        if found is not None and found[1] < older_than:
            self._sockets.pop(address)[0].close(linger_ms)

    def close(self, linger_ms: int = 0) -> None:
        """Close all sockets. They may go on sending what waits in them for `linger_ms`."""
        while self._sockets:
            self._sockets.popitem()[1][0].close(linger_ms)

    def _socket(self, address: str) -> Socket | None:
        found = self._sockets.get(address)
        if found is None:
            socket = self._connect(address)
            if socket is None:
                return None
            found = self._sockets[address] = (socket, time.monotonic())
        self._sockets.move_to_end(address)
        return found[0]

    def _connect(self, address: str) -> Socket | None:
        parts = self._pattern.fullmatch(address)
        if parts is None or not 0 < int(parts[2]) < 1 << 16 or (parts[3] and self._keys is None):
            raise BadMessageError(f"{address[:300]!r} is not an address like tcp://127.0.0.1:6460")
        if len(self._sockets) >= self._limit:
            self._evict(self._linger_ms())
        try:
            socket: Socket = self._context.socket(zmq.PUSH)
        except zmq.ZMQError:
            # No files are left. The evicted socket will free some soon, so others need not be closed.
            if time.monotonic() - self._freed_at > FREE_S:
                self._freed_at = time.monotonic()
                self._evict(0)
            return None
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.SNDHWM, HIGH_WATER_MARK)
        socket.setsockopt(zmq.IPV6, ":" in parts[1])
        socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
        socket.setsockopt(zmq.IMMEDIATE, self._only_connected)
        try:
            if self._keys is not None:
                self._keys.connect(socket, int(parts[2]), parts[3] or "")
            endpoint = f"tcp://{parts[1]}:{parts[2]}"
            if not self._detects_refusals:
                socket.connect(endpoint)
            elif not _connect_watched(socket, endpoint):
                socket.close(0)
                return None
        except zmq.ZMQError as error:
            socket.close(0)
            raise BadMessageError(f"cannot connect to {address}: {error}") from error
        except BadMessageError:
            socket.close(0)
            raise
        return socket

    def _linger_ms(self) -> int:
        now, evicted_at = time.monotonic(), self._evicted_at
        if len(evicted_at) == MAX_LINGERING and now - evicted_at[0] < self._evicted_linger_ms / 1000:
            return 0
        evicted_at.append(now)
        return self._evicted_linger_ms

    def _evict(self, linger_ms: int) -> None:
        if self._sockets:
            self._sockets.popitem(last=False)[1][0].close(linger_ms)


# --- bound ports ---


def is_taken(ip: str, port: int) -> bool:
    """Return whether a process listens on a port. ZeroMQ takes a hundred times as long to find that out."""
    with sockets.socket(sockets.AF_INET6 if ":" in ip else sockets.AF_INET) as probe:
        probe.setsockopt(sockets.SOL_SOCKET, sockets.SO_REUSEADDR, 1)
        try:
            probe.bind((ip, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False


def bound_address(socket: Socket, keys: Keys | None) -> str:
    """Return the address at which peers reach a bound socket. With `keys`, it ends with the public key."""
    address = socket.getsockopt_string(zmq.LAST_ENDPOINT)
    return address if keys is None else keys.address_with_key(address)


def bind_pull(context: zmq.Context[Socket], ip: str, port: int, holders: str, **options: Any) -> Socket:
    """As `bind`, for a PULL socket."""
    return bind(context, zmq.PULL, ip, port, holders, **options)


def bind(
    context: zmq.Context[Socket],
    kind: int,
    ip: str,
    port: int,
    holders: str,
    *,
    max_message_bytes: int = -1,
    authenticator: Authenticator | None = None,
    admits: str = "",
    keep_alive_probes: int = KEEP_ALIVE["KEEPCNT"],
) -> Socket:
    """Return a socket that is bound to a port of one IP address.

    The `authenticator` checks its peers: see `Authenticator.protect`. Raises PortTakenError, which names
    `holders` as possible owners of the port, or ConfigError if this machine does not have the address.
    """
    socket: Socket = context.socket(kind)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.RCVHWM, HIGH_WATER_MARK)
    socket.setsockopt(zmq.SNDHWM, HIGH_WATER_MARK)
    socket.setsockopt(zmq.MAXMSGSIZE, max_message_bytes)
    socket.setsockopt(zmq.TCP_KEEPALIVE_CNT, keep_alive_probes)
    if authenticator is not None:
        authenticator.protect(socket, admits)
    try:
        socket.bind(tcp(ip, port))
    except zmq.ZMQError as error:
        socket.close(0)
        if error.errno == errno.EADDRINUSE:
            raise PortTakenError(
                f"port {port} of {ip} is already in use; {holders} may be using it"
            ) from error
        raise ConfigError(
            f"cannot listen on port {port} of {ip!r}: {error}; is it an address of this machine?"
        ) from error
    return socket
