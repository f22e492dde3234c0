"""`Contact`: a client's connections to a scheduler and its store, and that scheduler's capabilities."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.peers.follower import Follower
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.client.transport.connection import Connection
from ray_sched.errors import NotRunningError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire.authentication import ALL_USERS, Users


@dataclass(frozen=True)
class Contact:
    connection: Connection
    kvs: KvsClient
    peer: Peer
    open_ip: str = ""
    """The address of this machine, if it and the executors can connect to each other without access keys."""
    is_program: bool = False
    """Whether the calls are this program's own. On an executor or in an actor, they belong to others."""
    again: Callable[..., Contact] | None = None
    """Connects to the same group again. It takes `timeout_s`, and optionally another `host`."""
    follower: Follower | None = None
    """None on an executor or in an actor: they end with their group."""
    users: Users = ALL_USERS
    """The Unix users who may fetch large arguments from `open_ip`."""
    joined: str = ""
    """The primary, if the group has joined one."""
    follows_sender: bool = False
    """True on a shared executor: a function's calls then go to the scheduler that has sent its own call."""
    member_address: str = ""
    """See `Greeting.member_address`."""
    open_other: Callable[[Contact, str, GroupAddress | None], Contact] | None = None
    """Returns a contact with the scheduler at an address, or with the primary for "".

    It uses the `GroupAddress` if one is given. Raises NotRunningError.
    """

    def __post_init__(self) -> None:
        if self.peer.limits_messages:
            self.connection.set_limit(self.peer.max_message_bytes)

    def reopen(self, timeout_s: float) -> Contact:
        """Return another contact with the same group. Raises NotRunningError."""
        if self.again is None:
            raise NotRunningError("the client is closed: connect again")
        if self.follower is not None and self.follower.is_lost:
            return self.again(host=",".join(self.follower.hosts), timeout_s=timeout_s)
        return self.again(timeout_s=timeout_s)

    @contextlib.contextmanager
    def reopened(self, timeout_s: float) -> Iterator[tuple[Connection, KvsClient]]:
        """Open another contact with the same group, for a `with` block."""
        other = self.reopen(timeout_s)
        with contextlib.closing(other.kvs), contextlib.closing(other.connection):
            yield other.connection, other.kvs
