"""A wrong guess about a run time, a broken executor or a reservation costs little."""

import operator
import random
from collections import Counter

import pytest

from tests.world import generated_runs, plain_queue
from tests.world.generated_runs import AT_ONCE_S, Fault, FaultyGroup, Item, Phase, Run, Stage
from tests.world.working import WorkingGroup

pytestmark = pytest.mark.heavy

GB = 10**9
BROKEN = Fault("failing", from_s=0.0)


def attempts_of(*phases, fault=generated_runs.NO_FAULT, **layout):
    [attempts] = generated_runs.simulated(Run([Stage(phases, fault)], **layout))
    return attempts


def end_of(attempts, phase=0):
    return max(each.ended_s for each in attempts if each.phase == phase)


# --- run times ---


@pytest.mark.parametrize("shape", ["calls", "map"])
@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.slow
def test_calls_that_return_at_once_do_not_send_the_next_ones_to_one_executor(shape, waits):
    phases = [
        Phase([Item(seconds)] * count, shape) for count, seconds in [(3, 0.2), (20, AT_ONCE_S), (60, 0.2)]
    ]
    stages = [Stage([each]) for each in phases] if waits else [Stage(phases)]
    assert max(each.ended_s for each in generated_runs.simulated(Run(stages))[-1]) <= 3.5


@pytest.mark.slow
def test_a_failure_is_no_sample_of_the_run_time():
    group = FaultyGroup(Run([]))
    group.attempts_of(Stage([Phase([Item(0.2)] * 8 + [Item(AT_ONCE_S, is_invalid=True)] * 60)]))
    assert group.table.usual_us("f") == pytest.approx(200_000, rel=0.01)


@pytest.mark.slow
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


@pytest.mark.slow
def test_after_a_slow_run_a_chain_moves_to_an_executor_that_was_faster():
    warm_up = Stage([Phase([Item(0.1)] * 4)])
    chain = Phase([Item(0.1), *[Item(0.1, parents=(number,)) for number in range(19)]], "graph")
    for slow in range(4):
        run = Run([warm_up, Stage([chain], Fault("slow", from_s=0.0))], faulty=[slow])
        assert sum(each.executor == slow for each in generated_runs.simulated(run)[1]) <= 1


# --- failures ---


def test_invalid_inputs_beside_a_long_call_do_not_make_all_idle_executors_suspects():
    invalid = [Item(AT_ONCE_S, is_invalid=True)] * 60
    attempts = attempts_of(Phase([Item(40)]), Phase(invalid), Phase([Item(0.5)] * 15))
    assert end_of(attempts, phase=2) <= 5


@pytest.mark.parametrize("count", [60, 200])
@pytest.mark.parametrize("fails_after_s", [AT_ONCE_S, 0.03])
@pytest.mark.slow
def test_failing_fast_earns_no_work(count, fails_after_s):
    fault = BROKEN._replace(fails_after_s=fails_after_s)
    attempts = attempts_of(Phase([Item(0.2)] * count, "map"), fault=fault)
    assert sum(each.executor == 1 for each in attempts) <= 10


@pytest.mark.slow
def test_invalid_inputs_do_not_excuse_the_failures_of_later_calls():
    invalid = Stage([Phase([Item(AT_ONCE_S, is_invalid=True)] * 200)])
    later = Stage([Phase([Item(0.2)] * 60, after_s=1)], BROKEN)
    assert sum(each.executor == 1 for each in generated_runs.simulated(Run([invalid, later]))[1]) <= 10


@pytest.mark.slow
def test_one_invalid_input_on_a_peer_does_not_excuse_a_broken_node():
    items = [Item(AT_ONCE_S, is_invalid=True)] * 4 + [Item(0.2)] * 196
    attempts = attempts_of(Phase(items), fault=BROKEN, per_node=2, faulty=[0, 1])
    assert sum(each.executor < 2 for each in attempts) <= 20


@pytest.mark.slow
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
    attempts = generated_runs.simulated(Run([first, second], executors=2, per_node=2))
    assert max(each.began_s for each in attempts[1]) <= 1.5


