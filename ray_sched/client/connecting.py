"""Connects clients to a scheduler, and holds the clients that a process shares."""

from __future__ import annotations

import contextlib
import os
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

from ray_sched.basics.locks import new_lock, new_reentrant_lock
from ray_sched.basics.sleeping import sleep
from ray_sched.blobs.shared_memory import keys_folder_at
from ray_sched.client.client import Client
from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.peers.cloudburst import peer_of
from ray_sched.client.peers.contact import Contact
from ray_sched.client.peers.follower import Follower
from ray_sched.client.peers.greeting import Greeting, greet
from ray_sched.client.session import open_sessions
from ray_sched.client.transport.addresses import GroupAddress, hosts_in, local_ip_for, resolve
from ray_sched.client.transport.connection import Connection, primary_is_down
from ray_sched.client.transport.port_probe import find_ports, greeting_address, unless_down
from ray_sched.client.transport.refusals import check_access
from ray_sched.code import initializers
from ray_sched.code.surroundings import EnvChoice, SentEnvironment
from ray_sched.config import Config
from ray_sched.errors import AccessDeniedError, ConfigError, NotRunningError, TimedOutError
from ray_sched.kvs.circuit_breaker import CircuitBreaker
from ray_sched.kvs.client import KvsClient
from ray_sched.ray_access.inside_ray import group_host
from ray_sched.runtime import nesting
from ray_sched.serialization import pickling
from ray_sched.wire import ports
from ray_sched.wire.curve import KEYS_VARIABLE, Keys
from ray_sched.wire.relay_protocol import REACH
from ray_sched.wire.versions import PYTHON, Versions

CONNECT_S: Final = 5.0
REACH_S: Final = 0.2
"""How long the group may take to connect to this client, on top of the network's delay."""
POLL_S: Final = 0.1
HOW_TO_START: Final = (
    "To start a group, run `ray-sched up` in a terminal, or use ray_sched.start() instead of connect()."
)


def connect(
    host: str | None = None,
    *,
    timeout_s: float = CONNECT_S,
    local_ip: str | None = None,
    kvs_routing_ports: int = 1,
    keys: str | os.PathLike[str] | None = None,
    prints: bool = True,
    env: EnvChoice | None = None,
    initializer: Callable[..., object] | None = None,
    initargs: Iterable[Any] = (),
) -> Client:
    """Connect to a running group, and return a client.

    The client unpickles results, which can execute arbitrary code. Connect only to groups that you trust.

    Args:
        host: The IP address or hostname of the head node, or HOST:PORT for a [forwarded
            port](deploy.md#remote-access-and-port-forwarding). Separate the hosts of [several
            schedulers](schedulers.md) with commas. Default: a local group of this process; the environment
            variable `RAY_SCHED_HOST`; in a Ray job, task or actor, the group in the same Ray cluster;
            otherwise localhost. Inside a remote function, the default is the executor's scheduler.
        timeout_s: The request timeout in seconds. It counts only while the scheduler is unresponsive, so a
            request to a busy scheduler may take longer.
        local_ip: This machine's address, to which executors and the key-value store send replies. Default:
            the address of the interface that reaches `host`.
        kvs_routing_ports: The number of routing ports of the store: 4 for Anna in cluster mode, otherwise 1.
        keys: The folder with this client's access keys, if the group requires them (`ray-sched keys new`).
            Default: the environment variable `RAY_SCHED_KEYS`. The group's owner needs no keys on the head
            node.
        prints: Forward the output and log records of remote functions to this program's stderr.
        env: The [environment variables](code.md#environment-variables) to pass to this client's functions: a
            list of names, whose values are read at each call, or a mapping of names to values.
        initializer: A function that runs once in each of this program's
            [processes](executors.md#processes), before its first call. Use it to configure packages.
        initargs: The arguments of `initializer`.

    Raises:
        AccessDeniedError: The group requires different access keys, or is private to other users.
        NotRunningError: No scheduler responded within `timeout_s` seconds.
        ConfigError: `local_ip` is not an address of this machine, `keys` is not a folder of access keys, or
            the group's version of ray_sched has [another protocol](upgrading.md).

    Example:
        ```python
        with ray_sched.connect() as client:
            assert client.submit(pow, 2, 10).result() == 1024
        ```
    """
    initargs = tuple(initargs)
    environment = SentEnvironment(env, initializers.pickled(initializer, initargs))
    home = nesting.home
    if home is not None and host in (None, ports.endpoint(home.host, 0)[0]) and nesting.is_importing():
        return reconnect(home.host, timeout_s)  # a module may be imported here again and again
    # A release has no secret keys, so a module that names them uses its executor's.
    has_keys = keys is not None and (home is None or any(Path(keys).glob("*.key_secret")))
    own_keys = Keys.of_client(keys) if keys is not None and has_keys else None
    names_no_host = host is None
    if home is not None and host is None:
        host, local_ip, own_keys = home.host, local_ip or home.local_ip, own_keys or home.keys
        kvs_routing_ports = home.kvs_routing_ports
    contact = open_contact(
        host or default_host(), local_ip or "", kvs_routing_ports, own_keys, timeout_s,
        follows_sender=names_no_host,
    )  # fmt: skip
    client = Client(contact, timeout_s=timeout_s, shows_prints=prints, reopen=reconnect)
    client.environment = environment
    if initializer is not None and (host or default_host()) in nesting.local_hosts:
        initializer(*initargs)  # the executors of a local group are threads of this process
    return client


