"""Which other groups are live, and which of them form one system with this one.

A *peer* is any group that sends updates to this one. The *members* of a system are a primary and the groups
that have joined it. Each member sends updates to all members that it knows, and names the live ones. So a
group only needs the address of one member. A group is live while its updates arrive.

Cloudburst schedulers do not name themselves, and are not tracked here.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.versions import PROTOCOL, Versions

SILENT_PERIODS: Final = 3
"""A group is dead after this many gossip periods without an update."""
FORGOTTEN_S: Final = 3600.0
"""A dead group is listed, and gets updates, for this time."""
MAX_PEERS: Final = 1_000
OWN_STORE: Final = "~"
"""The name in the catalog of the group that runs the store. That group may return under another name."""


def catalog_name(config: Config) -> str:
    """Return the name under which a group owns DAGs and apps in its store."""
    return OWN_STORE if config.has_own_store else config.group_name


def is_same_store(one: internal.StoreName, other: internal.StoreName) -> bool:
    """Return whether two groups use one store. A store may have several addresses, or a new identity."""
    return one.address == other.address or one.identity == other.identity != ""


class Roster(NamedTuple):
    """What the Scheduler needs to know of the other groups."""

    live: frozenset[str] = frozenset()
    """The catalog names of the other live groups."""
    is_member: bool = False
    """True if this group has joined another one, or a live one has joined it."""
    succeeds: bool = False
    """True if this group takes over the DAGs of dead groups. The live one with the lowest address does."""
    members: tuple[str, ...] = ()
    """The addresses of the other live members."""

    def takes_over_from(self, owner: str) -> bool:
        return self.succeeds and owner not in self.live


class KnownPeer(NamedTuple):
    address: str
    name: str
    heard_at: float
    is_member: bool
    """True if it belongs to this group's system."""
    is_primary: bool
    catalog_version: int


class PeerTable:
    """The peers of one group. Times are seconds of the monotonic clock."""

    def __init__(self, config: Config, now: float) -> None:
        self.peers: dict[str, KnownPeer] = {}
        """The live and the dead peers, by address."""
        self._address = config.address
        self._name = catalog_name(config)
        self._primary = config.join
        self._timeout_s = SILENT_PERIODS * config.gossip.period_s
        self._began = now
        self._version = Versions.here().ray_sched
        self._introduced: dict[str, float] = {}
        """When other members have last named each address."""

    def on_update(self, sender: internal.Sender, now: float) -> bool:
        """Note an update of a group with the same store. Return whether this group should send its own now.

        That is so for a peer that is new or was dead, and if it names an unknown member.
        """
        address, known = sender.address, self.addresses(now)
        if address == self._address or (address not in self.peers and len(self.peers) >= MAX_PEERS):
            return False
        was_live = address in self.peers and self.is_live(self.peers[address], now)
        if self._primary:
            is_member = sender.is_joined or self._address in sender.members or address == self._primary
        else:
            is_member = sender.joins_receiver or (sender.is_joined and self._address in sender.members)
        is_primary = is_member and not sender.is_joined
        self.peers[address] = KnownPeer(
            address, sender.name, now, is_member, is_primary, sender.catalog_version
        )
        if is_member and len(self._introduced) < MAX_PEERS:
            self._introduced.update(dict.fromkeys(sender.members[:MAX_PEERS], now))
        return not was_live or self.addresses(now) != known

    def is_live(self, peer: KnownPeer, now: float) -> bool:
        return now - peer.heard_at < self._timeout_s

    def addresses(self, now: float) -> set[str]:
        """Return the groups that get updates from this one, besides those that the settings name."""
        self.peers = {key: peer for key, peer in self.peers.items() if now - peer.heard_at < FORGOTTEN_S}
        self._introduced = {key: at for key, at in self._introduced.items() if now - at < self._timeout_s}
        return {*self.peers, *self._introduced, self._primary} - {"", self._address}

    def members(self, now: float) -> list[str]:
        """Return the addresses of the other live members."""
        return sorted(peer.address for peer in self._live(now) if peer.is_member)

    def roster(self, now: float) -> Roster:
        live = self._live(now)
        has_heard_all = now - self._began >= self._timeout_s
        return Roster(
            frozenset(peer.name for peer in live),
            is_member=bool(self._primary) or any(peer.is_member for peer in live),
            succeeds=has_heard_all and all(self._address < peer.address for peer in live),
            members=tuple(self.members(now)),
        )

    def sender(self, receiver: str, store: internal.StoreName, version: int, now: float) -> internal.Sender:
        """Return what this group says about itself in an update."""
        return internal.Sender(
            address=self._address,
            name=self._name,
            store=store,
            catalog_version=version,
            is_joined=bool(self._primary),
            joins_receiver=receiver == self._primary,
            members=self.members(now),
            protocol=PROTOCOL,
            version=self._version,
        )

    def _live(self, now: float) -> list[KnownPeer]:
        return [peer for peer in self.peers.values() if self.is_live(peer, now)]
