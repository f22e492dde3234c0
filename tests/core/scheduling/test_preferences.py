"""The rules of the default policy: data, affinity and earlier failures."""

import functools
import random
from collections import Counter

import pytest

from ray_sched.client.shared_values import Shared
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.executors.cached_keys import NOTE_S
from ray_sched.core.executors.executor import Status
from ray_sched.core.scheduling.deferral import PATIENCE
from ray_sched.core.scheduling.rank import Ranker
from ray_sched.ingress import call_reports
from ray_sched.policy.default import CLOUDBURST_MISS_S, RETRY_WAIT_S
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import blocks
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import CacheEvent
from tests.core.scheduling.timed import Nodes, ip
from tests.world.group import Group
from tests.world.messages import CHAIN, DIAMOND, arguments, given, header, ids

KEY = f"{SHARED_VALUES}program/0/hash"
REFERENCE = CloudburstReference(KEY)
MISS_S = 0.2
CLOUDBURST = {"caller": "", "reply_to": ""}

# --- data ---


def busy_with_data(miss_s=MISS_S, **settings):
    """Return two nodes. The first has the key, and is busy."""
    group = Nodes(1, **settings)
    group.fetched(0, KEY, miss_s)
    group.call("long")
    group.join(1, ip=ip(1))
    return group


WAYS = {
    "call": lambda group: group.call("f", "1", REFERENCE),
    "job": lambda group: group.call("f", "1", REFERENCE, detached=True),
    "nested call": lambda group: group.call("f", "1", REFERENCE, depth=1),
    "chain": lambda group: group.call(CHAIN, "1", REFERENCE),
    "step": lambda group: group.call(DIAMOND, "1", REFERENCE),
    "batch": lambda group: group.call("batched", "1", REFERENCE),
    "shared value in a container": lambda group: group.call("f", "1", {"model": [Shared(KEY)]}),
    "Cloudburst client": lambda group: group.call("f", "1", REFERENCE, **CLOUDBURST),
    "Cloudburst client's list": lambda group: group.call("f", "1", [REFERENCE], **CLOUDBURST),
    "large argument": lambda group: group.submit(
        header(has_files=True), "1", given=cb.Arguments(values=[cb.Value(shared=KEY)]).SerializeToString()
    ),
}


@pytest.mark.parametrize("way", WAYS)
def test_a_call_waits_for_the_node_with_its_input_and_blocks_no_other(way):
    group = busy_with_data()
    group.owner.known.learn({"batched": FunctionSettings(4)}, {})
    assert WAYS[way](group) == []
    assert group.tids(group.call()) == [1]
    assert ids(group.finish(0)) == ["1"]


def test_it_waits_as_long_as_a_miss_takes_and_then_both_nodes_have_the_value():
    group = busy_with_data()
    group.call("f", "1", REFERENCE)
    assert group.owner.due_at() == pytest.approx(group.now + MISS_S)
    assert "for 10.0.0.1:0 (rule: data)" in call_reports._current(group.owner, group.calls["1"], group.now)
    assert group.later(0.9 * MISS_S) == []
    assert group.tids(group.later(0.2 * MISS_S)) == [1]
    assert group.calls["1"].state.rule == "fallback from data"
    group.finish(1)
    assert group.tids(group.call("f", "2", REFERENCE)) == [1]
    assert group.calls["2"].state.rule == "data"


@pytest.mark.parametrize("why", ["cheap", "small", "evicted", "not listed", "random share"])
def test_a_call_does_not_wait_in_vain(why):
    settings = {"policy.random_threshold": 1.0} if why == "random share" else {}
    group = busy_with_data(0.0005 if why == "cheap" else MISS_S, **settings)
    if why == "small":
        group.fetched(0, KEY, MISS_S, is_cached=False)
    elif why == "evicted":
        group.report(0, cache_events=[CacheEvent(key=KEY)])
    elif why == "not listed":
        group.later(NOTE_S + 1)
    assert group.tids(group.call("f", "1", REFERENCE)) == [1]


def test_a_list_that_is_older_than_a_note_does_not_undo_it():
    group = busy_with_data()
    group.table.cached_keys.set(ip(0), [KEY])
    group.table.cached_keys.set(ip(0), ["other"])
    assert group.call("f", "1", REFERENCE) == []


def test_a_call_follows_a_value_that_is_still_being_fetched():
    group = Nodes(2)
    [first] = group.call("f", "1", REFERENCE)
    group.fetched(group.tid(first), KEY, MISS_S)
    group.finish(first)
    [second] = group.call("f", "2", CloudburstReference("new"))
    assert group.tid(second) != group.tid(first), "new values fill the emptier cache"
    assert group.call("f", "3", CloudburstReference("new")) == []