def default_host() -> str:
    """Return the host to which a program connects if it names none."""
    return chosen_host() or group_host() or "127.0.0.1"


def chosen_host() -> str:
    """Return the host of this program's local group, or else `RAY_SCHED_HOST`; "" if there is neither."""
    return nesting.local_host() or os.environ.get("RAY_SCHED_HOST", "")


def open_contact(
    host: str,
    local_ip: str,
    kvs_ports: int,
    own_keys: Keys | None,
    timeout_s: float,
    *,
    follows_sender: bool = False,
) -> Contact:
    """Connect to a scheduler and its store. See `connect`, and `Contact.follows_sender`."""
    connection, greeting = open_connection(host, local_ip, own_keys, timeout_s)
    own_keys = connection.keys
    primary = greeting.membership.primary
    blocks_executor = (
        nesting.home is not None
        and greeting.kvs_address == primary
        and not connection.group_address.relay_port
    )
    try:
        peer = peer_of(greeting.about)
        kvs = KvsClient(
            greeting.kvs_address,
            connection.local_ip,
            timeout_s=min(timeout_s, 3.0),
            routing_ports=kvs_ports,
            keys=own_keys,
            users=connection.users,
            relay=connection if connection.group_address.relay_port else None,
            breaker=CircuitBreaker.of_primary(primary) if blocks_executor else None,
        )
    except BaseException:
        connection.close()
        raise
    is_program = nesting.home is None
    if is_program:
        versions = Versions.parse(greeting.about)
        pickling.executors_python = versions.python if versions and versions.python != PYTHON else None
    is_at_home = nesting.home is not None and host == nesting.home.host
    return Contact(
        connection,
        kvs,
        peer,
        open_ip=connection.local_ip if own_keys is None and not connection.group_address.relay_port else "",
        is_program=is_program,
        again=partial(
            open_contact,
            host=host,
            local_ip=local_ip,
            kvs_ports=kvs_ports,
            own_keys=own_keys,
            follows_sender=follows_sender,
        ),
        follower=None if is_at_home else Follower(host, connection, kvs, peer, greeting),
        users=connection.users,
        joined=greeting.membership.primary,
        member_address=greeting.member_address,
        follows_sender=follows_sender and nesting.home is not None and bool(nesting.home.others),
        open_other=partial(_open_other, kvs_ports, own_keys, timeout_s),
    )


def contact_of_actor(config: Config, kvs: KvsClient, peer: Peer, *, serves_files: bool = False) -> Contact:
    """Return an actor's contact with its own group. It does not wait: the Ingress may still start."""
    keys = Keys.of_group(config.security.curve)
    return Contact(
        Connection(config.address, config.host, keys, users=config.user_ids),
        kvs,
        peer,
        open_ip=config.host if serves_files and keys is None else "",
        users=config.user_ids,
        joined=config.join,
        member_address=config.address if config.join else "",
        open_other=partial(_open_other, config.kvs.routing_ports, keys, CONNECT_S),
    )


def _open_other(
    kvs_ports: int,
    own_keys: Keys | None,
    timeout_s: float,
    member: Contact,
    address: str,
    group_address: GroupAddress | None,
) -> Contact:
    """See `Contact.open_other`."""
    own = member.connection
    host = address or member.joined or str(group_address or own.group_address)
    is_relayed = bool(own.group_address.relay_port)
    group_address = group_address or (
        own.group_address if is_relayed else GroupAddress((resolve([host]) or [host])[0])
    )
    connection = own.other(group_address, host, to_primary=not address)
    try:
        greeting = greet(connection, timeout_s)
        peer = peer_of(greeting.about)
    except BaseException as error:
        connection.close()
        if isinstance(error, TimedOutError):
            raise NotRunningError(str(error) if address else primary_is_down(host)) from None
        raise
    # Another group may get a member's address, so only the primary's counts as given by the user.
    given = "" if greeting.member_address else host
    return Contact(
        connection,
        member.kvs,
        peer,
        open_ip=member.open_ip,
        users=member.users,
        is_program=member.is_program,
        again=partial(
            open_contact,
            host=str(group_address) if is_relayed else host,
            local_ip=own.local_ip,
            kvs_ports=kvs_ports,
            own_keys=own_keys,
        ),
        follower=Follower(given, connection, None, peer, greeting, beside=member.follower),
        joined=greeting.membership.primary,
        member_address=greeting.member_address,
        open_other=member.open_other,
    )


