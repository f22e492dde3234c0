"""Rates of the last seconds, and times of the last minute."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

RATE_S: Final = 5.0
"""Rates are averages over about this time, so that they follow the load."""
WINDOW_S: Final = 60
"""The time window for percentiles, which need more calls than rates do."""
_SHORTEST_S: Final = 0.01


class Window:
    """Counts what has ended in the last minute. `at` is a time in Unix seconds."""

    def __init__(self) -> None:
        self._counts: list[tuple[float, float, float]] = []
        self._times: list[tuple[float, float, float]] = []

    @property
    def is_empty(self) -> bool:
        return not (self._counts or self._times)

    def count(self, at: float, calls: float, errors: float) -> None:
        self._counts.append((at, calls, errors))

    def add_time(self, at: float, took_ms: float, weight: float) -> None:
        """Add a time that stands for `weight` calls."""
        self._times.append((at, took_ms, weight))

    def rates(self, now: float, since: float) -> dict[str, float]:
        """Return the rates after `since`, and the times of the last minute. Forget what is older."""
        self._counts = [each for each in self._counts if each[0] > since]
        self._times = [each for each in self._times if each[0] > now - WINDOW_S]
        span_s = max(now - since, _SHORTEST_S)
        times = sorted(each[1:] for each in self._times)
        weights = sum(weight for _, weight in times)
        return {
            "calls_per_s": round(sum(calls for _, calls, _ in self._counts) / span_s, 3),
            "errors_per_s": round(sum(errors for _, _, errors in self._counts) / span_s, 3),
            "mean_ms": round(sum(took_ms * weight / weights for took_ms, weight in times), 3),
            "p50_ms": round(percentile(times, 0.5), 3),
            "p99_ms": round(percentile(times, 0.99), 3),
        }


def percentile(times: Sequence[tuple[float, float]], share: float) -> float:
    """Return the value below which this share of the weights lies; 0 if there are none. `times` is sorted."""
    left = share * sum(weight for _, weight in times)
    for value, weight in times:
        left -= weight
        if left <= 0:
            return value
    return times[-1][0] if times else 0.0
