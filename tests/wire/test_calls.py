"""Calls: the exact messages that Cloudburst executors get, and the client's reply."""

from __future__ import annotations

import json
import pickle
import time
import uuid
from pathlib import Path
from typing import Any

import pytest

from ray_sched.wire import ports
from tests.wire.fakes import AnnaClient, FakeSink, Stage, dag
from tests.wire.fakes import messages as m

ARGUMENTS = {
    entry["name"]: bytes.fromhex(entry["hex"])
    for entry in json.loads((Path(__file__).parent / "vectors.json").read_text())["arguments"]
}
ONE = m.Value(body=ARGUMENTS["plain_int"])
WORD = m.Value(body="hé".encode(), type=m.STRING)


def push(stage: Stage, port: int, message: m.Message) -> None:
    stage.pusher.push(ports.tcp(stage.scheduler_ip, port), message.SerializeToString())


# --- calls of DAGs ---


def test_each_function_of_a_dag_gets_its_schedule(stage: Stage) -> None:
    stage.executors(3)
    a, b, c, d = (stage.function(word) for word in "abcd")
    links = [(a, b), (a, c), (b, d), (c, d)]
    batching = m.Dag.FunctionReference(name=b, batching=True)
    multiexec = m.Dag.FunctionReference(name=c, type=m.MULTIEXEC, invalid_results=[b"x"])
    functions = [a, batching, multiexec, d]
    name = stage.create_dag(functions, links)
    fields = {
        "response_address": "tcp://127.0.6.10:9000",
        "consistency": m.MULTI,
        "client_id": "client 1",
        "continuation": m.Continuation(name="next", call=m.DagCall(name="next", output_key="final")),
    }

    before_s = time.time()
    reply = stage.client.call_dag(name, {a: [ONE, WORD], d: [WORD]}, **fields)
    assert (reply.success, reply.error) == (True, m.NO_CLOUDBURST_ERROR)
    uuid.UUID(reply.response_id)

    received = {function: stage.receiver("schedule", target_function=function) for function in (a, b, c, d)}
    triggers = {a: ["BEGIN"], b: [a], c: [a], d: [b, c]}
    for function, (_, schedule) in received.items():
        assert before_s <= schedule.start_time <= time.time()
        # Cloudburst executors read the arguments of their function whether there are any or not.
        arguments = {name: list(schedule.arguments[name].values) for name in (a, b, c, d)}
        assert arguments == {a: [ONE, WORD], b: [], c: [], d: [WORD]}
        assert schedule == m.DagSchedule(
            id=reply.response_id,
            dag=dag(name, functions, links),
            target_function=function,
            triggers=triggers[function],
            locations={name: executor.location for name, (executor, _) in received.items()},
            arguments=schedule.arguments,
            start_time=schedule.start_time,
            **fields,
        )
    _, trigger = stage.receiver("trigger", id=reply.response_id)
    trigger.ClearField("arguments")  # may be there, but empty
    assert trigger == m.DagTrigger(id=reply.response_id, target_function=a, source="BEGIN")


def test_a_continuation_calls_the_next_dag_with_the_result(stage: Stage) -> None:
    stage.executors(2)
    left, right, sink = (stage.function(word) for word in ("left", "right", "sink"))
    name = stage.create_dag([left, right, sink], [(left, sink), (right, sink)])
    call = m.DagCall(
        name="is replaced",
        function_args={left: m.Arguments(values=[ONE])},
        response_address="tcp://127.0.6.10:9000",
        output_key="final",
        client_id="client 2",
    )
    result = WORD.SerializeToString()
    push(stage, ports.CONTINUATION, m.Continuation(name=name, id="the first call", result=result, call=call))
    for function in (left, right, sink):
        _, schedule = stage.receiver("schedule", target_function=function)
        assert schedule.id == "the first call"
        arguments = [list(schedule.arguments[name].values) for name in (left, right, sink)]
        assert arguments == [[ONE, WORD], [WORD], []]
        assert schedule.response_address == "tcp://127.0.6.10:9000"
        assert (schedule.output_key, schedule.client_id) == ("final", "client 2")
    for source in (left, right):
        stage.receiver("trigger", id="the first call", target_function=source)


