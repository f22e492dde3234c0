"""When the Ingress lets Python look at all its objects."""

from __future__ import annotations

import multiprocessing
import weakref

import pytest

from ray_sched.ingress.stalls import LONGEST_INTERVAL_S, SHORTEST_INTERVAL_S, SMALL_TABLE, Collector


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def is_collected(calls: int, due_s: float) -> tuple[bool, bool]:
    """Return whether an old cycle is gone a second before `due_s`, and at `due_s`."""
    collector = Collector(0.0)
    cycle = Cycle()
    reference = weakref.ref(cycle)
    collector.tick(SMALL_TABLE + 1, 1.0)
    del cycle
    collector.tick(calls, due_s - 1)
    is_gone_early = reference() is None
    collector.tick(calls, due_s)
    return is_gone_early, reference() is None


@pytest.mark.parametrize(
    ("calls", "due_s"), [(0, SHORTEST_INTERVAL_S), (SMALL_TABLE + 1, LONGEST_INTERVAL_S)]
)
def test_old_garbage_is_collected_later_if_the_table_is_large(calls: int, due_s: float) -> None:
    """This needs a process of its own: `gc.collect` does nothing while another thread collects."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(is_collected, (calls, due_s)) == (False, True)
