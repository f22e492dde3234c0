from __future__ import annotations

import pytest

from ray_sched.kvs import timestamps
from ray_sched.kvs.timestamps import Timestamps


def test_timestamps_follow_the_clock_and_never_go_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timestamps, "PRUNE_AT", 10)
    now = 100.0
    stamps = Timestamps(clock=lambda: now)
    assert [stamps.next("k") for _ in range(3)] == [1000] * 3
    now = 50.0  # the clock was set back
    assert stamps.next("k") == 1000
    stamps.on_read("k", 1500)
    for number in range(50):
        assert stamps.next(f"other {number}") == 500
        assert stamps.next("k") == 1500
    now = 200.0
    assert stamps.next("k") == 2000
