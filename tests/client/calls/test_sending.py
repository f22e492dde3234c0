"""Calls whose results come from executors, and those whose results come through the key-value store."""

from __future__ import annotations

import queue

import pytest

from ray_sched.client.client import Client
from ray_sched.client.request_builders import Continuation
from ray_sched.client.transport.connection import Connection
from ray_sched.core.calls.destination import Destination
from ray_sched.errors import (
    BadMessageError,
    ExecutionError,
    NotRunningError,
    QueueFullError,
    RaySchedError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import fallback_errors
from ray_sched.reference import CloudburstReference
from ray_sched.serialization.values import dumps, error_value, failure, from_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.answer_forms import STORED, WATCH
from ray_sched.wire.codec import refusal
from tests.client.conftest import OK, FakeExecutor, FakeScheduler
from tests.waiting import WAIT_S, eventually


def test_results_come_in_any_order(executor: FakeExecutor) -> None:
    futures = [executor.client.call_dag("pipeline", {"add": [x]}, client_id="me") for x in range(3)]
    calls = [executor.next_call() for _ in futures]
    assert not any(future.done() for future in futures)
    for call in reversed(calls):
        assert (call.client_id, call.output_key) == ("me", "")
        executor.send_result(call, dumps(from_value(call.function_args["add"].values[0]) + 1))
    assert [future.get(WAIT_S) for future in futures] == [1, 2, 3]
    assert [future.get(timeout_s=0) for future in futures] == [1, 2, 3]
    assert [future.key for future in futures] == [None] * 3


def test_a_call_is_repeated_if_the_queue_is_full_or_the_executor_did_not_start_it(
    scheduler: FakeScheduler, executor: FakeExecutor
) -> None:
    full = refusal(QueueFullError("the queue is full"))
    scheduler.reply(ports.DAG_CALL, full.body, full.reason.encode())
    future = executor.client.call_dag("pipeline")
    refused = executor.next_call()
    scheduler.reply(ports.DAG_CALL, OK, b"")
    not_started = executor.next_call()
    executor.send_result(not_started, failure("ended", cause=cb.RemoteError.NOT_STARTED))
    call = executor.next_call()
    assert len({refused.id, not_started.id, call.id}) == 3
    executor.send_result(not_started, dumps("late"))
    executor.send_result(call, dumps("done"))
    assert future.get(WAIT_S) == "done"


def test_a_call_that_did_not_start_uses_up_no_retry(scheduler: FakeScheduler, executor: FakeExecutor) -> None:
    scheduler.reply(ports.LIST, shared_pb2.StringSet(keys=["f"]).SerializeToString())
    function = executor.client.function("f")
    scheduler.requests.get(timeout=WAIT_S)
    future = function.options(retries=1)()
    for result in (
        failure("ended", cause=cb.RemoteError.NOT_STARTED),
        failure("boom"),
        dumps("done"),
    ):
        _, parts = scheduler.requests.get(timeout=WAIT_S)
        executor.send_result(cb.FunctionCall.FromString(parts[0]), result)
    assert future.get(WAIT_S) == "done"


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
    executor: FakeExecutor,
) -> None:
    text = "large " * 100_000
    future = executor.client.call_dag("pipeline", {"f": [text]})
    call = executor.next_call()
    (value,) = call.function_args["f"].values
    assert not value.body and from_value(value) == text
    executor.send_result(call, failure("is elsewhere", cause=cb.RemoteError.NOT_SHARED))
    again = executor.next_call()
    assert again.function_args["f"].values[0].body.decode() == text
    executor.send_result(again, dumps("done"))
    assert future.get(WAIT_S) == "done"
    eventually(lambda: not is_readable(value), "the argument is removed")


