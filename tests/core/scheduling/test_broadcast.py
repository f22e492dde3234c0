"""A simulated broadcast of a large result. The real scheduler places its readers, and names its origins.

The real `Trees` choose each reader's source. Only the links are simulated: a node sends one chunk in each
step, and its readers take turns.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque

import pytest

from ray_sched.blobs import copies
from ray_sched.blobs.copies import Source, Trees
from ray_sched.blobs.transfers import CHUNK_BYTES
from ray_sched.core.executors.cached_keys import FIRST_BYTES_PER_S
from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import answer_forms
from tests.world.pipelines import Pipelines, inputs_of, ip

CHUNKS = 48
STEP_S = CHUNK_BYTES / FIRST_BYTES_PER_S
RUN_S = 10.0


def origin_of(tid: int) -> str:
    return f"{ip(tid)}:{tid}"


class Broadcast:
    """One reader for each node. Each reader runs for `RUN_S`, which is longer than the broadcast."""

    def __init__(self, nodes: int) -> None:
        self._group = group = Pipelines(nodes)
        self.origin = origin_of(group.make("large", size=CHUNKS * CHUNK_BYTES))
        self.sent = Counter[str]()
        self._nodes = nodes
        self._chunks = Counter({self.origin: CHUNKS})
        self._trees = defaultdict[str, Trees](Trees)
        self._readers = defaultdict[str, deque[str]](deque)
        group.table.run_us["read"] = round(1e6 * RUN_S)
        for number in range(nodes):
            self._fetch_for(group.needs(str(number), "large", name="read"))

    def run(self) -> float:
        """Return the time after which all nodes have the value."""
        began = self._group.now
        while self._chunks.total() < self._nodes * CHUNKS:
            assert self._group.now - began < RUN_S, "the broadcast is too slow, or leaves nodes out"
            self._send_chunks()
            self._group.now += STEP_S
            self._group.owner.tick(self._group.now)
            self._fetch_for(self._group.flush())
        return self._group.now - began

    def _fetch_for(self, runs: list[RunRequest]) -> None:
        for run in runs:
            if (node := origin_of(self._group.tid(run))) not in self._chunks:
                ref = answer_forms.blob_in(inputs_of(run)["large"])
                nearer = self._trees[ref.origins[0]].join(ref.name, Source(node, "copy"))
                self._readers[nearer[0].origin if nearer else ref.origins[0]].append(node)
                self._chunks[node] = 0

    def _send_chunks(self) -> None:
        before = self._chunks.copy()
        for source, readers in self._readers.items():
            if waiting := [each for each in readers if before[each] < before[source]]:
                self._chunks[waiting[0]] += 1
                self.sent[source] += 1
                readers.remove(waiting[0])
                readers.append(waiting[0])


@pytest.fixture(autouse=True)
def lasting_trees(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copies, "TREE_S", float("inf"))  # it is measured in real time


@pytest.mark.slow
def test_a_broadcast_to_100_nodes_takes_at_most_three_times_as_long_as_one_to_5() -> None:
    few, many = Broadcast(5), Broadcast(100)
    few_s, many_s = few.run(), many.run()
    print(f"{few_s:.2f} s, and {many_s:.2f} s")
    assert many_s <= 3 * few_s
    assert max(many.sent.values()) == many.sent[many.origin] == 2 * CHUNKS
