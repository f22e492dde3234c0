"""Limits and locks, with the real owner of calls."""

import pytest

from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.scheduling.scaling import needed_by_calls
from ray_sched.errors import BadMessageError, NoSuchLimitError, QueueFullError
from ray_sched.ingress import call_reports
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2
from tests.world.group import Group
from tests.world.head import Head
from tests.world.messages import CHAIN, DIAMOND, RUNNING, functions, header, ids


def limited(executors=4, concurrency=0, rate=0, window_s=10.0, **settings):
    group = Group(executors, **settings)
    group.limits["api"] = LimitSettings(concurrency, rate, window_s)
    group.owner.rules.set_limit("api", group.limits["api"])
    return group


def start(group, run):
    group.nodes[group.tid(run)].outcomes.progress(run, cb.Progress(is_start=True))
    return group.report(group.tid(run))


def is_empty(group):
    rules = group.owner.rules
    has_slots = any(each.holders or each.waiting or each.unstarted for each in rules.limits.values())
    return not (rules.locks or rules.waiting or rules.bytes or has_slots)


# --- limits ---


def test_a_limit_holds_calls_that_delay_nobody_and_start_no_node():
    group = limited(concurrency=2)
    first, second = group.submit(header(limit="api"), *"abcdefgh")
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"cpu": 2}
    assert ids(group.call(id="other")) == ["other"]
    assert ids(group.finish(second)) == ["c"]
    assert ids(group.end(first, pb.Outcome.FAILED)) == ["d"]


def test_a_call_with_a_free_lock_gets_its_slot_before_a_later_call_of_the_same_turn():
    group = limited(concurrency=1)
    group.owner.submit(header(limit="api", lock="door"), ["first"], [b""], group.now, b"", ())
    assert ids(group.call(id="second", limit="api")) == ["first"]


def test_an_unknown_limit_is_refused_with_the_names_that_exist():
    with pytest.raises(NoSuchLimitError, match=r"'apj'.*Existing limits: 'api'"):
        limited(concurrency=1).call(limit="apj")


def test_a_changed_limit_holds_at_once():
    group = limited(concurrency=1)
    (first,) = group.submit(header(limit="api"), *"abcd")
    group.owner.rules.set_limit("api", LimitSettings(3, 0, 0.0))
    second, third = group.flush()
    group.owner.rules.set_limit("api", LimitSettings(1, 0, 0.0))
    assert not group.finish(first) and not group.finish(second)
    assert ids(group.finish(third)) == ["d"]


def test_a_rate_counts_from_the_start_of_the_function_however_late():
    group = limited(rate=2)
    first, second = group.submit(header(limit="api"), *"abcd")
    start(group, first)
    assert not group.later(4.0)
    start(group, second)
    assert not group.later(5.9)
    assert ids(group.later(0.1)) == ["c"]
    assert not group.later(3.9)
    assert ids(group.later(0.1)) == ["d"]


def test_each_attempt_counts_and_waiting_does_not():
    group = limited(rate=2)
    (run,) = group.call(limit="api", retries=5)
    (run,) = group.end(run, pb.Outcome.RETURNED)
    group.end(run)
    (run,) = group.later(1.0)
    group.end(run)
    assert not group.later(8.0)
    assert len(group.later(1.0)) == 1


def test_a_call_has_no_slot_between_its_attempts():
    group = limited(concurrency=1)
    (run,) = group.submit(header(limit="api", retries=1), "a", "b")
    (other,) = group.end(run)
    assert other.id == "b" and not group.later(1.0)
    assert ids(group.finish(other)) == ["a"]


def test_programs_take_turns_for_slots_and_priority_holds():
    group = limited(concurrency=1)
    runs = group.submit(header(limit="api"), *"abcd")
    group.submit(header(limit="api", client_id="other"), *"xy")
    group.call(id="urgent", limit="api", priority=1)
    while len(runs) < 7:
        runs += group.finish(runs[-1])
    assert ids(runs) == ["a", "urgent", "x", "b", "y", "c", "d"]


def test_no_slot_is_lost_with_an_executor_or_a_cancellation():
    group = limited(2, concurrency=1)
    (run,) = group.submit(header(limit="api"), *"abc")
    assert group.cancel("b")
    group.nodes[group.tid(run)].is_cut = True
    (last,) = group.later(20.0)
    group.finish(last)
    assert last.id == "c" and is_empty(group)


