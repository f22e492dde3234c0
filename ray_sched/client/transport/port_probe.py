"""Which ports does a scheduler have: the classic ones, or those of the layout `high`?"""

from __future__ import annotations

import selectors
import socket
import time
from contextlib import ExitStack, suppress
from typing import Final

from ray_sched.wire.ports import CLASSIC, CONNECT, HIGH, endpoint

GREETING: Final = b"\xff"
"""The first byte that ZeroMQ sends on a new connection. Web servers, for example, wait for a request."""
PROBE_S: Final = 1.0
"""Time for the greeting. It is used up only if something listens that does not greet."""


def find_ports(host: str) -> str:
    """Return `HOST:PORT`, as `wire/ports.py` describes it, if a scheduler listens on high ports there, else
    `host`."""
    return host if ":" in host else listening(host) or host


def listening(host: str) -> str:
    """Return the address of the scheduler on a host, with its port if that is a high one; "" if there is
    none."""
    with selectors.DefaultSelector() as waiting, ExitStack() as opened:
        for address in (CLASSIC.address(host), HIGH.address(host)):
            probe = opened.enter_context(socket.socket())
            probe.setblocking(False)
            with suppress(OSError):  # there is no such host
                probe.connect_ex(endpoint(address, CONNECT))
            waiting.register(probe, selectors.EVENT_READ, address)
        deadline = time.monotonic() + PROBE_S
        while waiting.get_map() and (ready := waiting.select(deadline - time.monotonic())):
            for key, _ in ready:
                waiting.unregister(key.fileobj)
                if _greets(key.fileobj):
                    return str(key.data)
    return ""


def _greets(probe: object) -> bool:
    assert isinstance(probe, socket.socket)
    try:
        return probe.recv(len(GREETING)) == GREETING
    except OSError:  # nobody listens
        return False
