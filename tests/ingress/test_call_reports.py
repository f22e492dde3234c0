"""What the Ingress says about the calls of its table."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.slices import finish
from ray_sched.core.stats.history import Ring
from ray_sched.errors import NoResourcesError
from ray_sched.ingress import call_reports
from ray_sched.wire import cloudburst_pb2 as cb
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import DIAMOND, RUNNING, header
from tests.world.pipelines import SIZE, Pipelines, ip


def trace(group: Group, name: str) -> list[str]:
    found = finish(call_reports.trace(name, group.owner, Ring(1), "locality", group.table, {}, group.now))
    return [*(what for _, what in found.events), *found.current]


def test_the_latest_calls_are_reported_with_their_states() -> None:
    group = Group(1)
    group.finish(*group.call(id="done"))
    group.end(*group.call(id="failed"))
    group.end(*group.call(id="pauses", retries=1))
    group.call(DIAMOND, "running")
    for id in "waiting", "cancelled":
        group.call(id=id)
    group.cancel("cancelled")
    reports = finish(call_reports.recent_calls(group.owner, 10, group.now))
    assert {each.id: (each.state, each.attempts) for each in reports} == {
        **{state: (state, 1) for state in ("done", "failed", "running")},
        **{state: (state, 0) for state in ("waiting", "cancelled")},
        "pauses": ("waiting", 1),
    }
    assert trace(group, "waiting")[-1].startswith("call waiting of f is queued")
    status = call_reports.status(group.owner, group.now)
    assert [status[f"{state}_calls"] for state in ("waiting", "held", "sent")] == [1, 1, 1]


def test_a_trace_has_each_attempt_but_not_the_text_of_an_error() -> None:
    group = Group(1)
    group.end(*group.call(id="1", retries=1), error="ValueError: private")
    group.end(*group.later(1.0), error="KeyError: private")
    lines = trace(group, "1")
    assert "attempt 1 has failed: ValueError" in lines and lines[-2] == "failed: KeyError"
    assert lines[-1] == "call 1 of f is done: it is kept for a result that its client has not acknowledged"
    assert "private" not in "".join(lines)


@pytest.mark.parametrize(("key", "place"), [("", "its program"), (GIVEN + "1", "the store")])
def test_a_trace_says_where_an_ended_call_holds_its_large_arguments(key: str, place: str) -> None:
    group = Pipelines()
    given = cb.Arguments(values=[cb.Value(shared="file", blob=cb.BlobRef(key=key))]).SerializeToString()
    group.finish_large(*group.submit(header(has_files=True, retries=1), "1", given=given))
    group.confirm()
    assert trace(group, "1")[-1] == (
        f"call 1 of f is done: its result of {SIZE} bytes is at {ip(0)}; it holds large arguments in "
        f"{place}, to run again; it is kept for the future of its large result"
    )


def test_a_cancelled_call_names_its_executor_after_a_snapshot() -> None:
    group = Group(1)
    group.call(id="1")
    group.cancel("1", RUNNING)
    group.restart(from_snapshot=True)
    assert trace(group, "1")[-1].startswith("call 1 of f is sent: 10.0.0.1:0 has had it")


def test_a_dag_call_is_found_by_id_key_function_dag_and_executor() -> None:
    group = Group(0, dag("line", "first->second"), **{"policy.random_threshold": 0.0})
    for tid, function in enumerate(("first", "second", "second")):
        group.cloudburst(tid, function)
    group.table.suspect(("10.0.0.1", 2))
    group.call("line", "id-1", result_key="out")
    for name in ("id-1", "out", "line", "second", "10.0.0.1:1"):
        assert trace(group, name) == [
            "call id-1 of line came, result to key out",
            "first: policy locality picked 10.0.0.1:0 of 1 available and 0 overloaded candidates",
            "second: policy locality picked 10.0.0.1:1 of 1 available and 1 overloaded candidates",
        ]
    assert trace(group, "10.0.0.1:2") == []
    group.table.remove(("10.0.0.1", 1))
    assert "10.0.0.1:1, which has since been removed, of" in trace(group, "id-1")[2]


def test_a_refusal_names_the_function_that_found_no_executor() -> None:
    group = Group(0, dag("line", "first->second"))
    group.cloudburst(0, "first")
    with pytest.raises(NoResourcesError):
        group.call("line")
    assert (
        trace(group, "line")[-1] == "refused: no executor is available for 'second' of DAG 'line': try again"
    )


def test_only_the_last_calls_are_remembered() -> None:
    group = Group(1, **{"constants.remembered": 2})
    for id in "012":
        group.finish(*group.call(id=id))
        group.confirm()
    assert trace(group, "0") == [] and trace(group, "1")[0] == "call 1 of f came"
    assert [bool(call_reports.one_call(group.owner, id, group.now)) for id in "012"] == [False, True, True]


def test_why_names_the_calls_that_hold_up_the_inputs_of_a_call() -> None:
    group = Group(1)
    group.call("slow", "first")
    group.call("other", "second")
    group.call("middle", "between", inputs=[["second", "first"]])
    group.call("end", "last", inputs=[["between"]])
    group.later(2)
    assert trace(group, "last")[1:] == [
        "call last of end is held: it waits for the result of call between of middle",
        "it is held up because call first of slow is sent: 10.0.0.1:0 has had it for 2.000 s",
        "it is held up because " + trace(group, "second")[-1],
    ]


def test_why_finds_a_function_by_its_name_in_the_source() -> None:
    group = Group(1)
    group.call("shop.images.resize~0123456789ab", "a")
    assert trace(group, "resize") == trace(group, "shop.images.resize") == trace(group, "a") != []
    assert not trace(group, "size")