def test_held_calls_count_against_the_size_of_the_queue():
    group = limited(1, concurrency=1, **{"scheduler.max_waiting_calls": 2})
    for _ in range(3):
        group.call(limit="api")
    with pytest.raises(QueueFullError):
        group.call(limit="api")


def test_cloudburst_executors_are_refused_in_words():
    group = Group()
    group.cloudburst(0)
    with pytest.raises(BadMessageError, match=r"Cloudburst executor, .* neither limits nor locks"):
        group.call(lock="stock")


# --- locks ---


def test_calls_of_a_lock_run_in_order_on_one_executor_whatever_else_differs():
    group = Group(4)
    runs = group.call("f", "1", lock="x")
    group.call("g", "2", lock="x", client_id="other")
    group.call(CHAIN, "3", lock="x", priority=5)
    group.call("h", "4", lock="x")
    assert ids(group.call(id="free", lock="y")) == ["free"]
    while len(runs) < 4:
        runs += group.finish(runs[-1])
    assert ids(runs) == [*"1234"] and len({*group.tids(runs)}) == 1


def test_a_lock_keeps_its_order_through_retries_and_takes_no_memory_afterwards():
    group = Group(2)
    (run,) = group.submit(header(lock="x", retries=1), "a", "b")
    assert not group.end(run)
    (again,) = group.later(1.0)
    (last,) = group.finish(again)
    group.finish(last)
    assert (again.id, last.id) == ("a", "b") and is_empty(group)


def test_a_call_takes_its_lock_and_its_limit_together():
    group = limited(concurrency=1)
    (holder,) = group.call(id="holder", lock="x")
    assert not group.call(id="both", lock="x", limit="api")
    (other,) = group.call(id="other", limit="api")
    assert not group.finish(holder) and not group.call(id="later", lock="x")
    assert ids(group.finish(other)) == ["both"]


def test_a_dag_keeps_its_lock_until_its_last_function_has_ended():
    group = Group(3)
    (first,) = group.call(DIAMOND, lock="x")
    group.call(id="next", lock="x")
    left, right = group.finish(first)
    assert functions([left, right]) == ["b", "c"]
    assert not group.end(left, pb.Outcome.FAILED)
    assert ids(group.finish(right)) == ["next"]


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("rule", [{"lock": "x"}, {"limit": "api"}])
def test_the_last_function_of_a_failed_dag_keeps_its_rule_through_restarts(rule, retries):
    group = limited(3, concurrency=1)
    (first,) = group.call(DIAMOND, retries=retries, **rule)
    group.call(id="next", **rule)
    left, right = group.finish(first)
    assert not group.end(left, pb.Outcome.MAY_RETRY)
    for from_snapshot in False, True:
        assert not group.restart(from_snapshot=from_snapshot) + group.later(1.0)
    assert len(group.finish(right)) == 1


def test_a_stopped_call_keeps_its_lock_while_its_function_goes_on():
    group = Group(2)
    (run,) = group.submit(header(lock="x"), "a", "b")
    tid = group.tid(run)
    group.nodes[tid].outcomes.end(run, pb.Outcome(kind=pb.Outcome.FAILED))
    assert not group.report(tid, stopping_runs=[run.number]) and "a" in group.answers
    assert not group.report(tid, stopping_runs=[run.number])
    assert ids(group.report(tid)) == ["b"]


def test_a_stopped_call_keeps_its_lock_until_its_process_has_ended():
    group = Group(2)
    (run,) = group.submit(header(lock="x"), "a", "b")
    group.cancel("a", RUNNING)
    tid = group.tid(run)
    group.nodes[tid].outcomes.end(run, pb.Outcome(kind=pb.Outcome.CANCELLED))
    assert not group.report(tid, is_ending=True) and "a" in group.answers
    group.nodes[tid].restart()
    assert ids(group.report(tid)) == ["b"]


@pytest.mark.parametrize("rule", [{"lock": "x"}, {"limit": "api"}])
def test_a_call_for_which_a_nested_one_waits_runs_beside_waiting_functions(rule):
    group = limited(1, concurrency=1)
    group.call(id="waiting function")
    assert not group.call(id="before") and not group.call(id="outside", **rule)
    assert not group.call(id="nested", depth=1, **rule)
    (run,) = group.report(0, least_depth=1, open=0)
    assert (run.id, run.header.depth) == ("outside", 1)


