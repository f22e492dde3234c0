from __future__ import annotations

import pytest

from ray_sched.core.values.blob_names import BLOBS, blob_name
from ray_sched.core.values.blobs import AWAY_S, REFUSED_S, REPEAT_S, RESTART_S
from ray_sched.core.values.inputs import LOST, UNKNOWN
from ray_sched.core.values.results import CLAIM_S, FUTURES_S, RESTORED_S
from ray_sched.errors import NoResourcesError
from ray_sched.wire import answer_forms
from tests.world.messages import ADDRESS, CLIENT, error_of, ids, value
from tests.world.pipelines import SIZE, Pipelines, inputs_of, ip

either_journal = pytest.mark.parametrize("from_snapshot", [False, True])

# --- freeing ---


def test_a_result_stays_until_its_future_and_all_calls_with_it_are_gone() -> None:
    group = Pipelines()
    group.make("a")
    assert [*group.owner.blobs.sizes()] == [(ip(0), 1, SIZE)]
    [b] = group.needs("b", "a")
    group.needs("c", "a")
    group.release("a")
    group.release("a")
    [c] = group.finish(b)
    assert group.ordered(0, "remove") == []
    group.finish(c)
    assert group.ordered(0, "remove") == ["a"]
    assert "a" not in group.calls and not [*group.owner.blobs.sizes()]


def test_all_copies_are_removed() -> None:
    group = Pipelines(2)
    tid = group.make("a")
    group.report(1 - tid, blobs=[group.names["a"]])
    group.kept(tid, "a")
    group.release("a")
    assert group.ordered(0, "remove") == group.ordered(1, "remove") == ["a"]
    assert group.effects.removals == [BLOBS + group.names["a"]]


def test_a_copy_in_the_store_is_removed_if_it_is_reported_late_or_never() -> None:
    group = Pipelines()
    group.make("a")
    group.retire(0)
    group.release("a")
    assert group.effects.removals == [BLOBS + group.names["a"]]
    group.kept(0, "a")
    assert group.effects.removals == [BLOBS + group.names["a"]] * 2


def test_results_end_with_their_client_also_those_that_come_later() -> None:
    group = Pipelines()
    group.make("a")
    [b] = group.needs("b")
    group.owner.results.depart(CLIENT, group.now)
    group.finish_large(b)
    assert group.ordered(0, "remove") == ["a", "b"] and not group.calls


def test_a_closed_client_keeps_its_unread_results() -> None:
    group = Pipelines()
    group.make("read")
    group.make("unread")
    group.release("unread", all_others=True)
    group.owner.results.depart(CLIENT, group.now)
    assert group.locate("unread").blob.name == group.names["unread"]
    assert group.ordered(0, "remove") == ["read"]
    group.release(all_others=True)
    assert not group.calls


def test_the_results_of_a_silent_client_expire() -> None:
    group = Pipelines()
    group.make("a")
    results = group.owner.results
    results.futures.on_heard(CLIENT, group.now + 10)
    results.expire(group.now + FUTURES_S)
    assert "a" in group.calls
    results.expire(group.now + FUTURES_S + 10)
    assert UNKNOWN in error_of(group.locate("a").SerializeToString())


def test_inputs_stay_in_the_table_only_for_a_call_that_can_be_made_again() -> None:
    group = Pipelines()
    for id, retries in ("once", 0), ("again", 1):
        group.make(f"for {id}", retries=1)
        group.make(id, f"for {id}", retries=retries)
        group.release(f"for {id}")
    assert [*group.calls] == ["once", "for again", "again"]
    assert group.ordered(0, "remove") == ["for once", "for again"]
    group.release("once", "again")
    assert not group.calls


# --- lists of executors ---


def test_a_listed_result_that_nobody_needs_is_removed_unless_its_run_is_open() -> None:
    group = Pipelines()
    [run] = group.needs("a")
    group.report(0, blobs=[blob_name("ingress", run.owner.session, run.number), "0-old"])
    assert group.ordered(0, "remove") == ["0-old"]


@either_journal
def test_after_a_restart_the_result_of_an_executor_that_has_not_reported_stays(from_snapshot: bool) -> None:
    group = Pipelines()
    [run] = group.needs("a")
    group.join(1, ip=ip(0))
    group.nodes[0].is_cut = True
    group.restart(from_snapshot=from_snapshot)
    group.report(1, blobs=[blob_name("ingress", run.owner.session, run.number)])
    assert group.ordered(1, "remove") == []


