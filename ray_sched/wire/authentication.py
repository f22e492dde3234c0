"""Decides who may connect to the bound sockets of a context: by access key, by Unix user, or by both.

ZeroMQ holds back a new connection until it has the reply to a request of its authentication protocol (ZAP,
RFC 27). That costs nothing for each message, and peers see the usual bytes.

A request has the peer's access key, but does not say which connection it belongs to. So users are checked
for all new connections of a socket together:

1. The socket's monitor reports the descriptor of each connection, before that can cause a request.
2. After a request, each new connection of a user who is not admitted is shut down.
3. The reply waits until the monitor reports that ZeroMQ has dropped these connections. Before that, it could
   still read what they have sent.

A client's key is noted for each connection that can have caused its request: it comes from the request's IP
address, and has not yet got the last message of the handshake. Nearly always, that is one connection. When
the key is revoked, these connections are shut down. If one was another client's, that client reconnects.
"""

from __future__ import annotations

import _socket
import contextlib
import itertools
import logging
import os
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from typing import Final, NamedTuple

import zmq
from zmq.utils import z85
from zmq.utils.monitor import parse_monitor_message

from ray_sched.wire.curve import FOR_CLIENTS, RELOAD_S, AdmittedKeys, Keys
from ray_sched.wire.readiness import Readiness, Socket, Waker, event_reader, has_message
from ray_sched.wire.socket_owners import Endpoint, owner_of

log = logging.getLogger(__name__)

Users = frozenset[int]
"""The ids of the Unix users who may connect. Empty: users are not checked."""
ALL_USERS: Final[Users] = frozenset()

RETRY_S: Final = 0.05
"""The delay before a check is repeated, for example because the process had no file descriptor left."""
_ZAP_ADDRESS: Final = "inproc://zeromq.zap.01"
_EVENTS: Final = int(zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_MONITOR_STOPPED)
_DOMAIN, _ADDRESS, _KEY = 4, 5, 8
"""Positions in a request, which begins with the sender's identity and an empty part."""
_THROUGH_READY_BYTES: Final = 64 + 170 + 32
"""The least that a CURVE server has sent after its greeting, WELCOME and READY: see RFC 26."""
_BYTES_ACKED: Final = struct.Struct("120xQ")
"""`tcpi_bytes_acked` in Linux's `tcp_info`."""

_Request = list[bytes]
_numbers: Final = itertools.count()