def test_calls_that_prefer_a_lost_node_go_on():
    group = busy_with_data(60)
    group.call("f", "1", REFERENCE)
    group.nodes[0].is_cut = True
    group.table.remove((ip(0), 0))
    assert group.tids(group.later(0.01)) == [1]


def test_a_new_node_gets_work_from_a_backlog_at_once():
    group = Nodes(1)
    group.fetched(0, KEY, MISS_S)
    group.submit(header(), *map(str, range(1000)), given=arguments(REFERENCE).SerializeToString())
    group.later(MISS_S)
    assert group.tids(group.join(1, ip=ip(1))) == [1]


def test_overtaking_is_bounded():
    group = busy_with_data()
    group.call("f", "waits", REFERENCE)
    group.submit(header(), *map(str, range(100)))
    group.work(8, lambda run, tid: 0.1 if tid else 100)
    assert 10 < group.started.index(("waits", 1)) <= PATIENCE * MISS_S / 0.1 + 2


def test_an_overdue_call_goes_before_younger_calls_that_wait_for_the_free_executor():
    group = busy_with_data()
    group.fetched(1, "other", 60)
    group.call("f", "waits", REFERENCE)
    group.join(2, ip=ip(2))
    group.submit(
        header(), *map(str, range(100)), given=arguments(CloudburstReference("other")).SerializeToString()
    )
    group.call("long")
    group.work(8, lambda run, tid: 0.1 if tid == 1 else 100)
    assert group.started.index(("waits", 1)) <= PATIENCE * MISS_S / 0.1 + 3


def test_a_cheap_miss_does_not_split_a_batch():
    group = Nodes(2)
    group.owner.known.learn({"f": FunctionSettings(4, batch_wait_s=5)}, {})
    for number in range(4):
        group.fetched(number % 2, f"{number}", 0.002)
        runs = group.call("f", "", CloudburstReference(f"{number}"))
    assert len(runs) == 4 and len({*group.tids(runs)}) == 1


@pytest.mark.parametrize("way", ["message", "block", "batch"])
def test_calls_with_different_inputs_are_not_sent_together_to_one_node(way):
    group = Nodes(2)
    group.table.set_run_time("f", 10)
    group.owner.known.learn({"f": FunctionSettings(4)} if way == "batch" else {}, {})
    for tid in 0, 1:
        group.fetched(tid, f"{KEY}{tid}", MISS_S)
    items = [arguments(n % 2, [Shared(f"{KEY}{n % 2}")]).SerializeToString() for n in range(8)]
    if way == "block":
        group.submit(header(chunk_size=0), "map", given=blocks.joined(items))
    else:
        group.owner.submit(header(), [*map(str, range(8))], items, group.now)
    group.flush()
    assert len(group.runs) == 8 and all(given(run)[0] == group.tid(run) for run in group.runs)


@pytest.mark.parametrize("seed", range(5))
def test_the_shortcut_for_plain_calls_gives_the_answers_of_the_policy(seed, monkeypatch):
    def placed():
        group, rng = Nodes(4, per_node=2), random.Random(seed)
        group.table.set_run_time("f", 50)
        for _ in range(80):
            busy = [tid for tid, node in group.nodes.items() if node.open]
            if busy and rng.random() < 0.6:
                group.finish(rng.choice(busy))
            else:
                name = rng.choice("fg")
                group.call(name, "", rng.choice([1, 2, REFERENCE]), client_id=name)
        return ids(group.runs), group.tids(group.runs)

    with_shortcut = placed()
    monkeypatch.setattr(Ranker, "_has_no_preference", lambda *_: False)
    assert placed() == with_shortcut


# --- affinity ---


class Models(Nodes):
    """Four executors keep 8 models each. A load takes 0.2 s, and a call 10 ms."""

    def __init__(self, executors=4):
        super().__init__(executors, per_node=4)
        self.table.set_run_time("f", 10_000)
        self._caches = [functools.lru_cache(8)(str) for _ in range(4)]

    def send(self, number, model):
        self.owner.submit(header(affinity=f"{model}"), [f"{model} {number}"], [b""], self.now)
        self.turn()

    @property
    def loads(self):
        return sum(cache.cache_info().misses for cache in self._caches)

    def run_s(self, run, tid):
        before = self.loads
        self._caches[tid](run.id.split()[0])
        return 0.01 + 0.2 * (self.loads - before)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.heavy
@pytest.mark.slow
def test_few_calls_of_a_shuffled_backlog_load_a_model(seed):
    group = Models()
    for number, model in enumerate(random.Random(seed).sample([*range(24)] * 40, 960)):
        group.send(number, model)
    group.work(60, group.run_s)
    assert len(group.answers) == 960 and group.loads <= 0.04 * 960


