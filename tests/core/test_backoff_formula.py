"""The delays of exponential backoff."""

from __future__ import annotations

import pytest

from ray_sched.core.backoff import Backoff


@pytest.mark.parametrize(
    ("backoff", "delays_s"), [(Backoff(1, 5), [1, 2, 4, 5, 5]), (Backoff(4, 10, 1.5), [4, 6, 9, 10, 10])]
)
def test_delays_grow_up_to_the_longest_one(backoff: Backoff, delays_s: list[float]) -> None:
    assert [*map(backoff.delay_s, [1, 2, 3, 4, 10**6])] == delays_s
    assert [*map(backoff.next_s, [0, *delays_s[:-1]])] == delays_s