class Authenticator:
    """Checks the connections to the bound sockets of one context, in a thread of its own.

    Close it when these sockets are no longer read, and before the context ends. Without keys and users, it
    does nothing.
    """

    def __init__(
        self, context: zmq.Context[Socket], keys: Keys | None = None, users: Users = ALL_USERS
    ) -> None:
        self._context = context
        self._keys = keys
        self._users = users
        self._thread: threading.Thread | None = None
        self._is_closed = False
        if keys is None and not users:
            return
        self._admitted_keys = None if keys is None else AdmittedKeys(keys)
        self._pid = os.getpid()
        self._monitors: dict[bytes, _Monitor] = {}
        """The monitor of each socket, by the socket's domain."""
        self._new_monitors: deque[_Monitor] = deque()
        self._watched: dict[Socket, _Monitor] = {}
        self._refused_users: set[int] = set()
        self._revocations_due = 0.0
        self._requests: Socket = context.socket(zmq.ROUTER)
        self._requests.linger = 0
        self._requests.bind(_ZAP_ADDRESS)
        self._waker = Waker()
        self._readiness = Readiness([self._requests], self._waker)
        self._thread = threading.Thread(target=self._run, name="authenticator", daemon=True)
        self._thread.start()

    def protect(self, socket: Socket, admits: str) -> None:
        """Prepare a socket that is going to be bound. `admits` says whose keys it accepts: see `ports`."""
        if self._thread is None:
            return
        domain = f"{admits} {next(_numbers)}"
        socket.zap_domain = domain.encode()
        if self._keys is not None:
            self._keys.bind(socket)
        if self._users or admits in FOR_CLIENTS:
            address = f"inproc://connections {domain}"
            socket.monitor(address, _EVENTS)
            monitor = _Monitor(domain.encode(), event_reader(self._context, address))
            self._monitors[monitor.domain] = monitor
            self._new_monitors.append(monitor)
            self._waker.wake()

    def disconnections(self, socket: Socket) -> Socket:
        """Return a socket with the monitor's events for the closed connections of a protected socket.

        Use this in place of a monitor, because a socket can have only one. As there, an event comes before
        the messages of the next connection with the same descriptor.
        """
        domain = socket.getsockopt_string(zmq.ZAP_DOMAIN).encode()
        if self._thread is None or (monitor := self._monitors.get(domain)) is None:
            return socket.get_monitor_socket(int(zmq.EVENT_DISCONNECTED))
        address = f"inproc://disconnections {monitor.domain.decode()}"
        copies: Socket = self._context.socket(zmq.PAIR)
        copies.linger = 0
        copies.bind(address)
        reader = event_reader(self._context, address)
        monitor.copies = copies
        return reader

    def close(self) -> None:
        """Can be called again. In a forked process, this does nothing."""
        if self._thread is None or self._is_closed or os.getpid() != self._pid:
            return
        self._is_closed = True
        self._waker.wake()
        if threading.current_thread() is not self._thread:  # a finalizer can run in any thread
            self._thread.join()
        for monitor in self._monitors.values():
            monitor.close()
        self._requests.unbind(_ZAP_ADDRESS)  # at once, because the context may get another authenticator
        self._requests.close()
        self._readiness.close()
        self._waker.close()

    # --- the thread ---

    def _run(self) -> None:
        """Answer authentication requests until `close`. If this thread fails, no new peer is admitted."""
        busy: set[_Monitor] = set()
        try:
            while not self._is_closed:
                has_clients = any(monitor.clients for monitor in self._watched.values())
                ready, _ = self._readiness.wait(RETRY_S if busy else RELOAD_S if has_clients else None)
                busy.update(self._take_requests())
                while self._new_monitors:
                    monitor = self._new_monitors.popleft()
                    self._watched[monitor.events] = monitor
                    self._readiness.add(monitor.events)
                busy.update(self._watched[socket] for socket in ready if socket in self._watched)
                busy = {monitor for monitor in busy if self._advance(monitor)}
                if has_clients and time.monotonic() >= self._revocations_due:
                    self._shut_down_revoked()
        except Exception:
            if not self._is_closed:
                log.exception("connections can no longer be checked, so new ones are refused")

    def _take_requests(self) -> Iterator[_Monitor]:
        """Reply to the waiting requests, or pass them to their monitors. Yield these monitors."""
        for request in _waiting_messages(self._requests):
            if (monitor := self._monitors.get(request[_DOMAIN])) is not None:
                monitor.unchecked_requests.append(request)
                yield monitor
            elif not self._users:
                self._reply(request)

    def _advance(self, monitor: _Monitor) -> bool:
        """Check a socket's new connections, and reply to its requests. Return whether some still wait."""
        monitor.read_events()
        if monitor.is_stopped:
            del self._monitors[monitor.domain], self._watched[monitor.events]
            self._readiness.remove(monitor.events)
            monitor.close()
            return False
        self._reply_to_checked(monitor)
        if monitor.unchecked_requests and not monitor.checked_requests:
            with contextlib.suppress(OSError):  # the next turn tries again
                if self._users:
                    self._check_users(monitor)
                monitor.checked_requests, monitor.unchecked_requests = monitor.unchecked_requests, []
            self._reply_to_checked(monitor)
        return bool(monitor.unchecked_requests or monitor.checked_requests)

    def _check_users(self, monitor: _Monitor) -> None:
        for descriptor, accepted_at in [*monitor.unchecked.items()]:
            ends = _ends_of(descriptor)
            if ends is None or ends.own != accepted_at:  # it has ended, and the event for that will come
                monitor.refused.add(descriptor)
            elif (user := owner_of(ends.peer, ends.own)) not in self._users:
                _shut_down(descriptor, ends)
                monitor.refused.add(descriptor)
                self._log_once(user)
            del monitor.unchecked[descriptor]

    def _log_once(self, user: int | None) -> None:
        if user is not None and user not in self._refused_users:
            self._refused_users.add(user)
            log.info("a connection was refused: the user %d is not in security.users", user)

    def _reply_to_checked(self, monitor: _Monitor) -> None:
        """Reply to the checked requests, but not before ZeroMQ has dropped all refused connections."""
        while monitor.checked_requests and not monitor.refused:
            self._reply(monitor.checked_requests.pop(), monitor)

    def _shut_down_revoked(self) -> None:
        """Shut down the connections whose key is no longer admitted."""
        assert self._admitted_keys is not None
        admitted = self._admitted_keys.clients()
        self._revocations_due = time.monotonic() + RELOAD_S / 2
        for monitor in self._watched.values():
            for descriptor, (ends, keys) in monitor.clients.items():
                if not keys <= admitted:
                    with contextlib.suppress(OSError):  # the next check tries again
                        _shut_down(descriptor, ends)

    def _admits_key(self, request: _Request, monitor: _Monitor | None) -> bool:
        if self._keys is None or self._admitted_keys is None:
            return True
        admits, key = request[_DOMAIN].decode().partition(" ")[0], z85.encode(request[_KEY])
        if not self._admitted_keys.has(admits, key):
            log.warning(
                "a connection was refused: its access key %s is not authorized for %s", key.decode(), admits
            )
            return False
        if monitor is not None and key not in (self._keys.group, self._keys.executor):
            monitor.note_client(request[_ADDRESS].decode(), key)
        return True

    def _reply(self, request: _Request, monitor: _Monitor | None = None) -> None:
        is_admitted = self._admits_key(request, monitor)
        self._requests.send_multipart([*request[:_DOMAIN], b"200" if is_admitted else b"400", b"", b"", b""])
        self._readiness.check(self._requests)  # sending may consume the signal of a new request


