"""A wrong guess about a run time, a broken executor or a reservation costs little."""

import random
from collections import Counter

import pytest

from tests.world import plain_queue
from tests.world.plain_queue import AT_ONCE_S, Fault, FaultyGroup, Item, Phase, Run, Stage
from tests.world.working import WorkingGroup

pytestmark = pytest.mark.heavy

GB = 10**9
BROKEN = Fault("failing", from_s=0.0)


def attempts_of(*phases, fault=plain_queue.NO_FAULT, **layout):
    [attempts] = plain_queue.simulated(Run([Stage(phases, fault)], **layout))
    return attempts


def end_of(attempts, phase=0):
    return max(each.ended_s for each in attempts if each.phase == phase)


# --- run times ---


@pytest.mark.parametrize("shape", ["calls", "map"])
@pytest.mark.parametrize("waits", [False, True])
def test_calls_that_return_at_once_do_not_send_the_next_ones_to_one_executor(shape, waits):
    phases = [
        Phase([Item(seconds)] * count, shape) for count, seconds in [(3, 0.2), (20, AT_ONCE_S), (60, 0.2)]
    ]
    stages = [Stage([each]) for each in phases] if waits else [Stage(phases)]
    assert max(each.ended_s for each in plain_queue.simulated(Run(stages))[-1]) <= 3.5


def test_a_failure_is_no_sample_of_the_run_time():
    group = FaultyGroup(Run([]))
    group.attempts_of(Stage([Phase([Item(0.2)] * 8 + [Item(AT_ONCE_S, is_invalid=True)] * 60)]))
    assert group.table.usual_us("f") == pytest.approx(200_000, rel=0.01)


def test_a_chain_with_a_high_priority_keeps_its_executor_beside_a_backlog():
    group = WorkingGroup()
    group.define("other", 0.2)
    group.define("step", 0.05)
    for _ in range(400):
        group.start("q", "other")
    group.work(1.01)
    began, last = group.now, []
    for _ in range(40):
        last = [group.start("p", "step", inputs=last, priority=5)]
    group.work(20, until=lambda: last[0] in group.ended_at)
    assert group.now - began <= 1.2 * 40 * 0.05


def test_after_a_slow_run_a_chain_moves_to_an_executor_that_was_faster():
    warm_up = Stage([Phase([Item(0.1)] * 4)])
    chain = Phase([Item(0.1), *[Item(0.1, parents=(number,)) for number in range(19)]], "graph")
    for slow in range(4):
        run = Run([warm_up, Stage([chain], Fault("slow", from_s=0.0))], faulty=[slow])
        assert sum(each.executor == slow for each in plain_queue.simulated(run)[1]) <= 1


# --- failures ---


def test_invalid_inputs_beside_a_long_call_do_not_make_all_idle_executors_suspects():
    invalid = [Item(AT_ONCE_S, is_invalid=True)] * 60
    attempts = attempts_of(Phase([Item(40)]), Phase(invalid), Phase([Item(0.5)] * 15))
    assert end_of(attempts, phase=2) <= 5


@pytest.mark.parametrize("count", [60, 200])
@pytest.mark.parametrize("fails_after_s", [AT_ONCE_S, 0.03])
def test_failing_fast_earns_no_work(count, fails_after_s):
    fault = BROKEN._replace(fails_after_s=fails_after_s)
    attempts = attempts_of(Phase([Item(0.2)] * count, "map"), fault=fault)
    assert sum(each.executor == 1 for each in attempts) <= 10


def test_invalid_inputs_do_not_excuse_the_failures_of_later_calls():
    invalid = Stage([Phase([Item(AT_ONCE_S, is_invalid=True)] * 200)])
    later = Stage([Phase([Item(0.2)] * 60, after_s=1)], BROKEN)
    assert sum(each.executor == 1 for each in plain_queue.simulated(Run([invalid, later]))[1]) <= 10


def test_one_invalid_input_on_a_peer_does_not_excuse_a_broken_node():
    items = [Item(AT_ONCE_S, is_invalid=True)] * 4 + [Item(0.2)] * 196
    attempts = attempts_of(Phase(items), fault=BROKEN, per_node=2, faulty=[0, 1])
    assert sum(each.executor < 2 for each in attempts) <= 20


def test_no_job_uses_up_its_retries_on_a_broken_executor():
    jobs = Phase([Item(0.5)] * 40, "jobs", options={"retries": 3})
    attempts = attempts_of(jobs, fault=BROKEN, executors=2, per_node=2)
    assert sum(each.executor == 0 for each in attempts) == 40


def test_a_retry_does_not_wait_to_leave_an_executor_that_has_succeeded_since():
    items = [Item(0.01, is_invalid=True), Item(0.01)]
    long, retried = Phase([Item(30)], function="g"), Phase(items, options={"retries": 1}, after_s=1)
    assert end_of(attempts_of(long, retried, executors=2, per_node=2), phase=1) <= 1.1


def test_one_failure_does_not_make_a_retry_wait_for_another_node():
    wide = Phase([Item(30)], function="g", options={"num_cpus": 2})
    retried = Phase([Item(0.01, is_invalid=True)], options={"retries": 1}, after_s=1)
    first, second = (each for each in attempts_of(wide, retried, per_node=2) if each.phase == 1)
    assert second.executor != first.executor and second.ended_s <= 1.1


