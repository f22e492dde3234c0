"""Holds the values that pending calls need, and then drops the holds of clients.

`core/calls/holders.py` has the rule. A round collects the needs of all calls. If they have changed, it writes
them to this scheduler's hold key. Only then does it remove the hold keys that clients had dropped before the
round began.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

from ray_sched.config import Config
from ray_sched.core.calls.call import Header
from ray_sched.core.calls.holders import HOLDS, LEASE_S, RENEW_S
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.slices import LongWork, Work, finish, in_slices
from ray_sched.core.values.blob_names import STORED_S
from ray_sched.core.values.needs import has_needs, needs_of
from ray_sched.errors import BadMessageError
from ray_sched.ingress.request_ports import Peer
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import OK, parse

PAUSE_PER_CALL_S: Final = 20e-6
"""The time between two rounds grows with the table, so that they take a small share of the loop's time."""


class HoldWriter(Protocol):
    def write_holds(
        self, needs: dict[str, Collection[str]], ttl_s: int, dropped: Sequence[str],
        then: Callable[[bool, float], None],
    ) -> None:  # fmt: skip
        """Write hold keys, and after that remove others. Call `then` in the loop, with True on success."""


class CallHolds:
    def __init__(self, config: Config, owner: CallOwner, work: LongWork, outside: HoldWriter) -> None:
        self._owner = owner
        self._work = work
        self._outside = outside
        self._is_on = config.store_has_holders
        self._key = f"{HOLDS}schedulers/{config.address if config.join else 'primary'}"
        self._ttl_s = LEASE_S if config.join else 0
        """The primary always comes back to its store, and its journal may have calls then."""
        self._dropped: list[str] = []
        self._written: set[str] = set()
        self._renew_at = -math.inf
        self._next_at = -math.inf
        self._dag_functions: dict[str, set[str]] = {}
        """For each DAG with pending calls, the functions of all its plans since it last had no calls."""

    def on_drop(self, body: bytes, peer: Peer, now: float) -> bytes:
        keys = parse(pb.DropHolds, body).keys
        if not all(key.startswith(HOLDS) for key in keys):
            raise BadMessageError("only hold keys can be dropped")
        self.drop(keys)
        return OK.body

    def drop(self, keys: Iterable[str]) -> None:
        """Remove hold keys in the next round."""
        if self._is_on:
            self._dropped += keys

    def tick(self, now: float) -> None:
        """Begin a round if one is due."""
        if self._is_on and now >= self._next_at:
            self._next_at = math.inf
            self._work.start(self._round(now), now)

    def finish(self, now: float) -> None:
        """Begin the last round, before the Ingress stops."""
        if self._is_on:
            finish(self._round(now))

    def _round(self, now: float) -> Work[None]:
        dropped, self._dropped = self._dropped, []
        needs = yield from self._needs(now)
        is_news = needs != self._written or now >= self._renew_at
        on_written = partial(self._on_written, needs if is_news else None, dropped)
        if is_news or dropped:
            self._outside.write_holds({self._key: needs} if is_news else {}, self._ttl_s, dropped, on_written)
        else:
            on_written(True, now)

    def _on_written(self, needs: set[str] | None, dropped: list[str], has_worked: bool, now: float) -> None:
        self._next_at = now + len(self._owner.table.calls) * PAUSE_PER_CALL_S
        if not has_worked:  # the store may have any of the two states
            self._dropped += dropped
            self._renew_at = -math.inf
        elif needs is not None:
            self._written, self._renew_at = needs, now + RENEW_S

    def _needs(self, now: float) -> Work[set[str]]:
        owner, needs, headers = self._owner, self._large_values(now), set[Header]()
        for calls in in_slices([*owner.table.calls.values()]):
            new = {call.header for call in calls if has_needs(call, now)} - headers
            headers |= new
            needs.update(*map(needs_of, new))
            yield len(calls)
        return needs | self._functions_of_dags(headers)

    def _large_values(self, now: float) -> set[str]:
        """Return the store keys of deduplicated arguments, and of arguments and results that may expire.

        The other large values belong to one call, and a hold would only delay their removal.
        """
        owner, old = self._owner, now - STORED_S / 2
        keys = {blob.key for call, blob in owner.blobs.of.items() if call.came_at < old and blob.key}
        for call, given in owner.given.of.items():
            keys |= given.shared_keys | given.keys if call.came_at < old else given.shared_keys
        return keys

    def _functions_of_dags(self, headers: Iterable[Header]) -> set[str]:
        """Return the store keys of the DAGs' functions. A running call keeps its plan if that is replaced."""
        before, self._dag_functions = self._dag_functions, {}
        for name, generation in {dag for header in headers for dag in header.dags}:
            functions = self._dag_functions.setdefault(name, before.get(name, set()))
            if (plan := self._owner.plans.of(name, generation)) is not None:
                functions.update(plan.names, plan.dag.callees)
        names = set[str]().union(*self._dag_functions.values())
        return {FUNCTIONS + name for name in names if is_private(name)}