@pytest.mark.parametrize("rule", [{"lock": "x"}, {"limit": "api"}])
def test_so_does_a_call_that_was_at_an_executor_when_the_nested_one_came(rule):
    group = limited(1, concurrency=1)
    (run,) = group.call(id="outside", **rule)
    assert not group.call(id="nested", depth=1, **rule)
    group.nodes[0].outcomes.end(run, pb.Outcome(kind=pb.Outcome.RETURNED))
    (run,) = group.report(0, least_depth=1, open=0)
    assert (run.id, run.header.depth) == ("outside", 1)


@pytest.mark.parametrize("rule", [{"lock": "x"}, {"limit": "api"}])
@pytest.mark.parametrize("first_function", ["waits", "is returned", "has ended"])
def test_so_do_the_functions_of_a_dag(rule, first_function):
    group = limited(1, concurrency=1)
    if first_function == "waits":
        group.call(id="waiting function")
        assert not group.call(id="before")
    runs = group.call(DIAMOND, **rule)
    if first_function == "has ended":
        start(group, *runs)
        group.nodes[0].outcomes.end(*runs, pb.Outcome(kind=pb.Outcome.DONE))
        assert not group.report(0, least_depth=1, open=0)
    later = group.call(id="nested", depth=1, **rule)
    if first_function == "is returned":
        group.nodes[0].outcomes.end(*runs, pb.Outcome(kind=pb.Outcome.RETURNED))
    run, *_ = later or group.report(0, least_depth=1, open=0)
    assert (functions([run]), run.header.depth) == (["b" if first_function == "has ended" else "a"], 1)


def test_so_do_the_inputs_of_the_first_call_of_a_lock():
    group = Group(1)
    group.call(id="waiting function")
    assert not group.call(id="before") and not group.call(id="first input")
    group.owner.submit(header(), ["second input"], [b""], group.now, inputs=[["first input"]])
    group.owner.submit(header(lock="x"), ["outside"], [b""], group.now, inputs=[["second input"]])
    assert not group.call(id="nested", depth=1, lock="x")
    (run,) = group.report(0, least_depth=1, open=0)
    assert (run.id, run.header.depth) == ("first input", 1)


@pytest.mark.parametrize("rule", [{}, {"lock": "x"}, {"limit": "api"}, {"lock": "y", "limit": "api"}])
def test_so_does_a_call_that_a_nested_one_joins_and_the_call_ahead_of_it(rule):
    group = limited(1, concurrency=1)
    group.call(id="waiting function")
    assert not group.call(id="before") and not group.call(id="ahead", lock="x", limit="api")
    assert not group.call(id="outside", key="k", **rule)
    assert not group.call(id="nested", depth=1, key="k")
    (run,) = group.report(0, least_depth=1, open=0)
    assert (run.id, run.header.depth) == ("ahead" if rule else "outside", 1)


def test_the_parts_of_a_fold_keep_their_order_when_a_nested_call_waits_for_it():
    group, before = Group(1), []
    group.call(id="waiting function")
    assert not group.call(id="before")
    for number in range(4):
        assert not group.call(id=f"part {number}")
        inputs = [f"part {number}", *before]
        group.owner.submit(header(name="add"), [f"sum {number}"], [b""], group.now, inputs=[inputs])
        before = [f"sum {number}"]
    group.owner.depths.require(group.calls["sum 3"], 1)
    group.flush()
    sent = [ids(group.report(0, least_depth=1, open=0)) for _ in range(4)]
    assert sent == [[f"part {number}"] for number in range(4)]


def test_so_does_a_joined_call_that_its_executor_returns():
    group = Group(1)
    (run,) = group.call(id="outside", key="k")
    assert not group.call(id="nested", depth=1, key="k")
    group.nodes[0].outcomes.end(run, pb.Outcome(kind=pb.Outcome.RETURNED))
    (run,) = group.report(0, least_depth=1, open=0)
    assert (run.id, run.header.depth) == ("outside", 1)


def test_a_call_fails_at_once_if_its_input_would_come_after_it():
    group = Group(1)
    group.call(id="tomorrow", lock="x", detached=True, delay_s=86_400)
    group.owner.submit(header(lock="x"), ["today"], [b""], group.now, inputs=[["tomorrow"]])
    group.flush()
    assert "would come after it in the lock 'x'" in group.error("today")