def open_connection(
    host: str, local_ip: str, own_keys: Keys | None, timeout_s: float, *, spreads: bool = True
) -> tuple[Connection, Greeting]:
    """Connect to a scheduler of `host`: a random one if `spreads`, else the first. Raises as `connect`."""
    deadline = time.monotonic() + timeout_s
    addresses = resolve(hosts_in(host))
    if len(addresses) < 2:  # its scheduler may still start
        return _open_with_keys((addresses or [host])[0], host, local_ip, own_keys, timeout_s)
    if spreads:
        random.SystemRandom().shuffle(addresses)
    failure = NotRunningError(f"no scheduler responds at any of {', '.join(addresses)}. {HOW_TO_START}")
    while True:
        for address in filter(greeting_address, addresses):
            try:
                return _open_with_keys(address, host, local_ip, own_keys, timeout_s)
            except NotRunningError as error:
                failure = error
        if time.monotonic() >= deadline or isinstance(failure, AccessDeniedError):
            raise failure
        sleep(POLL_S)


def _open_with_keys(
    address: str, name: str, local_ip: str, own_keys: Keys | None, timeout_s: float
) -> tuple[Connection, Greeting]:
    """As `_open_at`, with the default keys if there are no others."""
    keys = own_keys or default_keys(address)
    try:
        return _open_at(address, name, local_ip, keys, timeout_s)
    except AccessDeniedError:
        if keys == (own_keys or default_keys(address)):
            raise
    return _open_at(address, name, local_ip, default_keys(address), timeout_s)  # its group has just started


def _open_at(
    address: str, name: str, local_ip: str, own_keys: Keys | None, timeout_s: float
) -> tuple[Connection, Greeting]:
    """Connect to the scheduler at an address, directly or else through its relay."""
    local_ip = local_ip or local_ip_for(GroupAddress.parse(address).host)
    group_address = GroupAddress.parse(find_ports(address))
    connection = Connection(group_address.host, local_ip, own_keys, group_address.relay_port, name=name)

    def reconnect_to(other: GroupAddress) -> tuple[Greeting, float]:
        nonlocal connection
        if other != connection.group_address:
            connection.close()
            connection = connection.other(other)
        began = time.monotonic()
        return greet(connection, timeout_s), time.monotonic() - began

    try:
        greeting, took_s = reconnect_to(group_address)
        # A relay listens before its scheduler does, and while that restarts. Now the scheduler has answered.
        if group_address.relay_port and (direct := GroupAddress.parse(find_ports(address))) != group_address:
            greeting, took_s = reconnect_to(group_address := direct)
        member = greeting.membership
        if member.others and not group_address.relay_port and group_address.host != member.address:
            # A load balancer would lead each port to another member.
            is_direct = greeting_address(member.address) == member.address
            greeting, took_s = reconnect_to(
                group_address := GroupAddress(member.address) if is_direct else group_address.through_relay
            )
        is_open = (
            group_address.relay_port or nesting.home is not None or connection.is_near or not greeting.about
        )
        if not is_open and not _is_reached(connection, took_s):
            greeting, _ = reconnect_to(group_address.through_relay)
        connection.admit_only(greeting.users)
    except TimedOutError as error:
        connection.close()
        raise NotRunningError(f"{str(error).rstrip('?')}. {HOW_TO_START}") from None
    except BaseException:
        connection.close()
        raise
    return connection, greeting


def _is_reached(connection: Connection, connected_s: float) -> bool:
    """Return whether the group can connect to this client. `connected_s` is how long connecting took."""
    reached = threading.Event()
    connection.subscribe(lambda call_id, value: reached.set())
    request = [REACH + connection.reply_to.encode()]
    try:
        connection.request(ports.RELAY, request, "check the reverse connection", REACH_S + 2 * connected_s)
    except TimedOutError:  # a firewall may admit only the other ports
        return True
    return reached.wait(REACH_S + 2 * connected_s)


_shared: dict[str, Client] = {}
"""The clients of this executor, which its functions share, by host."""
_shared_lock = new_lock()


def close_shared(host: str) -> None:
    """Close the client that the functions of a local group share."""
    with _shared_lock:
        client = _shared.pop(host, None)
    if client is not None:
        client.is_shared = False
        client.close()


