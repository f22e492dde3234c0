"""The life of a call: its acceptance, its attempts, cancellation, and restarts of the Ingress."""

from __future__ import annotations

import random
import uuid
from collections import Counter

import pytest

from ray_sched.core.backoff import CALL_BACKOFF, retry_delay_s
from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.calls.programs import GONE_S
from ray_sched.core.lifecycle.attempts import ARGUMENTS_S, NO_STORE_DELAY_S
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import BadMessageError, QueueFullError
from ray_sched.executor.process.previous_process import HELD_GIL, ProcessEnd
from ray_sched.ingress.call_reports import _why_in_state
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.messages import CHAIN, DIAMOND, RUNNING, WAITING, arguments, given, header, ids, value

BOTH_JOURNALS = pytest.mark.parametrize("from_snapshot", [False, True])


@pytest.fixture
def group() -> Group:
    return Group(1)


def test_new_ids_are_random_uuids_also_after_a_restart_with_the_same_seed(group: Group) -> None:
    made = {group.owner.new_id() for _ in range(500)}
    group.restart()
    made |= {group.owner.new_id() for _ in range(500)}
    assert len(made) == 1000
    assert {uuid.UUID(id).version for id in made} == {4}


def test_a_call_stays_in_the_table_until_its_caller_has_the_result(group: Group) -> None:
    (run,) = group.call("f", "1", 5)
    assert given(run) == [5]
    group.finish(run, 6)
    assert (group.answers, [*group.calls]) == ({"1": [value(6)]}, ["1"])
    group.confirm()
    assert not group.calls


def test_a_call_that_is_sent_twice_runs_once(group: Group) -> None:
    group.submit(header(), "1", "2")
    group.submit(header(), "1", "2", "3")
    while group.nodes[0].open:
        group.finish(0)
    assert ids(group.runs) == ["1", "2", "3"]


@pytest.mark.parametrize("limit", [{"scheduler.max_waiting_calls": 2}, {"scheduler.max_waiting_bytes": 2000}])
def test_a_full_queue_refuses_the_calls_that_do_not_fit_but_no_nested_ones(limit: dict[str, int]) -> None:
    group = Group(1, **limit)
    group.call(id="runs")
    refusals = group.owner.submit(header(), [*"1234"], [bytes(1000)] * 4, group.now)
    assert [(id, type(error)) for id, error in refusals] == [("3", QueueFullError), ("4", QueueFullError)]
    assert "the queue is full: " in str(refusals[0][1])
    group.submit(header(depth=1), "nested", given=bytes(1000))
    assert [*group.calls] == ["runs", "1", "2", "nested"]


def test_max_waiting_counts_only_the_waiting_calls_of_its_function() -> None:
    group = Group(3)
    refusals = group.owner.submit(header(max_waiting=2), [*"1234567"], [b""] * 7, group.now)
    assert [(id, type(error)) for id, error in refusals] == [("6", QueueFullError), ("7", QueueFullError)]
    assert "2 calls of 'f' are already queued (max_waiting)" in str(refusals[0][1])
    group.call("g", "other", max_waiting=1)
    assert group.cancel("5")
    group.call("f", "6", max_waiting=2)
    assert {"other", "6"} <= group.calls.keys()


def test_a_call_that_is_larger_than_the_queue_runs_on_an_idle_executor() -> None:
    assert Group(1, **{"scheduler.max_waiting_bytes": 2000}).call("f", "large", bytes(3000))


# --- attempts ---


@pytest.mark.parametrize("name", ["f", CHAIN])
def test_a_call_is_repeated_as_often_as_its_retries_allow(group: Group, name: str) -> None:
    runs = group.call(name, "1", 5, retries=2)
    for attempt in range(3):
        assert given(runs[0]) == [5] and not group.answers
        assert group.end(runs[0], error=f"attempt {attempt}") == [], "a pause comes first"
        runs = group.later(1.0)
    assert runs == [] and "attempt 2" in group.error("1")


@pytest.mark.parametrize(("retry_on", "repeats"), [("KeyError", 0), ("TimeoutError", 1), ("Exception", 1)])
def test_a_time_limit_that_the_kernel_has_enforced_obeys_retry_on(group: Group, retry_on, repeats) -> None:
    (run,) = group.call(id="1", retries=2, retry_on=[f"builtins:{retry_on}"])
    group.nodes[group.tid(run)].outcomes.end(run, ProcessEnd(HELD_GIL, cb.RemoteError.TIME_LIMIT).outcome())
    group.report(group.tid(run))
    assert len(group.later(1.0)) == repeats


