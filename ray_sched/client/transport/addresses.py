"""From the hosts that a user gives to the addresses of schedulers."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable
from typing import NamedTuple

from ray_sched.errors import NotRunningError
from ray_sched.wire import ports


class GroupAddress(NamedTuple):
    """Where a connection leads."""

    host: str
    """The scheduler's address (see `wire/ports.py`); with `relay_port`, the IP address of the relay."""
    relay_port: int = 0

    @classmethod
    def parse(cls, address: str) -> GroupAddress:
        """Return the address for `HOST` or `HOST:PORT`. A port that no scheduler has is that of a relay."""
        name, _, port = address.partition(":")
        if not port.isdecimal() or int(port) in {layout.connect for layout in ports.LAYOUTS.values()}:
            return cls(address)
        return cls(name, int(port))

    @property
    def through_relay(self) -> GroupAddress:
        """The address of the same group through its relay."""
        return self if self.relay_port else GroupAddress(*ports.endpoint(self.host, ports.RELAY))

    @property
    def endpoint(self) -> tuple[str, int]:
        """The host and the TCP port that take connect requests."""
        return (self.host, self.relay_port) if self.relay_port else ports.endpoint(self.host, ports.CONNECT)

    def __str__(self) -> str:
        return f"{self.host}:{self.relay_port}" if self.relay_port else self.host


def hosts_in(text: str) -> list[str]:
    """Return the hosts in a list with commas."""
    return [host for host in map(str.strip, text.split(",")) if host]


def resolve(hosts: Iterable[str]) -> list[str]:
    """Return the present addresses of hosts, in order and with their ports. Unknown names are left out."""
    found: list[str] = []
    for host in hosts:
        name, colon, port = host.partition(":")
        with contextlib.suppress(OSError, ValueError):
            answers = socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)
            found += [f"{answer[4][0]}{colon}{port}" for answer in answers]
    return [*dict.fromkeys(found)]


def local_ip_for(host: str) -> str:
    """Return the address from which packets to `host` are sent. Raises NotRunningError."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(ports.endpoint(host, ports.CONNECT))  # this sends nothing
            return str(probe.getsockname()[0])
    except (OSError, ValueError) as error:
        raise NotRunningError(
            f"{host!r} cannot be reached from here: {error}; pass an IP address, a host name, or HOST:PORT"
        ) from error
