"""What a scheduler replies to a connect request."""

from __future__ import annotations

from typing import NamedTuple

from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON, parse_text
from ray_sched.wire.membership import Membership


class Greeting(NamedTuple):
    kvs_address: str
    about: str
    """The group's description; empty for an original scheduler."""

    @classmethod
    def parse(cls, reply: list[bytes]) -> Greeting:
        """Raises BadMessageError."""
        address = parse_text("address of the key-value store", reply[0])
        return cls(address, parse_text("description of the group", b"".join(reply[1:])))

    @property
    def membership(self) -> Membership:
        return Membership.parse(self.about)


def greet(connection: Connection, timeout_s: float) -> Greeting:
    """Raises TimedOutError, NotRunningError, BadMessageError."""
    # An original scheduler accepts any string here, and replies with one part. Ours adds a second part to the
    # reply to this string. Only then may later requests ask for reasons: they would crash an original one.
    what = f"connect to {connection.host}"
    return Greeting.parse(
        connection.request(ports.CONNECT, [WANTS_REASON], what, timeout_s, attempts=READ_ATTEMPTS)
    )
