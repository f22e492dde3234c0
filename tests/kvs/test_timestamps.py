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


def test_with_replicas_a_second_write_takes_the_next_timestamp_and_waits_for_it() -> None:
    timestamps = Timestamps(lambda: 100.025)
    assert [timestamps.next("k", avoids_tie=True) for _ in range(3)] == [1000, 1001, 1001]
    assert [round(timestamps.lead_s(each), 3) for each in (1000, 1001, 5000)] == [0.0, 0.075, 0.0]
