"""What the client sends to the scheduler, and what it makes of refusals.

The scheduler is a Cloudburst one.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from ray_sched.client.client import Client
from ray_sched.client.connecting import connect
from ray_sched.client.functions import plain
from ray_sched.client.request_builders import Continuation, DagFunction
from ray_sched.code import function_code, sources
from ray_sched.errors import (
    BadMessageError,
    DagExistsError,
    FunctionNotFoundError,
    InvalidArgumentError,
    InvalidDagError,
    KeyMissingError,
    KvsError,
    NoResourcesError,
    NoSuchDagError,
    NotRunningError,
    RefusedError,
    TimedOutError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import MultiCausal, OrderedSetLattice, SetLattice
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps, forms_of, from_value, loads
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.codec import WANTS_REASON
from tests.client.conftest import LOCAL_IP, OK, FakeIngress, FakeScheduler
from tests.waiting import WAIT_S

NOBODY_IP = "127.0.4.14"


def test_connecting_to_nobody_fails() -> None:
    with pytest.raises(NotRunningError, match=rf"{NOBODY_IP}:5000 within 0\.2 s"):
        connect(NOBODY_IP, local_ip=LOCAL_IP, timeout_s=0.2)
    with pytest.raises(NotRunningError, match="no such host"):
        connect("no such host", timeout_s=0.2)


# --- functions ---


class Adder:
    def __init__(self, library: object, start: int) -> None:
        self.start = start

    def run(self, library: object, x: int) -> int:
        return self.start + x


def test_register_sends_functions_and_classes(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    factor = 2
    assert client.register(lambda library, x: factor * x, "double").name == "double"
    sent = cb.Function.FromString(scheduler.next_request(ports.FUNCTION_CREATE))
    assert (sent.name, loads(sent.body)(None, 21)) == ("double", 42)
    for given in ((Adder, (5,)), (Adder, 5)):
        client.register(given, "adder")
        cls, args = loads(cb.Function.FromString(scheduler.next_request(ports.FUNCTION_CREATE)).body)
        assert (cls.__name__, args) == ("Adder", (5,))


def test_the_store_of_a_cloudburst_scheduler_gets_the_source_files(
    scheduler: FakeScheduler, client: Client, kvs: KvsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Native executors may serve it."""
    monkeypatch.setattr(function_code, "MAX_WITHIN", 0)
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    client.register(len, "len")
    sent = cb.Function.FromString(scheduler.next_request(ports.FUNCTION_CREATE))
    stored = kvs.get_bytes(f"funcs/{cb.Value.FromString(sent.body).program}")
    assert sent.name == "len" and cb.Value.FromString(stored).body == sources.current().archive


def test_functions_are_listed_and_found_by_name(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.LIST, shared_pb2.StringSet(keys=["squares", "square"]).SerializeToString())
    assert client.list() == ["square", "squares"]
    assert client.function("square").name == "square"
    assert [scheduler.next_request(ports.LIST) for _ in range(2)] == [b"", b"square"]
    with pytest.raises(FunctionNotFoundError, match=r"'squ'.*register it first"):
        client.function("squ")


def test_a_cloudburst_scheduler_gets_only_fields_that_it_knows(
    scheduler: FakeScheduler, client: Client, kvs: KvsClient
) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    scheduler.reply(ports.FUNCTION_CALL, OK)
    square = client.register(len, "square")
    scheduler.next_request(ports.FUNCTION_CREATE)
    future = square(3, "x", CloudburstReference("k"))
    call = cb.FunctionCall.FromString(scheduler.next_request(ports.FUNCTION_CALL))
    assert [from_value(value) for value in call.arguments.values] == [3, "x", CloudburstReference("k")]
    assert call == cb.FunctionCall(name="square", arguments=call.arguments, response_key=call.response_key)
    assert future.id == future.key == call.response_key != ""
    assert not future.done()
    with pytest.raises(TimedOutError, match=r"function 'square' arrived within 0\.05 s"):
        future.get(timeout_s=0.05)
    kvs.put_bytes(call.response_key, dumps(9))
    assert future.get(WAIT_S) == 9


