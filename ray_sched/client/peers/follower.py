"""Follows the scheduler of one connection: notices that it stops, is lost, or has a new address.

1. A request to the scheduler or to the store stays without a reply. That alone proves nothing.
2. A new TCP connection probes the scheduler. ZeroMQ answers it even while the scheduler is busy.
3. If the scheduler is gone, the hosts are resolved again. They and the known members are greeted in turn.
4. If that finds the same scheduler, the connection moves there: see `Connection.move`. A primary is the same
   at any address. Otherwise the scheduler is *lost*, and the router fails over (`client/calls/routing.py`).

A client also greets its scheduler again after each move and once in `GREET_PERIOD_S`. So it learns of new
members and of a new address of the store, and an idle client moves before its next call.

To *greet* a scheduler is to send it a connect request. Its reply is a `Greeting`.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from ray_sched.client.peers.capabilities import Peer
from ray_sched.client.peers.cloudburst import peer_of
from ray_sched.client.peers.greeting import Greeting, catch_up, greet
from ray_sched.client.transport.addresses import GroupAddress, hosts_in, resolve
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.port_probe import Liveness, greeting_address, liveness_of
from ray_sched.client.transport.refusals import RequestDeniedError
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.errors import AccessDeniedError, RaySchedError, StoreDownError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.message_types import LEAVE

log = logging.getLogger(__name__)

CHECK_S: Final = 0.5
"""A scheduler is probed if it has been silent between two checks, while a request has waited."""
STORE_SILENT_S: Final = 1.1
"""The same for the store. It may keep a read waiting for a second."""
PATIENCE_S: Final = 15.0
"""How long a client stays with a scheduler that restarts or is suspended. Its calls would survive that."""
GREET_S: Final = 2.0
"""The time-out of a greeting."""
CATCH_UP_S: Final = 1.0
GREET_PERIOD_S: Final = 30.0
STOPPING_PERIOD_S: Final = 1.0
"""Replaces `GREET_PERIOD_S` while the scheduler drains, so that its end is noticed."""
BALANCER_TRIES: Final = 8
"""How many more times a search tries an address that may be a load balancer."""
MAX_EARLIER: Final = 16
_LEAVE: Final = LEAVE.decode()


class Follower:
    """Moves a client's connection and its client of the store. It stops when the connection is closed.

    Args:
        hosts: The hosts as the user has given them, with commas.
        kvs: None unless this is the client's member. Only that one moves the client of the store.
        greeting: The one that the scheduler has sent over `connection`.
        beside: The follower of another connection of the same client.
    """

    def __init__(
        self,
        hosts: str,
        connection: Connection,
        kvs: KvsClient | None,
        peer: Peer,
        greeting: Greeting,
        beside: Follower | None = None,
    ) -> None:
        self._hosts: list[str] = [*dict.fromkeys([*hosts_in(hosts), *(beside._hosts if beside else ())])]
        self._earlier: BoundedDict[str, None] = beside._earlier if beside else BoundedDict(MAX_EARLIER)
        """The members in earlier greetings. One that was down at the latest greeting may be back."""
        self._connection = connection
        self._kvs = kvs
        self._peer = peer
        self.greeting = greeting
        """The latest greeting of the scheduler to which the connection leads."""
        self._on_change: Callable[[], None] | None = None
        """Is called when the scheduler stops or is lost. Without it, the connection moves to any member."""
        self.is_lost = False
        self.is_astray = False
        """True if the connection may lead to another member by now. The scheduler is then lost for good."""
        self._checked_at = self._greeted_at = time.monotonic()
        self._waiting = self._timeouts = 0
        """The connection's oldest request and its number of time-outs, at the latest check."""
        self._stalled_since = math.inf
        self._is_searching = self._was_refused = False
        self._note_members()
        connection.subscribe(self._on_message, on_moved=self._on_moved)
        connection.call_later(CHECK_S, self._check)

    @property
    def hosts(self) -> list[str]:
        """All hosts at which the group may be found."""
        return [*self._hosts, *self._members()]

    def _members(self) -> list[str]:
        membership = self.greeting.membership
        return [*filter(None, [membership.primary, *(membership.members if membership.others else ())])]

    def _note_members(self) -> None:
        self._earlier.update(dict.fromkeys(self._members()))
        if self._members() and not self.greeting.member_address and self._on_change is not None:
            self._connection.to_primary = True

    def report_to(self, on_change: Callable[[], None]) -> None:
        """Stay with this scheduler, and call a function whenever it is found to be stopping or lost."""
        self._on_change = on_change
        self._note_members()

    def succeed(self, other: Follower, group_address: GroupAddress) -> None:
        """Take over the store's client from `other`, the follower of the client's previous member.

        This follower's scheduler has just replied at `group_address`.

        Raises RaySchedError.
        """
        if group_address != self._connection.group_address:
            self._connection.move(group_address, is_same_scheduler=bool(group_address.relay_port))
        greeting = greet(self._connection, GREET_S)
        self.is_lost = self.is_astray
        self._kvs, other._kvs = other._kvs, None
        self._adopt(greeting)

    def _is_own(self, greeting: Greeting) -> bool:
        if greeting.protocol != self.greeting.protocol:  # the group was upgraded, or rolled back
            return False
        return self._on_change is None or greeting.member_address == self.greeting.member_address

    def _lose(self, *, is_astray: bool = False) -> None:
        if self._on_change is not None:
            self.is_lost = True
            self.is_astray |= is_astray
            self._on_change()

    # --- noticing silence, in the thread that receives ---

    def _on_message(self, kind: str, body: bytes) -> None:
        if kind == _LEAVE:
            self._greet_again()

    def _on_moved(self) -> None:
        if self._connection.group_address.relay_port and self.greeting.member_address:  # it is another relay
            self._lose(is_astray=True)
        self._greet_again()

    def _check(self) -> None:
        if self._connection.is_closed:
            return
        self._connection.call_later(CHECK_S, self._check)
        now = time.monotonic()
        is_silent = self._take_silence(now)  # also during a search: it begins the next period
        if self.is_astray:
            self._lose()
        elif is_silent and not self._is_searching:
            self._is_searching = True
            with contextlib.suppress(RuntimeError):  # the program ends
                threading.Thread(target=self._search, name="follower", daemon=True).start()
        elif now >= self._greeted_at + (
            STOPPING_PERIOD_S if self.greeting.is_stopping and not self.is_lost else GREET_PERIOD_S
        ):
            self._greet_again()

    def _take_silence(self, now: float) -> bool:
        """Return whether the scheduler or the store was silent since the last check, and reset that."""
        connection, waiting, timeouts = self._connection, self._waiting, self._timeouts
        has_heard = connection.heard_at >= self._checked_at
        self._waiting, self._timeouts, self._checked_at = connection.oldest_request, connection.timeouts, now
        if has_heard:
            self._stalled_since = math.inf
            self.is_lost = self.is_astray
        is_unanswered = 0 < waiting == self._waiting or timeouts != self._timeouts
        is_store_silent = self._kvs is not None and self._kvs.take_silence(STORE_SILENT_S)
        return (is_unanswered and not has_heard) or is_store_silent

    def _greet_again(self) -> None:
        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if not isinstance(reply, RaySchedError):
                with contextlib.suppress(RaySchedError):
                    self._adopt(Greeting.parse(reply))

        self._greeted_at = time.monotonic()
        with contextlib.suppress(RaySchedError):
            self._connection.send_request(ports.CONNECT, [WANTS_REASON], "greet", GREET_PERIOD_S, on_reply)

    def _adopt(self, greeting: Greeting) -> None:
        if not self._is_own(greeting):
            self._lose(is_astray=True)
            return
        peer = peer_of(greeting.about)
        self._peer.is_durable, self._peer.max_message_bytes = peer.is_durable, peer.max_message_bytes
        if peer.limits_messages:
            self._connection.set_limit(peer.max_message_bytes)
        self.greeting = greeting
        if self._kvs is not None:
            relay = self._connection if self._connection.group_address.relay_port else None
            self._kvs.move(greeting.kvs_address, relay)
        self._note_members()
        if greeting.is_stopping and self._on_change is not None:
            self._on_change()

    # --- searching, in a thread of its own ---

    def _search(self) -> None:
        try:
            group_address, began = self._connection.group_address, time.monotonic()
            liveness = liveness_of(group_address)
            if liveness is Liveness.UP:
                self._examine(group_address)
                return
            if liveness is Liveness.STALLED:
                self._stalled_since = min(self._stalled_since, began)
            if liveness is Liveness.GONE or began >= self._stalled_since + PATIENCE_S:
                self._leave(group_address, began)
        finally:
            self._is_searching = False

    def _trial(self, group_address: GroupAddress, *, to_primary: bool) -> contextlib.closing[Connection]:
        return contextlib.closing(self._connection.other(group_address, to_primary=to_primary))

    def _examine(self, group_address: GroupAddress) -> None:
        """Find out why requests get no reply, although something listens at the address."""
        to_primary = self._connection.to_primary
        with contextlib.suppress(RaySchedError), self._trial(group_address, to_primary=to_primary) as trial:
            try:
                greeting = greet(trial, GREET_S)
            except AccessDeniedError as error:
                self._was_refused = True
                self._connection.fail_requests(RequestDeniedError(*error.args))
                if self._kvs is not None:
                    self._kvs.fail_requests(RequestDeniedError(*error.args))
                return
            except TimedOutError:
                if to_primary and group_address.relay_port:
                    self._ask_member_of_relay(group_address)
                return
            if group_address.relay_port and _identity(greeting) != _identity(self.greeting):
                # A load balancer may have led only the trial to another member.
                with contextlib.suppress(TimedOutError):
                    self._adopt(greeting := greet(self._connection, GREET_S))
            if not self._is_own(greeting):  # as behind a service of Kubernetes
                self._lose(is_astray=True)
            elif self._was_refused or _identity(greeting) != _identity(self.greeting):
                self._was_refused = False  # ZeroMQ does not connect again after a refusal
                if self._fits(greeting, is_given=True):
                    self._move(self._prepared(trial, greeting), greeting)
            elif greeting.member_address and (kvs := self._kvs) is not None:
                try:
                    catch_up(self._connection, GREET_S)
                except StoreDownError:
                    kvs.fail_requests(
                        StoreDownError(f"the key-value store at {greeting.kvs_address} is not running")
                    )

    def _ask_member_of_relay(self, group_address: GroupAddress) -> None:
        """Ask the member that relays this connection whether the primary is alive. If not, mark it lost."""
        with self._trial(group_address, to_primary=False) as trial:
            if self.greeting.membership.address not in greet(trial, GREET_S).membership.members:
                self._lose()

    def _leave(self, lost: GroupAddress, since: float) -> None:
        def is_back() -> bool:
            return self._connection.heard_at > since or self._connection.is_closed

        # A joined member's calls do not survive it, so there is nothing to find at another address.
        if not (self.greeting.member_address and self._on_change):
            for trial, greeting in self._greetings(lost, to_primary=self._connection.to_primary):
                if is_back():
                    return
                if self._is_own(greeting):
                    self._move(self._prepared(trial, greeting), greeting)
                    return
        if not is_back():
            self._lose()

    def other_members(self) -> Iterator[tuple[str, GroupAddress]]:
        """Yield the `member_address` and the address of each other member that takes calls. This blocks."""
        if not self.is_lost:  # for its present list of members
            with contextlib.suppress(RaySchedError):
                self._earlier.update(dict.fromkeys(greet(self._connection, GREET_S).membership.others))
        for trial, greeting in self._greetings(None, to_primary=False):
            if (self.is_astray or not self._is_own(greeting)) and not greeting.is_stopping:
                yield greeting.member_address, self._prepared(trial, greeting)

    def _greetings(
        self, lost: GroupAddress | None, *, to_primary: bool
    ) -> Iterator[tuple[Connection, Greeting]]:
        """Yield a connection to each scheduler of the group that greets, except at the `lost` address."""
        for address, is_given in self._candidates():
            named = GroupAddress.parse(address)
            group_address = None if lost in (named, named.through_relay) else self._reachable(address)
            if group_address is None or group_address == lost:
                continue
            with (
                contextlib.suppress(RaySchedError),
                self._trial(group_address, to_primary=to_primary) as trial,
            ):
                if self._fits(greeting := greet(trial, GREET_S), is_given=is_given):
                    yield trial, greeting

    def _candidates(self) -> list[tuple[str, bool]]:
        """Return the addresses to try, and whether each is one of the given hosts.

        The order is random, so that the clients of a dead member spread over the others. Addresses that
        probably do not answer come last.
        """
        given = resolve(self._hosts)
        likely = {*given, *resolve(self._members())} - {self.greeting.membership.address}
        found = [*{*given, *likely, *resolve([*self._earlier])}]
        if self._connection.group_address.relay_port and self._members():  # each try may reach another member
            found += [
                each for each in given if GroupAddress.parse(each).host not in self._earlier
            ] * BALANCER_TRIES
        random.SystemRandom().shuffle(found)
        return [(address, address in given) for address in sorted(found, key=lambda each: each not in likely)]

    def _reachable(self, address: str) -> GroupAddress | None:
        """Probe an address. Return it in this connection's form (direct or relayed); None if that fails."""
        if not (found := greeting_address(address)):
            return None
        group_address = GroupAddress.parse(found)
        if self._connection.group_address.relay_port:
            return group_address.through_relay
        return None if group_address.relay_port else group_address

    def _fits(self, greeting: Greeting, *, is_given: bool) -> bool:
        """Return whether a scheduler belongs to the group. Another group may have a member's address now."""
        store = self.greeting.membership.store
        has_same_protocol = peer_of(greeting.about).channel_type is self._peer.channel_type
        return has_same_protocol and (is_given or bool(store and greeting.membership.store == store))

    def _prepared(self, trial: Connection, greeting: Greeting) -> GroupAddress:
        """Let a scheduler learn this client's functions and DAGs, and return the address for using it."""
        membership = greeting.membership
        if membership.primary or membership.others:
            with contextlib.suppress(RaySchedError):  # if the store is down, plain calls still work
                catch_up(trial, CATCH_UP_S)
        if (
            membership.others and not trial.group_address.relay_port
        ):  # a load balancer would part the connections
            return GroupAddress(membership.address)
        return trial.group_address

    def _move(self, group_address: GroupAddress, greeting: Greeting) -> None:
        log.info("The client of %s has failed over to %s.", self._connection.host, group_address)
        is_same = group_address != self._connection.group_address and _identity(greeting) == _identity(
            self.greeting
        )
        self._connection.move(group_address, is_same_scheduler=is_same and self._connection.to_primary)
        self._adopt(greeting)


def _identity(greeting: Greeting) -> tuple[str, str]:
    return greeting.membership.address, greeting.kvs_address
