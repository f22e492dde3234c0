"""How a Cloudburst client gets results: from the store, or as a direct response."""

from __future__ import annotations

from typing import Any, Final

from ray_sched.basics.sleeping import sleep
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice, MultiCausal, SingleCausal
from ray_sched.kvs.objects import object_in
from ray_sched.serialization.values import loads
from ray_sched.wire.authentication import Authenticator, Users
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import FROM_EXECUTORS
from ray_sched.wire.readiness import Socket
from ray_sched.wire.sockets import bind_pull, bound_address, new_context

WAIT_S: Final = 1.0
"""How long the embedded store holds the request for a result that does not exist yet."""
POLL_S: Final = 0.001
"""The polling interval. An external Anna answers each request immediately."""


class CloudburstFuture:
    """The result of a call, at the store key `obj_id`. As an argument, it stands for that result."""

    def __init__(self, obj_id: str, kvs: KvsClient, connection: object) -> None:
        self.obj_id = obj_id
        self._kvs = kvs
        self._connection = connection
        """It closes the store's client when nothing refers to it any more."""

    def get(self) -> Any:
        """Wait for the result, and return it. That of a failed call is a pair `("ERROR: ...", bytes)`."""
        while (lattice := self._kvs.get_future(self.obj_id, WAIT_S).result()) is None:
            sleep(POLL_S)
        return stored_object(lattice)


def stored_object(lattice: Lattice) -> Any:
    """Return the object in a lattice. Sets and causal values are lists, as for Cloudburst clients."""
    if isinstance(lattice, (SingleCausal, MultiCausal)):
        return [loads(value) for value in sorted(lattice.values)]
    return object_in(lattice)


class DirectResponses:
    """The port to which results are sent. It is bound when its address is first needed."""

    def __init__(self, ip: str, keys: Keys | None, users: Users) -> None:
        self._ip = ip
        self._keys = keys
        self._context = new_context()
        self._authenticator = Authenticator(self._context, keys, users)
        self._socket: Socket | None = None

    def address(self) -> str:
        if self._socket is None:
            self._socket = bind_pull(
                self._context,
                self._ip,
                0,
                "another program",
                authenticator=self._authenticator,
                admits=FROM_EXECUTORS,
            )
        return bound_address(self._socket, self._keys)

    def receive(self, timeout_s: float) -> Any:
        """Return the next result; None if none comes in time."""
        assert self._socket is not None
        if self._socket.poll(round(timeout_s * 1000)):
            return loads(self._socket.recv())
        self.abandon()
        return None

    def abandon(self) -> None:
        """Close the port. A response does not name its call, so a late one would answer the next call."""
        if self._socket is not None:
            self._socket.close(0)
            self._socket = None

    def close(self) -> None:
        self._authenticator.close()
        self._context.destroy(0)
