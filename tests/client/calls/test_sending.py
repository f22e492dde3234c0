"""Calls whose results come from the Ingress, and those whose results come through the key-value store."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from ray_sched.client.calls import batches
from ray_sched.client.calls.pending_call import PendingCall
from ray_sched.client.client import Client
from ray_sched.client.future import Future
from ray_sched.client.request_builders import Continuation
from ray_sched.client.transport.connection import Connection
from ray_sched.core.lifecycle.validation import NEEDS_VALUES
from ray_sched.errors import (
    BadMessageError,
    ExecutionError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import IS_FINAL, dumps, error_value, failure, from_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.answer_forms import RESEND, STORED, WATCH
from ray_sched.wire.codec import advised, refusal
from tests.client.conftest import OK, FakeIngress, FakeScheduler
from tests.waiting import WAIT_S, eventually


def test_results_come_in_any_order(ingress: FakeIngress) -> None:
    futures = [ingress.client.call_dag("pipeline", {"add": [x]}, client_id="me") for x in range(3)]
    calls = [ingress.next_call() for _ in futures]
    assert not any(future.done() for future in futures)
    for call in reversed(calls):
        assert (call.header.client_id, call.header.result_key) == ("me", "")
        ingress.send_result(call, dumps(from_value(call.function_args["add"].values[0]) + 1))
    assert [future.get(WAIT_S) for future in futures] == [1, 2, 3]
    assert [future.get(timeout_s=0) for future in futures] == [1, 2, 3]
    assert [future.key for future in futures] == [None] * 3


def test_a_call_is_sent_again_if_the_queue_is_full(ingress: FakeIngress) -> None:
    ingress.refusal = refusal(QueueFullError("the queue is full"))
    future = ingress.client.call_dag("pipeline")
    refused = ingress.next_call()
    ingress.refusal = None
    assert ingress.next_call() == refused
    eventually(lambda: refused.id in ingress.states)
    ingress.send_result(refused, dumps("done"))
    assert future.get(WAIT_S) == "done"


def test_retries_are_left_to_the_ingress_unless_a_cloudburst_executor_has_stored_the_error(
    ingress: FakeIngress, kvs: KvsClient
) -> None:
    function = ingress.client.function(abs).options(retries=1)
    future, call = function(1), ingress.next_call()
    assert call.header.options.retries == 1
    ingress.send_result(call, failure("boom"))
    with pytest.raises(ExecutionError, match="boom"):
        future.get(WAIT_S)
    future, ids = function(2), set()
    for text in ("first", "second"):
        call = ingress.next_call()
        ids.add(call.id)
        kvs.put_bytes(call.id, failure(text))
        ingress.send_result(call, WATCH + call.id.encode())
    with pytest.raises(ExecutionError, match="second"):
        future.get(WAIT_S)
    assert len(ids) == 2


def test_a_stored_error_is_not_retried_if_the_ingress_has_used_the_retries(
    ingress: FakeIngress, kvs: KvsClient
) -> None:
    future = ingress.client.function(abs).options(retries=1)(1)
    call = ingress.next_call()
    kvs.put_bytes(call.id, failure("boom") + IS_FINAL)
    ingress.send_result(call, WATCH + call.id.encode())
    with pytest.raises(ExecutionError, match="boom"):
        future.get(WAIT_S)


@pytest.fixture
def scheduler_is_local(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Connection, "is_near", True)


def is_readable(value: cb.Value) -> bool:
    try:
        from_value(value)
    except FileNotFoundError:
        return False
    return True


@pytest.mark.usefixtures("scheduler_is_local")
def test_a_large_argument_is_in_shared_memory_unless_the_executor_is_on_another_machine(
    ingress: FakeIngress,
) -> None:
    text = "large " * 100_000
    future = ingress.client.call_dag("pipeline", {"f": [text]})
    call = ingress.next_call()
    (value,) = call.function_args["f"].values
    assert not value.body and from_value(value) == text
    ingress.send_result(call, RESEND)
    again = ingress.next_call()
    assert (call.header.has_files, again.id, again.replaces) == (True, call.id, True)
    assert again.function_args["f"].values[0].body.decode() == text
    ingress.send_result(call, dumps("done"))
    assert future.get(WAIT_S) == "done"
    eventually(lambda: not is_readable(value), "the argument is removed")


@pytest.mark.usefixtures("scheduler_is_local")
def test_a_call_continues_if_the_ingress_dies_with_its_new_arguments(
    ingress: FakeIngress, monkeypatch: pytest.MonkeyPatch
) -> None:
    channel, unanswered = ingress.client.calls.channel, []
    monkeypatch.setattr(channel.batches, "replace_arguments", lambda _, on_reply: unanswered.append(on_reply))
    future = ingress.client.call_dag("pipeline", {"f": ["large " * 100_000]})
    ingress.send_result(call := ingress.next_call(), RESEND)
    eventually(lambda: unanswered)
    before = channel.answers.id
    ingress.restart()
    eventually(lambda: channel.answers.id != before)
    unanswered[0](TimedOutError("no reply"))
    ingress.send_result(call, dumps("done"))
    assert future.get(WAIT_S) == "done"


def test_a_client_says_that_it_no_longer_has_the_arguments_of_a_call(ingress: FakeIngress) -> None:
    ingress.client.call_dag("pipeline")
    ingress.send_result(ingress.next_call()._replace(id="given up"), RESEND)
    eventually(lambda: any(each.lacks_arguments and each.names == ["given up"] for each in ingress.lookups))


# --- results in the key-value store ---


def test_a_result_with_a_key_is_read_when_it_is_stored(ingress: FakeIngress, kvs: KvsClient) -> None:
    kvs.put_bytes("mine", dumps("old"))
    future = ingress.client.call_dag("pipeline", output_key="mine")
    call = ingress.next_call()
    assert not future.done(timeout_s=0.1)
    kvs.put_bytes("mine", dumps("new"))
    ingress.send_result(call, STORED + b"mine")
    assert future.get(WAIT_S) == "new"
    assert future.reference() == CloudburstReference("mine")


def test_the_result_of_a_cloudburst_executor_is_awaited_in_the_store(
    ingress: FakeIngress, kvs: KvsClient
) -> None:
    future = ingress.client.call_dag("pipeline")
    call = ingress.next_call()
    ingress.send_result(call, WATCH + call.id.encode())
    kvs.put_bytes(call.id, dumps("stored"))
    assert future.get(WAIT_S) == "stored"


def test_a_callback_can_register_functions_but_not_wait_for_results(ingress: FakeIngress) -> None:
    client, messages = ingress.client, queue.SimpleQueue[str]()
    first, other = client.call_dag("first"), client.call_dag("other")

    def on_done(_: object) -> None:
        messages.put(client.register(len, "new").name)
        try:
            other.result()
        except RaySchedError as error:
            messages.put(str(error))

    first.add_done_callback(on_done)
    ingress.send_result(ingress.next_call(), dumps(1))
    assert first.result(WAIT_S) == 1
    assert messages.get(timeout=WAIT_S) == "new"
    assert "must not wait for another future" in messages.get(timeout=WAIT_S)


# --- futures as arguments ---


def refused_for_futures(ingress: FakeIngress, make: Callable[[], Future[Any]]) -> Future[Any]:
    """Make a call that a Cloudburst executor would get. Return when it waits in the program."""
    ingress.refusal = refusal(
        advised("Cloudburst executors do not support futures as arguments", NEEDS_VALUES)
    )
    future = make()
    ingress.next_call()
    ingress.refusal = None
    eventually(lambda: future.id not in ingress.client.calls.table.sent)
    return future


def test_a_future_as_an_argument_is_replaced_by_its_result(ingress: FakeIngress) -> None:
    first = ingress.client.call_dag("one")
    then = Continuation("next", {"g": [first]})
    call = ingress.next_call()
    second = refused_for_futures(
        ingress, lambda: ingress.client.call_dag("two", {"f": [0, first]}, continuation=then)
    )
    assert call.header.name == "one"
    ingress.send_result(call, dumps((1, 2)))
    call = ingress.next_call()
    _, value = call.function_args["f"].values
    (continued,) = call.header.continuation.call.function_args["g"].values
    assert from_value(value) == from_value(continued) == (1, 2)
    assert value.whole, "the tuple is one argument"
    ingress.send_result(call, dumps("done"))
    assert second.get(WAIT_S) == "done"


def test_a_call_whose_argument_failed_is_not_sent(ingress: FakeIngress) -> None:
    first = ingress.client.call_dag("one")
    call = ingress.next_call()
    second = refused_for_futures(ingress, lambda: ingress.client.call_dag("two", {"f": [first]}))
    ingress.send_result(call, dumps(error_value("boom", cb.EXECUTION_ERROR)))
    with pytest.raises(ExecutionError, match="DAG 'one' failed: boom"):
        second.get(WAIT_S)


# --- calls without a result ---


def test_invalid_replies_are_bad_messages(scheduler: FakeScheduler, client: Client) -> None:
    for parts, reason in (((b"\xff\xff",), "not a GenericResponse"), ((OK, b"", b""), "3 parts")):
        scheduler.reply(ports.DAG_CALL, *parts)
        with pytest.raises(BadMessageError, match=reason):
            client.call_dag("d").get(WAIT_S)


def test_an_invalid_reply_to_a_batch_is_a_bad_message(scheduler: FakeScheduler, ingress: FakeIngress) -> None:
    scheduler.reply(ports.FUNCTION_CALL, b"\xff\xff", b"")
    with pytest.raises(BadMessageError, match="not a GenericResponse"):
        ingress.client.call_dag("d").get(WAIT_S)


def test_a_call_without_a_reply_times_out_and_is_sent_once(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.DAG_CALL, OK)
    client.call_dag("first")  # so that the time-out does not include the time to connect
    scheduler.next_request(ports.DAG_CALL)
    del scheduler.answers[ports.DAG_CALL]
    with pytest.raises(TimedOutError, match=r"call DAG 'd'.*5005 within 0\.3 s"):
        client.call_dag("d", timeout_s=0.3).get(WAIT_S)
    scheduler.next_request(ports.DAG_CALL)
    scheduler.reply(ports.DAG_DELETE, OK)
    client.delete_dag("d")
    assert scheduler.next_request(ports.DAG_DELETE) == b"d"
    assert scheduler.requests.empty()


def test_closing_the_client_ends_its_calls(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.DAG_CALL, OK)
    future = client.call_dag("d")
    client.close()
    client.close()
    with pytest.raises(NotRunningError):
        future.get(WAIT_S)
    with pytest.raises(NotRunningError, match="closed"):
        client.call_dag("d")


def test_the_exit_warns_of_a_call_that_was_not_accepted(ingress: FakeIngress) -> None:
    ingress.is_silent = True
    ingress.client.call_dag("pipeline", timeout_s=1)
    with pytest.warns(RuntimeWarning, match="has not accepted all its calls.*pipeline"):
        ingress.client.calls.shutdown._on_exit()


@pytest.mark.filterwarnings("error")
def test_only_a_call_after_the_exit_gets_a_warning(ingress: FakeIngress) -> None:
    ingress.client.call_dag("pipeline")
    ingress.client.calls.shutdown._on_exit()
    with pytest.warns(RuntimeWarning, match="new calls may be lost"):
        ingress.client.call_dag("pipeline")


def test_a_shutdown_that_does_not_wait_lets_calls_end_and_refuses_new_ones(ingress: FakeIngress) -> None:
    client = ingress.client
    future = client.call_dag("pipeline")
    client.shutdown(wait=False)
    for start in (client.submit, client.map):
        with pytest.raises(RuntimeError, match="the client was shut down"):
            start(abs, [-1])
    ingress.send_result(ingress.next_call(), dumps("done"))
    assert future.get(WAIT_S) == "done"
    eventually(lambda: client._connection.is_closed, "the client is closed")


def test_a_call_that_is_sent_again_for_two_reasons_is_only_once_in_a_message() -> None:
    connection, call = (
        mock.Mock(),
        mock.Mock(header=b"", sent_arguments=b"", sent_inputs=None, sent_at=0, timeout_s=1),
    )
    call.future.id = "again"
    waiting = batches.Batches(connection, mock.Mock(), is_for_server=True)
    for _ in range(2):
        waiting.add(call, in_flight=2)
    waiting.send()
    [request] = connection.send_request.call_args_list
    assert [[*batch.ids] for batch in pb.Submit.FromString(request.args[1][0]).batches] == [["again"]]


@pytest.mark.parametrize("reply", [[OK], TimedOutError("no reply")], ids=["acceptance", "time-out"])
def test_only_the_latest_reply_counts_for_a_call_that_was_sent_again(reply: Any) -> None:
    connection, on_refused = mock.Mock(), mock.Mock()
    call = PendingCall(mock.Mock(id="again"), b"header", b"", WAIT_S, None)
    waiting = batches.Batches(connection, on_refused, is_for_server=False)
    for _ in range(2):
        call.on_send(1.0)  # the clock need not advance
        waiting.add(call, in_flight=1)
    on_first, on_second = (request.args[-1] for request in connection.send_request.call_args_list)
    on_first(reply)
    assert not (call.is_accepted or on_refused.called)
    on_second(reply)
    assert call.is_accepted or on_refused.called


def test_a_program_slows_down_while_its_calls_are_not_accepted(
    ingress: FakeIngress, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batches, "MAX_UNACCEPTED", 1)
    monkeypatch.setattr(batches, "SLOWED_S", 10 * WAIT_S)
    may_accept, accept = threading.Event(), ingress._on_submit
    monkeypatch.setattr(ingress, "_on_submit", lambda submit: may_accept.wait(WAIT_S) and accept(submit))
    ingress.client.call_dag("pipeline")
    with ThreadPoolExecutor(1) as thread:
        second = thread.submit(ingress.client.call_dag, "pipeline")
        eventually(lambda: ingress.client.calls.channel.batches._is_slowed, "the second call waits")
        assert len(ingress.client.calls.unfinished()) == 1
        may_accept.set()
        assert second.result(WAIT_S).id == [ingress.next_call() for _ in range(2)][1].id