@either_journal
def test_a_restart_keeps_the_first_machine_and_the_store_and_learns_of_copies(from_snapshot: bool) -> None:
    group = Pipelines()
    group.make("a")
    group.make("stored")
    group.kept(0, "stored")
    group.join(1, ip=ip(1))
    group.restart(from_snapshot=from_snapshot)
    assert group.locate("stored").blob.key == BLOBS + group.names["stored"]
    group.report(1, blobs=[group.names["a"]])
    assert group.locate("a").blob.machines == [ip(0), ip(1)]
    assert group.locate("a").blob.origins == [f"{ip(0)}:0", f"{ip(1)}:1"]


def test_after_a_restart_only_the_results_stay_that_a_client_looks_up() -> None:
    group = Pipelines()
    group.make("a")
    group.make("b")
    group.restart()
    group.owner.results.watch(group.calls["a"], (CLIENT, ADDRESS), "a", group.now, resumes=True)
    group.flush()
    group.confirm()
    group.owner.results.expire(group.now + RESTORED_S)
    group.flush()
    assert [*group.calls] == ["a"] and group.ordered(0, "remove") == ["b"]


def test_after_a_restart_results_are_freed_as_soon_as_their_client_could_claim_them() -> None:
    group = Pipelines()
    group.make("dropped after")
    group.make("dropped before")
    group.restart()
    group.release("dropped after")
    assert [*group.calls] == ["dropped before"]
    group.owner.results.futures.on_heard(CLIENT, group.now)
    group.owner.results.expire(group.now + CLAIM_S)
    assert not group.calls


# --- machines that leave ---


def test_the_last_executor_of_a_machine_stays_while_an_open_call_needs_its_result() -> None:
    group = Pipelines()
    group.make("a")
    group.join(7, ip=ip(7), kind="gpu")
    group.needs("slow", kind="gpu")
    group.needs("b", "a", "slow")
    group.join(1, ip=ip(0))
    assert group.retire(1)
    assert not group.retire(0)
    assert group.ordered(0, "keep") == []


def test_an_idle_machine_leaves_when_the_store_has_its_results() -> None:
    group = Pipelines()
    group.make("a")
    assert not group.retire(0) and not group.retire(0)
    assert group.ordered(0, "keep") == ["a"]
    group.later(REPEAT_S)
    assert group.ordered(0, "keep") == ["a", "a"], "the order may be lost"
    group.kept(0, "a")
    assert group.retire(0)
    group.lose(0)
    assert group.locate("a").blob.key == BLOBS + group.names["a"]
    assert [*group.owner.blobs.sizes()] == [("", 1, SIZE)]


def test_after_a_restart_a_machine_is_needed_before_its_executors_report() -> None:
    group = Pipelines()
    group.make("a")
    group.nodes[0].is_cut = True
    group.restart()
    assert group.owner.blobs.would_lose(ip(0)) and not group.owner.blobs.would_lose(ip(1))


def test_a_machine_with_only_copies_leaves_at_once() -> None:
    group = Pipelines(2)
    tid = group.make("a")
    group.report(1 - tid, blobs=[group.names["a"]])
    assert not group.retire(tid), "a copy may be incomplete"
    assert group.retire(1 - tid)


def test_a_machine_stays_while_the_store_is_full() -> None:
    group = Pipelines()
    group.make("a")
    group.retire(0)
    group.kept(0, "a", error="it is full")
    group.later(REFUSED_S - 1)
    assert not group.retire(0) and group.ordered(0, "keep") == ["a"]
    group.later(1)
    assert not group.retire(0) and group.ordered(0, "keep") == ["a", "a"]


def test_a_machine_that_has_to_leave_hands_over_its_results_also_the_last_ones() -> None:
    group = Pipelines()
    group.make("a")
    [b] = group.needs("b")
    group.nodes[0].is_departing = True
    group.report(0)
    assert group.ordered(0, "keep") == ["a"]
    group.finish_large(b)
    assert group.ordered(0, "keep") == ["a", "b"]


def test_the_last_result_is_not_left_to_an_executor_that_has_gone() -> None:
    group = Pipelines()
    group.join(1, ip=ip(0))
    runs = {group.tid(run): run for run in group.needs("a") + group.needs("b")}
    group.nodes[0].is_departing = group.nodes[1].is_departing = True
    group.finish(runs[0])
    group.nodes[0].is_cut = True
    group.later(1)
    group.finish_large(runs[1])
    assert group.ordered(1, "keep") == [runs[1].id]