@pytest.mark.parametrize("kind", [pb.Outcome.FAILED, pb.Outcome.NOT_RUN, pb.Outcome.CANCELLED])
def test_other_errors_are_final(group: Group, kind: int) -> None:
    group.end(*group.call(id="1", retries=2), kind)
    assert group.later(1.0) == [] and "it broke" in group.error("1")


def test_pauses_double_up_to_a_limit_and_vary_by_a_half() -> None:
    rng = random.Random(1)
    for failures, usual_s in (
        (1, 0.1),
        (2, 0.2),
        (5, 1.6),
        (8, CALL_BACKOFF.longest_s),
        (10_000, CALL_BACKOFF.longest_s),
    ):
        shares = [retry_delay_s(failures, rng.random()) / usual_s for _ in range(100)]
        assert 0.5 <= min(shares) < 0.6 and 1.4 < max(shares) <= 1.5


def test_a_returned_call_is_next_and_no_attempt_counts(group: Group) -> None:
    (run,) = group.call(id="1")
    group.call(id="2")
    for _ in range(3):
        (run,) = group.end(run, pb.Outcome.RETURNED)
        assert run.id == "1"
    assert group.calls["1"].failures == 0


def test_a_call_is_not_repeated_after_its_caller_has_got_an_item(group: Group) -> None:
    (run,) = group.call(id="1", retries=2, stream=True)
    group.nodes[0].outcomes.progress(run, cb.Progress(item=value(1)))
    group.end(run)
    assert [each.id for message in group.messages for each in message.progress] == ["1"]
    assert "it broke" in group.error("1")


def test_credit_reaches_the_generator(group: Group) -> None:
    (run,) = group.call(id="1", stream=True)
    read: list[int] = []
    run.on_credit = read.append
    for id in "1", "unknown":
        group.owner.credit(id, 7, group.now)
    group.flush()
    assert read == [7]


# --- cancellation ---


def test_a_waiting_call_is_cancelled_and_a_sent_one_only_if_the_caller_insists(group: Group) -> None:
    (run,) = group.call(id="sent", retries=2)
    group.call(id="waits")
    assert [group.cancel(id) for id in ("waits", "waits", "sent", "unknown")] == [True, False, False, False]
    assert "cancelled before it started" in group.error("waits")
    assert not run.is_cancelled
    assert not group.cancel("sent", RUNNING) and run.is_cancelled
    assert group.end(run) == group.later(1.0) == [], "it is not repeated"
    assert "cancelled while it ran" in group.error("sent")


def test_a_cancelled_call_that_comes_back_does_not_run(group: Group) -> None:
    (run,) = group.call(id="1")
    group.cancel("1", RUNNING)
    assert group.end(run, pb.Outcome.RETURNED) == []
    assert "cancelled" in group.error("1")


def test_a_call_is_cancelled_during_its_pause(group: Group) -> None:
    group.end(*group.call(id="1", retries=2))
    assert group.cancel("1")
    assert group.later(1.0) == [] and "cancelled" in group.error("1")


def test_all_open_calls_end_with_an_error_when_the_group_stops() -> None:
    group = Group(2)
    group.finish(*group.call(DIAMOND, "branches"))
    group.end(group.nodes[0].open[0], pb.Outcome.RETURNED)
    group.call(id="waits", retries=1)
    group.call(DIAMOND, "waits, too")
    group.owner.stop(group.now)
    group.flush()
    assert all("the group was stopped" in group.error(id) for id in ("branches", "waits", "waits, too"))


# --- arguments in files ---

IN_FILE = cb.Arguments(values=[cb.Value(shared="file")]).SerializeToString()


def test_a_client_is_asked_for_arguments_that_an_executor_cannot_read(group: Group) -> None:
    assert group.end(*group.submit(header(has_files=True), "1", given=IN_FILE), pb.Outcome.NOT_SHARED) == []
    assert group.answers == {"1": [answer_forms.KEEP]}
    with pytest.raises(BadMessageError):
        group.owner.replace_arguments(header(), "1", IN_FILE, group.now)
    group.owner.replace_arguments(header(), "1", arguments(5).SerializeToString(), group.now)
    assert given(*group.flush()) == [5]


def test_a_call_fails_if_its_arguments_do_not_come(group: Group) -> None:
    group.end(*group.submit(header(has_files=True), "1", given=IN_FILE), pb.Outcome.NOT_SHARED)
    group.answers.clear()
    group.now += ARGUMENTS_S
    group.flush()
    assert "did not resend them" in group.error("1")