def test_a_refused_continuation_has_an_error_value_as_its_result(stage: Stage, sink: FakeSink) -> None:
    call = m.DagCall(response_address=sink.address)
    result = ONE.SerializeToString()
    push(stage, ports.CONTINUATION, m.Continuation(name="unknown", id="call", result=result, call=call))
    (value,) = sink.wait_for()
    assert_error(value, m.NO_SUCH_DAG)


def assert_error(value: m.Value, error: int) -> None:
    """The value is the Cloudburst error value: a text, and a serialized response."""
    text, response = pickle.loads(value.body)
    assert text.startswith("ERROR")
    assert m.GenericResponse.FromString(response) == m.GenericResponse(error=error)


# --- one-shot calls ---


@pytest.mark.parametrize("key", ["result", ""])
def test_a_call_is_forwarded_as_it_came(stage: Stage, key: str) -> None:
    [executor] = stage.executors(1)
    fields: dict[str, Any] = {"request_id": 7, "consistency": m.SINGLE}
    function = stage.function()
    reply = stage.client.call(function, [ONE, WORD], response_key=key, **fields)
    assert (reply.success, reply.error) == (True, m.NO_CLOUDBURST_ERROR)
    if key:
        assert reply.response_id == key
    else:
        uuid.UUID(reply.response_id)
    arguments = m.Arguments(values=[ONE, WORD])
    call = m.FunctionCall(name=function, arguments=arguments, response_key=reply.response_id, **fields)
    assert executor.wait_for("call") == [call]


def test_arguments_reach_the_executor_unchanged(stage: Stage) -> None:
    # One of them would end a process that unpickles it.
    [executor] = stage.executors(1)
    function = stage.function()
    name = stage.create_dag([function])
    values = [m.Value(body=argument) for argument in ARGUMENTS.values()]
    assert stage.client.call(function, values).success
    assert list(executor.wait_for("call")[0].arguments.values) == values
    assert stage.client.call_dag(name, {function: values}).success
    [schedule] = executor.wait_for("schedule")
    assert list(schedule.arguments[function].values) == values
    assert schedule.HasField("continuation")  # Cloudburst executors need it even if it is empty


def test_an_executor_gets_the_next_call_after_its_status(stage: Stage) -> None:
    [executor] = stage.executors(1, reports_calls=False)
    function = stage.function()
    keys = [stage.client.call(function).response_id for _ in range(3)]
    for number in range(1, 4):
        executor.wait_for("call", number)
        stage.settle()
        assert [call.response_key for call in executor.received("call")] == keys[:number]
        executor.report()


def test_without_a_free_executor_a_call_is_refused(stage: Stage, cluster_stage: Stage) -> None:
    reply = stage.client.call(stage.function())
    assert (reply.success, reply.error) == (False, m.NO_RESOURCES)
    # In cluster mode an executor that holds a function takes no other calls.
    cluster_stage.executors(1)
    function = cluster_stage.function()
    cluster_stage.create_dag([function])
    reply = cluster_stage.client.call(function)
    assert (reply.success, reply.error) == (False, m.NO_RESOURCES)


# --- calls of the storage tier ---


def test_calls_of_the_storage_tier_go_where_the_data_is(stage: Stage, anna_client: AnnaClient) -> None:
    function = stage.function()

    def call(location: str) -> str:
        key = stage.name("result")
        call = m.FunctionCall(name=function, source_hint=m.STORAGE, locations=[location], response_key=key)
        push(stage, ports.CALL_QUEUE, call)
        return key

    # This port has no replies, so a refusal becomes the result.
    value = m.Value.FromString(anna_client.wait_for_lww(call("10.9.9.9")))
    assert_error(value, m.NO_RESOURCES)

    executors = stage.executors(3)
    for executor in executors * 2:
        assert stage.receiver("call", response_key=call(executor.ip))[0] is executor
    stage.receiver("call", response_key=call("10.9.9.9"))