@pytest.mark.slow
def test_executors_that_join_take_over_models_from_overflowing_caches():
    group = Models(2)
    for number, model in enumerate(random.Random(0).sample([*range(24)] * 40, 960)):
        group.send(number, model)
    group.work(3, group.run_s)
    group.join(2)
    group.join(3)
    group.work(60, group.run_s)
    assert len(group.answers) == 960 and group.loads <= 0.1 * 960


def test_calls_that_come_one_by_one_spread_their_models():
    group = Models()
    for number in range(96):
        group.send(number, number % 24)
        group.work(1, group.run_s)
    assert group.loads == 24


@pytest.mark.slow
def test_all_executors_work_for_one_affinity_value():
    group = Models()
    for number in range(960):
        group.send(number, "only")
    group.work(60, group.run_s)
    calls = Counter(tid for _, tid in group.started)
    assert len(calls) == 4 and min(calls.values()) > 200


# --- earlier failures ---


@pytest.mark.parametrize(("bursts", "size"), [(6, 1), (1, 40), (1, 100)])
@pytest.mark.parametrize("retries", [1, 3])
def test_no_job_fails_because_one_executor_fails_all_calls(bursts, size, retries):
    group = Nodes(2, per_node=2)
    broken = group.tid(*group.call(id="first"))
    group.finish(broken)
    for burst in range(bursts):
        group.submit(header(detached=True, retries=retries), *[f"{burst} {each}" for each in range(size)])
        group.work(100, lambda run, tid: 0.001 if tid == broken else 0.1, fails=broken.__eq__)
    assert sum(tid != broken for _, tid in group.started) == bursts * size
    assert len(group.started) > bursts * size


def test_a_retry_prefers_another_node_and_then_another_executor():
    group = Nodes(4, per_node=2)
    runs = group.call(retries=4)
    for _ in range(4):
        group.end(runs[-1])
        runs += group.later(1.5)
    tids = group.tids(runs)
    assert tids[0] // 2 != tids[1] // 2 and sorted(tids[:4]) == [0, 1, 2, 3] and len(tids) == 5


def test_a_retry_waits_only_for_a_while_for_a_busy_executor():
    group = busy_with_data()
    group.end(*group.call(id="1", retries=1))
    assert group.later(RETRY_WAIT_S) == []
    assert group.tids(group.later(1.5)) == [1]


# --- Cloudburst executors ---


class CloudburstNodes(Group):
    """Four nodes with one Cloudburst executor each. A node caches the key that is named after it."""

    def __init__(self) -> None:
        super().__init__()
        for node in range(4):
            self.table.cached_keys.set(ip(node), [ip(node)])
            self.is_free(node)

    def is_free(self, node: int) -> None:
        self.table.on_status(Status(ip(node), 0), self.now)
        self.flush()

    def refer_to(self, node: int, number: int) -> None:
        self.call("f", f"{ip(node)} {number}", CloudburstReference(ip(node)), **CLOUDBURST)

    def sent(self) -> list[tuple[str, str]]:
        """Return for each call where its data is, and where it was sent."""
        sends = self.effects.to_cloudburst
        return [(cb.FunctionCall.FromString(body).response_key.split()[0], to.ip) for to, _, body in sends]


@pytest.mark.parametrize("order", [sorted, lambda nodes: random.Random(1).sample(nodes, len(nodes))])
@pytest.mark.slow
def test_a_burst_of_one_shot_calls_runs_at_its_data_on_cloudburst_executors(order):
    group = CloudburstNodes()
    for number, node in enumerate(order([*range(4)] * 80)):
        group.refer_to(node, number)
    for _ in range(80):
        group.later(0.1)
        for node in range(4):
            group.is_free(node)
    assert len(group.sent()) == 320 and all(data == node for data, node in group.sent())


def test_idle_cloudburst_executors_take_over_a_popular_key_after_the_wait():
    group = CloudburstNodes()
    for number in range(8):
        group.refer_to(0, number)
    group.later(CLOUDBURST_MISS_S / 2)
    assert group.sent() == [(ip(0), ip(0))]
    group.later(CLOUDBURST_MISS_S)
    assert sorted(node for _, node in group.sent()) == [*map(ip, range(4))]


def test_calls_stay_with_a_cloudburst_executor_that_needs_less_than_a_miss_for_them():
    group = CloudburstNodes()
    for number in range(9):
        group.refer_to(0, number)
    for _ in range(9):
        group.later(CLOUDBURST_MISS_S / 10)
        group.is_free(0)
    assert group.sent() == [(ip(0), ip(0))] * 9
