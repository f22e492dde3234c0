"""Finds the ports of a scheduler: the classic ones, those of the layout `high`, or only that of its relay."""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from typing import Final

from ray_sched.wire.ports import CLASSIC, CONNECT, HIGH, RELAY, endpoint

GREETING: Final = b"\xff"
"""The first byte that ZeroMQ sends on a new connection. Web servers, for example, wait for a request."""
PROBE_S: Final = 1.0
"""Time for the greeting. It is used up only if something listens that does not greet."""
DIRECT_S: Final = 0.2
"""How much later than the relay the scheduler's own port may greet, besides the time that the network takes.
It is used up only if a firewall drops the packets to that port."""


def find_ports(host: str) -> str:
    """Return what to connect to: `host`, or `HOST:PORT` for a scheduler on high ports (see `wire/ports.py`),
    or for its relay if nothing else can be reached."""
    if ":" in host:
        return host
    relays = [endpoint(layout.address(host), RELAY) for layout in (CLASSIC, HIGH)]
    return _probe(_schedulers(host), {f"{ip}:{port}": (ip, port) for ip, port in relays}) or host


def listening(host: str) -> str:
    """Return the address of the scheduler on a host, with its port if that is a high one; "" if there is
    none."""
    return _probe(_schedulers(host), {})


def _schedulers(host: str) -> dict[str, tuple[str, int]]:
    return {layout.address(host): endpoint(layout.address(host), CONNECT) for layout in (CLASSIC, HIGH)}


def _probe(schedulers: Mapping[str, tuple[str, int]], relays: Mapping[str, tuple[str, int]]) -> str:
    """Connect to all at once. Return the first scheduler that greets, else the first relay, else ""."""
    relay = ""
    with selectors.DefaultSelector() as waiting, ExitStack() as opened:
        began = time.monotonic()
        for address, target in {**schedulers, **relays}.items():
            probe = opened.enter_context(socket.socket())
            probe.setblocking(False)
            with suppress(OSError):  # there is no such host
                probe.connect_ex(target)
            waiting.register(probe, selectors.EVENT_READ, address)
        deadline = time.monotonic() + PROBE_S
        while waiting.get_map() and (ready := waiting.select(deadline - time.monotonic())):
            for key, _ in ready:
                waiting.unregister(key.fileobj)
                if not _greets(key.fileobj):
                    continue
                if key.data in schedulers:
                    return str(key.data)
                if not relay:
                    relay, now = key.data, time.monotonic()
                    deadline = now + DIRECT_S + (now - began)
    return relay


def _greets(probe: object) -> bool:
    assert isinstance(probe, socket.socket)
    try:
        return probe.recv(len(GREETING)) == GREETING
    except OSError:  # nobody listens
        return False
