"""The store's machine has a clock that steps."""

from __future__ import annotations

import pytest

from ray_sched.kvs import timestamps, value_rows
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.store import Store

YEAR_S = 365 * 86_400


class Clocks:
    now, offset_s = 100.0, 1.8e9

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return self.now + self.offset_s

    def write(self, value: bytes) -> LWW:
        return LWW(timestamps.timestamp_of(self.time()), value)


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    clocks = Clocks()
    for module in timestamps, value_rows:
        monkeypatch.setattr(module, "time", clocks)
    return clocks


def test_a_short_step_changes_no_lifetime(clocks: Clocks) -> None:
    store = Store()
    store.put("before", clocks.write(b"1"), ttl_s=100)
    clocks.offset_s += YEAR_S
    store.expire()
    store.put("meanwhile", clocks.write(b"2"), ttl_s=100)
    clocks.now, clocks.offset_s = clocks.now + 2, clocks.offset_s - YEAR_S
    store.expire()
    assert len(store) == 2
    clocks.now += 100
    store.expire()
    assert len(store) == 0


@pytest.mark.parametrize("replaces", [True, False], ids=["of our client", "of an original one"])
def test_a_write_from_when_the_clock_was_ahead_does_not_win_for_ever(clocks: Clocks, replaces: bool) -> None:
    store = Store()
    clocks.offset_s += YEAR_S
    store.put("k", clocks.write(b"first"), replaces=replaces)
    clocks.offset_s -= YEAR_S
    late = clocks.write(b"late")
    clocks.now += 1
    for write in clocks.write(b"second"), late:
        store.put("k", write)
    stored = store.get("k")
    assert isinstance(stored, LWW) and stored.value == b"second"
