"""Cleans up pins that no DAG needs, but that executors may still have: those that are LEAVING or LOST.

A *pin* is a function that one executor keeps loaded.

- If an executor reports such a function, a DAG that lacks it keeps it there: after a restart, say, or when an
  executor was only cut off. Otherwise the executor gets an unpin message.
- That message may be lost, so it is repeated. After `UNPINS` times another scheduler must have pinned the
  function there, too. What never was sent from here belongs to others anyway, and is left alone.
- An executor does not have the function if its status lacks it and an earlier one named it. Without the
  earlier one, the status may be older than the pin.
"""

from __future__ import annotations

from typing import Final

from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.pins.placement import Placement
from ray_sched.core.pins.states import ENDED, HELD, LEAVING, LOST, PLACED, WANTED, PinTable, TrackedPin

UNPINS: Final = 4
LATE_S: Final = 60.0
"""How late an executor may still accept a pin."""
GONE_KEPT_S: Final = 3600.0
"""How long lost pins of executors that are gone are remembered."""
LOST_KEPT: Final = 100_000


class Leftovers:
    """Reuses or unpins leftover pins. For `settle_s` after an unpin, an arriving status may predate it."""

    def __init__(
        self, pins: PinTable, executors: ExecutorTable, placement: Placement, settle_s: float
    ) -> None:
        self._pins = pins
        self._executors = executors
        self._placement = placement
        self._settle_s = settle_s

    def unpin(self, pin: TrackedPin, now: float) -> None:
        """Send the executor an unpin message, unless another DAG holds it there."""
        pin.due = now + self._settle_s
        self._pins.move(pin, LEAVING, now)
        if pin.state is LEAVING:
            self._executors.unpinned(pin.address, pin.function)

    def lose(self, pin: TrackedPin, now: float, trace: str = "") -> None:
        pin.due = now
        self._pins.move(pin, LOST, now, trace)

    def keep(self, wanted: TrackedPin, address: Address, now: float) -> bool:
        """Give a DAG a missing pin on an executor that already has the function, if there is capacity."""
        if not self._placement.may_keep(wanted, address):
            return False
        self._pins.move(wanted, HELD, now, "has it already", address)
        return True

    def on_reported(self, pin: TrackedPin, now: float) -> None:
        for wanted in self._pins.of(WANTED):
            if wanted.function == pin.function and wanted.creation is None:
                self.keep(wanted, pin.address, now)
        if any(p.function == pin.function and p.state in PLACED for p in self._pins.of(pin.address)):
            return
        if pin.unpins < UNPINS:
            self.unpin(pin, now)
        else:
            self._pins.move(pin, ENDED, now)

    def on_not_reported(self, pin: TrackedPin, now: float) -> None:
        if pin.reported:
            self._pins.move(pin, ENDED, now, "no longer has it")
        elif pin.state is not LOST:
            self.lose(pin, now)

    def on_accepted(self, address: Address, function: str, now: float) -> None:
        """An executor accepted a pin whose answer is not awaited any more."""
        pins = [pin for pin in self._pins.of(address) if pin.function == function]
        if not pins and address in self._executors.executors:
            pins = [self._pins.add_lost(address, function, now)]
        for pin in pins:
            if pin.state is LOST:
                self.on_reported(pin, now)

    def review(self, now: float) -> None:
        """Unpin what executors still have, and forget what they cannot have any more."""
        lost = self._pins.of(LOST)
        for number, pin in enumerate(lost, LOST_KEPT - len(lost)):
            executor = self._executors.executors.get(pin.address)
            if executor is not None and pin.function in executor.functions:
                self.on_reported(pin, now)
            elif number < 0 or now - pin.due >= (GONE_KEPT_S if executor is None else LATE_S):
                self._pins.move(pin, ENDED, now)