@pytest.mark.parametrize(("executors", "per_node"), [(4, 2), (16, 8), (12, 4)])
@pytest.mark.parametrize("seconds", [0.02, pytest.param(2, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("invalid_share", [0, 0.1])
@pytest.mark.slow
def test_a_broken_node_takes_at_most_a_tenth_of_a_long_map(executors, per_node, seconds, invalid_share):
    rng = random.Random(executors)
    items = rng.choices([Item(AT_ONCE_S, is_invalid=True), Item(seconds)], [invalid_share, 1], k=400)
    layout = {"executors": executors, "per_node": per_node, "faulty": range(per_node)}
    attempts = attempts_of(Phase(items, "map"), fault=BROKEN, **layout)
    assert Counter(each.executor // per_node for each in attempts)[0] <= 40


# --- sizes ---


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_chunk_holds_its_size_once():
    group = WorkingGroup()
    group.define("f", AT_ONCE_S)
    group.start("p", "f", 1000, chunk_size=100, memory=10 * GB)
    group.work(AT_ONCE_S / 2)
    assert sorted(len(each.queue) + len(each.tasks) for each in group.workers.values()) == [0, 0, 0, 100]
    group.work(1)
    assert len(group.ended_at) == 1000


# --- generated runs ---


BOUNDS = 1.3, 2, 5
RECORDED = {
    40: {
        "stages with faults": (5, 1, 1),
        "phases with faults": (10, 5, 2),
        "phases without faults": (1, 1, 1),
    },
    1000: {
        "stages with faults": (103, 59, 26),
        "phases with faults": (260, 141, 67),
        "phases without faults": (58, 24, 10),
    },
}
"""How many of the first runs have a ratio above each of `BOUNDS`. Lower a count when the scheduler improves.

No limit can hold with faults: the queue never uses a faulty executor, but a scheduler has to try it first.
"""


def check_run(seed):
    """Check the limits of a run, and return its ratios to the plain queue."""
    run = generated_runs.draw(seed)
    attempts = generated_runs.simulated(run)
    for stage, made in zip(run.stages, attempts, strict=True):
        assert generated_runs.failed_before_avoided(run, stage, made) <= generated_runs.MAX_FAILED, seed
    ratios = plain_queue.compare(run, attempts)
    assert run.has_faults or ratios.stage <= plain_queue.LIMIT, (seed, ratios)
    return ratios


@pytest.mark.parametrize(
    "count",
    [
        pytest.param(40, marks=pytest.mark.slow),
        pytest.param(1000, marks=[pytest.mark.nightly, pytest.mark.timeout(1800)]),
    ],
)
def test_the_ratios_to_a_plain_queue_are_no_worse_than_recorded(count):
    found = {name: [] for name in RECORDED[count]}
    for seed in range(count):
        ratios = check_run(seed)
        if generated_runs.draw(seed).has_faults:
            found["stages with faults"].append(ratios.stage)
            found["phases with faults"].append(ratios.phase)
        else:
            found["phases without faults"].append(ratios.phase)
    counts = {name: [sum(ratio > bound for ratio in found[name]) for bound in BOUNDS] for name in found}
    for name, recorded in RECORDED[count].items():
        assert all(map(operator.le, counts[name], recorded)), counts


@pytest.mark.nightly
def test_further_runs_without_faults_take_little_longer_than_with_a_plain_queue():
    for seed in range(1000, 2000):
        if not generated_runs.draw(seed).has_faults:
            check_run(seed)


def test_a_suspect_also_gets_a_trial_from_the_line_that_its_peers_run():
    """The invalid calls have another size than the map, so they wait in another line."""
    check_run(900)


def test_the_plain_queue_has_retries_parents_sizes_and_faults():
    def ends_s(*phases, fault=generated_runs.NO_FAULT):
        return plain_queue.phase_ends_s(Run([], executors=4, per_node=2), Stage(phases, fault))

    assert ends_s(Phase([Item(1)] * 9), Phase([Item(1)], after_s=5)) == [3, 6]
    assert ends_s(Phase([Item(1), Item(2, parents=(0,)), Item(1)])) == [3]
    invalid = Phase([Item(1, is_invalid=True), Item(9, parents=(0,))], options={"retries": 2})
    assert ends_s(invalid) == [pytest.approx(3 + 2 * generated_runs.RETRY_DELAY_S)]
    wide = Phase([Item(1)], options={"num_cpus": 2})
    assert ends_s(Phase([Item(3)] * 3), wide, Phase([Item(1)])) == [3, 4, 4]
    assert ends_s(Phase([Item(2)] * 4), fault=Fault("failing", from_s=0.0, until_s=1.0)) == [3]


@pytest.mark.slow
def test_no_scheduler_can_tell_invalid_inputs_from_a_broken_executor_beside_a_long_call():
    """The two runs look the same for 10 s. One allows ten calls in that time, and the other needs all 60."""

    def run_of(item, fault, faulty):
        return Run([Stage([Phase([Item(10)]), Phase([item] * 60)], fault)], 2, 2, faulty)

    invalid = run_of(Item(AT_ONCE_S, is_invalid=True), generated_runs.NO_FAULT, ())
    [with_invalid] = generated_runs.simulated(invalid)
    [idle] = {0, 1} - {each.executor for each in with_invalid if each.phase == 0}
    [with_broken] = generated_runs.simulated(run_of(Item(1), BROKEN, [idle]))

    seen = [each for each in with_broken if each.began_s < 9.9]
    assert seen == [each for each in with_invalid if each.began_s < 9.9]
    assert sum(each.executor == idle for each in seen) <= generated_runs.MAX_FAILED
    assert plain_queue.phase_ends_s(invalid, invalid.stages[0])[1] < 0.01
    assert end_of(with_invalid, phase=1) == pytest.approx(10, abs=0.01)
