"""The relay, for clients that accept no connections: everything goes over the one they open.

A session acts for one client. It has the sockets that the client would have itself: one for each port of the
scheduler that it uses, one for results, and two for answers of the key-value store. So the scheduler, the
executors and the store treat it as any client, with the same rules for each port. `wire/relay_protocol.py`
describes the messages between client and session.

The relay never looks into messages. It has a thread of its own, in the process of the StatsReporter, which
has little to do.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from typing import Final

import zmq

from ray_sched.blobs.shared_memory import NearMark
from ray_sched.cluster.actor_process import run_or_exit
from ray_sched.config import Config
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import ports
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import CLIENTS, FROM_EXECUTORS, FROM_GROUP
from ray_sched.wire.readiness import Readiness, Socket, Waker
from ray_sched.wire.relay_protocol import (
    FROM_ROUTING,
    FROM_SCHEDULER,
    FROM_STORE,
    GOODBYE,
    HELLO,
    MAX_MESSAGE_BYTES,
    REACH,
    REACHED,
    TO_PRIMARY,
    WELCOME,
    Message,
    RelaySession,
)
from ray_sched.wire.sizes import MAX_VALUE_BYTES
from ray_sched.wire.sockets import (
    ADDRESS,
    HIGH_WATER_MARK,
    Channels,
    bind,
    bound_address,
    new_context,
    send_parts,
    take_message,
    take_request,
)

log = logging.getLogger(__name__)

BATCH: Final = 64
"""How many messages are taken from one socket before the next one is read."""
SWEEP_S: Final = 5.0
"""How often the relay finds out which clients are gone."""
GONE_S: Final = 30.0
"""A client whose connection was closed may come back within this time.

