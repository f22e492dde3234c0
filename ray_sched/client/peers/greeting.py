"""What a scheduler replies to a connect request."""

from __future__ import annotations

import os
import sys
from typing import NamedTuple

from ray_sched.client.transport import refusals
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.replies import body_in
from ray_sched.errors import ConfigError
from ray_sched.wire import ports
from ray_sched.wire.authentication import ALL_USERS, Users
from ray_sched.wire.codec import WANTS_REASON, parse_text
from ray_sched.wire.membership import Membership
from ray_sched.wire.message_types import CATCH_UP, STOPPING, USERS
from ray_sched.wire.versions import PROTOCOL, UNNUMBERED_GREETING, Versions, mismatch


class Greeting(NamedTuple):
    kvs_address: str
    about: str
    """The group's description; empty for a Cloudburst scheduler."""

    @classmethod
    def parse(cls, reply: list[bytes]) -> Greeting:
        """Parse the reply to a connect request. Raises BadMessageError."""
        address = parse_text("address of the key-value store", reply[0])
        return cls(address, parse_text("description of the group", b"".join(reply[1:])))

    @property
    def protocol(self) -> int | None:
        """The group's protocol number; None for a Cloudburst scheduler."""
        versions = Versions.parse(self.about)
        return None if versions is None else versions.protocol

    @property
    def membership(self) -> Membership:
        return Membership.parse(self.about)

    @property
    def member_address(self) -> str:
        """The address of a joined member; "" for a primary, which is the same one at any address."""
        return self.membership.address if self.membership.primary else ""

    @property
    def is_stopping(self) -> bool:
        return STOPPING in self.about.split()

    @property
    def users(self) -> Users:
        """The Unix users whom a client of a private group admits: those of the group, and its own."""
        for word in self.about.split():
            if word.startswith(USERS) and sys.platform == "linux":
                return frozenset((os.geteuid(), *map(int, word.removeprefix(USERS).split(","))))
        return ALL_USERS


def catch_up(connection: Connection, timeout_s: float) -> None:
    """Return when a member knows all changes of functions and DAGs so far. Raises RaySchedError."""
    what = "wait for the latest functions and DAGs"
    reply = connection.request(ports.LIST, [CATCH_UP, WANTS_REASON], what, timeout_s, attempts=READ_ATTEMPTS)
    body_in(reply, what)


def greet(connection: Connection, timeout_s: float) -> Greeting:
    """Send a connect request, and return the scheduler's reply.

    Raises AccessDeniedError, TimedOutError, NotRunningError, BadMessageError, and ConfigError if the group
    has another protocol.
    """
    # A Cloudburst scheduler accepts any string here, and replies with one part. Ours adds a second part to
    # the reply to this string. Only then may later requests ask for reasons: they would crash a Cloudburst
    # one.
    what = f"connect to {connection.host}"
    with refusals.watching(connection):
        reply = connection.request(ports.CONNECT, [WANTS_REASON], what, timeout_s, attempts=READ_ATTEMPTS)
        if len(reply) == 1:  # a group without a protocol number answers that request as Cloudburst does
            reply = connection.request(
                ports.CONNECT, [UNNUMBERED_GREETING], what, timeout_s, attempts=READ_ATTEMPTS
            )
    greeting = Greeting.parse(reply)
    if (versions := Versions.parse(greeting.about)) is not None and versions.protocol != PROTOCOL:
        group = f"the group on {connection.host}"
        raise ConfigError(mismatch("this process", group, versions.protocol, versions.ray_sched))
    return greeting
