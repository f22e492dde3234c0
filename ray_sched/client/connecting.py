"""Connecting to a scheduler."""

from __future__ import annotations

import os
import socket
import threading
import time
from functools import partial
from typing import Final

from ray_sched import pickling
from ray_sched.client.client import Client
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.older import peer_of
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.port_probe import find_ports
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.inside_ray import group_host
from ray_sched.kvs.client import KvsClient
from ray_sched.runtime import nesting
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON, parse_text
from ray_sched.wire.curve import Keys
from ray_sched.wire.relay_protocol import REACH
from ray_sched.wire.versions import PYTHON, Versions

CONNECT_S: Final = 5.0
REACH_S: Final = 0.2
"""How long the group may take to connect to this client, on top of the network's delay."""


def connect(
    host: str | None = None,
    *,
    timeout_s: float = CONNECT_S,
    local_ip: str | None = None,
    kvs_routing_ports: int = 1,
    keys: str | os.PathLike[str] | None = None,
    prints: bool = True,
) -> Client:
    """Connect to a scheduler, and return its client.

    Results are unpickled here, which can run any code. So connect only to schedulers that you trust.

    Args:
        host: The IP address or the name of the scheduler's machine, or HOST:PORT for a [forwarded
            port](deploy.md#from-a-laptop). Default: the variable `RAY_SCHED_HOST`; in a Ray job, task or
            actor the scheduler in the same Ray cluster; else this machine. Inside a function that an
            executor runs, it is the scheduler of that executor.
        timeout_s: Seconds that a request waits while the scheduler is silent. A busy one may take longer.
        local_ip: The address of this machine to which executors and the key-value store send. Default: the
            one from which `host` is reached.
        kvs_routing_ports: 4 for an original Anna in cluster mode, else 1.
        keys: The folder with this client's keys, if the scheduler requires them (`ray-sched keys new`).
        prints: Show what functions print and log on this program's standard error.

    Raises:
        NotRunningError: No scheduler answered within `timeout_s` seconds.
        ConfigError: `local_ip` is not an address of this machine, `keys` is not a folder of keys, or the
            group has to be [upgraded](upgrading.md) first.

    Example:
        ```python
        with ray_sched.connect() as client:
            assert client.submit(pow, 2, 10).result() == 1024
        ```
    """
    own_keys = Keys.of_client(keys) if keys is not None else None
    home = nesting.home
    if home is not None and host in (None, ports.endpoint(home.host, 0)[0]) and nesting.is_importing():
        return reconnect(home.host, timeout_s)  # a module may be imported here again and again
    if home is not None and host is None:
        host, local_ip, own_keys = home.host, local_ip or home.local_ip, own_keys or home.keys
        kvs_routing_ports = home.kvs_routing_ports
    host = host or default_host()
    found = find_ports(host)
    contact = open_contact(found, local_ip or "", kvs_routing_ports, own_keys, timeout_s)
    # A relay listens before its scheduler does, and while that restarts. Now the scheduler has answered.
    if found != host and _split(found)[1] and (direct := find_ports(host)) != found:
        contact.connection.close()
        contact.kvs.close()
        contact = open_contact(direct, local_ip or "", kvs_routing_ports, own_keys, timeout_s)
    return Client(contact, timeout_s=timeout_s, shows_prints=prints, reopen=reconnect)


def default_host() -> str:
    """Return the host to which a program connects if it names none."""
    return os.environ.get("RAY_SCHED_HOST") or group_host() or "127.0.0.1"


