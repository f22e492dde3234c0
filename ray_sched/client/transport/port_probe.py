"""Finds the ports of a scheduler: the classic ones, those of the layout `high`, or only that of its relay.

The same probe shows whether a scheduler that was down is back.

A port *greets* if it answers a new TCP connection with ZeroMQ's handshake.
"""

from __future__ import annotations

import enum
import selectors
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from ray_sched.client.transport.addresses import GroupAddress, hosts_in, resolve
from ray_sched.errors import AccessDeniedError, NotRunningError, TimedOutError
from ray_sched.wire.ports import CLASSIC, CONNECT, HIGH, RELAY, endpoint
from ray_sched.wire.sockets import GREETING

PROBE_S: Final = 1.0
"""Time for the greeting. It is used up only if something listens that does not greet."""
DIRECT_S: Final = 0.2
"""How much later than the relay the scheduler's own port may greet, on top of the network's delay.

This time is used up only if a firewall drops the packets to that port.
"""
PROBE_BACKOFF_S: Final = 4.0
"""The backoff after a probe that has used up its time, as when the scheduler's machine is off."""
LIVENESS_S: Final = 1.5
"""Time for a scheduler's machine to accept a connection. TCP repeats a lost first packet after a second."""

_down: dict[str, float] = {}
"""The hosts whose schedulers have not answered, and when each may be probed again."""


def find_ports(host: str) -> str:
    """Return the address to connect to.

    It is `host` for the classic ports, and `HOST:PORT` for a scheduler on high ports (see `wire/ports.py`).
    If only the relay can be reached, it is the relay's `HOST:PORT`.
    """
    if ":" in host:
        return host
    return _probe(_schedulers(host), _relays(host)) or host


def greeting_address(host: str) -> str:
    """Return what `find_ports` does, if a scheduler or a relay greets there; else ""."""
    name, _, port = host.partition(":")
    if not port:
        return _probe(_schedulers(host), _relays(host))
    return _probe({host: (name, int(port))}, {}) if port.isdecimal() else ""


class Liveness(enum.Enum):
    UP = enum.auto()
    STALLED = enum.auto()
    """The group's machine runs, but its scheduler restarts or is suspended."""
    GONE = enum.auto()


def liveness_of(group_address: GroupAddress) -> Liveness:
    """Probe the scheduler or the relay at an address."""
    try:
        probe = socket.create_connection(group_address.endpoint, LIVENESS_S)
    except ConnectionRefusedError:
        has_relay = not group_address.relay_port and greeting_address(str(group_address.through_relay))
        return Liveness.STALLED if has_relay else Liveness.GONE
    except OSError:
        return Liveness.GONE
    with probe:
        try:
            return Liveness.UP if probe.recv(len(GREETING)) == GREETING else Liveness.GONE
        except TimeoutError:
            return Liveness.STALLED
        except OSError:
            return Liveness.GONE


@contextmanager
def unless_down(host: str, others: Sequence[str] = (), title: str = "scheduler") -> Iterator[None]:
    """Return a context that fails fast, with NotRunningError, while a host is known to be down.

    A host is down from a timeout or a NotRunningError within such a context until it answers a probe.

    `host` may be a list with commas. `others` are further hosts at which its group may be found.
    `title` names the scheduler in the error.
    """
    if host in _down:
        if (began := time.monotonic()) < _down.get(host, 0.0):
            raise _still_down(host, title)
        if not any(map(greeting_address, resolve([*hosts_in(host), *others]))):
            ended = time.monotonic()
            if ended - began >= PROBE_S:
                _down[host] = ended + PROBE_BACKOFF_S
            raise _still_down(host, title)
        _down.pop(host, None)
    try:
        yield
    except AccessDeniedError:
        raise
    except (NotRunningError, TimedOutError):
        _down.setdefault(host, 0.0)
        raise


def _still_down(host: str, title: str) -> NotRunningError:
    return NotRunningError(
        f"the {title} on {host} did not respond earlier, and is still down, so nothing was sent: start it "
        "with `ray-sched up`"
    )


def listening(host: str) -> str:
    """Return the address of a host's scheduler, with the port if it is a high one; "" if there is none."""
    return _probe(_schedulers(host), {})


def _schedulers(host: str) -> dict[str, tuple[str, int]]:
    return {layout.address(host): endpoint(layout.address(host), CONNECT) for layout in (CLASSIC, HIGH)}


def _relays(host: str) -> dict[str, tuple[str, int]]:
    relays = [endpoint(layout.address(host), RELAY) for layout in (CLASSIC, HIGH)]
    return {f"{ip}:{port}": (ip, port) for ip, port in relays}


def _probe(schedulers: Mapping[str, tuple[str, int]], relays: Mapping[str, tuple[str, int]]) -> str:
    """Connect to all at once. Return the first scheduler that greets, else the first relay, else ""."""
    relay = ""
    with selectors.DefaultSelector() as waiting, ExitStack() as opened:
        began = time.monotonic()
        for address, target in {**schedulers, **relays}.items():
            probe = opened.enter_context(socket.socket())
            probe.setblocking(False)
            with suppress(OSError, OverflowError):  # there is no such host or port
                probe.connect_ex(target)
            waiting.register(probe, selectors.EVENT_READ, address)
        deadline = time.monotonic() + PROBE_S
        while waiting.get_map() and (ready := waiting.select(deadline - time.monotonic())):
            for key, _ in ready:
                waiting.unregister(key.fileobj)
                if not _receive_greeting(key.fileobj):
                    continue
                if key.data in schedulers:
                    return str(key.data)
                if not relay:
                    relay, now = key.data, time.monotonic()
                    deadline = now + DIRECT_S + (now - began)
    return relay


def _receive_greeting(probe: object) -> bool:
    assert isinstance(probe, socket.socket)
    try:
        return probe.recv(len(GREETING)) == GREETING
    except OSError:  # nobody listens
        return False
