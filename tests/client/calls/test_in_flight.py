"""What becomes of a client's open calls when answers get lost, or the Ingress restarts."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from ray_sched.client.calls import answer_stream
from ray_sched.client.calls.futures import Futures
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.future import Future
from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.errors import ExecutionError, NotRunningError
from ray_sched.kvs.client import KvsClient
from ray_sched.serialization.values import dumps, failure
from tests.client.conftest import FakeIngress, SubmittedCall
from tests.waiting import WAIT_S, eventually


@pytest.fixture(autouse=True)
def _confirms_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answer_stream, "CONFIRM_S", 0.05)


def accepted(ingress: FakeIngress, **options: Any) -> tuple[Future[Any], SubmittedCall]:
    """Make a call, and wait until the client knows that it is accepted, and knows the stream."""
    future, call = ingress.client.function(abs).options(**options)(-1), ingress.next_call()
    eventually(lambda: ingress.confirmations and ingress.confirmations[-1].stream == ingress.stream)
    ingress.client.calls.channel.answers.confirm(WAIT_S)
    return future, call


@pytest.mark.slow
def test_a_lost_answer_is_asked_for(ingress: FakeIngress) -> None:
    futures, calls = zip(accepted(ingress), accepted(ingress), strict=True)
    lost, later = (ingress.answers(call, dumps(number)) for number, call in enumerate(calls))
    ingress.send(later)
    eventually(
        lambda: any((each.receipt.received, each.receipt.seen) == (0, 2) for each in ingress.confirmations)
    )
    ingress.send(lost)
    ingress.send(later)
    assert [future.get(WAIT_S) for future in futures] == [0, 1]
    eventually(lambda: ingress.confirmations[-1].receipt.received == 2)


def test_a_call_that_a_restarted_ingress_has_is_looked_up_and_not_sent_again(ingress: FakeIngress) -> None:
    future, call = accepted(ingress)
    ingress.lookups.clear()
    ingress.restart()
    eventually(lambda: ingress.lookups)
    lookup = ingress.lookups[0]
    assert (lookup.names, lookup.resumes) == ([call.id], True)
    assert (lookup.caller, lookup.reply_to) == (call.header.caller, call.header.reply_to)
    ingress.send_result(call, dumps(1))
    assert future.get(WAIT_S) == 1
    assert not ingress.has_calls


def test_a_call_without_a_reply_is_sent_again_with_its_id_after_a_restart(ingress: FakeIngress) -> None:
    accepted(ingress)
    ingress.is_silent = True
    future, call = ingress.client.call_dag("pipeline"), ingress.next_call()
    ingress.is_silent = False
    ingress.restart()
    assert ingress.next_call() == call
    ingress.send_result(call, dumps(1))
    assert future.get(WAIT_S) == 1


def test_a_lost_stream_is_not_sent_again_after_an_item_has_come(ingress: FakeIngress) -> None:
    accepted(ingress)
    ingress.is_silent = True
    stream, call = ingress.client.function(abs).stream(-1), ingress.next_call()
    ingress.is_silent = False
    answers = ingress.answers(call, b"")
    del answers.ids[:], answers.values[:]
    answers.progress.add(id=call.id).progress.item = dumps("first")
    ingress.send(answers)
    assert next(stream) == "first"
    ingress.restart()
    eventually(lambda: ingress.has_calls or call.id not in ingress.client.calls.table.sent)
    assert not ingress.has_calls
    with pytest.raises(NotRunningError, match="no longer knows this call"):
        next(stream)


def test_a_call_that_is_accepted_and_lost_during_a_look_up_is_not_sent_again() -> None:
    table, sender = mock.Mock(), mock.Mock()
    channel = mock.Mock(table=table)
    call = PendingCall(mock.Mock(), b"header", b"", WAIT_S, None)
    call.on_send(1.0)
    table.sent = {"1": call}

    def reply(names: list[str], on_reply: Any) -> None:
        call.apply("accept")
        on_reply([b""])

    channel.resume = reply
    Futures(channel, mock.Mock(sender=sender, large_results=mock.Mock(held={}))).resume_all()
    assert table.finish.called and not sender.send_again.called


def test_an_accepted_call_that_the_ingress_has_lost_is_sent_again_only_with_a_key(
    ingress: FakeIngress,
) -> None:
    plain, _ = accepted(ingress)
    with_key, call = accepted(ingress, key="order-17")
    ingress.states.clear()
    ingress.restart()
    with pytest.raises(NotRunningError, match=r"no longer knows this call .* may have run"):
        plain.get(WAIT_S)
    assert ingress.next_call() == call
    ingress.send_result(call, dumps(1))
    assert with_key.get(WAIT_S) == 1
    assert not ingress.has_calls


def test_results_that_have_left_the_table_are_found_in_the_store(
    ingress: FakeIngress, kvs: KvsClient
) -> None:
    long, detached = accepted(ingress)[0], accepted(ingress, detached=True)[0]
    kvs.put_bytes(RESULTS + long.id, failure("it failed"))
    kvs.put_bytes(ONCE + detached.id, dumps("kept"))
    ingress.states.clear()
    ingress.restart()
    with pytest.raises(ExecutionError, match="it failed"):
        long.get(WAIT_S)
    assert detached.get(WAIT_S) == "kept"