def reconnect(host: str, timeout_s: float) -> Client:
    """Unpickle a client. On an executor, return the shared client of its group."""
    home = nesting.thread_home()
    if home is None:
        return connect(host, timeout_s=timeout_s)
    with _shared_lock:
        client = _shared.get(home.host)
        if client is None:
            contact = open_contact(
                home.host, home.local_ip, home.kvs_routing_ports, home.keys, timeout_s, follows_sender=True
            )
            client = Client(contact, timeout_s=timeout_s, shows_prints=True, reopen=reconnect, is_shared=True)
            _shared[home.host] = client
        return client


# --- the default client: for functions with `@ray_sched.function`, and for Django ---

_clients: dict[str, Client] = {}
"""The default clients, by `chosen_host`. After a fork they reconnect by themselves."""
_lock = new_reentrant_lock()
_failure: tuple[str, float, Exception | None] = "", 0.0, None
"""The host of the last group that did not answer, the time, and the error."""


def default_client() -> Client:
    """Return the client of declared functions. Raises NotRunningError."""
    if nesting.home is not None:
        return reconnect(nesting.home.host, CONNECT_S)
    return client_for(chosen_host())


def client_for(host: str) -> Client:
    """Return the client that a program's declared functions use for a host. Raises NotRunningError."""
    client = _clients.get(host)
    if client is None or client.is_closed:
        with one_at_a_time(host):
            client = _clients.get(host)
            if client is None or client.is_closed:
                client = _clients[host] = _connect(host)
    return client


def close_default_client(host: str) -> None:
    """Close the client of declared functions for a group that stops."""
    if (client := _clients.pop(host, None)) is not None:
        client.close()


def check_default_access() -> None:
    """Raise AccessDeniedError if the group refuses `default_client`. This waits for no group to start."""
    home = nesting.home
    if home is None and (others := open_sessions(chosen_host())):
        others[-1].check_access()
        return
    for address in resolve(hosts_in(default_host() if home is None else home.host)):
        if found := greeting_address(address):
            check_access(GroupAddress.parse(found), default_keys(found))
            return


def _connect(host: str) -> Client:
    """Connect like the program's latest client for this host, if there is one: it may have access keys."""
    for other in reversed(open_sessions(host)):
        if isinstance(other, Client) and not other.is_closed:
            # The program may close its client at any time. Only a group from `start` ends with it.
            with unless_down(other._host, other._contact.follower.hosts if other._contact.follower else ()):
                return other.connect_again() if other.group is None else other
    with unless_down(host or default_host()):
        return connect(host or None)


@contextlib.contextmanager
def one_at_a_time(host: str) -> Iterator[None]:
    """Let one thread at a time connect or register. If a group is down, all threads that wait for it fail."""
    global _failure
    began = time.monotonic()
    with _lock:
        failed_host, failed_at, error = _failure
        if error is not None and failed_host == host and failed_at > began:
            raise type(error)(*error.args)
        try:
            yield
        except (NotRunningError, TimedOutError) as raised:
            _failure = host, time.monotonic(), raised
            raise


def _after_fork() -> None:
    global _lock
    _lock = new_reentrant_lock()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork)


def default_keys(address: str) -> Keys | None:
    """Return the keys for the group at `IP` or `IP:PORT`. Raises ConfigError. The first rule that fits wins:

    1. A function has its executor's keys for its own group.
    2. This user's own group on this machine needs no keys if it has none, whatever the variable says.
    3. The variable names a client's folder.
    4. The owner of a group on this machine has the group's keys.
    """
    home = nesting.home
    if home is not None and home.host.partition(":")[0] == address.partition(":")[0]:
        return home.keys
    own_folder = _folder_of_own_group(address)
    if own_folder != "" and (folder := os.environ.get(KEYS_VARIABLE)):
        try:
            return Keys.of_client(os.path.expanduser(folder))
        except ConfigError as error:
            raise ConfigError(f"{KEYS_VARIABLE}: {error}") from None
    return Keys.of_group(own_folder or "")


def _folder_of_own_group(address: str) -> str | None:
    """Return `security.curve` of the group at an address; None unless this user runs it on this machine."""
    group_address = GroupAddress.parse(address)
    if group_address.relay_port:
        return keys_folder_at(ports.tcp(*group_address))
    hosts = [address] if ":" in address else [layout.address(address) for layout in ports.LAYOUTS.values()]
    folders = (
        keys_folder_at(ports.tcp(host, port)) for host in hosts for port in (ports.FUNCTION_CALL, ports.RELAY)
    )
    return next((folder for folder in folders if folder is not None), None)
