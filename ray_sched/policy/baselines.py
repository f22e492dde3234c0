"""The policies `random` and `round-robin`. They ignore data, affinity and failures, and never wait."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.policy.default import Policy
from ray_sched.policy.views import CallView, Candidates, Choice, ExecutorView

MAX_FUNCTIONS: Final = 100_000


class _Baseline(Policy):
    def _usable(self, candidates: Candidates) -> Sequence[ExecutorView]:
        """Return the free executors.

        Overloaded ones are included if none is free, and for the fraction `policy.random_threshold` of calls.
        """
        if (self._takes_random_share(candidates) or not candidates.free) and candidates.overloaded:
            return [*candidates.free, *candidates.overloaded]
        return candidates.free


class RandomPolicy(_Baseline):
    """Chooses a free executor at random."""

    def place_call(self, call: CallView, candidates: Candidates) -> Choice:
        usable = self._usable(candidates)
        return self._any_of(usable) if usable else None


class RoundRobinPolicy(_Baseline):
    """Chooses the free executors in turn, separately for each function."""

    def __init__(self) -> None:
        self._positions: dict[str, int] = {}

    def place_call(self, call: CallView, candidates: Candidates) -> Choice:
        if not (usable := self._usable(candidates)):
            return None
        if len(self._positions) >= MAX_FUNCTIONS:
            self._positions.clear()
        position = self._positions.get(call.function, 0) % len(usable)
        self._positions[call.function] = position + 1
        return usable[position]