def test_why_and_status_say_what_a_call_waits_for():
    group = limited(concurrency=1, rate=5)
    group.call(id="a", lock="x", limit="api")
    group.call(id="b", lock="x")
    group.call(id="c", limit="api")
    waits = [call_reports.one_call(group.owner, id, group.now).waits_for for id in "bc"]
    assert waits == [
        "the lock 'x': call a is first of its 2 calls",
        "the limit 'api': 1 of 1 at once, 1 of 5 in 10 s; 1 calls wait for it",
    ]
    status = call_reports.status(group.owner, group.now)
    assert status["locks"] == [{"name": "x", "first": "a", "calls": 2}]
    assert (status["limits"][0]["running"], status["limits"][0]["waiting"], status["held_calls"]) == (1, 1, 2)


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_restarted_ingress_keeps_slots_and_order(from_snapshot):
    group = limited(concurrency=1)
    (limit_run,) = group.submit(header(limit="api"), "a", "b")
    (lock_run,) = group.submit(header(lock="x", retries=1), *"123")
    group.end(lock_run)
    assert not group.restart(from_snapshot=from_snapshot)
    runs = group.later(1.0) + group.finish(limit_run)
    runs += group.finish(runs[0])
    assert ids(runs) == ["1", "b", "2"]


# --- with the disk ---


@pytest.fixture
def head(tmp_path):
    head = Head(tmp_path).up()
    yield head
    head.close()


@pytest.mark.parametrize("failure", [Head.restart_ingress, Head.lose_power, Head.down_and_up])
def test_a_limit_and_its_rate_outlive_the_group(head, failure):
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name="api", rate=2, window_s=3600))
    head.submit(*"abc", limit="api")
    assert head.finish_all() == ["a", "b"]
    failure(head)
    head.later(3500)
    assert not head.running
    head.later(101)
    assert head.finish_all() == ["c"]


@pytest.mark.parametrize(("window_s", "disk_recovers"), [(10, False), (3600, True)])
def test_a_rate_holds_after_a_restart_although_a_commit_has_failed(head, window_s, disk_recovers):
    head.ask(head.handler.jobs.on_limit, jobs_pb2.SetLimit(name="api", rate=1, window_s=window_s))
    head.is_disk_full = True
    head.submit("a", limit="api", detached=False)
    assert head.finish_all() == ["a"]
    head.is_disk_full = False
    if disk_recovers:
        head.later(2)
    head.lose_power()
    head.submit("b", limit="api")
    head.later(window_s / 2)
    assert not head.running
    head.later(window_s / 2)
    assert head.running == ["b"]


@pytest.mark.parametrize("failure", [Head.restart_ingress, Head.lose_power, Head.down_and_up])
def test_jobs_keep_their_order_and_a_delayed_one_joins_when_it_is_due(head, failure):
    head.submit("late", lock="x", delay_s=5)
    head.submit("a", "b", lock="x", retries=2)
    head.later(6)
    head.submit("c", lock="x")
    assert head.running == ["a"]
    failure(head)
    head.later(1)
    assert head.finish_all() == ["a", "b", "late", "c"]


def test_jobs_keep_their_order_although_the_clock_was_set_back(head):
    head.submit("running")
    head.submit("a", lock="x", key="k", detached=False)
    head.submit("b", lock="x")
    head.unix_s -= 3600
    head.restart_ingress()
    head.submit("c", lock="x")
    head.lose_power()
    assert head.finish_all() == ["a", "b", "c"]


def test_a_call_that_becomes_a_job_keeps_its_place(head):
    head.submit("running")
    head.submit("a", lock="x", key="k", detached=False)
    head.submit("b", lock="x")
    assert head.submit("joins", lock="x", key="k") == "a"
    assert head.files.jobs.counts()["waiting"] == 2
    head.lose_power()
    assert head.finish_all() == ["a", "b"]


def test_a_job_with_a_long_pause_keeps_its_lock(head):
    head.submit("a", lock="x", retries=20)
    head.submit("b", lock="x")
    for _ in range(14):
        assert head.running == ["a"]
        head.fail()
        head.later(1)
        head.later(3600)
    assert head.finish_all() == ["a", "b"]


def test_calls_that_wait_for_a_limit_count_against_max_waiting():
    group = limited(concurrency=1)
    (run,) = group.call(limit="api", max_waiting=1)
    group.call(limit="api", max_waiting=1)
    with pytest.raises(QueueFullError, match="max_waiting"):
        group.call(limit="api", max_waiting=1)
    (run,) = group.finish(run)
    group.call(limit="api", max_waiting=1)
    group.finish(*group.finish(run))
    assert not group.owner.rules.number
