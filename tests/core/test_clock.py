from __future__ import annotations

import pytest

from ray_sched.core.clock import SETTLE_S, SteadyClock


def test_a_small_change_counts_at_once() -> None:
    clock = SteadyClock(100.0)
    assert not clock.follow(100.5, 1.0) and clock.offset_s == 100.5


@pytest.mark.parametrize("offset_s", [-1e6, 1e6])
def test_a_step_counts_when_it_has_lasted(offset_s: float) -> None:
    clock = SteadyClock(0.0)
    for now, seen_s in (50.0, offset_s), (52.0, 0.0), (100.0, offset_s), (99.0 + SETTLE_S, offset_s):
        assert not clock.follow(seen_s, now) and clock.offset_s == 0.0
    assert clock.follow(offset_s, 100.0 + SETTLE_S) and clock.offset_s == offset_s
    assert not clock.follow(offset_s, 200.0)
