"""Exponential backoff: the formula for everything that retries or polls, and the retry delays of calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple


class Backoff(NamedTuple):
    """Delays that begin with `first_s`, and grow by `factor` up to `longest_s`."""

    first_s: float
    longest_s: float
    factor: float = 2.0

    def delay_s(self, failures: int) -> float:
        """Return the delay after this number of failures in a row, from 1 on."""
        return min(self.first_s * self.factor ** min(failures - 1, 60), self.longest_s)

    def next_s(self, delay_s: float) -> float:
        """Return the delay that follows `delay_s`. The first delay follows 0."""
        return min(self.factor * delay_s or self.first_s, self.longest_s)


CALL_BACKOFF: Final = Backoff(0.1, 10.0)
JOB_BACKOFF: Final = Backoff(0.1, 3600.0)


def with_jitter(delay_s: float, chance: float) -> float:
    """Vary a delay by up to a half, so that retries spread out. `chance` is a random number from 0 to 1."""
    return delay_s * (0.5 + chance)


def retry_delay_s(
    failures: int, chance: float, option: Sequence[float] = (), *, is_job: bool = False
) -> float:
    """Return the delay, with jitter, after this number of failed attempts of a call.

    `option` is the call's `retry_delay_s`, and the jitter stays within it. Without it, the limit is an hour.
    """
    if not option:
        usual_s = (JOB_BACKOFF if is_job else CALL_BACKOFF).delay_s(failures)
        return min(with_jitter(usual_s, chance), JOB_BACKOFF.longest_s)
    first_s = option[0]
    longest_s = option[1] if len(option) > 1 else max(JOB_BACKOFF.longest_s, 2 * first_s)
    usual_s = Backoff(first_s, longest_s).delay_s(failures)
    least_s, most_s = max(with_jitter(usual_s, 0), first_s), min(with_jitter(usual_s, 1), longest_s)
    return least_s + (most_s - least_s) * chance