After that, the scheduler sees it as gone, and decides as in `core/calls/programs.py`.
"""
KEPT_S: Final = 12 * 3600.0
"""How long results are kept for a client that is gone: its computer may sleep."""
MAX_SOCKETS: Final = 50_000
SERVERS: Final = 64
"""The most addresses to which the relay is connected: servers of the store, and clients to reach."""
STORAGE_PORTS: Final = range(ports.KVS_STORAGE, ports.KVS_ROUTING)
ROUTING_PORTS: Final = range(ports.KVS_ROUTING, ports.KVS_ROUTING + ports.KVS_ROUTING_THREADS)


class _Client:
    """A session, and its sockets."""

    def __init__(self, session: RelaySession) -> None:
        self.session = session
        self.peer = b""
        """The latest connection. Its last messages may be read after it was closed."""
        self.gone_at: float | None = None
        """When the relay found that connection closed; None while it is open."""
        self.requests: dict[int, Socket] = {}
        """The sockets for requests, by port of the scheduler."""
        self.answers: list[Socket] = []
        self.blocked: set[Socket] = set()
        """Sockets that are not read until the client has confirmed more."""


class Relay:
    """Forwards messages between clients and the group. Raises PortTakenError, ConfigError."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._context = new_context()
        self._context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
        self._keys = Keys.of_group(config.security.curve, functions_call=config.security.functions_call)
        self._authenticator = Authenticator(self._context, self._keys, config.user_ids)
        try:
            self._server = bind(
                self._context, zmq.ROUTER, config.address, ports.RELAY, "another scheduler group",
                max_message_bytes=MAX_MESSAGE_BYTES, authenticator=self._authenticator, admits=CLIENTS,
            )  # fmt: skip
        except BaseException:
            self._authenticator.close()
            self._context.destroy(0)
            raise
        self._near = NearMark(ports.tcp(config.address, ports.RELAY), config.security.curve)
        self._near.renew()
        if "KUBERNETES_SERVICE_HOST" in os.environ:  # `kubectl port-forward` connects to localhost in the pod
            with contextlib.suppress(zmq.ZMQError):
                self._server.bind(ports.tcp(config.ports.address("127.0.0.1"), ports.RELAY))
        self._server.setsockopt(zmq.ROUTER_MANDATORY, 1)  # an error shows that a client is gone
        self._out = Channels(self._context, SERVERS, host_names=bool(config.join), keys=self._keys)
        self._clients: dict[bytes, _Client] = {}
        """The clients, by the ids of their sessions."""
        self._by_peer: dict[bytes, _Client] = {}
        self._owners: dict[Socket, tuple[_Client, bytes]] = {}
        """The client of each socket, and the origin of its messages."""
        self._servers = {ports.tcp(config.kvs_host, port) for port in (*ROUTING_PORTS, ports.KVS_STORAGE)}
        self._warnings = RateLimitedWarnings(log)
        self._stopping = False
        self._wake = Waker()
        self._readiness = Readiness([self._server], self._wake)
        self._thread = threading.Thread(target=run_or_exit, args=(self._run,), name="relay", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self, timeout_s: float) -> None:
        """Free the ports. Can be called again."""
        if self._stopping:
            return
        self._stopping = True
        self._wake.wake()
        self._thread.join(timeout_s)
        if not self._thread.is_alive():
            self._wake.close()

    def __len__(self) -> int:
        """The number of sessions."""
        return len(self._clients)

    def _run(self) -> None:
        """Run the relay's thread. If it fails, Ray restarts the actor, and the clients' sessions go on."""
        next_sweep = 0.0
        try:
            while not self._stopping:
                sockets, _ = self._readiness.wait(SWEEP_S)
                for socket in sockets:
                    if socket is self._server:
                        self._receive_from_clients()
                    elif socket in self._owners:  # else it was closed just now
                        self._receive_for_client(socket)
                if (now := time.monotonic()) >= next_sweep:
                    next_sweep = now + SWEEP_S
                    self._sweep(now)
                    self._near.renew()
        finally:
            self._near.remove()
            self._readiness.close()
            self._out.close()
            self._authenticator.close()
            self._context.destroy(0)

    # --- from clients ---

    def _receive_from_clients(self) -> None:
        for _ in range(BATCH):
            if (request := take_request(self._server)) is None:
                return
            peer, *message = request
            self._readiness.check(self._server)
            try:
                self._on_message(peer, message)
            except (RaySchedError, ValueError, zmq.ZMQError) as error:
                self._warnings.add("The relay dropped a message", error)

    def _on_message(self, peer: bytes, message: list[bytes]) -> None:
        if len(message) == 3:
            self._out.send(message[2].removeprefix(REACH).decode(), *REACHED)
            self._send_to(peer, *message[:2], b"")
            return
        client, parsed = self._by_peer.get(peer), Message.parse(message[0])
        if not parsed.number and parsed.parts[:1] == [HELLO]:
            self._welcome(peer, parsed)
        elif client is not None:  # else it was sent before HELLO, and will be sent again
            destination, *parts = client.session.take(parsed) or [b""]
            if destination == GOODBYE:
                self._end(client)
                return
            self._resume(client)
            if client.session.owes_confirmation:
                self._send(client, client.session.unnumbered())
            if destination:
                self._forward(client, destination, parts)

    def _welcome(self, peer: bytes, hello: Message) -> None:
        """Begin or continue a session. A restarted relay continues it, too, at the same addresses."""
        _, id, confirmed, addresses = hello.parts
        client = self._clients.get(id)
        if client is None:
            client = self._clients[id] = _Client(RelaySession(hello.received, int(confirmed)))
            try:
                self._bind(client, addresses.decode().split())
            except zmq.ZMQError:
                self._end(client)
                raise
        self._by_peer.pop(client.peer, None)
        self._by_peer[peer], client.peer, client.gone_at = client, peer, None
        client.session.take(hello)
        self._resume(client)
        at = " ".join(bound_address(socket, self._keys) for socket in client.answers)
        self._send(client, client.session.unnumbered(WELCOME, at.encode()))
        for message in client.session.unconfirmed():
            self._send(client, message)

    def _bind(self, client: _Client, addresses: list[str]) -> None:
        for number, (origin, admits) in enumerate(
            ((FROM_SCHEDULER, FROM_EXECUTORS), (FROM_STORE, FROM_GROUP), (FROM_ROUTING, FROM_GROUP))
        ):
            socket = self._context.socket(zmq.PULL)
            client.answers.append(socket)
            socket.linger = 0
            socket.setsockopt(zmq.MAXMSGSIZE, MAX_VALUE_BYTES)
            self._authenticator.protect(socket, admits)
            before = ADDRESS.match(addresses[number]) if addresses else None
            port = before[2] if before and before[1] == self._config.host else "*"
            socket.bind(f"tcp://{self._config.host}:{port}")
            self._watch(client, socket, origin)

    def _forward(self, client: _Client, destination: bytes, parts: list[bytes]) -> None:
        if (port := destination.removeprefix(TO_PRIMARY)).isdigit():
            host = (self._config.join if port != destination else "") or self._config.address
            socket = client.requests.get(int(port)) or self._connect(client, host, int(port))
            self._readiness.check(socket)  # sending may consume the signal of a new message
            send_parts(socket, parts)
        elif not self._is_store(destination.decode()):
            raise BadMessageError(f"{destination[:300]!r} is not a server of the key-value store")
        elif not self._out.send(destination.decode(), *parts):
            self._warnings.add(
                "The relay dropped a message", f"the send queue to {destination.decode()} is full"
            )

    def _is_store(self, address: str) -> bool:
        """Return whether an address belongs to the store. Anna and the primary may have any IP address."""
        if address in self._servers:
            return True
        if (found := ADDRESS.fullmatch(address)) is None or self._config.has_own_store:
            return False
        if self._config.kvs.host == "embedded":
            return int(found[2]) == ports.endpoint(self._config.kvs_host, ports.KVS_STORAGE)[1]
        return int(found[2]) in STORAGE_PORTS

    def _connect(self, client: _Client, host: str, port: int) -> Socket:
        if port not in ports.REQUEST_PORTS:
            raise BadMessageError(f"port {port} does not accept requests")
        socket = client.requests[port] = self._context.socket(zmq.DEALER)
        socket.linger = 0
        socket.sndhwm = socket.rcvhwm = HIGH_WATER_MARK
        if self._keys is not None:
            self._keys.connect(socket, port)
        socket.connect(ports.tcp(host, port))
        self._watch(client, socket, FROM_SCHEDULER)
        return socket

    # --- to clients ---

    def _receive_for_client(self, socket: Socket) -> None:
        client, origin = self._owners[socket]
        client.blocked.discard(socket)
        for _ in range(BATCH):
            if not client.session.has_capacity:
                client.blocked.add(socket)
                return
            if (parts := take_message(socket)) is None:
                return
            try:
                self._send(client, client.session.next([origin, *parts]))
            except BadMessageError as error:
                self._warnings.add("The relay dropped a message", error)
        self._readiness.check(socket)

    def _send(self, client: _Client, message: bytes) -> None:
        """Send a message. Without a connection, it is sent again when there is one."""
        if client.gone_at is None and not self._send_to(client.peer, message):
            client.gone_at = time.monotonic()

    def _send_to(self, peer: bytes, *parts: bytes) -> bool:
        """Send parts to a connection. Return False if it was closed."""
        self._readiness.check(self._server)
        try:
            send_parts(self._server, [peer, *parts])
        except zmq.ZMQError:
            return False
        return True

    def _resume(self, client: _Client) -> None:
        """Read a client's blocked sockets again, if the client has confirmed enough messages."""
        for socket in client.blocked if client.session.has_capacity else ():
            self._readiness.check(socket)

    # --- sessions ---

    def _sweep(self, now: float) -> None:
        for client in list(self._clients.values()):
            self._send(client, client.session.unnumbered())
            if client.gone_at is None or now < client.gone_at + GONE_S:
                continue
            if ports.CONNECT in client.requests:
                self._close(client.requests.pop(ports.CONNECT))
            if now > client.gone_at + KEPT_S:
                self._end(client)
        self._readiness.check_all()  # in case a signal was missed

    def _end(self, client: _Client) -> None:
        self._by_peer.pop(client.peer, None)
        self._clients = {id: each for id, each in self._clients.items() if each is not client}
        for socket in [*client.requests.values(), *client.answers]:
            self._close(socket)

    def _watch(self, client: _Client, socket: Socket, origin: bytes) -> None:
        self._owners[socket] = client, origin
        self._readiness.add(socket)

    def _close(self, socket: Socket) -> None:
        if self._owners.pop(socket, None) is not None:
            self._readiness.remove(socket)
        socket.close(0)
