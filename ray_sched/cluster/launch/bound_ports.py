"""The ports that a group binds, and a check that they are free before anything starts."""

from __future__ import annotations

import contextlib
import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from ray_sched.client.transport.port_probe import listening
from ray_sched.config import PAGE_PORT, Config
from ray_sched.errors import ConfigError, PortTakenError
from ray_sched.wire import ports

_LISTEN = "0A"


def group_ports(config: Config) -> dict[int, str]:
    """Return the ports that a group binds on `config.host`, each with its purpose."""
    bound = {port.number: port.purpose for port in ports.SCHEDULER} | {ports.RELAY: "relay"}
    if config.has_own_store:
        routing = range(ports.KVS_ROUTING, ports.KVS_ROUTING + ports.KVS_ROUTING_THREADS)
        bound |= dict.fromkeys(routing, "KVS routing")
        bound |= {ports.KVS_STORAGE: "KVS storage", ports.KVS_FILES: "KVS files"}
    bound = {ports.endpoint(config.address, port)[1]: purpose for port, purpose in bound.items()}
    if config.web.port not in (0, PAGE_PORT) and config.web_url_host == config.host:
        bound[config.web.port] = "web page"
    for kind in ports.EXECUTOR:
        base, threads = getattr(config.ports, kind.purpose), range(config.executors_on_host)
        bound |= {config.ports.port(base, tid): f"executor {tid}'s {kind.purpose}" for tid in threads}
    return bound


def is_own_address(host: str) -> bool:
    """Return whether a host is an address of this machine."""
    with socket.socket() as probe:
        try:
            probe.bind((host, 0))
        except OSError as error:
            return error.errno != errno.EADDRNOTAVAIL
    return True


def check_free(config: Config) -> None:
    """Raise PortTakenError if a port of the group is taken, or ConfigError if its host is not an address of
    this machine. An address on another node of a Ray cluster is not checked."""
    if not is_own_address(config.host):
        if config.ray_address:
            return
        raise ConfigError(f"host must be an address of this machine, got {config.host!r}")
    for port, purpose in group_ports(config).items():
        with socket.socket() as probe:
            # ZeroMQ sets this, too: connections that are closing do not count.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((config.host, port))
            except OSError as error:
                where = f"port {port} ({purpose}) on {config.host}"
                if error.errno != errno.EADDRINUSE:
                    raise PortTakenError(f"{where}: {error.strerror}") from None
                raise PortTakenError(
                    f"{where} is in use by {port_holder(config.host, port)}; stop it, or choose another "
                    "address with --host, or other ports with --layout"
                ) from None
    if other := listening(config.host):
        host, port = ports.endpoint(other, ports.CONNECT)
        raise PortTakenError(
            f"programs would connect to {port_holder(host, port)}, which listens on port {port} on {host}; "
            "stop it, or choose another address with --host"
        )


def port_holder(host: str, port: int) -> str:
    """Return the id and the command line of the process that listens there, as far as this user can
    see them."""
    sockets = {f"socket:[{inode}]" for inode in _listening_inodes(host, port)}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # the process may have ended, or belong to another user
            if not sockets.isdisjoint(_open_files(process)):
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                return f"process {process.name} ({command.strip()[:100]})"
    return "another user's process (a scheduler group, or a Cloudburst scheduler, executor or Anna server)"


def _open_files(process: Path) -> Iterator[str]:
    for descriptor in (process / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # it was closed meanwhile
            yield os.readlink(descriptor)


def _listening_inodes(host: str, port: int) -> Iterator[str]:
    """Yield the inodes of sockets that listen on the port, on this address or on all (/proc/net/tcp,
    proc(5))."""
    ipv4 = socket.inet_aton(host)[::-1].hex().upper()
    addresses = {ipv4, "0" * 8, f"{'0' * 16}FFFF0000{ipv4}", "0" * 32}
    for table in map(Path, ("/proc/net/tcp", "/proc/net/tcp6")):
        for line in table.read_text().splitlines()[1:] if table.exists() else ():
            fields = line.split()
            address, _, hex_port = fields[1].partition(":")
            if address in addresses and int(hex_port, 16) == port and fields[3] == _LISTEN:
                yield fields[9]