def test_nothing_is_handed_over_while_another_executor_of_the_machine_stays() -> None:
    group = Pipelines()
    group.make("a")
    group.join(1, ip=ip(0))
    group.nodes[0].is_departing = True
    group.report(0)
    assert group.ordered(0, "keep") == group.ordered(1, "keep") == []


# --- machines that die ---


def test_a_result_outlives_the_only_executor_of_its_machine() -> None:
    group = Pipelines()
    group.make("a")
    group.nodes[0].is_cut = True
    group.later(group.config.scheduler.executor_timeout_s + AWAY_S - 1)
    assert not group.owner.sessions.by_address
    group.join(1, ip=ip(0))
    group.later(AWAY_S)
    assert group.locate("a").blob.origins == [f"{ip(0)}:1"]


def without_its_executor() -> Pipelines:
    group = Pipelines()
    group.make("a")
    group.handler.executors.died(group.nodes.pop(0).status.address, True, 1, group.now)
    return group


def refuse_probes(group: Pipelines, seconds: float) -> None:
    for _ in range(int(seconds)):
        group.later(1)
        while group.effects.probes:
            group.handler.executors.on_probed(group.effects.probes.pop(), group.now, has_greeted=False)


@pytest.mark.parametrize("ingress", ["runs", "restarts", "stalls"])
def test_a_result_outlives_a_slow_restart_while_its_machine_answers(ingress: str) -> None:
    group = without_its_executor()
    refuse_probes(group, 2 * AWAY_S)
    if ingress == "restarts":
        group.restart()
    elif ingress == "stalls":
        group.now += 2 * AWAY_S
    refuse_probes(group, RESTART_S / 2)
    assert group.needs("b", "a") == []
    assert ids(group.join(0, ip=ip(0))) == ["b"]


def test_a_result_outlives_an_executor_that_crashes_while_it_leaves() -> None:
    group = Pipelines()
    group.make("a")
    group.nodes[0].is_departing = True
    group.report(0)
    group.handler.executors.died(group.nodes.pop(0).status.address, True, 1, group.now)
    refuse_probes(group, RESTART_S / 2)
    assert group.needs("b", "a") == []
    assert ids(group.join(0, ip=ip(0))) == ["b"]


@pytest.mark.parametrize("reason", ["is silent", "gets no successor", "takes too long"])
def test_a_machine_without_executors_is_given_up(reason: str) -> None:
    group = without_its_executor()
    refuse_probes(group, 2 * AWAY_S)
    if reason == "is silent":
        group.later(AWAY_S)
    elif reason == "gets no successor":
        group.handler.executors.died((ip(0), 0), False, 0, group.now)
        refuse_probes(group, AWAY_S)
    else:
        refuse_probes(group, RESTART_S)
    assert LOST in error_of(group.locate("a").SerializeToString())


def test_a_lost_result_comes_back_with_its_machine() -> None:
    group = Pipelines()
    group.lose(group.make("a"))
    assert LOST in error_of(group.locate("a").SerializeToString())
    group.nodes[0].is_cut = False
    group.report(0, blobs=[group.names["a"]])
    assert answer_forms.blob_in(inputs_of(*group.needs("b", "a"))["a"]).machines == [ip(0)]


def test_a_copy_takes_the_place_of_a_lost_result() -> None:
    group = Pipelines(2)
    tid = group.make("a")
    group.report(1 - tid, blobs=[group.names["a"]])
    group.lose(tid)
    assert ids(group.needs("b", "a")) == ["b"]
    assert not group.retire(1 - tid)


# --- clients that read ---


def test_a_client_that_cannot_fetch_a_result_gets_it_through_the_store() -> None:
    group = Pipelines()
    group.make("a")
    name = group.names["a"]
    assert not group.locate("a", name).ByteSize()
    group.kept(0, "a", error="it is full")
    with pytest.raises(NoResourcesError, match="it is full"):
        group.locate("a", name)
    assert not group.locate("a", name).ByteSize(), "the next request tries again"
    group.kept(0, "a")
    assert group.locate("a", name).blob.key == BLOBS + name


def test_a_client_waits_for_a_result_that_is_made_again() -> None:
    group = Pipelines(2)
    group.lose(group.make("a", retries=1))
    assert not group.locate("a").ByteSize() and not group.locate("a").ByteSize()
    group.finish(group.runs[-1], "small")
    group.confirm()
    assert group.locate("a").SerializeToString() == value("small")
