"""A group's place among the groups that form one system. The reply to a connect request has it."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple


class Membership(NamedTuple):
    """A group's address, its primary and the live members.

    Addresses are `HOST`, or `HOST:PORT` on high ports. For a Cloudburst scheduler, all fields are empty.
    """

    address: str = ""
    """The group's own address. A client may have reached it at another one, through a load balancer."""
    primary: str = ""
    """The member that has the jobs, idempotency keys, locks, limits, schedules and apps; empty: this one."""
    members: tuple[str, ...] = ()
    """The live members, including this one."""
    store: str = ""
    """The identity of the key-value store; empty while it is not known."""
    group: str = ""
    """The name of the primary's group."""

    @classmethod
    @lru_cache(maxsize=64)  # a client asks several times for each job
    def parse(cls, about: str) -> Membership:
        """Read the words `NAME=VALUE` of a connect reply."""
        values = {name: value for name, _, value in (word.partition("=") for word in about.split())}
        members = tuple(filter(None, values.get("members", "").split(",")))
        address, primary, store, group = (
            values.get(name, "") for name in ("address", "primary", "store", "group")
        )
        return cls(address, primary, members, store, group)

    @property
    def others(self) -> list[str]:
        """The other live members."""
        return [member for member in self.members if member != self.address]

    def __str__(self) -> str:
        values = {**self._asdict(), "members": ",".join(self.members)}
        return " ".join(f"{name}={value}" for name, value in values.items() if value)
