"""Allocates loopback addresses, so that tests can bind the protocol's fixed ports at the same time.

Each process leases whole networks, `127.A.B.0/24`, and hands out each of their addresses once. A, B and the
last number have two digits. So output has the same width in each run, and no address is a prefix of another.
`127.0.0.0/16` is never allocated: use it for addresses that are only data, or at which nothing listens.
"""

from __future__ import annotations

import errno
import os
import random
import shutil
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ray_sched.blobs.shared_memory import address_path
from ray_sched.journal.runtime_folder import runtime_folder
from tests.waiting import WAIT_S, eventually

_leased: list[str] = []
_unused: list[str] = []


def new_addresses(count: int) -> list[str]:
    """Return up to 90 addresses that nothing has used before, in ascending order."""
    if len(_unused) < count:
        networks = [f"127.{a}.{b}" for a in range(20, 100) for b in range(10, 100)]
        random.Random().shuffle(networks)
        _leased.append(lease(networks))
        _unused[:] = [f"{_leased[-1]}.{last}" for last in range(10, 100)]
    return [_unused.pop(0) for _ in range(count)]


def new_address() -> str:
    return new_addresses(1)[0]


def module_addresses(module: str, count: int) -> list[str]:
    """Return the addresses for a module's constants. Call it once in a module, with `__name__`.

    Executors and subprocesses that import the module again get the same addresses, from the environment.
    Each xdist worker gets its own, so they must not appear in the id of a test.
    """
    worker = os.environ.get("PYTEST_XDIST_WORKER", "main")
    variable = f"ADDRESSES_{worker}_{module.replace('.', '_')}"
    if variable not in os.environ:
        os.environ[variable] = " ".join(new_addresses(count))
    return os.environ[variable].split()


def module_address(module: str) -> str:
    return module_addresses(module, 1)[0]


def lease(networks: Iterable[str]) -> str:
    """Reserve the first free network until this process exits, and return it.

    A network is not free if a killed run has left files: a new group would replay their journals.
    """
    for network in networks:
        with socket.socket(socket.AF_UNIX) as lock:
            if _acquire(lock, network) and not _files_of(network):
                lock.detach()
                return network
    raise RuntimeError(f"no loopback network is free; remove the files of old tests from {runtime_folder()}")


@contextmanager
def reserved(address: str) -> Iterator[None]:
    """Wait for exclusive use of a fixed address. Only for a test whose stored data contains that address."""
    with socket.socket(socket.AF_UNIX) as lock:
        eventually(lambda: _acquire(lock, address), f"another test run releases {address}", 3 * WAIT_S)
        yield


def remove_leftovers() -> None:
    """Remove the journals and the shared memory of all addresses that this process has allocated."""
    for network in _leased:
        for file in _files_of(network):
            if file.is_dir():
                shutil.rmtree(file, ignore_errors=True)
            else:
                file.unlink(missing_ok=True)


def _acquire(lock: socket.socket, name: str) -> bool:
    """Bind an abstract socket. Like a port, it excludes all users within the network namespace."""
    try:
        lock.bind(f"\0test-addresses-{name}")
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return False
        raise
    return True


def _files_of(network: str) -> list[Path]:
    files = list(runtime_folder().glob(f"{network}.*"))
    if pattern := address_path("*", f"{network}.*"):
        files += Path(pattern).parent.glob(Path(pattern).name)
    return files