def test_the_backoff_of_a_suspect_does_not_grow_while_it_takes_calls():
    invalid = Phase([Item(1, is_invalid=True)] * 20, after_s=0.1)
    first = Stage([Phase([Item(30)], function="g"), invalid])
    second = Stage([Phase([Item(10), *[Item(0.1)] * 10])])
    attempts = plain_queue.simulated(Run([first, second], executors=2, per_node=2))
    assert max(each.began_s for each in attempts[1]) <= 1.5


@pytest.mark.parametrize(("executors", "per_node"), [(4, 2), (16, 8), (12, 4)])
@pytest.mark.parametrize("seconds", [0.02, 2])
@pytest.mark.parametrize("invalid_share", [0, 0.1])
def test_a_broken_node_takes_at_most_a_tenth_of_a_long_map(executors, per_node, seconds, invalid_share):
    rng = random.Random(executors)
    items = rng.choices([Item(AT_ONCE_S, is_invalid=True), Item(seconds)], [invalid_share, 1], k=400)
    layout = {"executors": executors, "per_node": per_node, "faulty": range(per_node)}
    attempts = attempts_of(Phase(items, "map"), fault=BROKEN, **layout)
    assert Counter(each.executor // per_node for each in attempts)[0] <= 40


# --- sizes ---


def test_a_higher_priority_passes_a_reservation():
    group = WorkingGroup()
    for name, seconds in {"large": 20, "small": 0.3, "wide": 1}.items():
        group.define(name, seconds)
    group.start("p", "large", memory=10 * GB)
    second = group.start("p", "large", memory=10 * GB)
    for _ in range(300):
        group.start("p", "small")
    group.work(3)
    wide = group.start("p", "wide", num_cpus=3, priority=5)
    group.work(1)
    assert wide in group.started_at
    group.work(16.5)
    assert second in group.started_at


@pytest.mark.parametrize(("time_limit_ms", "is_backfilled"), [(500, True), (60_000, False)])
def test_a_time_limit_is_an_upper_bound_for_backfilling(time_limit_ms, is_backfilled):
    group = WorkingGroup()
    for name, seconds in {"long": 30, "whole": 1, "new": 0.1}.items():
        group.define(name, seconds)
    group.start("p", "long")
    group.work(1)
    group.start("p", "whole", num_cpus=4)
    group.work(4)
    new = group.start("p", "new", time_limit_ms=time_limit_ms)
    group.work(0.01)
    assert (new in group.started_at) == is_backfilled


def test_a_chunk_holds_its_size_once():
    group = WorkingGroup()
    group.define("f", AT_ONCE_S)
    group.start("p", "f", 1000, chunk_size=100, memory=10 * GB)
    group.work(AT_ONCE_S / 2)
    assert sorted(len(each.queue) + len(each.tasks) for each in group.workers.values()) == [0, 0, 0, 100]
    group.work(1)
    assert len(group.ended_at) == 1000


# --- generated runs ---


RUNS = 100
KNOWN_MISS = 1094
NIGHTLY = [pytest.param(first, marks=pytest.mark.nightly) for first in range(RUNS, 2000, RUNS)]


def check_run(seed):
    """No phase takes more than 1.3 times the oracle's time, plus the delays that `Result` explains."""
    run = plain_queue.draw(seed)
    attempts = plain_queue.simulated(run)
    for stage, made in zip(run.stages, attempts, strict=True):
        assert plain_queue.failed_before_avoided(run, stage, made) <= plain_queue.MAX_FAILED, seed
    for result in plain_queue.results_of(run, attempts):
        assert result.ratio() <= plain_queue.LIMIT, (seed, result)


@pytest.mark.parametrize("first", [0, *NIGHTLY])
def test_a_phase_takes_little_longer_than_with_a_plain_queue(first):
    for seed in sorted({*range(first, first + RUNS)} - {KNOWN_MISS}):
        check_run(seed)


@pytest.mark.xfail(
    strict=True, reason="the backoff of a healthy node grows, as its trials get invalid inputs"
)
def test_a_healthy_suspect_beside_a_slow_node_costs_little():
    check_run(KNOWN_MISS)


@pytest.mark.parametrize("seed", [107, 548, 838, 983, 1083, 1176])
def test_runs_that_have_misled_the_scheduler(seed):
    check_run(seed)


def test_no_scheduler_can_tell_invalid_inputs_from_a_broken_executor_beside_a_long_call():
    """The two runs look the same for 10 s. One allows ten calls in that time, and the other needs all 60."""

    def run_of(item, fault, faulty):
        return Run([Stage([Phase([Item(10)]), Phase([item] * 60)], fault)], 2, 2, faulty)

    invalid = run_of(Item(AT_ONCE_S, is_invalid=True), plain_queue.NO_FAULT, ())
    [with_invalid] = plain_queue.simulated(invalid)
    [idle] = {0, 1} - {each.executor for each in with_invalid if each.phase == 0}
    [with_broken] = plain_queue.simulated(run_of(Item(1), BROKEN, [idle]))

    seen = [each for each in with_broken if each.began_s < 9.9]
    assert seen == [each for each in with_invalid if each.began_s < 9.9]
    assert sum(each.executor == idle for each in seen) <= plain_queue.MAX_FAILED
    _, result = plain_queue.results_of(invalid, [with_invalid])
    assert result.oracle_s < 0.01 and result.blind_s == pytest.approx(10, abs=0.01)
