"""A policy's answers hold, and its faults harm no call."""

import math
import random
import sys

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.scheduling.deferral import MAX_QUEUES, NESTED_S, REVIEW_S
from ray_sched.errors import RaySchedError
from ray_sched.ingress import call_reports
from ray_sched.policy import Policy, Prefer
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import blocks
from tests.core.scheduling.timed import Nodes, ip
from tests.policies import Scripted
from tests.world.messages import arguments, header, ids


@pytest.fixture
def answering(monkeypatch):
    """Makes two nodes whose policy gives this answer for the function "odd". The first node is busy."""

    def make(answer, **settings):
        monkeypatch.setattr(Scripted, "answer", answer)
        group = Nodes(1, **{"policy.name": "tests.policies:Scripted", **settings})
        group.call("long")
        group.join(1, ip=ip(1))
        return group

    return make


def first_node(call, candidates):
    return next(iter(candidates.on(ip(0))), candidates.free[0])


ON_FIRST_NODE = {
    "a busy executor": first_node,
    "a ranking": lambda call, candidates: Prefer(candidates.on(ip(0)), math.inf),
    "None": lambda call, candidates: next((e for e in candidates.free if e.node == ip(0)), None),
}


@pytest.mark.parametrize("answer", ON_FIRST_NODE)
@pytest.mark.parametrize("batch_size", [0, 1])
def test_calls_wait_in_order_for_the_choice_and_block_no_others(answering, answer, batch_size):
    group = answering(ON_FIRST_NODE[answer])
    group.owner.known.learn({"odd": FunctionSettings(batch_size)}, {})
    assert group.call("odd", "1") == group.submit(header("odd"), *"234") == group.later(70) == []
    assert group.cancel("3")
    group.finish(*group.call("other"))
    assert [ids(group.finish(0)) for _ in range(4)] == [["1"], ["2"], ["4"], []]
    assert not group.owner.policy.errors


def test_a_call_that_is_never_placed_does_not_hold_up_those_of_its_function(answering):
    group = answering(
        lambda call, all: all.free[0] if call.waited_s > 1 and call.options["retries"] else None
    )
    group.call("odd", "never")
    group.call("odd", "later", retries=1)
    assert ids(group.later(2)) == ["later"]
    assert "the policy to choose" in call_reports._current(group.owner, group.calls["never"], group.now)


def test_the_policy_is_asked_again_if_its_choice_is_lost(answering):
    group = answering(first_node)
    group.call("odd")
    group.nodes[0].is_cut = True
    group.table.remove((ip(0), 0))
    assert group.tids(group.later(0.5)) == [1]


def test_a_ranking_learns_of_a_new_executor(answering):
    group = answering(ON_FIRST_NODE["a ranking"])
    group.call("odd")
    assert group.tids(group.join(2, ip=ip(0)) + group.later(0.5)) == [2]


@pytest.mark.parametrize("answer", ON_FIRST_NODE)
def test_a_policy_cannot_hold_a_nested_call_for_ever(answering, answer):
    group = answering(ON_FIRST_NODE[answer])
    assert group.call("odd", depth=1) == []
    assert group.tids(group.later(NESTED_S)) == [1]


def test_a_retry_stays_within_the_candidates_that_the_default_policy_is_given(answering):
    default = Policy()
    default.rng = random.Random(1)
    group = answering(lambda call, all: default.place_call(call, all.where(lambda each: each.node != ip(2))))
    group.end(*group.call("odd", "1", retries=1))
    group.call("long")
    assert group.join(2, ip=ip(2)) == group.later(70) == []
    assert group.tids(group.finish(1) + group.later(REVIEW_S)) == [1]


def test_deferred_calls_count_against_the_limit_of_the_queue(answering):
    group = answering(first_node, **{"scheduler.max_waiting_calls": 3})
    for _ in range(3):
        group.call("odd")
    with pytest.raises(RaySchedError, match="max_waiting_calls"):
        group.call("odd")


def recurse(call, candidates):
    return recurse(call, candidates)


FAULTS = {
    "KeyError": lambda call, candidates: {}[call.function],
    "SystemExit": lambda call, candidates: sys.exit(1),
    "RecursionError": recurse,
    "one of its candidates, got '10.0.0.2:1'": lambda call, candidates: candidates.free[0].name,
    "wait_s must be": lambda call, candidates: Prefer(candidates.all, math.nan),
    "otherwise must be": lambda call, candidates: Prefer([], otherwise=first_node(call, candidates)),
    "TypeError": lambda call, candidates: Prefer(candidates.free[0]),
    "AttributeError": lambda call, candidates: setattr(candidates.free[0], "node", "elsewhere"),
    "no attribute 'clear'": lambda call, candidates: call.options.clear(),
}


@pytest.mark.parametrize("error", FAULTS)
def test_after_an_error_the_default_policy_places_the_call(answering, error, caplog):
    group = answering(FAULTS[error])
    runs = group.submit(header("odd"), "1", "2") + group.finish(1)
    assert ids(runs) == ["1", "2"]
    status = call_reports.status(group.owner, group.now)
    assert status["policy_errors"] == 2 and error in status["last_policy_error"]
    assert sum("policy has failed" in each.message for each in caplog.records) == 1


