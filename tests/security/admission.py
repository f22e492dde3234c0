"""Who may connect to which port of a group that needs keys: the table of docs/security.md."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import zmq
from zmq.utils.monitor import recv_monitor_message

from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, ports
from ray_sched.wire.curve import Keys
from tests.waiting import WAIT_S

CLIENT, EXECUTOR, GROUP, UNKNOWN = "client", "executor", "group", "unknown"
"""The owners of keys."""

SIGNATURE: Final = b"\xff" + bytes(7) + b"\x01\x7f"
KEYLESS: Final = {
    # RFC 23: the greeting, then the first command of a client without security.
    "ZMTP 3.0": SIGNATURE
    + b"\x03\x00"
    + b"NULL".ljust(20, b"\0")
    + bytes(32)
    + b"\x04\x1a\x05READY\x0bSocket-Type\x00\x00\x00\x04PUSH",
    # RFC 15 and 13: protocols without security that ZeroMQ still speaks.
    "ZMTP 2.0": SIGNATURE + b"\x01\x08\x00\x00",
    "ZMTP 1.0": b"\x01\x00",
}
"""The first bytes of a client without a key. ZeroMQ's own client would give up when it is asked for a key."""


@dataclass(frozen=True)
class Port:
    owner: str
    """GROUP, EXECUTOR or CLIENT."""
    ip: str
    number: int

    def row(self) -> tuple[str, set[str]]:
        """Return the purpose of the port, and the owners of admitted keys."""
        for purpose, numbers, admitted in table(self.owner):
            if self.number in numbers:
                return purpose, admitted
        raise LookupError(f"{self} is new: add it here and to docs/security.md")

    @property
    def takes_requests(self) -> bool:
        of_group = *ports.REQUEST_PORTS, ports.RELAY, ports.KVS_FILES
        return self.number in (of_group if self.owner == GROUP else map(ports.blob_port, range(2)))


def table(owner: str) -> Iterator[tuple[str, Collection[int], set[str]]]:
    """The ports of an owner: purpose, numbers, and who is admitted."""
    if owner == GROUP:
        yield "requests", {*ports.REQUEST_PORTS, ports.RELAY, ports.CALL_QUEUE}, {CLIENT, GROUP}
        yield "statuses", {ports.STATUS}, {EXECUTOR, GROUP}
        yield "answers to pins, continuations", {ports.PIN_ACCEPT, ports.CONTINUATION}, {EXECUTOR, GROUP}
        yield "updates", {ports.SCHEDULER_UPDATE}, {GROUP}
        routing = range(ports.KVS_ROUTING, ports.KVS_ROUTING + ports.KVS_ROUTING_THREADS)
        yield "the store", {*routing, ports.KVS_STORAGE}, {CLIENT, EXECUTOR, GROUP}
        yield "large stored values", {ports.KVS_FILES}, {EXECUTOR, GROUP}
    if owner == EXECUTOR:
        layout = ports.CLASSIC
        work = (layout.pin, layout.unpin, layout.call, layout.schedule, layout.depart)
        yield "work", {base + tid for base in work for tid in range(2)}, {GROUP}
        others = {base + tid for base in (layout.trigger, layout.user_message) for tid in range(2)}
        yield "trigger, user messages", others, {EXECUTOR, GROUP}
        yield "large results", {*map(ports.blob_port, range(2))}, {EXECUTOR, GROUP}
    for purpose, base in (("values", ports.KVS_CLIENT_RESPONSE), ("addresses", ports.KVS_CLIENT_ADDRESS)):
        yield purpose, range(base, base + ports.KVS_CLIENT_OFFSETS), {GROUP}
    if owner != EXECUTOR:
        first = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
        yield "direct responses", range(first, 1 << 16), {EXECUTOR, GROUP}


def theft(port: Port) -> bytes:
    """Return a message whose effect would be seen if the port took it."""
    if port.number == ports.KVS_STORAGE:
        value = anna.LWWValue(timestamp=1, value=b"x").SerializeToString()
        pair = anna.KeyTuple(key="stolen", lattice_type=anna.LWW, payload=value)
        return anna.KeyRequest(type=anna.PUT, tuples=[pair]).SerializeToString()
    if port.number == ports.STATUS:
        return internal_pb2.ThreadStatus(ip="127.0.18.66", tid=0, running=True).SerializeToString()
    return cb.FunctionCall(name="same", response_key="stolen-call").SerializeToString()


def is_admitted(port: Port, own: Keys, port_key: bytes, message: bytes) -> bool:
    """Connect with a key, send a message if there is one, and return whether the handshake succeeded."""
    with zmq.Context() as context, context.socket(zmq.DEALER if port.takes_requests else zmq.PUSH) as peer:
        peer.linger = 0
        results = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH
        with peer.get_monitor_socket(results) as monitor:
            peer.curve_serverkey = port_key
            peer.curve_publickey, peer.curve_secretkey = own.public, own.secret
            peer.connect(ports.tcp(port.ip, port.number))
            if message:
                peer.send_multipart([b"", message] if port.takes_requests else [message])
            assert monitor.poll(WAIT_S * 1000), f"{port} neither admits nor refuses"
            result = recv_monitor_message(monitor)["event"]
            peer.disable_monitor()
    return bool(result == zmq.EVENT_HANDSHAKE_SUCCEEDED)


def closes_connection(port: Port, protocol: str, message: bytes) -> bool:
    """Return whether a port closes the connection of a client without a key that sends a message."""
    frame = bytes([1 + len(message), 0] if protocol == "ZMTP 1.0" else [0, len(message)]) + message
    with socket.create_connection((port.ip, port.number), WAIT_S) as peer:
        try:
            peer.sendall(KEYLESS[protocol] + frame)
            while peer.recv(4096):
                pass
        except ConnectionError:
            return True
        except TimeoutError:
            return False
    return True


def check(port: Port, keys: Mapping[str, Keys]) -> None:
    """Fail unless the port admits exactly those owners of keys that the table names."""
    _, admitted = port.row()
    for owner, key in keys.items():
        message = b"" if owner in admitted else theft(port)
        assert is_admitted(port, key, keys[port.owner].public, message) == (owner in admitted), (port, owner)
    for protocol in KEYLESS:
        assert closes_connection(port, protocol, theft(port)), (port, protocol)
