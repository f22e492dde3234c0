from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from ray_sched.client.state import State
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps
from tests.waiting import WAIT_S
from tests.wire.fakes import Pusher


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def pusher() -> Iterator[Pusher]:
    with closing(Pusher()) as pusher:
        yield pusher


@pytest.fixture
def server(ip: str, stack: ExitStack) -> KvsServer:
    """A server of an empty store."""
    return serve(ip, stack, Store())


@pytest.fixture
def client(server: KvsServer) -> Iterator[KvsClient]:
    with KvsClient(server.ip, server.ip, timeout_s=WAIT_S) as client:
        yield client


def serve(ip: str, stack: ExitStack, store: Store) -> KvsServer:
    server = KvsServer(ip, store)
    server.start()
    stack.callback(server.stop)
    return server


def read(store: Store, key: str) -> Lattice | None:
    """Return a value with its bytes, so that it outlives the store."""
    lattice = store.get(key)
    return LWW(lattice.timestamp, lattice.value) if isinstance(lattice, LWW) else lattice


def state_of(client: KvsClient) -> State:
    return State(client, lambda: pytest.fail("nothing is pickled here"))


def write_as_version_0_2(client: KvsClient, key: Any, value: str) -> None:
    client.put_bytes(f"dict/{key!r}", dumps(value))
    client.put("dict", SetLattice(frozenset([dumps(key)])))