class _Monitor:
    """The connections of one bound socket, and its requests without a reply."""

    def __init__(self, domain: bytes, events: Socket) -> None:
        self.domain = domain
        self.events = events
        self.copies: Socket | None = None
        """Gets the events of closed connections."""
        self.is_stopped = False
        """Whether the socket was closed."""
        self.unchecked: dict[int, Endpoint] = {}
        """The descriptors of new connections, with the address at which each was accepted."""
        self.refused: set[int] = set()
        """The descriptors that were shut down, and that ZeroMQ has not dropped yet."""
        self.unchecked_requests: list[_Request] = []
        self.checked_requests: list[_Request] = []
        """Requests whose connections are either admitted or refused."""
        self.clients: dict[int, tuple[_Ends, set[bytes]]] = {}
        """The connections of clients, each with the keys that it may have."""
        self._in_handshake: set[int] = set()
        """The connections whose handshake is not known to be over."""

    def note_client(self, ip: str, key: bytes) -> None:
        """Note a client's key for each connection that can have caused its request."""
        self._in_handshake = {each for each in self._in_handshake if not _has_sent_ready(each)}
        for descriptor in self._in_handshake:
            if (ends := _ends_of(descriptor)) is not None and ends.peer[0] == ip:
                self.clients.setdefault(descriptor, (ends, set()))[1].add(key)

    def read_events(self) -> None:
        for message in _waiting_messages(self.events):
            event = parse_monitor_message(message)
            descriptor = event["value"]
            if event["event"] == zmq.EVENT_ACCEPTED:
                ip, _, port = event["endpoint"].decode().removeprefix("tcp://").rpartition(":")
                self.unchecked[descriptor] = ip, int(port or 0)
                self._in_handshake.add(descriptor)
            elif event["event"] == zmq.EVENT_DISCONNECTED:
                self.unchecked.pop(descriptor, None)
                self.refused.discard(descriptor)
                self._in_handshake.discard(descriptor)
                self.clients.pop(descriptor, None)
                if self.copies is not None:
                    with contextlib.suppress(zmq.Again):  # the reader was closed
                        self.copies.send_multipart(message, zmq.DONTWAIT)
            else:
                self.is_stopped = True

    def close(self) -> None:
        self.events.close(0)
        if self.copies is not None:
            self.copies.close()


def _waiting_messages(socket: Socket) -> Iterator[list[bytes]]:
    while has_message(socket):
        yield socket.recv_multipart()


# --- ZeroMQ's descriptors: it may close them at any time, and other files may then get their numbers ---


class _Ends(NamedTuple):
    own: Endpoint
    peer: Endpoint


@contextlib.contextmanager
def _borrowed(descriptor: int) -> Iterator[_socket.socket]:
    """Wrap a descriptor without changing it, as a default time-out or gevent would."""
    borrowed = _socket.socket(_socket.AF_INET, _socket.SOCK_STREAM | _socket.SOCK_NONBLOCK, 0, descriptor)
    try:
        yield borrowed
    finally:
        borrowed.detach()


def _ends_of(descriptor: int) -> _Ends | None:
    """Return the addresses of a connection; None if the descriptor is none."""
    try:
        with _borrowed(descriptor) as connection:
            return _Ends(connection.getsockname(), connection.getpeername())
    except OSError:
        return None


def _has_sent_ready(descriptor: int) -> bool:
    """Return whether the peer of a connection has acknowledged the end of the handshake; False if unknown."""
    try:
        with _borrowed(descriptor) as connection:
            info = connection.getsockopt(_socket.IPPROTO_TCP, _socket.TCP_INFO, _BYTES_ACKED.size)
        return bool(_BYTES_ACKED.unpack(info)[0] >= _THROUGH_READY_BYTES)
    except (OSError, struct.error):
        return False


def _shut_down(descriptor: int, ends: _Ends) -> None:
    """End the connection between two addresses, if the descriptor still has it. Raises OSError."""
    if _ends_of(descriptor) != ends:  # closing the copy of another file would release its locks
        return
    copy = os.dup(descriptor)  # this one stays the same file between the check and the shutdown
    try:
        if _ends_of(copy) == ends:
            with _borrowed(copy) as connection, contextlib.suppress(OSError):
                connection.shutdown(_socket.SHUT_RDWR)
    finally:
        os.close(copy)