@pytest.mark.parametrize("client", ["running", "confirming", "closed", "unknown"])
def test_a_call_waits_for_its_arguments_only_while_its_client_is_there(group: Group, client: str) -> None:
    def abandoned(after_s: float) -> list[str]:
        calls = group.owner.given.take_abandoned(lambda id: client == "running", group.now + after_s)
        return [call.id for call in calls]

    fields = header(has_files=True)
    group.end(*group.submit(fields, "1", given=IN_FILE), pb.Outcome.NOT_SHARED)
    if client == "closed":
        group.owner.results.depart(fields.caller, group.now)
    if client == "confirming":
        group.owner.results.callers.confirm(pb.Confirmation(caller=fields.caller), group.now + 2)
    assert abandoned(2) == ["1"] * (client == "closed")
    assert abandoned(GONE_S + 1) == ["1"] * (client == "unknown")


def test_a_run_that_was_sent_before_its_arguments_were_replaced_gets_the_new_ones(group: Group) -> None:
    (run,) = group.submit(header(has_files=True), "1", given=IN_FILE)
    group.owner.replace_arguments(header(), "1", arguments(5).SerializeToString(), group.now)
    assert given(*group.end(run, pb.Outcome.NOT_SHARED)) == [5]
    assert not group.answers


def stored(key: str) -> bytes:
    value = cb.Value(shared="file", blob=cb.BlobRef(key=key))
    return cb.Arguments(values=[value]).SerializeToString()


def test_arguments_go_to_the_store_and_then_into_the_message(group: Group) -> None:
    fields = header(has_files=True)
    group.end(*group.submit(fields, "1", given=IN_FILE), pb.Outcome.NOT_SHARED)
    group.owner.replace_arguments(fields, "1", stored(GIVEN + "1"), group.now)
    again = group.end(*group.flush(), pb.Outcome.NOT_SHARED)  # it may have been sent before they came
    assert group.end(*again, pb.Outcome.NOT_SHARED) == []
    assert group.answers == {"1": [answer_forms.KEEP, answer_forms.RESEND]}
    assert not group.effects.removals
    group.owner.replace_arguments(fields, "1", arguments(5).SerializeToString(), group.now)
    assert given(*group.flush()) == [5] and group.effects.removals == [GIVEN + "1"]


def store_is_away(group: Group, run: RunRequest) -> list[RunRequest]:
    group.nodes[tid := group.tid(run)].outcomes.end(run, pb.Outcome(kind=pb.Outcome.NO_INPUT, error="file"))
    assert group.report(tid) == [], "it does not spin"
    why = _why_in_state(group.owner, group.calls[run.id], group.now)
    assert run.header.is_job or "waits for the store" in why
    group.now += NO_STORE_DELAY_S
    return group.flush()


def test_stored_arguments_go_into_the_message_while_the_store_is_away(group: Group) -> None:
    fields = header(has_files=True)
    [again] = store_is_away(group, *group.submit(fields, "1", given=stored(GIVEN + "1")))
    [again] = store_is_away(group, again)
    assert group.answers == {"1": [answer_forms.RESEND]}
    group.owner.replace_arguments(fields, "1", arguments(5).SerializeToString(), group.now)
    assert given(*store_is_away(group, again)) == [5]
    assert group.answers == {"1": [answer_forms.RESEND]}


@pytest.mark.parametrize("fields", [{"key": "k"}, {"detached": True}, {"result_key": "out"}, {}])
def test_a_call_waits_for_the_store_if_its_result_needs_it_or_its_client_is_gone(
    group: Group, fields
) -> None:
    [run] = group.submit(header(has_files=True, **fields), "1", given=stored(GIVEN + "1"))
    if not fields:
        group.owner.results.depart(run.header.caller, group.now)
    for _ in range(3):
        [run] = store_is_away(group, run)
        group.owner.stop_awaiting_arguments(group.calls["1"], group.now)
    assert not group.answers["1"] and not group.calls["1"].has_ended


def test_stored_arguments_that_no_call_takes_are_freed(group: Group) -> None:
    fields = header(has_files=True, key="k")
    group.submit(fields, "first", given=stored(GIVEN + "first"))
    group.submit(fields, "joins", given=stored(GIVEN + "joins"))
    group.owner.replace_arguments(fields, "unknown", stored(GIVEN + "unknown"), group.now)
    group.owner.replace_arguments(fields, "unknown", stored("a key of the user"), group.now)
    group.flush()
    assert group.effects.removals == [GIVEN + "joins", GIVEN + "unknown"]


def test_a_call_does_not_wait_for_the_arguments_of_a_closed_client(group: Group) -> None:
    fields = header(has_files=True, key="k")
    (run,) = group.submit(fields, "1", given=IN_FILE)
    group.owner.results.depart(fields.caller, group.now)
    group.end(run, pb.Outcome.NOT_SHARED)
    assert "its client was closed" in group.owner.table.latest_ended[-1].state.error


