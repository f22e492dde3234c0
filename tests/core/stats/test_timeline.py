"""The record of attempts, as its readers get it."""

from __future__ import annotations

import json

import pytest

from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.stats import timeline as record
from ray_sched.observe import timeline
from ray_sched.observe.timeline import Attempt, Recording
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.messages import DIAMOND, arguments, header


def run_of(group: Group, last_s: float | None = None) -> Recording:
    def read_page(first: int) -> dict:
        return json.loads(json.dumps(timeline.as_json(group.handler.timeline(first, group.now))))

    return timeline.merged([timeline.download(read_page)], last_s)


def times(attempts: list[Attempt]) -> list[tuple[str, float, float]]:
    """Return the ids with the starts and ends, in seconds after the first start."""
    zero = min(each.start_us for each in attempts)
    return [(e.id, round((e.start_us - zero) / 1e6, 3), round((e.end_us - zero) / 1e6, 3)) for e in attempts]


def test_an_attempt_has_its_function_executor_waits_and_inputs_but_no_arguments() -> None:
    group = Group(1)
    [first] = group.call("f~0123", "a", "a secret")
    group.call("g", "b", inputs=[["a"]])
    group.call("h", "c", priority=-1, num_cpus=1)
    group.later(2)
    group.finish(first, "a secret")
    group.later(1)
    group.finish(0)
    group.later(1)
    group.finish(0)
    run = run_of(group)
    a, b, c = sorted(run.attempts)
    assert (a.function, a.executor, a.run_us, a.outcome) == ("f", "10.0.0.1:0", 2_000_000, "done")
    assert (b.inputs, b.held_us, b.ready_us) == (["a"], 2_000_000, a.end_us)
    assert (c.held_us, c.ready_us, c.priority, c.num_cpus) == (0, a.start_us, -1, 1)
    assert [*run.executors] == ["10.0.0.1:0"]
    assert "secret" not in repr(run)


def test_each_attempt_of_a_call_is_there_and_a_call_that_never_ran_is_not() -> None:
    group = Group(1)
    [run] = group.call("f", "a", retries=1)
    group.call("f", "never")
    group.cancel("never")
    run.owner.next.notes.add(run=run.number, has_waited=True)
    group.end(run, error="a secret")
    [run] = group.later(10)
    assert [each.outcome for each in run_of(group).attempts] == ["failed", "running"]
    group.end(run, pb.Outcome.CANCELLED)
    assert [(e.id, e.outcome) for e in run_of(group).attempts] == [("a", "failed"), ("a", "cancelled")]
    assert [each.has_waited for each in run_of(group).attempts] == [True, False]
    assert "secret" not in repr(run_of(group))


@pytest.mark.parametrize("overlaps", [False, True])
def test_a_call_that_was_sent_ahead_starts_after_its_predecessor_unless_that_overlaps(overlaps: bool) -> None:
    group = Group(1)
    group.table.set_run_time("f", 10)
    runs = group.call("f", "a") + group.call("f", "b")
    assert len(runs) == 2
    for run in runs:
        group.now += 0.01
        run.owner.next.notes.add(run=run.number, overlaps=overlaps, fetch_us=2000)
        group.finish(run)
    attempts = run_of(group).attempts
    assert times(attempts) == [("a", 0, 0.01), ("b", 0 if overlaps else 0.01, 0.02)]
    assert [each.fetch_us for each in attempts] == [2000, 2000]


def test_a_slow_item_has_its_own_time_and_its_arguments_although_others_end_in_its_report() -> None:
    group = Group(1)
    group.table.set_run_time("f", 10)
    block = blocks.joined([arguments(number).SerializeToString() for number in range(20)])
    runs = group.submit(header(chunk_size=0), "m", given=block)
    group.now += 6.01
    runs[7].owner.next.notes.add(run=runs[7].number, run_us=6_000_000, arguments="7")
    for run in runs:
        group.nodes[0].succeed(run, None)
    group.report(0)
    *others, slow = attempts = run_of(group).attempts
    assert times(attempts)[-1] == ("m+7", 0.01, 6.01)
    assert (slow.items, slow.arguments) == (1, "7")
    assert sum(each.items for each in others) == 19 and max(each.end_us for each in others) == slow.start_us


