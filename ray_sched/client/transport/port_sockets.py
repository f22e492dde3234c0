"""The ways in which a client's requests reach a port of the scheduler. Nothing here is thread-safe."""

from __future__ import annotations

import contextlib
import errno
import math
import time
from abc import ABC, abstractmethod
from collections import OrderedDict
from typing import Final

import zmq

from ray_sched.client.transport.link import Link
from ray_sched.errors import ConfigError, NotRunningError
from ray_sched.wire import local_channels
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import FROM_EXECUTORS, tcp
from ray_sched.wire.readiness import Readiness, Socket, has_message
from ray_sched.wire.relay_protocol import TO_PRIMARY
from ray_sched.wire.sizes import MAX_VALUE_BYTES
from ray_sched.wire.sockets import DONTWAIT, DONTWAIT_SNDMORE, receive, refuses, send_part

BATCH: Final = 256
"""Messages that are taken from one socket before the next one."""
REPLACED_S: Final = 1.0
"""A scheduler that has its TCP port for this time, but takes no local channel, will not take one."""


class PortSocket(ABC):
    """The connection to a port of the scheduler."""

    def __init__(self, readiness: Readiness) -> None:
        self.unsent: OrderedDict[int, list[bytes]] = OrderedDict()
        """Requests that `send` has not taken yet, by number."""
        self._readiness = readiness

    @abstractmethod
    def send(self, frames: list[bytes]) -> bool:
        """Send a request. Returns False if there is no connection, or its buffer is full."""

    def has_reply(self) -> bool:
        """Return whether a reply is waiting. `Readiness` can miss it: a send resets ZeroMQ's signal."""
        return False

    def check(self) -> None:  # noqa: B027  # a send hides nothing on a local channel
        """Let the next wait of `Readiness` look for replies."""

    def probe_replacement(self) -> bool:
        """Try to reconnect. Return whether the scheduler that now has the port needs TCP instead."""
        return False

    @abstractmethod
    def close(self) -> None:
        """Close the connection."""


class ZeroMqPortSocket(PortSocket):
    def __init__(self, socket: Socket, readiness: Readiness) -> None:
        super().__init__(readiness)
        self._socket = socket

    def send(self, frames: list[bytes]) -> bool:
        try:
            for frame in frames[:-1]:
                send_part(self._socket, frame, DONTWAIT_SNDMORE)
            send_part(self._socket, frames[-1], DONTWAIT)
        except zmq.Again:
            return False
        except KeyboardInterrupt:  # end the message, or the next request would become a part of it
            with contextlib.suppress(zmq.ZMQError):
                send_part(self._socket, b"", DONTWAIT)
            raise
        return True

    def has_reply(self) -> bool:
        return has_message(self._socket)

    def check(self) -> None:
        self._readiness.check(self._socket)

    def close(self) -> None:
        self._readiness.remove(self._socket)
        self._socket.close(0)


class RelayedPortSocket(ZeroMqPortSocket):
    """A port of the scheduler that is reached through the relay."""

    def __init__(self, link: Link, port: int, readiness: Readiness, *, to_primary: bool) -> None:
        super().__init__(link.socket, readiness)
        self._link = link
        self._port = (TO_PRIMARY if to_primary else b"") + b"%d" % port

    def send(self, frames: list[bytes]) -> bool:
        return self._link.has_capacity and self._link.send(self._port, frames)

    def close(self) -> None:
        """Do nothing: the socket is the link's."""


class LocalPortSocket(PortSocket):
    """The port for calls of an Ingress on this machine. The answers for `reply_to` come back on it."""

    def __init__(self, address: str, reply_to: str, readiness: Readiness) -> None:
        super().__init__(readiness)
        self._address = address
        self._reply_to = reply_to
        self._channel: local_channels.LocalChannel | None = None
        self._tcp_only_since = math.inf

    def connect(self) -> bool:
        """Open a channel, and return whether that has worked."""
        self._channel = local_channels.connect(self._address, self._reply_to, MAX_VALUE_BYTES)
        if self._channel is None:
            return False
        self._readiness.add_stream(self._channel)
        self._tcp_only_since = math.inf
        return True

    def send(self, frames: list[bytes]) -> bool:
        return self._channel.send(frames) if self._channel else self.connect() and self.send(frames)

    def take(self, channel: local_channels.LocalChannel) -> list[list[bytes]]:
        """Return the messages of one read of the present channel."""
        if not channel.read():
            self.close()
        messages = [*channel.received]
        channel.received.clear()
        return messages

    def probe_replacement(self) -> bool:
        if self._channel is not None or self.connect():
            return False
        now = time.monotonic()
        self._tcp_only_since = math.inf if refuses(self._address) else min(self._tcp_only_since, now)
        return now - self._tcp_only_since >= REPLACED_S

    def close(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            self._readiness.remove_stream(channel)
            channel.close()


def socket_for_results(context: zmq.Context[Socket], authenticator: Authenticator, ip: str) -> Socket:
    """Return a socket at a free port of this address. Raises ConfigError."""
    try:
        socket: Socket = context.socket(zmq.PULL)
        socket.linger = 0
        socket.setsockopt(zmq.MAXMSGSIZE, MAX_VALUE_BYTES)
        authenticator.protect(socket, FROM_EXECUTORS)
        socket.bind(f"tcp://{ip}:*")
    except zmq.ZMQError as error:
        if error.errno == errno.EMFILE:
            raise ConfigError(f"this process cannot open another client: {error}") from error
        raise ConfigError(f"cannot listen on {ip!r}: {error}; is it an address of this machine?") from error
    return socket


def socket_for_requests(context: zmq.Context[Socket], keys: Keys | None, ip: str, port: int) -> Socket:
    """Return a socket that connects to a port of the scheduler. Raises NotRunningError."""
    socket: Socket = context.socket(zmq.DEALER)
    socket.linger = 0
    # Without a connection, requests wait in `unsent`. ZeroMQ would send them even after their time-out.
    socket.setsockopt(zmq.IMMEDIATE, 1)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, 1000)
    try:
        if keys is not None:
            keys.connect(socket, port)
        socket.connect(tcp(ip, port))
    except zmq.ZMQError as error:
        socket.close(0)
        raise NotRunningError(f"cannot connect to {tcp(ip, port)}: {error}") from error
    return socket


def take_messages(socket: Socket, readiness: Readiness) -> list[list[bytes]]:
    """Return up to `BATCH` waiting messages. If there may be more, the next wait finds the socket."""
    messages: list[list[bytes]] = []
    try:
        while has_message(socket):
            messages.append(receive(socket))
            if len(messages) == BATCH:
                readiness.check(socket)
                break
    except KeyboardInterrupt:  # the rest of a message must not count as the next one
        while socket.getsockopt(zmq.RCVMORE):
            socket.recv()
        raise
    return messages