# --- continuations ---


@pytest.mark.parametrize("first", [CHAIN, DIAMOND])
def test_a_continuation_is_the_same_call_with_the_result_as_an_argument(group: Group, first: str) -> None:
    following = cb.DagCall(function_args={"a": arguments(1)}, output_key="out")
    runs = group.call(
        first, "1", caller="", reply_to="", continuation=cb.Continuation(name=CHAIN, call=following)
    )
    for _ in range(1 if first == CHAIN else 4):
        runs = group.finish(*runs, 2)
    assert (ids(runs), given(*runs), group.writes) == (["1"], [1, 2], [])
    group.finish(*runs, 3)
    assert (group.store(), group.calls) == ({"out": value(3)}, {})


def test_an_error_goes_where_the_last_continuation_would_send_its_result(group: Group) -> None:
    continuation = cb.Continuation(name=CHAIN, call=cb.DagCall(response_address="tcp://10.0.0.8:1"))
    assert group.end(*group.call(CHAIN, caller="", reply_to="", continuation=continuation)) == []
    assert "it broke" in group.error("tcp://10.0.0.8:1")


# --- restarts ---


@BOTH_JOURNALS
def test_a_restarted_ingress_goes_on_with_all_calls_whatever_its_limits_are(from_snapshot: bool) -> None:
    group = Group(1)
    group.end(*group.call(id="pauses", retries=1))
    group.call(id="sent")
    group.call(id="waits")
    group.call(CHAIN, "chain")
    group.config = group.config.replace(**{"scheduler.max_waiting_calls": 1})
    assert group.restart(from_snapshot=from_snapshot) == group.later(1.0) == []
    while group.nodes[0].open:
        (run,) = group.nodes[0].open
        group.end(run) if run.id == "pauses" else group.finish(run)
    group.later(1.0)
    assert Counter(ids(group.runs)) == {"pauses": 2, "sent": 1, "waits": 1, "chain": 1}
    assert {id: len(answers) for id, answers in group.answers.items()} == dict.fromkeys(ids(group.runs), 1)


@BOTH_JOURNALS
def test_a_cancellation_outlives_the_ingress(group: Group, from_snapshot: bool) -> None:
    (run,) = group.call(id="1")
    group.nodes[0].is_cut = True
    group.cancel("1", RUNNING)
    group.nodes[0].is_cut = False
    group.restart(from_snapshot=from_snapshot)
    group.later(1.0)
    assert run.is_cancelled


def test_a_pause_ends_after_a_restart_of_the_machine_and_its_clock(group: Group) -> None:
    group.end(*group.call(id="1", retries=1))
    group.now = 1.0
    group.join(0)
    group.restart()
    assert ids(group.later(2 * CALL_BACKOFF.longest_s)) == ["1"]


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(20))
def test_whatever_happens_each_call_gets_one_answer_and_none_waits_for_an_idle_executor(seed: int) -> None:
    group, rng, accepted = Group(2), random.Random(seed), list[str]()

    def open_runs() -> list[RunRequest]:
        return [run for node in group.nodes.values() for run in node.open]

    for _ in range(60):
        match rng.randrange(10):
            case 0:
                group.cancel(f"{len(accepted) - rng.randint(1, 4)}", rng.choice([WAITING, RUNNING]))
            case 1:
                group.restart(from_snapshot=rng.random() < 0.5)
            case 2:
                group.table.set_run_time(rng.choice("fgabcd"), rng.choice([50, 400, 5000]))
                group.later(0.2)
            case 3 | 4 | 5 if open_runs():
                group.finish(rng.choice(open_runs()))
            case 6 if open_runs():
                group.end(rng.choice(open_runs()), rng.choice([pb.Outcome.MAY_RETRY, pb.Outcome.RETURNED]))
            case _:
                accepted.append(f"{len(accepted)}")
                options = {
                    "client_id": rng.choice("12"),
                    "depth": rng.randrange(3),
                    "retries": rng.randrange(2),
                }
                group.call(rng.choice(["f", "g", CHAIN, DIAMOND]), accepted[-1], **options)
        # Only a retry may wait for another executor.
        if any(not group.owner.dag_runs.whole(call).failures for call in group.dispatcher.waiting):
            idle = [each for each in group.table.executors.values() if not group.nodes[each.tid].open]
            assert [each.is_reserved for each in idle] in ([], [True])
    while runs := open_runs() or group.later(1.0):
        group.finish(runs[0])
    assert {id: len(each) for id, each in group.answers.items()} == dict.fromkeys(accepted, 1)
    assert group.calls.keys() <= {*accepted}, "no step is left"