def test_a_policy_cannot_choose_an_executor_of_another_kind(answering):
    group = answering(lambda call, candidates: candidates._views[group.table.executors[ip(0), 7]])
    group.join(7, kind="gpu")
    assert group.tids(group.call("odd")) == [1]


def test_an_ingress_whose_policy_does_not_load_goes_on_with_the_default():
    group = Nodes(1, **{"policy.name": "tests.policies:Removed"})
    assert group.call() and "Removed" in group.owner.policy.last_error


def test_a_policy_sees_the_options_and_inputs_of_a_call(answering):
    seen = []
    group = answering(lambda call, candidates: seen.append((dict(call.options), call.inputs, call.is_job)))
    group.fetched(0, "k", 0.25)
    group.call("odd", "1", CloudburstReference("k"), priority=3, affinity="a", time_limit_ms=1500)
    options, inputs, is_job = seen[0]
    assert options.items() >= {"priority": 3, "affinity": "a", "time_limit_s": 1.5, "lock": None}.items()
    assert inputs == (("k", {ip(0)}, 0.25),) and not is_job


@pytest.mark.parametrize("name", ["locality", "random", "round-robin", "tests.policies:Scripted"])
def test_the_chunks_of_a_map_do_not_depend_on_the_policy(name):
    group = Nodes(2, **{"policy.name": name})
    group.submit(
        header(chunk_size=500), "map", given=blocks.joined([arguments(1).SerializeToString()] * 1000)
    )
    assert [call.count for call in group.owner.sessions.sent_calls()] == [500, 500]


def test_a_reservation_that_begins_during_a_decision_leaves_no_call_without_candidates(answering):
    group = answering(lambda call, candidates: Prefer(candidates.free))
    group.owner.known.learn({"short": FunctionSettings(2)}, {})
    group.table.set_run_time("short", 100)
    group.call("long")
    group.call("odd")
    group.call("short", "short", client_id="service")
    assert ids(group.finish(0)) == ["short"] and not group.owner.policy.errors


@pytest.mark.parametrize("answer", ["a ranking", "None"])
def test_the_reservation_moves_away_from_the_only_executor_that_a_policy_accepts(answering, answer):
    group = answering(ON_FIRST_NODE[answer])
    group.finish(0)
    group.table.set_run_time("short", 100)
    group.finish(*group.call("short", client_id="service"))
    assert group.table.executors[ip(0), 0].is_reserved and group.call("odd") == []
    assert group.tids(group.later(0.1)) == [0] and group.table.executors[ip(1), 1].is_reserved


def test_the_reservation_also_moves_if_no_other_executor_is_ever_idle(answering):
    group = answering(ON_FIRST_NODE["a ranking"])
    group.finish(0)
    group.table.set_run_time("short", 100)
    group.finish(*group.call("short", client_id="service"))
    group.submit(header("long"), *map(str, range(50)))
    group.call("odd", "odd")
    for _ in range(10):
        group.call("short", client_id="service")
        group.work(0.2, lambda run, tid: 0.0001 if run.function == "short" else 0.2)
    assert ("odd", 0) in group.started


def test_a_new_call_is_queued_if_the_reservation_moves_to_its_only_free_executor(answering):
    group = answering(lambda call, candidates: Prefer(candidates.free))
    group.table.set_run_time("short", 9000)
    group.call("short", client_id="service")
    group.finish(0)
    group.dispatcher._reserves["cpu"].should_move = True
    assert group.call("odd", "1") == [] and ids(group.finish(1)) == ["1"]


@pytest.mark.parametrize("later", ["final", "open-ended"])
def test_the_first_call_of_a_queue_does_not_decide_for_one_with_other_options(answering, later):
    def answer(call, candidates):
        first = first_node(call, candidates)
        if call.waited_s < 1:
            return Prefer([first], 5 if later == "final" else math.inf)
        if call.options["retries"]:
            return candidates.free[0]
        return first if later == "final" else Prefer([first], math.inf)

    group = answering(answer)
    group.call("odd", "stays")
    group.call("odd", "goes", retries=1)
    assert ids(group.later(2)) == ["goes"]


def test_unplaced_calls_for_a_free_executor_pass_those_for_a_stuck_one(answering):
    group = answering(lambda call, all: next((e for e in all.free if e.node == call.inputs[0].key), None))
    group.call("long")
    group.join(2, ip=ip(2))
    for number in range(100):
        group.call("odd", "", CloudburstReference(ip(number % 2)))
    group.work(1.5, lambda run, tid: 0.01 if tid else 100)
    assert group.dispatcher.waiting.count == 50


def test_a_ranking_that_varies_neither_spins_nor_makes_a_queue_for_each_call(answering):
    rng, asked = random.Random(1), []

    def answer(call, candidates):
        asked.append(call)
        return Prefer(rng.sample([each for each in candidates.all if each.load_s], 3), 2.0)

    group = answering(answer)
    group.table.set_run_time("odd", 1)
    for tid in range(2, 20):
        group.call("long")
        group.join(tid, ip=ip(tid))
    group.submit(header("odd"), *map(str, range(300)))
    assert max(map(len, group.dispatcher.waiting.awaited.values())) <= MAX_QUEUES + 1
    group.now += 2
    for executor in group.table.executors.values():
        executor.sent_at = group.now
    group.flush()
    assert group.owner.due_at() > group.now and len(asked) < 3000
