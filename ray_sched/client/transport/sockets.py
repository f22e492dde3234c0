"""The sockets of a `Connection`: chooses, opens and closes them.

Usually there is a socket for each port of the scheduler, and the scheduler sends results to an address of
this machine. If the scheduler runs on this machine, calls and their results share a local channel. With a
relay, everything uses a single socket (see `link.py`).
"""

from __future__ import annotations

import zmq

from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.transport.link import Link
from ray_sched.client.transport.port_sockets import (
    LocalPortSocket,
    PortSocket,
    RelayedPortSocket,
    ZeroMqPortSocket,
    socket_for_requests,
    socket_for_results,
)
from ray_sched.errors import NotRunningError
from ray_sched.wire.authentication import Authenticator, Users
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import FUNCTION_CALL, tcp
from ray_sched.wire.readiness import Readiness, Waker
from ray_sched.wire.sockets import bound_address, destroy_after, new_context


class Sockets:
    """All sockets of one `Connection`. Not thread-safe. The constructor raises as that of `Connection`."""

    local: LocalPortSocket
    """Set if calls take a local channel."""

    def __init__(
        self, group_address: GroupAddress, local_ip: str, keys: Keys | None, users: Users, *, to_primary: bool
    ) -> None:
        self.ports: dict[int, PortSocket] = {}
        """The sockets for requests, by the scheduler's port. Each is opened at its first request."""
        self._local_ip = local_ip
        self._keys = keys
        self.to_primary = to_primary
        self._context = new_context()
        self._authenticator = Authenticator(self._context, None if group_address.relay_port else keys, users)
        try:
            self.link = self._linked(group_address) if group_address.relay_port else None
            if self.link is None:
                self._listen()
        except BaseException as error:
            self._authenticator.close()
            destroy_after(error, self._context)
            raise
        self.waker = Waker()
        self.readiness = Readiness([self.link.socket, self.link.events] if self.link else [], self.waker)

    def _linked(self, group_address: GroupAddress) -> Link:
        try:
            return Link(self._context, *group_address, self._keys)
        except zmq.ZMQError as error:
            raise NotRunningError(f"cannot connect to {tcp(*group_address)}: {error}") from error

    def _listen(self) -> None:
        self.results = socket_for_results(self._context, self._authenticator, self._local_ip)
        self.address = bound_address(self.results, self._keys)
        """The address of `results`. Neither exists with a relay."""

    def listen_again(self, users: Users, *, is_watched: bool) -> None:
        """Replace `results` by a socket that admits only these users. `is_watched`: `readiness` has it."""
        if is_watched:
            self.readiness.remove(self.results)
        self.results.close()
        self._authenticator.close()
        self._authenticator = Authenticator(self._context, self._keys, users)
        self._listen()
        if is_watched:
            self.readiness.add(self.results)

    def connect(self, group_address: GroupAddress, port: int, *, may_be_local: bool = True) -> PortSocket:
        """Open the socket for a port of the scheduler. Raises NotRunningError."""
        if self.link is not None:
            self.ports[port] = RelayedPortSocket(self.link, port, self.readiness, to_primary=self.to_primary)
            return self.ports[port]
        if may_be_local and port == FUNCTION_CALL and self._keys is None:
            local = LocalPortSocket(tcp(group_address.host, port), self.address, self.readiness)
            if local.connect():
                self.local = self.ports[port] = local
                return local
        socket = socket_for_requests(self._context, self._keys, group_address.host, port)
        self.ports[port] = ZeroMqPortSocket(socket, self.readiness)
        self.readiness.add(socket)
        return self.ports[port]

    def send_unsent(self, group_address: GroupAddress) -> bool:
        """Send the requests that wait for a connection. Return whether some are left."""
        waiting = [port for port in self.ports.values() if port.unsent]
        if waiting and (calls := self.ports.get(FUNCTION_CALL)) is not None and calls.probe_replacement():
            self.connect(group_address, FUNCTION_CALL, may_be_local=False).unsent = calls.unsent
            waiting = [port for port in self.ports.values() if port.unsent]
        blocked: set[PortSocket] = set()
        while waiting:  # one request of each port at a time: they may share a connection
            for port in waiting:
                if port.send(next(iter(port.unsent.values()))):
                    port.unsent.popitem(last=False)
                    port.check()
                else:
                    blocked.add(port)
            waiting = [port for port in waiting if port.unsent and port not in blocked]
        return bool(blocked)

    def close(self) -> None:
        self._authenticator.close()
        if self.link is not None:
            self.link.close()
        for port in self.ports.values():
            port.close()
        self._context.destroy(0)
        self.readiness.close()
        self.waker.close()