def open_contact(
    host: str, local_ip: str, kvs_ports: int, own_keys: Keys | None, timeout_s: float
) -> Contact:
    """Connect to a scheduler and its store. For the arguments and the errors see `connect`."""
    ip, relay_port = _split(host)
    local_ip = local_ip or _local_ip(ip)
    connection = Connection(ip, local_ip, own_keys, relay_port)
    try:
        began = time.monotonic()
        kvs_address, group = _greet(connection, timeout_s)
        peer = peer_of(group or "")
        is_open = relay_port or nesting.home is not None or connection.is_near or not group
        if not is_open and not _is_reached(connection, time.monotonic() - began):
            connection.close()
            ip, relay_port = ports.endpoint(ip, ports.RELAY)
            connection = Connection(ip, local_ip, own_keys, relay_port)
            _greet(connection, timeout_s)
        kvs = KvsClient(
            kvs_address,
            local_ip,
            timeout_s=min(timeout_s, 3.0),
            routing_ports=kvs_ports,
            keys=own_keys,
            relay=connection if relay_port else None,
        )
    except TimedOutError as error:
        connection.close()
        raise NotRunningError(
            f"{str(error).rstrip('?')}. To get a group, run `ray-sched up` in a terminal, or use "
            "ray_sched.start() in place of connect()."
        ) from None
    except BaseException:
        connection.close()
        raise
    is_program = nesting.home is None
    if is_program:
        versions = Versions.parse(group or "")
        pickling.executors_python = versions.python if versions and versions.python != PYTHON else None
    return Contact(
        connection,
        kvs,
        peer,
        open_ip=local_ip if own_keys is None and not relay_port else "",
        is_program=is_program,
        again=partial(open_contact, host, local_ip, kvs_ports, own_keys),
    )


def _split(host: str) -> tuple[str, int]:
    """Return the scheduler's address (see `wire/ports.py`) and 0, or the host and the port of a relay."""
    name, _, port = host.partition(":")
    if not port.isdecimal() or int(port) in {layout.connect for layout in ports.LAYOUTS.values()}:
        return host, 0
    return name, int(port)


def _greet(connection: Connection, timeout_s: float) -> tuple[str, str | None]:
    """Return the address of the store, and the group's description (None for an original scheduler)."""
    # An original scheduler accepts any string here, and replies with one part. Ours adds a second part to the
    # reply to this string. Only then may later requests ask for reasons: they would crash an original one.
    kvs_address, *about = connection.request(
        ports.CONNECT, [WANTS_REASON], f"connect to {connection.host}", timeout_s, attempts=READ_ATTEMPTS
    )
    address = parse_text("address of the key-value store", kvs_address)
    return address, parse_text("description of the group", about[0]) if about else None


def _is_reached(connection: Connection, connected_s: float) -> bool:
    """Return whether the group can connect to this client. `connected_s` is how long connecting took."""
    reached = threading.Event()
    connection.subscribe(lambda call_id, value: reached.set())
    request = [REACH + connection.reply_to.encode()]
    try:
        connection.request(ports.RELAY, request, "find the way back", REACH_S + 2 * connected_s)
    except TimedOutError:  # a firewall may admit only the other ports
        return True
    return reached.wait(REACH_S + 2 * connected_s)


def _local_ip(host: str) -> str:
    """Return the address from which packets to `host` are sent. Raises NotRunningError."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect(ports.endpoint(host, ports.CONNECT))  # this sends nothing
            return str(probe.getsockname()[0])
    except (OSError, ValueError) as error:
        raise NotRunningError(
            f"{host!r} cannot be reached from here: {error}; give an IP address or a name, or HOST:PORT"
        ) from error


_shared: dict[str, Client] = {}
"""The clients of this executor, which its functions share, by host."""
_shared_lock = threading.Lock()


def reconnect(host: str, timeout_s: float) -> Client:
    """Unpickle a client. On an executor, return the shared client of its group."""
    home = nesting.home
    if home is None:
        return connect(host, timeout_s=timeout_s)
    with _shared_lock:
        client = _shared.get(home.host)
        if client is None:
            contact = open_contact(home.host, home.local_ip, home.kvs_routing_ports, home.keys, timeout_s)
            client = Client(contact, timeout_s=timeout_s, shows_prints=True, reopen=reconnect, is_shared=True)
            _shared[home.host] = client
        return client