def test_a_call_has_a_key_and_a_consistency(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    scheduler.reply(ports.FUNCTION_CALL, OK)
    function = client.register(len, "len", consistency="single")
    scheduler.next_request(ports.FUNCTION_CREATE)
    first = function.call(response_key="first")
    function.call(first, consistency="multi")
    calls = [cb.FunctionCall.FromString(scheduler.next_request(ports.FUNCTION_CALL)) for _ in range(2)]
    assert (calls[0].response_key, calls[0].consistency) == ("first", cb.SINGLE)
    assert calls[1].consistency == cb.MULTI
    assert from_value(calls[1].arguments.values[0]) == CloudburstReference("first")


# --- DAGs ---


def test_a_dag_is_created_and_deleted(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.DAG_CREATE, OK)
    scheduler.reply(ports.DAG_DELETE, OK)
    square = DagFunction("square", gpu=True, batching=True, multiexec=True, invalid_results=(None, 0))
    client.register_dag("pipeline", ["add", square], [("add", "square")], colocated=["add", "square"])
    expected = cb.Dag(name="pipeline", colocated=["add", "square"])
    expected.functions.add(name="add")
    expected.functions.add(
        name="square",
        type=cb.MULTIEXEC,
        gpu=True,
        batching=True,
        invalid_results=[*forms_of(None), *forms_of(0)],
    )
    expected.connections.add(source="add", sink="square")
    assert cb.Dag.FromString(scheduler.next_request(ports.DAG_CREATE)) == expected
    client.delete_dag("pipeline")
    assert scheduler.next_request(ports.DAG_DELETE) == b"pipeline"


def test_continuations_are_nested_calls(scheduler: FakeScheduler, client: Client) -> None:
    scheduler.reply(ports.DAG_CALL, OK)
    then = Continuation("second", {"f": [2]}, Continuation("third", {}))
    client.call_dag(
        "first", {"f": [1]}, output_key="final", consistency="multi", client_id="me", continuation=then
    )
    call = cb.DagCall.FromString(scheduler.next_request(ports.DAG_CALL))
    second = call.continuation
    assert (second.name, second.call.name, second.call.output_key) == ("second", "second", "final")
    assert from_value(second.call.function_args["f"].values[0]) == 2
    third = second.call.continuation
    assert (third.name, third.call.output_key, third.call.consistency) == ("third", "final", cb.MULTI)
    assert (call.client_id, second.call.client_id, third.call.client_id) == ("me", "me", "me")
    assert not third.call.HasField("continuation")


# --- the key-value store ---


def test_values_of_all_lattice_types_are_read(client: Client, kvs: KvsClient) -> None:
    client.put("plain", [1, 2])
    kvs.put("a-set", SetLattice(frozenset([dumps("x"), dumps("y")])))
    kvs.put("a-list", OrderedSetLattice((dumps("x"), dumps("y"))))
    kvs.put("causal", MultiCausal({"client": 1}, {}, frozenset([dumps("only")])))
    values = [client.get("plain"), sorted(client.get("a-set")), client.get("a-list"), client.get("causal")]
    assert values == [[1, 2], ["x", "y"], ["x", "y"], "only"]


def test_missing_and_unreadable_keys_raise(client: Client, kvs: KvsClient) -> None:
    with pytest.raises(KeyMissingError, match="'no-such-key'"):
        client.get("no-such-key")
    kvs.put_bytes("arrow", cb.Value(body=b"x", type=cb.NUMPY).SerializeToString())
    with pytest.raises(BadMessageError, match="not a valid array"):
        client.get("arrow")


# --- refusals ---

REFUSALS: list[tuple[int, cb.CloudburstError, type[RefusedError], Callable[[Client], Any]]] = [
    (ports.FUNCTION_CREATE, cb.NO_RESOURCES, NoResourcesError, lambda c: c.register(len, "x")),
    (ports.FUNCTION_CREATE, cb.EXECUTION_ERROR, RefusedError, lambda c: c.register(len, "x")),
    (ports.LIST, cb.NO_RESOURCES, NoResourcesError, lambda c: c.list("x")),
    (ports.DAG_CREATE, cb.DAG_ALREADY_EXISTS, DagExistsError, lambda c: c.register_dag("x", ["f"])),
    (ports.DAG_CREATE, cb.EXECUTION_ERROR, InvalidDagError, lambda c: c.register_dag("x", ["f"])),
    (ports.DAG_CREATE, cb.FUNC_NOT_FOUND, FunctionNotFoundError, lambda c: c.register_dag("x", ["f"])),
    (ports.DAG_CALL, cb.NO_SUCH_DAG, NoSuchDagError, lambda c: c.call_dag("x").get(WAIT_S)),
    (ports.DAG_DELETE, cb.NO_CLOUDBURST_ERROR, RefusedError, lambda c: c.delete_dag("x")),
]


def test_a_refusal_raises_the_error_of_its_code(scheduler: FakeScheduler, client: Client) -> None:
    for port, code, expected, request in REFUSALS:
        scheduler.refuse(port, code)
        with pytest.raises(expected, match="'x'") as raised:
            request(client)
        assert type(raised.value) is expected


def test_a_native_scheduler_is_asked_for_reasons(scheduler: FakeScheduler, ingress: FakeIngress) -> None:
    scheduler.refuse(ports.DAG_CREATE, cb.EXECUTION_ERROR, b"it has a cycle: a~0123456789ab, b")
    with pytest.raises(InvalidDagError, match="register DAG 'd': it has a cycle: a, b"):
        ingress.client.register_dag("d", ["a", "b"])
    assert scheduler.requests.get(timeout=WAIT_S)[1][1:] == [WANTS_REASON]
    scheduler.refuse(ports.LIST, cb.NO_RESOURCES, b"the store is away")
    with pytest.raises(NoResourcesError, match="list functions '': the store is away"):
        ingress.client.list()


def test_a_slow_request_delays_no_other(scheduler: FakeScheduler, client: Client) -> None:
    with ThreadPoolExecutor(1) as thread:
        slow = thread.submit(client.register_dag, "slow", ["f"])
        scheduler.next_request(ports.DAG_CREATE)  # which gets no reply
        scheduler.reply(ports.DAG_CREATE, OK)
        client.register_dag("fast", ["f"])
        client.close()
        assert "register DAG 'slow'" in str(slow.exception(WAIT_S))


# --- mistakes ---

UNPICKLABLE = threading.Lock()
LARGE = bytes(101_000_000)
NOT_MULTIEXEC = DagFunction("f", invalid_results=(1,))
UNPICKLABLE_RESULT = DagFunction("f", multiexec=True, invalid_results=(UNPICKLABLE,))


async def wait_async(_: Any) -> None:
    pass


def count(_: Any) -> Iterator[int]:
    yield 1


MISTAKES: list[tuple[str, type[Exception], Callable[[Client], Any]]] = [
    ("non-empty", InvalidArgumentError, lambda c: c.register(len, "")),
    ("got 5", InvalidArgumentError, lambda c: c.register(len, 5)),
    ("UTF-8", InvalidArgumentError, lambda c: c.register(len, "\ud800")),
    ("type int is not callable", InvalidArgumentError, lambda c: c.register(5, "f")),
    ("`run` method", InvalidArgumentError, lambda c: c.register((int, 5), "f")),
    ("as \\(class, its arguments\\)", InvalidArgumentError, lambda c: c.register(Adder, "f")),
    ("use client.function", InvalidArgumentError, lambda c: c.register(wait_async, "f")),
    ("use client.function", InvalidArgumentError, lambda c: c.register(count, "f")),
    (
        "cannot be pickled: TypeError",
        InvalidArgumentError,
        lambda c: c.register(lambda _, lock=UNPICKLABLE: lock, "f"),
    ),
    ("take 101 MB: pass large objects", InvalidArgumentError, lambda c: c.register(lambda _: LARGE, "f")),
    ("consistency .* got 'odd'", InvalidArgumentError, lambda c: c.register(len, "f", consistency="odd")),
    ("non-empty list", InvalidDagError, lambda c: c.register_dag("d", "functions")),
    ("non-empty list", InvalidDagError, lambda c: c.register_dag("d", [])),
    ("non-empty", InvalidDagError, lambda c: c.register_dag("", ["f"])),
    ("got None", InvalidDagError, lambda c: c.register_dag("d", [None])),
    ("twice", InvalidDagError, lambda c: c.register_dag("d", ["f", "f"])),
    ("refers to 'g'", InvalidDagError, lambda c: c.register_dag("d", ["f"], [("f", "g")])),
    ("must be a pair", InvalidDagError, lambda c: c.register_dag("d", ["f"], ["ff"])),
    ("'g' is in `colocated`", InvalidDagError, lambda c: c.register_dag("d", ["f"], colocated=["g"])),
    ("requires multiexec", InvalidDagError, lambda c: c.register_dag("d", [NOT_MULTIEXEC])),
    ("result of 'f' cannot be pickled", InvalidDagError, lambda c: c.register_dag("d", [UNPICKLABLE_RESULT])),
    ("got None", InvalidArgumentError, lambda c: c.call_dag(None)),
    ("function 'f': arguments must be a list", InvalidArgumentError, lambda c: c.call_dag("d", {"f": 1})),
    (
        "argument 2 cannot be pickled",
        InvalidArgumentError,
        lambda c: c.call_dag("d", {"f": [1, UNPICKLABLE]}),
    ),
    ("consistency .* got 'odd'", InvalidArgumentError, lambda c: c.call_dag("d", consistency="odd")),
    ("non-empty", InvalidArgumentError, lambda c: c.call_dag("d", continuation=Continuation("", {}))),
    ("Continuation.*got 'next'", InvalidArgumentError, lambda c: c.call_dag("d", continuation="next")),
    ("non-empty", InvalidArgumentError, lambda c: c.delete_dag("")),
    ("type int is not callable", InvalidArgumentError, lambda c: c.function(3)),
    ("non-empty", InvalidArgumentError, lambda c: c.get("")),
    ("cannot be pickled", InvalidArgumentError, lambda c: c.put("key", UNPICKLABLE)),
]


def test_mistakes_are_refused_before_anything_is_sent(scheduler: FakeScheduler, client: Client) -> None:
    for message, expected, make in MISTAKES:
        with pytest.raises(expected, match=message):
            make(client)
    assert scheduler.requests.empty()


def test_a_client_does_not_work_after_a_fork(
    scheduler: FakeScheduler, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A real fork would copy the locks of all threads.
    monkeypatch.setattr(os, "getpid", lambda: 1)
    with pytest.raises(NotRunningError, match="connect in the new process"):
        client.list()
    with pytest.raises(KvsError, match="connect in the new process"):
        client.get("key")
    monkeypatch.undo()
    assert scheduler.requests.empty()


def test_what_cloudburst_programs_cannot_do_is_refused_in_words(
    client: Client, scheduler: FakeScheduler
) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    with pytest.raises(BadMessageError, match="a Cloudburst scheduler does not support streams"):
        client.function(count).stream(None)
    with pytest.raises(BadMessageError, match="a Cloudburst scheduler does not support the option executor"):
        client.function(abs, executor="gpu")(1)
    for function in (count, wait_async):
        with pytest.raises(RuntimeError, match="a Cloudburst executor cannot run generators"):
            plain(function)(object())
