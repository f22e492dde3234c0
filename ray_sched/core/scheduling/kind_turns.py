"""Lets kinds of executors take turns on nodes that are too small for all of them.

A kind is *starved* if it has calls, but no executor and no capacity for one. It then *claims* a node: busy
executors of other kinds leave that node after their calls, and no others start until it has its executor.

Each kind is charged the time in which it has executors while another one has none. Only kinds that have used
at least as much have to yield. So kinds with long calls get no more time than those with short ones.

A claim may fail: a call may not end, or other users of Ray may take the capacity. So it has a time limit.
After that, the kind makes no claim for as long, and its next one lasts twice as long.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

FIRST_CLAIM_S: Final = 60.0

Resources = Mapping[str, float]


class Tenant(NamedTuple):
    """An executor that has reserved resources on a node."""

    name: str
    kind: str
    node: str
    reserved: Resources
    is_idle: bool = False
    may_leave: bool = True


class Starved(NamedTuple):
    kind: str
    needs: Resources
    nodes: Mapping[str, Resources]
    """The total resources of the nodes that could run one of its executors."""
    lacks_place: bool = False
    """True if `executor.max_count` allows no further executor."""


class KindTurns:
    def __init__(self) -> None:
        self.claimant = ""
        """The kind that has a claim, if any."""
        self._leaving: list[str] = []
        self._claimed_at = self._charged_at = 0.0
        self._claim_s = FIRST_CLAIM_S
        self._paused_until: dict[str, float] = {}
        self._used_s: dict[str, float] = {}

    def charge(self, wanted: Collection[str], present: Collection[str], now: float) -> None:
        """Note which kinds need executors and which have some. Call this before `to_leave`."""
        elapsed_s, self._charged_at = now - self._charged_at, now
        least_s = min(self._used_s.values(), default=0.0)  # an idle kind saves up no credit
        is_contested = any(kind not in present for kind in self._used_s)
        self._used_s = {
            kind: self._used_s[kind] + elapsed_s * (is_contested and kind in present)
            if kind in self._used_s
            else least_s
            for kind in wanted
        }
        if self.claimant and (self.claimant in present or self.claimant not in wanted):
            self.claimant, self._claim_s = "", FIRST_CLAIM_S
        elif self.claimant and now >= self._claimed_at + self._claim_s:
            self._paused_until = {self.claimant: now + self._claim_s}
            self.claimant, self._claim_s = "", 2 * self._claim_s

    def to_leave(
        self, starved: Sequence[Starved], tenants: Sequence[Tenant], least: Mapping[str, int], now: float
    ) -> list[str]:
        """Return the executors that have to yield. Each kind keeps its `least` number."""
        if self.claimant:
            return [each.name for each in tenants if each.name in self._leaving]
        for each in sorted(starved, key=lambda each: self._used_s[each.kind]):
            if now < self._paused_until.get(each.kind, now):
                continue
            choices = [self._to_clear(node, each, tenants, least) for node in each.nodes]
            if any(choices) and [] not in choices:  # otherwise its executor is starting already
                self.claimant, self._claimed_at = each.kind, now
                self._leaving = min(filter(None, choices), key=len)
                return self._leaving
        return []

    def _to_clear(
        self, node: str, starved: Starved, tenants: Sequence[Tenant], least: Mapping[str, int]
    ) -> list[str] | None:
        """Return who has to leave a node for a starved kind; None if it cannot have the node."""
        here = [each for each in tenants if each.node == node]
        free = Counter(starved.nodes[node])
        for tenant in here:
            free.subtract(tenant.reserved)
        spare = Counter(each.kind for each in tenants)
        spare.subtract(least)
        leaving: list[str] = []

        def lacking() -> list[str]:
            return [name for name, amount in starved.needs.items() if free[name] < amount]

        for tenant in sorted(here, key=lambda each: not each.is_idle):
            has_had_turn = self._used_s.get(tenant.kind, math.inf) >= self._used_s[starved.kind]
            helps = any(map(tenant.reserved.get, lacking())) or (starved.lacks_place and not leaving)
            if helps and has_had_turn and tenant.may_leave and spare[tenant.kind] > 0:
                leaving.append(tenant.name)
                spare[tenant.kind] -= 1
                free.update(tenant.reserved)
        return None if lacking() or (starved.lacks_place and not leaving) else leaving
