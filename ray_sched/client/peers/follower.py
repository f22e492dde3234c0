"""Keeps a client connected when its group gets a new address, or when its member of the group dies.

Both cases take the same steps:

1. A request to the scheduler or to the store stays without a reply. That alone proves nothing.
2. A new TCP connection probes the scheduler. ZeroMQ answers it even while the scheduler is busy.
3. If the scheduler is gone, the hosts are resolved again. They and the known members are greeted in turn.
4. The client's connections move to the first one that answers: see `Connection.move`.

A client also greets its scheduler again after each move and once in `GREET_PERIOD_S`. So it learns of new
members and of a new address of the store, and an idle client moves before its next call.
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

from ray_sched.client.peers.greeting import Greeting, catch_up, greet
from ray_sched.client.peers.older import peer_of
from ray_sched.client.peers.peer import Peer
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.port_probe import Liveness, greeting_address, liveness_of
from ray_sched.client.transport.refusals import RequestDeniedError
from ray_sched.client.transport.routes import GroupRoute, hosts_in, resolve
from ray_sched.errors import AccessDeniedError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON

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


class Follower:
    """Moves a client's connection and its client of the store. It stops when the connection is closed.

    Args:
        hosts: The hosts as the user has given them, with commas.
        kvs: None for a connection to the primary: the client's other connection moves the store.
        greeting: The one that the scheduler has sent over `connection`.
    """

    def __init__(
        self, hosts: str, connection: Connection, kvs: KvsClient | None, peer: Peer, greeting: Greeting
    ) -> None:
        self._hosts = hosts_in(hosts)
        self._connection = connection
        self._kvs = kvs
        self._peer = peer
        self.greeting = greeting
        """The latest greeting of the scheduler to which the connection leads."""
        self.on_greeting: Callable[[], None] = lambda: None
        self._checked_at = self._greeted_at = time.monotonic()
        self._waiting = self._timeouts = 0
        """The connection's oldest request and its number of time-outs, at the latest check."""
        self._stalled_since = math.inf
        self._is_searching = self._was_refused = False
        connection.subscribe(lambda kind, body: None, on_moved=self._greet_again)
        connection.call_later(CHECK_S, self._check)

    @property
    def hosts(self) -> list[str]:
        """All hosts at which the group may be found."""
        return [*self._hosts, *self._members()]

    def _members(self) -> list[str]:
        membership = self.greeting.membership
        return [*membership.members] if membership.others else []

    # --- noticing silence, in the thread that receives ---

    def _check(self) -> None:
        self._connection.call_later(CHECK_S, self._check)
        now = time.monotonic()
        is_silent = self._take_silence(now)  # also during a search: it begins the next period
        if is_silent and not self._is_searching:
            self._is_searching = True
            with contextlib.suppress(RuntimeError):  # the program ends
                threading.Thread(target=self._search, name="follower", daemon=True).start()
        elif now >= self._greeted_at + GREET_PERIOD_S:
            self._greet_again()

    def _take_silence(self, now: float) -> bool:
        """Return whether the scheduler or the store was silent since the last check, and reset that."""
        connection, waiting, timeouts = self._connection, self._waiting, self._timeouts
        has_heard = connection.heard_at >= self._checked_at
        self._waiting, self._timeouts, self._checked_at = connection.oldest_request, connection.timeouts, now
        if has_heard:
            self._stalled_since = math.inf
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
        self._peer.update(peer_of(greeting.about))
        self.greeting = greeting
        if self._kvs is not None:
            self._kvs.move(greeting.kvs_address)
        self.on_greeting()

    # --- searching, in a thread of its own ---

    def _search(self) -> None:
        try:
            route, began = self._connection.route, time.monotonic()
            liveness = liveness_of(route)
            if liveness is Liveness.UP:
                self._follow_replacement(route)
                return
            if liveness is Liveness.STALLED:
                self._stalled_since = min(self._stalled_since, began)
            if liveness is Liveness.GONE or began >= self._stalled_since + PATIENCE_S:
                self._leave(route, began)
        finally:
            self._is_searching = False

    def _follow_replacement(self, route: GroupRoute) -> None:
        """Connect again if another scheduler has this address now, as behind a service of Kubernetes."""
        with contextlib.suppress(RaySchedError), contextlib.closing(self._connection.other(route)) as trial:
            try:
                greeting = greet(trial, GREET_S)
            except AccessDeniedError as error:
                self._was_refused = True
                self._connection.fail_requests(RequestDeniedError(*error.args))
                if self._kvs is not None:
                    self._kvs.fail_requests(RequestDeniedError(*error.args))
                return
            # ZeroMQ does not connect again after a refusal.
            if self._was_refused or _identity(greeting) != _identity(self.greeting):
                self._was_refused = False
                self._move_if_fit(trial, greeting, is_given=True)

    def _leave(self, lost: GroupRoute, since: float) -> None:
        for address, is_given in self._candidates(lost):
            route = self._route_to(address)
            if self._connection.heard_at > since or self._connection.is_closed:
                return
            if route is None or route == lost:
                continue
            with (
                contextlib.suppress(RaySchedError),
                contextlib.closing(self._connection.other(route)) as trial,
            ):
                if self._move_if_fit(trial, greet(trial, GREET_S), is_given=is_given):
                    return

    def _candidates(self, lost: GroupRoute) -> Iterator[tuple[str, bool]]:
        """Yield the addresses to try, and whether each is one of the given hosts.

        The order is random, so that the clients of a dead member spread over the others.
        """
        found = dict.fromkeys(resolve(self._members()), False) | dict.fromkeys(resolve(self._hosts), True)
        for address in random.SystemRandom().sample([*found], len(found)):
            route = GroupRoute.parse(address)
            if lost not in (route, route.through_relay):
                yield address, found[address]

    def _route_to(self, address: str) -> GroupRoute | None:
        """Return a route of the connection's kind; None if nothing greets there."""
        if not (found := greeting_address(address)):
            return None
        route = GroupRoute.parse(found)
        if self._connection.route.relay_port:
            return route.through_relay
        return None if route.relay_port else route

    def _move_if_fit(self, trial: Connection, greeting: Greeting, *, is_given: bool) -> bool:
        """Move to the scheduler that has greeted, if it belongs to the group. Raises RaySchedError."""
        membership, store = greeting.membership, self.greeting.membership.store
        if peer_of(greeting.about).channel_type is not self._peer.channel_type:
            return False
        if not is_given and not (store and membership.store == store):  # another group has the address now
            return False
        if self._connection.to_primary and membership.primary:
            return False
        if membership.primary or membership.others:
            with contextlib.suppress(RaySchedError):  # if the store is down, plain calls still work
                catch_up(trial, CATCH_UP_S)
        route = trial.route
        if membership.others and not route.relay_port:  # a load balancer would part the connections
            route = GroupRoute(membership.address)
        log.info("The client of %s has failed over to %s.", self._connection.host, route)
        self._connection.move(route)
        self._adopt(greeting)
        return True


def _identity(greeting: Greeting) -> tuple[str, str]:
    return greeting.membership.address, greeting.kvs_address
