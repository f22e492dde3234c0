"""A call weighs the measured time of a fetch against all calls that wait for the same result."""

import pytest

from ray_sched.core.executors.cached_keys import FIRST_BYTES_PER_S
from ray_sched.wire.internal_pb2 import CacheEvent
from tests.world.pipelines import Pipelines

SIZE = 200_000_000


def with_readers(count, run_s, *events):
    """Return four nodes of which one has a large result, and the nodes on which its readers start."""
    group = Pipelines(4)
    group.report(1, cache_events=events)
    group.make("large", size=SIZE)
    group.table.run_us["read"] = round(1e6 * run_s)
    runs = [run for number in range(count) for run in group.needs(str(number), "large", name="read")]
    return group, runs


@pytest.mark.parametrize(
    ("events", "fetch_s"),
    [
        ([], SIZE / FIRST_BYTES_PER_S),
        ([CacheEvent(fetch_us=100_000, size=SIZE // 4)], 0.4),
        ([CacheEvent(key="stored", is_cached=True, fetch_us=100_000, size=SIZE // 2)], 0.2),
        ([CacheEvent(key="small", is_cached=True, fetch_us=100_000, size=1000)], SIZE / FIRST_BYTES_PER_S),
    ],
    ids=["unmeasured", "a result", "a stored value", "a small value"],
)
def test_a_reader_waits_for_as_long_as_the_latest_fetches_suggest(events, fetch_s):
    group, runs = with_readers(2, 0.1, *events)
    assert len(runs) == 1 and group.later(0.9 * fetch_s) == []
    assert len(group.later(0.2 * fetch_s)) == 1


@pytest.mark.parametrize(("run_s", "nodes"), [(0.01, 1), (0.2, 3), (1.0, 4)])
def test_other_nodes_fetch_a_result_soon_if_its_readers_take_longer_than_that(run_s, nodes):
    group, runs = with_readers(20, run_s)
    runs += group.later(0.3) + group.later(0.3)
    assert len({*group.tids(runs)}) == nodes
