"""Finds out when the process of a Cloudburst executor ends.

Such an executor reports neither its end nor its restart. The connection on which its statuses come proves
nothing either: the executor may open a new one for each status, and a firewall may close an idle one.

So one socket keeps a connection to each executor's own port for calls, and sends nothing. If that connection
breaks, ZeroMQ connects again at once. The executor is gone only if that fails.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from enum import Enum
from typing import Final

import zmq

from ray_sched.core.executors.executor import Address
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import Layout, tcp
from ray_sched.wire.readiness import Socket, event_reader
from ray_sched.wire.sockets import MONITOR_EVENT, REFUSAL_S, take_message

RECONNECT_MS: Final = 10
"""ZeroMQ's reconnect interval. It is shorter than any restart of an executor, so no restart is missed."""
LONGEST_RECONNECT_MS: Final = 1000

PortState = Enum("PortState", "UNKNOWN OPEN BROKEN GONE")
UNKNOWN, OPEN, BROKEN, GONE = PortState

_CONNECTED, _DISCONNECTED, _FAILED = map(int, (zmq.EVENT_CONNECTED, zmq.EVENT_DISCONNECTED, zmq.EVENT_CLOSED))
_TRANSITIONS: Final = {
    (UNKNOWN, _CONNECTED): OPEN,
    (OPEN, _DISCONNECTED): BROKEN,
    (BROKEN, _CONNECTED): OPEN,
    (BROKEN, _FAILED): GONE,
    (GONE, _CONNECTED): OPEN,
}


class PortWatch:
    """The connections to the ports of Cloudburst executors. Use it only in the loop's thread."""

    def __init__(self, context: zmq.Context[Socket], layout: Layout, keys: Keys | None) -> None:
        self.states: dict[Address, PortState] = {}
        """The watched executors."""
        self._layout = layout
        self._keys = keys
        self._addresses: dict[tuple[object, str], Address] = {}
        """The watched executors, by `_key_of` their ports."""
        self._socket: Socket = context.socket(zmq.PUSH)
        self._socket.linger = 0
        self._socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_MS)
        self._socket.setsockopt(zmq.RECONNECT_IVL_MAX, LONGEST_RECONNECT_MS)
        self._socket.setsockopt(zmq.CONNECT_TIMEOUT, int(REFUSAL_S * 1000))
        monitor = f"inproc://port-watch-{id(self)}"
        self._socket.monitor(monitor, _CONNECTED | _DISCONNECTED | _FAILED)
        self.events = event_reader(context, monitor)
        """A socket that is readable when `changes` may have something."""

    def on_status(self, address: Address) -> None:
        """Watch an executor that has just reported."""
        if address not in self.states:
            self._connect(address, UNKNOWN)
        elif self.states[address] is GONE:  # the status may be a late one, so the next failure counts again
            self.states[address] = BROKEN

    def on_listed(self, address: Address) -> None:
        """Watch an executor that another scheduler lists. It may have exited long ago."""
        if address not in self.states:
            self._connect(address, BROKEN)

    def _connect(self, address: Address, state: PortState) -> None:
        endpoint = self._endpoint(address)
        self._socket.ipv6 = ":" in address[0]
        if self._keys is not None:
            self._keys.connect(self._socket, self._layout.port(self._layout.call, address[1]))
        self._socket.connect(endpoint)
        self.states[address], self._addresses[_key_of(endpoint)] = state, address

    def forget(self, address: Address) -> None:
        if self.states.pop(address, None) is not None:
            endpoint = self._endpoint(address)
            self._addresses.pop(_key_of(endpoint), None)
            self._socket.disconnect(endpoint)

    def changes(self) -> Iterator[tuple[Address, PortState]]:
        """Yield the executors whose ports have a new state."""
        while (event := take_message(self.events)) is not None:
            address = self._addresses.get(_key_of(event[1].decode()))
            if address is None:
                continue
            if state := _TRANSITIONS.get((self.states[address], MONITOR_EVENT.unpack(event[0])[0])):
                self.states[address] = state
                yield address, state

    def close(self) -> None:
        self._socket.disable_monitor()  # an event without a reader would block ZeroMQ's thread
        self._socket.close()
        self.events.close()

    def _endpoint(self, address: Address) -> str:
        return tcp(address[0], self._layout.port(self._layout.call, address[1]))


def _key_of(endpoint: str) -> tuple[object, str]:
    """Return the IP address and the port. ZeroMQ may spell an IPv6 address in another way than its owner."""
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    try:
        return ipaddress.ip_address(host.strip("[]")), port
    except ValueError:
        return host, port
