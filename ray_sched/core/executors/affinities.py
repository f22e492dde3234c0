"""Tracks which executors are warm for each value of the call option `affinity`, and the time that saves.

The scheduler cannot see when a function drops its state. So a value keeps only as many executors as its share
of the recent calls needs. Otherwise each value would in time prefer all executors, and overflow their caches.
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.executors.executor import Address

T = TypeVar("T")

MAX_VALUES: Final = 100_000
MAX_FUNCTIONS: Final = 10_000
RECENT_CALLS: Final = 1024
HEADROOM: Final = 1.5
UNKNOWN_WARM_UP_S: Final = 0.5
TRUST_FACTOR: Final = 4.0
RECENT_RUNS: Final = 20

_Key = tuple[str, str]
"""The kind of executor, and the value."""


class _RunTimes(NamedTuple):
    """The latest run times of a function, in seconds."""

    first: deque[float]
    """The runs before the first warm one. They may be slow for any reason."""
    cold: deque[float]
    """The later runs on executors that were new to the value."""
    warm: deque[float]


class Affinities:
    def __init__(self) -> None:
        self.counts = Counter[Address]()
        """How many values each executor has."""
        self._executors = OrderedDict[_Key, tuple[Address, ...]]()
        self._recent = deque[_Key]()
        self._recent_by_value = Counter[_Key]()
        self._recent_by_kind = Counter[str]()
        self._run_times = BoundedDict[str, _RunTimes](MAX_FUNCTIONS)

    def executors_of(self, kind: str, value: str) -> tuple[Address, ...]:
        """Return the executors of a value, the newest first."""
        return self._executors.get((kind, value), ())

    def on_sent(self, kind: str, value: str, address: Address, executors: int) -> None:
        """Note that a call with this value was sent to `address`.

        `executors` is the size of the kind's pool.
        """
        key = kind, value
        self._count_call(key)
        before = self._executors.get(key, ())
        is_new = address not in before
        share = self._recent_by_value[key] / self._recent_by_kind[kind]
        after = ((address, *before) if is_new else before)[: math.ceil(HEADROOM * share * max(1, executors))]
        self._executors[key] = after
        self._executors.move_to_end(key)
        if after != before:
            self.counts.update(after)
            _subtract(self.counts, *before)
        if len(self._executors) > MAX_VALUES:
            _subtract(self.counts, *self._executors.popitem(last=False)[1])

    def _count_call(self, key: _Key) -> None:
        self._recent.append(key)
        self._recent_by_value[key] += 1
        self._recent_by_kind[key[0]] += 1
        if len(self._recent) > RECENT_CALLS:
            oldest = self._recent.popleft()
            _subtract(self._recent_by_value, oldest)
            _subtract(self._recent_by_kind, oldest[0])

    def timer_for(self, function: str, *, is_new: bool) -> Callable[[float], None]:
        """Return a callback for the run time of a call that is sent now, in seconds."""
        if (times := self._run_times.get(function)) is None:
            times = self._run_times[function] = _RunTimes(*(deque(maxlen=RECENT_RUNS) for _ in range(3)))
        if not is_new:
            return times.warm.append
        return times.cold.append if times.warm else times.first.append

    def warm_up_s(self, function: str) -> float:
        """Return how much longer a function runs on an executor that is new to its affinity value.

        Only the fastest run on the other executors counts, because they may have dropped the state.

        An estimate that is too high keeps executors idle, and so prevents the runs that would correct it. So
        it exceeds `UNKNOWN_WARM_UP_S` only by `TRUST_FACTOR` for each cold run that could be compared.
        """
        times = self._run_times.get(function)
        if times is None or not (cold := times.cold or times.first):
            return UNKNOWN_WARM_UP_S
        measured_s = max(0.0, sum(cold) / len(cold) - min(times.warm, default=0.0))
        return min(measured_s, UNKNOWN_WARM_UP_S * TRUST_FACTOR ** len(times.cold))


def _subtract(counts: Counter[T], *keys: T) -> None:
    for key in keys:
        if others := counts.pop(key) - 1:
            counts[key] = others
