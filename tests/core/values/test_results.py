"""Who gets a result, what is stored, and when the call leaves the table."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import LONG_CALL_S, ONCE, RESULTS
from ray_sched.core.values.results import RESTORED_S, SENT_WHOLE_BYTES
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.head import FOR_STORE
from tests.world.messages import ADDRESS, CLIENT, value


@pytest.fixture
def group() -> Group:
    return Group(1)


def watch(group: Group, name: str, caller: str = "other", *, resumes: bool = False) -> None:
    group.owner.results.watch(group.calls["1"], (caller, ADDRESS), name, group.now, resumes)
    group.flush()


def test_a_result_for_a_key_is_stored_before_it_is_answered(group: Group) -> None:
    group.finish(*group.call(id="1", result_key="out"), 5)
    assert not group.answers and not group.writes[0].expires
    assert group.store() == {"out": value(5)}
    assert group.answers == {"1": [value(5)]}


def test_a_large_stored_result_is_not_sent_too(group: Group) -> None:
    group.finish(*group.call(id="1", result_key="out"), bytes(SENT_WHOLE_BYTES))
    group.store()
    assert group.answers == {"1": [answer_forms.stored_at("out")]}


def test_the_caller_gets_an_error_if_the_store_refuses_its_result(group: Group) -> None:
    group.finish(*group.call(id="1", result_key="out"), 5)
    group.store("the key has another type")
    assert "cannot be stored at the store key 'out': the key has another type" in group.error("1")


def test_a_result_without_any_address_is_stored_at_its_id_for_a_limited_time(group: Group) -> None:
    group.finish(*group.call(id="1", caller="", reply_to="", consistency=cb.MULTI, client_id="me"), 5)
    assert [(write.expires, write.writer) for write in group.writes] == [(True, "me")]
    assert (group.store(), group.calls) == ({"1": value(5)}, {})


def test_a_detached_call_is_answered_at_once_and_stays_until_it_is_stored(group: Group) -> None:
    group.finish(*group.call(id="1", detached=True), FOR_STORE)
    assert group.answers == {"1": [value(FOR_STORE)]}
    group.confirm()
    assert [*group.calls] == ["1"]
    assert (group.store(), group.calls) == ({ONCE + "1": value(FOR_STORE)}, {})


def test_a_detached_call_is_repeated_and_stored_without_its_program(group: Group) -> None:
    (run,) = group.call(id="1", detached=True, retries=1)
    group.owner.results.callers.depart(CLIENT, group.now)
    group.end(run)
    group.finish(*group.later(1.0), FOR_STORE)
    assert (group.store(), group.calls, group.answers) == ({ONCE + "1": value(FOR_STORE)}, {}, {})


@pytest.mark.parametrize("run_s", [0.0, LONG_CALL_S])
def test_the_error_of_a_long_call_is_kept(group: Group, run_s: float) -> None:
    (run,) = group.call(id="1")
    group.later(run_s)
    group.end(run)
    assert group.store() == ({RESULTS + "1": group.answers["1"][0]} if run_s else {})


def test_other_programs_get_the_copy_that_the_executor_has_made_for_them(group: Group) -> None:
    (run,) = group.call(id="1")
    watch(group, "before")
    group.nodes[0].outcomes.end(run, pb.Outcome(value=value("own"), stored=value("copy")))
    group.report(0)
    watch(group, "after")
    assert group.answers == {"1": [value("own")], "before": [value("copy")], "after": [value("copy")]}
    assert group.store() == {RESULTS + "1": value("copy")}


def test_other_programs_get_no_result_that_is_in_a_file_of_the_caller(group: Group) -> None:
    group.nodes[0].outcomes.succeed(
        *group.call(id="1"), cb.Value(blob={"name": "a", "machines": ["10.0.0.1"]}).SerializeToString()
    )
    group.report(0)
    watch(group, "other")
    assert "was not stored" in group.error("other")


def test_a_write_is_repeated_after_a_restart(group: Group) -> None:
    group.finish(*group.call(id="1", result_key="out"), 5)
    group.restart()
    assert group.store() == {"out": value(5)}
    assert group.answers == {"1": [value(5)]}


def test_a_client_can_ask_a_restarted_ingress_for_unconfirmed_results_for_an_hour(group: Group) -> None:
    group.finish(*group.call(id="1"), 5)
    group.answers.clear()
    group.restart()
    watch(group, "1", CLIENT, resumes=True)
    assert group.answers == {"1": [value(5)]}
    group.confirm()
    group.owner.results.expire(group.now + RESTORED_S)
    assert not group.calls


def test_a_client_that_resumes_an_open_call_gets_one_answer(group: Group) -> None:
    (run,) = group.call(id="1")
    watch(group, "1", CLIENT, resumes=True)
    group.finish(run, 5)
    assert group.answers == {"1": [value(5)]}


@pytest.mark.parametrize("from_snapshot", [False, True])
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_restart_sends_the_unread_items_of_a_stream_again(
    group: Group, from_snapshot: bool, has_ended: bool
) -> None:
    (run,) = group.call(id="1", stream=True)
    for number in range(4):
        group.nodes[0].outcomes.progress(run, cb.Progress(number=number, item=value(number)))
    group.finish(run) if has_ended else group.report(0)
    group.owner.credit("1", 2, group.now)
    group.later(2)
    assert not group.nodes[0].outcomes.schedulers[0].reports.unconfirmed, "the executor has them no more"
    group.messages.clear()
    group.restart(from_snapshot=from_snapshot)
    items = [each.progress.item for message in group.messages for each in message.progress]
    assert items == [value(2), value(3)]


def test_unread_items_leave_with_their_call(group: Group) -> None:
    (run,) = group.call(id="1", stream=True)
    group.nodes[0].outcomes.progress(run, cb.Progress(item=value(0)))
    group.finish(run)
    group.confirm()
    assert not group.calls and not group.owner.table.unread
