"""The state machine of a client's pending call."""

from __future__ import annotations

from typing import get_args

import pytest

from ray_sched.client.calls.pending_call import TRANSITIONS, Event, PendingCall, PendingCalls, State
from ray_sched.client.future import Future

STORIES = {
    "a plain call": "send > sent, accept > accepted",
    "a call that was looked up": "accept > accepted",
    "progress after the acceptance": "send > sent, accept > accepted, accept > accepted",
    "a full queue": "send > sent, back off > backoff, send > sent, accept > accepted",
    "a retry by the client": "send > sent, accept > accepted, back off > backoff, send > sent",
    "a late reply to a failed attempt": "send > sent, back off > backoff, accept > backoff",
    "an input of another group": "defer > waiting, send > sent",
    "an input that the scheduler lacks": "send > sent, back off > backoff, defer > waiting, send > sent",
    "a call for the primary": "send > sent, defer > waiting, send > sent",
    "a fail-over": "send > sent, send > sent",
    "a scheduler that has lost the call": "send > sent, accept > accepted, send > sent",
}


def new_call() -> PendingCall:
    return PendingCall(Future("f", "1", None, ""), b"header", b"", 1.0, None)


@pytest.mark.parametrize("story", STORIES.values(), ids=STORIES)
def test_events_lead_through_these_states(story: str) -> None:
    call = new_call()
    assert call.state == "waiting"
    for step in story.split(", "):
        event, state = step.split(" > ")
        call.apply(event)
        assert (call.state, call.is_accepted) == (state, state == "accepted")


def test_the_table_has_each_event_and_each_state() -> None:
    assert {*TRANSITIONS} == {*get_args(Event)}
    assert {each.after for each in TRANSITIONS.values()} == {*get_args(State)}
    assert {state for each in TRANSITIONS.values() for state in each.before} == {*get_args(State)}


@pytest.mark.parametrize(("event", "state"), [("back off", "backoff"), ("defer", "waiting")])
def test_a_withdrawn_call_gets_no_answers_but_can_still_end(event: Event, state: State) -> None:
    table = PendingCalls()
    call = table.sent["1"] = new_call()
    table.unfinished[call.future] = call
    call.apply("send")
    table.withdraw(call, event)
    assert (call.state, table.sent) == (state, {})
    table.fail(call, ValueError("first"))
    table.fail(call, ValueError("second"))
    assert str(call.future.exception(0)) == "first" and not table.unfinished
