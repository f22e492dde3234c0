"""Steps of the clock in the simulation of faults, and the check that no job starts early."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Final

from ray_sched.core.values.idempotency_keys import REMEMBERED_S
from tests.faults.simulated_world import Work, World, require

SETTLE_S: Final = 3.0
"""In the place of the product's longer time."""
YEAR_S: Final = 365 * 86_400.0
DELAYS_S: Final = 0.5, 3.0, 6.0


class Clocks:
    """All machines have the same clock."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._followed = {0.0}
        """The errors of the clock that the Ingress may have believed."""
        self._final_s = self._read_s = self._read_since = 0.0
        self._due: dict[str, float] = {}
        """By id, on the monotonic clock."""

    @property
    def spread_s(self) -> float:
        """How much time may seem to have passed that has not."""
        return max(self._followed) - min(self._followed)

    @property
    def latest_unix_s(self) -> float:
        """The latest time that the Ingress may have believed."""
        return self._world.now + self._world.UNIX_OFFSET_S + max(self._followed)

    @property
    def may_have_expired_rows(self) -> bool:
        return self.spread_s > REMEMBERED_S / 2

    def plan_steps(self, within_s: float) -> float:
        """Return when the Ingress has followed the last step."""
        world, rng, at = self._world, self._world.rng, self._world.now
        for _ in range(rng.randint(1, 2)):
            at += rng.random() * within_s
            error_s, lasts_s = rng.choice([5.0, 600.0, YEAR_S]) * rng.choice([-1, 1]), rng.choice([2.0, 6.0])
            world.at(at, self._step, error_s, lasts_s > SETTLE_S)
            if rng.random() < 0.2:
                self._final_s = error_s
                world.at(at, self._step, error_s, True)
                break
            world.at(at := at + lasts_s, self._step, 0.0, True)
        return at + SETTLE_S + 1

    def _step(self, error_s: float, lasts: bool) -> None:
        self._world.clock_error_s = error_s
        self._world.seen["the clock steps" if lasts else "the clock steps for a moment"] += 1
        if lasts:
            self._followed.add(error_s)

    def on_read(self) -> None:
        """Two equal short steps are one long step to an Ingress that reads no time between them."""
        world = self._world
        if world.clock_error_s != self._read_s:
            self._read_s, self._read_since = world.clock_error_s, world.now
        elif world.now >= self._read_since + SETTLE_S:
            self._followed.add(self._read_s)

    def on_ingress_started(self) -> None:
        self._followed.add(self._world.clock_error_s)

    def options(self) -> dict[str, Any]:
        """Return the options of a delayed job."""
        world, delay_s = self._world, self._world.rng.choice(DELAYS_S)
        if world.rng.random() < 0.7 or self._final_s < -60:
            return {"delay_s": delay_s}
        return {"at": datetime.fromtimestamp(world.time() + delay_s, UTC)}

    def on_accepted(self, id: str, work: Work, now: float) -> None:
        options = work.options
        if options.at:
            self._due[id] = options.at.timestamp() - self._world.UNIX_OFFSET_S
        elif options.delay_s:
            self._due.setdefault(id, now + options.delay_s)

    def on_sent(self, id: str, now: float) -> None:
        if (due := self._due.get(id)) is not None:
            require(now >= due - self.spread_s - 0.001, "no job starts before its time", id, due)