def test_an_attempt_says_how_many_executors_it_holds_and_where_it_was_made() -> None:
    group = Group(3)
    group.finish(*group.call("f", "wide", num_cpus=2.5))
    nested = header(depth=2, outer=pb.OuterCall(ip="10.0.0.1", tid=1))
    group.finish(*group.submit(nested, "nested"))
    found = [(each.width, each.depth, each.made_on) for each in run_of(group).attempts]
    assert found == [(3, 0, ""), (1, 2, "10.0.0.1:1")]


def test_calls_that_end_in_one_report_share_its_time_and_a_block_is_one_attempt() -> None:
    group = Group(1)
    group.table.set_run_time("f", 10)
    block = blocks.joined([arguments(number).SerializeToString() for number in range(20)])
    for shared, ids, given in ((header(), ["a", "b"], b""), (header(chunk_size=0), ["m"], block)):
        runs = group.submit(shared, *ids, given=given)
        group.now += 0.01
        for run in runs:
            group.nodes[0].succeed(run, None)
        group.report(0)
    attempts = run_of(group).attempts
    assert times(attempts) == [("a", 0, 0.005), ("b", 0.005, 0.01), ("m+0", 0.01, 0.02)]
    assert [each.items for each in attempts] == [1, 1, 20]


def test_the_steps_of_a_dag_name_their_call_and_the_steps_before_them() -> None:
    group = Group(1)
    group.call(DIAMOND, "x")
    for _ in range(4):
        group.later(1)
        group.finish(0)
    steps = {each.id: each for each in run_of(group).attempts}
    before = {e.function: sorted(steps[id].function for id in e.inputs) for e in steps.values()}
    assert before == {"a": [], "b": ["a"], "c": ["a"], "d": ["b", "c"]}
    assert {each.dag_call for each in steps.values()} == {"x"}


@pytest.mark.parametrize(("limit", "value"), [("MAX_ATTEMPTS", 5), ("MAX_BYTES", 600)])
def test_the_oldest_attempts_are_dropped_and_counted(
    monkeypatch: pytest.MonkeyPatch, limit: str, value: int
) -> None:
    monkeypatch.setattr(record, limit, value)
    monkeypatch.setattr(record, "PAGE_BYTES", 1)
    monkeypatch.setattr(record, "SLICE", 1)
    group = Group(1)
    for number in range(20):
        [run] = group.call("f", f"{number:02}")
        group.finish(run)
        group.later(1)
    run = run_of(group)
    assert 3 <= len(run.attempts) <= 6
    assert [each.id for each in run.attempts] == [f"{number:02}" for number in range(run.dropped, 20)]
    assert [each.id for each in run_of(group, last_s=1.5).attempts] == ["18", "19"]


def test_a_restarted_ingress_records_only_what_ends_from_then_on() -> None:
    group = Group(1)
    group.finish(*group.call("f", "a"))
    [run] = group.call("f", "b")
    group.restart(from_snapshot=True)
    group.later(1)
    group.finish(run)
    assert times(run_of(group).attempts) == [("b", 0, 1)]


def test_readers_begin_again_after_a_step_of_the_clock_but_not_after_its_jitter() -> None:
    group, epochs = Group(1), []
    for change_s in 0, 1e-6, 60:
        group.owner.sessions.unix_offset_s += change_s
        epochs.append(group.handler.timeline(0, group.now).epoch)
    assert epochs[0] == epochs[1] != epochs[2]


@pytest.mark.parametrize("is_one_report", [False, True])
def test_each_call_of_a_batch_has_the_time_of_the_batch(is_one_report: bool) -> None:
    group = Group(1)
    group.owner.known.learn({"f": FunctionSettings(3)}, {})
    group.owner.submit(header(), [*"abc"], [b""] * 3, group.now)
    first, *others = group.flush()
    group.later(2)
    if not is_one_report:
        group.finish(first)
    for run in others:
        run.owner.next.notes.add(run=run.number, overlaps=True)
    for run in [first] * is_one_report + others:
        group.nodes[0].succeed(run, None)
    group.report(0)
    assert times(run_of(group).attempts) == [("a", 0, 2), ("b", 0, 2), ("c", 0, 2)]
