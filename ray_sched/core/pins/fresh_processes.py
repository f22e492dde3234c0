"""Finds a fresh process for the pins and calls that executors refuse.

A process that has run a `setup` refuses whatever needs another copy of that project's modules (see
`executor/code/program_modules.py`). Other executors get such work. In addition:

1. An executor that refuses, and holds no pin that would be lost, restarts.
2. If all executors of the kind refuse, a further one starts.
3. If there is no room for a further executor, one that holds pins restarts. This happens only for waiting
   calls, a new DAG, or a new version of a function, and only after its pins have served for `TURN_S`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from typing import Final

from ray_sched.core.catalog.function_settings import function_of_pin
from ray_sched.core.pins.events import SETUP, SendRestart
from ray_sched.core.pins.states import HELD, SENT, WANTED, PinTable, TrackedPin
from ray_sched.core.placement.executor import Address
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.replicas import Refusal, ReplicasWanted

TURN_S: Final = 3.0
END_S: Final = 10.0
"""How long refused work waits for a process that was asked to end. It first finishes its running calls."""
ASK_AGAIN_S: Final = 60.0
"""Time after which an executor may be asked to restart again, because the request may have been lost."""


class FreshProcesses:
    """Decides which executor restarts, and which kinds need a further executor.

    `would_be_lost` says whether a pin keeps its executor from ending. `capacity` is as for `Placement`.
    """

    def __init__(
        self,
        pins: PinTable,
        executors: ExecutorTable,
        capacity: int,
        would_be_lost: Callable[[TrackedPin], bool],
    ) -> None:
        self.further: frozenset[str] = frozenset()
        """The kinds that need one more executor than they have."""
        self.full: Collection[str] = ()
        """The kinds that have no room for a further executor."""
        self._pins = pins
        self._executors = executors
        self._capacity = capacity
        self._would_be_lost = would_be_lost
        self._asked_at: dict[Address, float] = {}
        self._accepted_at: dict[Address, float] = {}

    def on_accepted(self, address: Address, now: float) -> None:
        self._accepted_at[address] = now

    def on_gone(self, address: Address, now: float) -> bool:
        """Forget what a process has refused. Return whether it was asked to restart."""
        for pin in self._pins.of(WANTED, SENT):
            if address in pin.refused:
                pin.refused, pin.tried, pin.goes_first = pin.refused - {address}, frozenset(), True
                pin.due = now if pin.state is WANTED else pin.due
        self._accepted_at.pop(address, None)
        return self._asked_at.pop(address, None) is not None

    def ending(self, now: float) -> set[Address]:
        """Return the executors that are expected to restart soon."""
        return {address for address, at in self._asked_at.items() if now - at < END_S}

    def decide(self, wanted: ReplicasWanted, returning: Collection[Address], now: float) -> None:
        """Restart an executor, or set `further`. `returning` has the executors that Ray is restarting."""
        of_pins = [self._refusal_of(pin, wanted) for pin in self._pins.of(WANTED, SENT) if pin.refused]
        further = set()
        for refusal in (*wanted.refused, *of_pins):
            if not returning and not self.ending(now) and self._needs_further(refusal, now):
                further.add(refusal.kind)
        self.further = frozenset(further)

    def _refusal_of(self, pin: TrackedPin, wanted: ReplicasWanted) -> Refusal:
        is_urgent = pin.creation is not None or pin.request.traits.keeps_state
        is_urgent |= (pin.function, pin.request.kind) in wanted.urgent
        unable = {each.address for each in self._executors.functions.get(pin.function, ())}
        if self._capacity and pin.dag != SETUP:
            unable |= {other.address for other in self._pins.of(HELD) if other.dag != SETUP}
        return Refusal(pin.function, pin.request.kind, pin.refused, is_urgent, unable=frozenset(unable))

    def _has_other_executor(self, refusal: Refusal) -> bool:
        return not refusal.is_pinned and any(
            each.takes_runs and each.kind == refusal.kind and address not in refusal.by | refusal.unable
            for address, each in self._executors.executors.items()
        )

    def _needs_further(self, refusal: Refusal, now: float) -> bool:
        """Restart an executor if that helps. Return whether a further one is needed instead."""
        holdings = {
            address: [pin for pin in self._pins.of(address) if self._holds(pin)]
            for address in sorted(refusal.by & self._executors.executors.keys())
            if now - self._asked_at.get(address, -math.inf) >= ASK_AGAIN_S
        }
        if unused := [address for address, pins in holdings.items() if not pins]:
            self._restart(unused[0], now)
            return False
        if self._has_other_executor(refusal):
            return False
        if refusal.is_urgent and (refusal.is_pinned or refusal.kind in self.full) and holdings:
            address = min(holdings, key=lambda address: _loss(holdings[address], refusal.function))
            is_loading = any(pin.state is SENT for pin in holdings[address])
            if not is_loading and now - self._accepted_at.get(address, -math.inf) >= TURN_S:
                self._restart(address, now)
        return not refusal.is_pinned

    def _holds(self, pin: TrackedPin) -> bool:
        is_there = pin.state is HELD or (pin.state is SENT and pin.address not in pin.refused)
        return is_there and self._would_be_lost(pin)

    def _restart(self, address: Address, now: float) -> None:
        self._asked_at[address] = now
        self._pins.emit(SendRestart(address))


def _loss(pins: Iterable[TrackedPin], needed: str) -> tuple[int, int]:
    """Return what a restart would cost: two counts of the pins of other functions than the `needed` one.

    The first counts the pins whose state no `setup` brings back. The second counts all of them.
    """
    others = [pin for pin in pins if function_of_pin(pin.function) != (function_of_pin(needed) or needed)]
    return sum(pin.dag != SETUP for pin in others), len(others)
