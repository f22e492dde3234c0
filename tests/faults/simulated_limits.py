"""Limits and locks in the simulation of faults. They are checked where functions run, not in the table."""

from __future__ import annotations

import itertools
from collections import defaultdict
from typing import Any, Final

from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.runs.requests import RunRequest
from tests.faults import simulated_table as table
from tests.faults.simulated_world import Work, World, require

LIMITS: Final = {
    "one": LimitSettings(1, 0, 0.0),
    "two": LimitSettings(2, 0, 0.0),
    "rate": LimitSettings(0, 2, 1.0),
    "both": LimitSettings(2, 3, 4.0),
}
LOCKS: Final = ("a", "a", "b")
TIMER_S: Final = 1e-6
"""A delayed call joins its lock so much later at most."""


class Limits:
    def __init__(self, world: World) -> None:
        self._world = world
        self._limit = world.rng.choice([*LIMITS])
        self._starts: list[float] = []
        self._joined = defaultdict[str, dict[str, tuple[float, int]]](dict)
        """For each lock: when its calls are due, and in which order they were accepted."""
        self._begun: set[str] = set()
        self._serials = itertools.count()

    def options(self) -> dict[str, Any]:
        """Return options for a call."""
        rng = self._world.rng
        return {
            "limit": self._limit if rng.random() < 0.7 else None,
            "lock": rng.choice(LOCKS) if rng.random() < 0.5 else None,
        }

    def on_accepted(self, id: str, now: float, *, is_retry: bool) -> None:
        options = self._world.ingress.rules.works[id].options
        if options.lock and not (options.delay_s and self._world.features.has_clock_steps):
            delay_s = options.delay_s + TIMER_S if options.delay_s and not is_retry else 0.0
            self._joined[options.lock][id] = now + delay_s, next(self._serials)

    def on_forgotten(self, id: str) -> None:
        """A call was refused after all, or lost."""
        self._begun.discard(id)
        for calls in self._joined.values():
            calls.pop(id, None)

    def on_begun(self, request: RunRequest) -> None:
        """A function begins. An executor that the Ingress has given up may still run its calls."""
        world, options = self._world, request.header.options
        runs = [run for each in world.executors.values() if each.is_up for run in each.begun]
        runs = [
            each for each in runs if (each.owner.session, each.number) not in world.ingress.rules.given_up
        ]
        if request not in runs:
            return
        if options.limit:
            concurrency, rate, window_s = LIMITS[options.limit]
            ids = {each.id for each in runs if each.header.options.limit}
            require(len(ids) <= (concurrency or len(ids)), "no more calls run than their limit allows", ids)
            world.seen["a limit is full"] += len(ids) == concurrency
            self._starts += [world.now] * request.is_first
            recent = [at for at in self._starts if at > world.now - window_s]
            if world.clocks.spread_s and world.seen["the Ingress is killed"]:  # the rows have Unix times
                recent = []
            require(len(recent) <= rate, "a rate holds in every window", request.id, recent)
            world.seen["a rate is used up"] += len(recent) == rate > 0
        if options.lock:
            ids = {each.id for each in runs if each.header.options.lock == options.lock}
            require(len(ids) == 1, "the calls of a lock run one at a time", ids)
            self._check_order(request.id, self._joined[options.lock])

    def _check_order(self, id: str, calls: dict[str, tuple[float, int]]) -> None:
        """A result that is made again for its readers is outside the order. So is a call that has not joined
        here: a refused job that has come back, or one whose time the clock may move."""
        rules = self._world.ingress.rules
        self._begun.add(id)
        for other in [] if _is_outside(rules.works[id]) or id not in calls else calls:
            if calls[other] > calls[id]:
                self._world.seen["a call waits for a lock"] += 1
                require(other not in self._begun, "a lock keeps its order", id, other)
            elif other != id and not _is_outside(rules.works[other]):
                require(other in rules.ended, "a lock keeps its order", other, id)
                if key := rules.works[other].result_key:
                    require(key in self._world.store.values, "a lock covers a result key", other, id)

    def check_free(self) -> None:
        """All calls have ended. The process of one that was stopped may not have been missed yet."""
        world, until = self._world, self._world.now + 30
        while used := table.used_limits_and_locks(world.ingress.handler.owner):
            require(world.now < until, "no slot and no lock is lost", used)
            world.run(world.now + 1)


def _is_outside(work: Work) -> bool:
    return work.was_made_again and not work.is_for_store
