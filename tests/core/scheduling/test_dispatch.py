"""Which executor gets a call. Most rules for Cloudburst executors are in `tests/scenarios`."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any
from unittest import mock

import pytest

from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import cloudburst_pb2 as cb
from tests.dags import dag
from tests.original import LIMITS
from tests.world.group import Group
from tests.world.messages import CHAIN, DIAMOND, ON_GPU, arguments, functions, header, ids

FIRST = "10.0.0.1", 0

# --- native executors ---


def test_each_executor_gets_one_call_and_further_ones_wait_in_order() -> None:
    group = Group(3)
    assert sorted(group.tid(*group.call()) for _ in range(3)) == [0, 1, 2]
    assert group.call(id="fourth") == group.call(id="fifth") == []
    runs = group.finish(1)
    assert (ids(runs), group.tids(runs)) == (["fourth"], [1])
    assert ids(group.finish(0)) == ["fifth"]


def test_a_new_call_does_not_overtake_waiting_ones() -> None:
    group = Group(1)
    group.call()
    group.call(id="first")
    group.nodes[0].outcomes.succeed(group.runs[0], b"")
    (status,) = group.nodes[0].statuses(group.now)
    group.owner.on_status(FIRST, status, group.now)  # in the same turn as the next call
    assert ids(group.call(id="second")) == ["first"]


def test_while_a_function_waits_its_executor_gets_deeper_calls_the_deepest_first() -> None:
    group = Group(1)
    for id, depth in ("outer", 0), ("next", 0), ("inner", 1), ("innermost", 2):
        group.call(id=id, depth=depth)
    # A function that waits does not count as open.
    assert [ids(group.report(0, open=0, least_depth=1)) for _ in range(3)] == [["innermost"], ["inner"], []]
    assert ids(group.report(0, open=0)) == ["next"]


def test_short_calls_go_in_batches_of_a_millisecond() -> None:
    group, numbers = Group(1), [*map(str, range(25))]
    group.table.set_run_time("f", 100)
    sent_before = len(group.effects.to_executors)
    assert ids(group.submit(header(), *numbers)) == numbers[:11]
    assert len(group.effects.to_executors) == sent_before + 2, "the last call is sent ahead"


def test_no_call_waits_behind_a_large_http_request_of_a_short_function() -> None:
    group = Group(1)
    group.table.set_run_time("f", 100)
    assert ids(group.submit(header(as_json=True), "small", given=bytes(1000))) == ["small"]
    assert ids(group.submit(header(as_json=True), "large", given=bytes(2 << 20))) == ["large"]
    assert group.submit(header(as_json=True), "next") == []


def test_a_batch_is_shared_by_the_idle_executors() -> None:
    group = Group(4)
    group.table.set_run_time("f", 500)
    assert sorted(group.tids(group.submit(header(), *"1234"))) == [0, 1, 2, 3]


def test_a_chain_runs_on_one_executor_and_the_next_chain_on_another() -> None:
    group = Group(3)
    assert sorted(group.tids(group.call(CHAIN)) for _ in range(3)) == [[0], [1], [2]], "one run for each"
    assert group.call(CHAIN) == []
    (run,) = group.finish(2)
    assert (run.header.functions, group.tid(run)) == (("a", "b", "c"), 2)


def test_a_chain_takes_the_time_of_all_its_functions() -> None:
    group = Group(1)
    for name, run_us in (("a", 50), ("b", 2000), ("c", 50)):
        group.table.set_run_time(name, run_us)
    assert group.call(CHAIN)
    assert group.report(0) == group.call() == []


def test_branches_get_an_executor_each() -> None:
    group = Group(2)
    assert sorted(group.tids(group.finish(*group.call(DIAMOND)))) == [0, 1]
    assert group.call(DIAMOND) == [], "all executors are busy"


def test_a_gpu_function_waits_for_a_gpu_executor() -> None:
    group = Group(1)
    assert group.call(ON_GPU) == []
    assert group.tids(group.join(7, kind="gpu")) == [7]
    assert group.tids(group.call()) == [0]


def test_a_dag_without_a_gpu_executor_for_one_function_occupies_no_other_executor() -> None:
    group = Group(1, dag("both", "a->g", gpu="g"))
    for _ in range(3):
        with pytest.raises(NoResourcesError, match="GPU"):
            group.call("both")
    assert group.tids(group.call()) == [0]


def test_such_a_dag_begins_if_gpu_executors_start_by_themselves() -> None:
    group = Group(1, dag("both", "a->g", gpu="g"))
    group.table.to_add["gpu"] = ""
    assert group.finish(*group.call("both")) == []
    assert functions(group.join(7, kind="gpu")) == ["g"]


def test_a_waiting_call_runs_if_its_dag_is_replaced_by_one_for_gpu_executors() -> None:
    group = Group(1)
    group.join(7, kind="gpu")
    for name in CHAIN, CHAIN, ON_GPU:
        group.call(name)
    group.plans[CHAIN] = plan_of(dag(CHAIN, "h", gpu="h"))
    group.dispatcher.targets.clear()
    assert group.finish(0) == [], "the GPU executor is busy"
    assert functions(group.finish(7)) == ["h"]


def test_an_idle_executor_that_has_the_code_is_preferred() -> None:
    group = Group(5)
    group.join(8, "f")
    assert group.tids(group.call()) == [8]
    (second,) = group.tids(group.call())
    assert second != 8
    group.finish(second)
    assert group.tids(group.call()) == [second]


def executors_of(group: Group, calls: int, name: str, given: Any) -> Counter[int]:
    """Return where calls run that follow each other."""
    seen = Counter[int]()
    for number in range(calls):
        (run,) = group.submit(
            header(name, is_dag=name == CHAIN), f"{number}", given=given.SerializeToString()
        )
        seen[group.tid(run)] += 1
        group.finish(run)
    return seen


def test_the_round_robin_policy_chooses_among_executors_with_capacity() -> None:
    assert len(executors_of(Group(3, **{"policy.name": "round-robin"}), 6, "f", arguments())) > 1


def test_executors_with_cached_data_are_preferred() -> None:
    group = Group(4)
    group.join(9, ip="10.0.0.2")
    group.table.cached_keys.set("10.0.0.2", ["k"])
    given = cb.DagCall(function_args={"b": arguments(CloudburstReference("k"))})
    assert executors_of(group, 100, CHAIN, given)[9] > 70


def test_a_function_stays_on_its_executor_if_others_are_no_nearer_to_the_data() -> None:
    group = Group(4)
    group.table.cached_keys.set("10.0.0.1", ["k"])
    assert len(executors_of(group, 20, "f", arguments(CloudburstReference("k")))) == 1


def test_calls_name_the_latest_version_of_the_code() -> None:
    group = Group(1)
    for code in 7, 8:
        group.owner.known.codes["a"] = code
        group.dispatcher.targets.clear()
        for name, codes in ("a", (code,)), (CHAIN, (code, 0, 0)):
            (run,) = group.call(name)
            assert run.header.codes == codes
            group.finish(run)


def test_a_waiting_call_fails_if_its_dag_is_deleted() -> None:
    group = Group(1)
    group.call()
    group.call(CHAIN, "waits")
    del group.plans[CHAIN]
    group.dispatcher.targets.clear()
    assert group.finish(0) == []
    assert "no DAG 'chain' exists" in group.error("waits")


def test_new_calls_wait_for_executors_that_restart() -> None:
    group = Group(1)
    group.table.remove(FIRST)
    assert group.call(id="one-shot") == group.call(CHAIN) == []
    assert ids(group.join(0)) == ["one-shot"]
    group.table.remove(FIRST)
    group.now += NO_EXECUTOR_S
    with pytest.raises(NoResourcesError, match="no executor is available"):
        group.call()


def test_calls_fail_if_no_executor_comes_for_a_minute() -> None:
    group = Group(1)
    group.nodes[0].is_cut = True
    group.table.remove(FIRST)
    group.call(id="waits")
    group.later(NO_EXECUTOR_S)
    assert not group.answers
    group.later(1.0)
    assert "no executor for 'f' was available for 60 s" in group.error("waits")


def test_a_cloudburst_executor_that_replaces_one_of_ours_gets_calls() -> None:
    group = Group(1)
    assert group.call()  # its end is never reported
    group.cloudburst(0)
    group.call("g", caller="", reply_to="")
    ((executor, _, message),) = group.effects.to_cloudburst
    assert (executor.address, cb.FunctionCall.FromString(message).name) == (FIRST, "g")


# --- Cloudburst executors ---


class CloudburstGroup(Group):
    def __init__(self, chain: str = "f", mgmt: str = "", **policy: object) -> None:
        settings = {f"policy.{name}": each for name, each in {"name": "random", **LIMITS, **policy}.items()}
        super().__init__(0, dag("d", chain), mgmt=mgmt, **settings)

    def receivers(self, name: str, *given: object) -> set[int]:
        """Return the executors that get a message for a call; none if it waits."""
        self.effects.to_cloudburst.clear()
        self.call(name, "", *given)
        return {executor.tid for executor, _, _ in self.effects.to_cloudburst}


@pytest.mark.parametrize("known", ["has a function", "has a GPU", "none"])
def test_a_one_shot_call_is_refused_if_no_executor_could_ever_run_it(known: str) -> None:
    group = CloudburstGroup(mgmt="10.0.0.254")
    if known == "has a function":
        group.cloudburst(1, "g")
    elif known == "has a GPU":
        group.cloudburst(1, kind="gpu")
    with pytest.raises(NoResourcesError, match="no executor is available to run 'f'"):
        group.call()
    assert not group.calls


def test_a_call_whose_messages_would_fill_the_memory_is_refused() -> None:
    names = [f"f{number}" for number in range(200)]
    group = CloudburstGroup("->".join(names))
    group.cloudburst(0, *names)
    with pytest.raises(BadMessageError, match="too large"):
        group.receivers("d", bytes(6 * 2**20))


@pytest.mark.parametrize("name", ["f", "d"])
def test_calls_are_refused_if_all_executors_are_overloaded(name: str) -> None:
    group = CloudburstGroup(max_recent_calls=3)
    for _ in range(4):
        group.cloudburst(0, "f")
        assert group.receivers(name) == {0}
    group.cloudburst(0, "f")
    with pytest.raises(
        NoResourcesError, match="no executor is available for" if name == "d" else "overloaded"
    ):
        group.call(name)


@pytest.mark.parametrize("overload", ["refuse", "keep-last"])
def test_a_blocked_executor_gets_no_calls_even_if_some_go_to_overloaded_ones(overload: str) -> None:
    group = CloudburstGroup(random_threshold=1.0, overload=overload)

    def report() -> None:
        group.cloudburst(0, "f")
        group.cloudburst(1, "f", utilization=0.9)

    report()
    group.cloudburst(2, "f")
    group.table.suspect(("10.0.0.1", 2), full=True)
    for _ in range(50):
        assert group.receivers("d") | group.receivers("f") <= {0, 1}
        report()
    group.table.suspect(FIRST, full=True)
    if overload == "keep-last":
        for _ in range(50):
            assert group.receivers("d") == {1}
    group.table.suspect(("10.0.0.1", 1), full=True)
    with pytest.raises(NoResourcesError):
        group.call("d")
    assert group.receivers("f") == set()


@pytest.mark.parametrize("executors", [1, 2, 3])
def test_the_steps_of_a_lone_dag_skip_the_queue_and_go_where_they_would_have_gone(
    executors, monkeypatch
) -> None:
    def sent_and_queued() -> tuple[list[tuple[str, int]], int]:
        group, sent = Group(executors), []
        waiting = group.owner.dispatcher.waiting
        with mock.patch.object(waiting, "add", wraps=waiting.add) as add:
            for _ in range(3):
                runs = group.call(DIAMOND)
                while runs:
                    sent.append((runs[0].function, group.tid(runs[0])))
                    runs += group.finish(runs.pop(0))
        return sent, add.call_count

    sent, queued = sent_and_queued()
    assert queued == (6 if executors == 1 else 0), "branches that compete for an executor are queued"
    monkeypatch.setattr(Dispatcher, "_can_skip_queue", lambda *_: False)
    assert sent_and_queued() == (sent, 12)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(20))
def test_a_call_that_skips_the_queue_goes_where_it_would_have_gone(seed, monkeypatch) -> None:
    def sent_in_a_random_run() -> list[tuple[list[str], list[int]]]:
        group, rng, sent = Group(3), random.Random(seed), []
        group.table.set_run_time("f", rng.choice([50, 5000]))
        for number in range(60):
            busy = [tid for tid in range(3) if group.nodes[tid].open]
            if busy and rng.random() < 0.55:
                runs = group.finish(rng.choice(busy))
            else:
                runs = group.call(id=str(number), depth=rng.choice([0, 0, 1]))
            sent.append((ids(runs), group.tids(runs)))
        return sent

    without_queue = sent_in_a_random_run()
    monkeypatch.setattr(Dispatcher, "_can_skip_queue", lambda *_: False)
    assert sent_in_a_random_run() == without_queue
    assert sum(len(each) for each, _ in without_queue) > 15