def test_calls_end_if_the_scheduler_is_gone(
    scheduler: FakeScheduler, executor: FakeExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, seconds in {"SEARCH_PERIOD_S": 0.05, "CHECK_S": 0.1, "SILENT_S": 0.3}.items():
        monkeypatch.setattr(f"ray_sched.client.calls.silent_calls.{name}", seconds)
    future = executor.client.call_dag("pipeline")
    assert not future.done(timeout_s=0.5)
    scheduler.answers.clear()
    with pytest.raises(NotRunningError, match=r"has not answered for 0\.3 s"):
        future.get(WAIT_S)


# --- results in the key-value store ---


def test_results_that_were_not_received_are_found_in_the_store(
    executor: FakeExecutor, kvs: KvsClient
) -> None:
    futures = [executor.client.call_dag("pipeline") for _ in range(2)]
    first, second = executor.next_call(), executor.next_call()
    kvs.put_many(fallback_errors(Destination(first.id, "", first.id, False, "base", False), "it was lost"))
    kvs.put_bytes(second.id, dumps("it could not be sent"))
    with pytest.raises(ExecutionError, match="it was lost"):
        futures[0].get(WAIT_S)
    assert futures[1].get(WAIT_S) == "it could not be sent"


def test_a_result_with_a_key_is_read_when_the_executor_has_written_it(
    executor: FakeExecutor, kvs: KvsClient
) -> None:
    kvs.put_bytes("mine", dumps("old"))
    future = executor.client.call_dag("pipeline", output_key="mine")
    call = executor.next_call()
    assert not future.done(timeout_s=0.1)
    kvs.put_bytes("mine", dumps("new"))
    executor.send_result(call, STORED + b"mine")
    assert future.get(WAIT_S) == "new"
    assert future.reference() == CloudburstReference("mine")


def test_the_result_of_an_original_executor_is_awaited_in_the_store(
    executor: FakeExecutor, kvs: KvsClient
) -> None:
    future = executor.client.call_dag("pipeline")
    call = executor.next_call()
    executor.send_result(call, WATCH + call.id.encode())
    kvs.put_bytes(call.id, dumps("stored"))
    assert future.get(WAIT_S) == "stored"


def test_a_callback_can_register_functions_but_not_wait_for_results(
    scheduler: FakeScheduler, executor: FakeExecutor
) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    client, messages = executor.client, queue.SimpleQueue[str]()
    first, other = client.call_dag("first"), client.call_dag("other")

    def on_done(_: object) -> None:
        messages.put(client.register(len, "new").name)
        try:
            other.result()
        except RaySchedError as error:
            messages.put(str(error))

    first.add_done_callback(on_done)
    executor.send_result(executor.next_call(), dumps(1))
    assert first.result(WAIT_S) == 1
    assert messages.get(timeout=WAIT_S) == "new"
    assert "must not wait for another future" in messages.get(timeout=WAIT_S)


# --- futures as arguments ---


def test_a_future_as_an_argument_is_replaced_by_its_result(executor: FakeExecutor) -> None:
    first = executor.client.call_dag("one")
    then = Continuation("next", {"g": [first]})
    second = executor.client.call_dag("two", {"f": [0, first]}, continuation=then)
    call = executor.next_call()
    assert call.name == "one"
    executor.send_result(call, dumps((1, 2)))
    call = executor.next_call()
    _, value = call.function_args["f"].values
    (continued,) = call.continuation.call.function_args["g"].values
    assert from_value(value) == from_value(continued) == (1, 2)
    assert value.whole, "the tuple is one argument"
    executor.send_result(call, dumps("done"))
    assert second.get(WAIT_S) == "done"


def test_a_call_whose_argument_failed_is_not_sent(executor: FakeExecutor) -> None:
    first = executor.client.call_dag("one")
    second = executor.client.call_dag("two", {"f": [first]})
    executor.send_result(executor.next_call(), dumps(error_value("boom", cb.EXECUTION_ERROR)))
    with pytest.raises(ExecutionError, match="DAG 'one' failed: boom"):
        second.get(WAIT_S)


# --- calls without a result ---


def test_invalid_replies_are_bad_messages(scheduler: FakeScheduler, client: Client) -> None:
    for parts, reason in (((b"\xff\xff",), "not a GenericResponse"), ((OK, b"", b""), "3 parts")):
        scheduler.reply(ports.DAG_CALL, *parts)
        with pytest.raises(BadMessageError, match=reason):
            client.call_dag("d").get(WAIT_S)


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


def test_a_shutdown_that_does_not_wait_lets_calls_end_and_refuses_new_ones(executor: FakeExecutor) -> None:
    client = executor.client
    future = client.call_dag("pipeline")
    client.shutdown(wait=False)
    for start in (client.submit, client.map):
        with pytest.raises(RuntimeError, match="the client was shut down"):
            start(abs, [-1])
    executor.send_result(executor.next_call(), dumps("done"))
    assert future.get(WAIT_S) == "done"
    eventually(lambda: client._connection._closed, "the client is closed")
