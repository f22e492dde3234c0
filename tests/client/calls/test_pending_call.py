"""The state machine of a client's pending call."""

from __future__ import annotations

from typing import get_args

import pytest

from ray_sched.client.calls.pending_call import TRANSITIONS, Event, PendingCall, PendingCalls, State
from ray_sched.client.future import Future
from ray_sched.core.calls.table import IllegalTransitionError

STORIES = {
    "a plain call": "send > sent, accept > accepted",
    "a call that was looked up": "watch > accepted",
    "progress after the acceptance": "send > sent, accept > accepted, report > accepted",
    "a full queue": "send > sent, back off > backoff, send > sent, accept > accepted",
    "a retry by the client": "send > sent, accept > accepted, back off > backoff, send > sent",
    "progress before the reply": "send > sent, report > accepted, accept > accepted",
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
    assert call.state == "new"
    for step in story.split(", "):
        event, state = step.split(" > ")
        assert call.apply(event)
        assert (call.state, call.is_accepted) == (state, state == "accepted")


@pytest.mark.parametrize("reply", ["accept", "refuse", "time out", "miss"])
@pytest.mark.parametrize("meanwhile", ["send", "back off", "defer"])
def test_a_reply_is_stale_once_the_client_has_moved_on(meanwhile: Event, reply: Event) -> None:
    call = new_call()
    call.on_send(1.0)
    if meanwhile == "send":
        call.on_send(1.0)
    else:
        call.apply(meanwhile)
    state = call.state
    assert not call.apply(reply, sends=1)
    assert call.state == state


def test_a_missing_reply_does_not_matter_after_a_report() -> None:
    call = new_call()
    call.on_send(1.0)
    assert call.apply("time out", sends=1)
    call.apply("report")
    assert not call.apply("time out", sends=1)


@pytest.mark.parametrize("event", ["accept", "refuse", "time out", "report", "miss", "back off"])
def test_an_illegal_event_raises_and_leaves_the_call_as_it_was(event: Event) -> None:
    call = new_call()
    with pytest.raises(IllegalTransitionError, match=f"call 1 is new, so '{event}' is illegal"):
        call.apply(event)
    assert call.state == "new" and not call.future.has_ended()


def test_no_order_of_events_is_illegal_for_a_call_that_was_sent() -> None:
    """An error in the loop over a batch's replies would lose the replies for the other calls."""
    assert {*TRANSITIONS} == {*get_args(Event)}
    reached = {state for row in TRANSITIONS.values() for state in row.values() if state}
    assert reached == {*get_args(State)} - {"new", "superseded"}
    assert [event for event, row in TRANSITIONS.items() if not reached <= row.keys()] == ["watch"]
    assert all(TRANSITIONS["send"].values())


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
