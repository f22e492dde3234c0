"""An executor as schedulers and clients see it, through its ports."""

from __future__ import annotations

import os
import pickle
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.client.functions import plain
from ray_sched.errors import PortTakenError
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.kvs.lattices import LWW, MultiCausal, SetLattice, SingleCausal
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps, error_value, loads
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import ports
from ray_sched.wire.versions import PROTOCOL, Versions
from tests.executor.bench import Bench, both_ways, chain, failure, schedule_of
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import Mailbox


def incr(library, number):  # type: ignore[no-untyped-def]
    return number + 1


def square(library, number):  # type: ignore[no-untyped-def]
    return number * number


# Pins and statuses.


def test_an_executor_reports_its_start(bench: Bench) -> None:
    bench.start(3, kind="gpu")
    (status,) = bench.statuses()
    assert status.session and status.state_number and status.memory_bytes
    for name in ("session", "state_number", "oldest_report", "last_run_age_us", "memory_bytes"):
        status.ClearField(name)
    assert status.origin.startswith(f"tcp://{bench.ip}:")
    status.ClearField("origin")
    assert status == internal.ThreadStatus(
        ip=bench.ip,
        tid=3,
        running=True,
        type=internal.GPU,
        pid=os.getpid(),
        protocol=PROTOCOL,
        version=Versions.here().ray_sched,
    )


def test_a_pin_is_answered_and_reported(bench: Bench) -> None:
    bench.register("incr", incr)
    bench.start(1)
    assert bench.pin("incr", 1) == cb.GenericResponse(success=True, response_id=f"{bench.ip}:1/incr")
    assert bench.statuses(lambda status: list(status.functions) == ["incr"])


def test_a_function_that_cannot_be_loaded_is_not_pinned(bench: Bench) -> None:
    bench.register("broken", "not a function")
    bench.start()
    for name, error in (("missing", cb.FUNC_NOT_FOUND), ("broken", cb.EXECUTION_ERROR)):
        answer = bench.pin(name)
        assert (answer.success, answer.error) == (False, error)


def test_a_pin_with_a_bad_address_gets_no_answer(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.register("incr", incr)
    bench.start()
    bench.push(
        ports.CLASSIC.pin, internal.PinFunction(name="incr", response_address="a:b").SerializeToString()
    )
    eventually(lambda: "A pin has no valid address" in caplog.text, "the executor warns")
    assert bench.pin("incr").success
    assert len(bench.scheduler.all("pin_accept")) == 1


@pytest.mark.slow
def test_the_management_node_hears_statuses_and_statistics(bench: Bench) -> None:
    bench.register("incr", incr)
    bench.start(config=bench.config.replace(mgmt=bench.ip, **{"constants.status_period_s": 0.2}))
    assert bench.pin("incr").success
    bench.scheduler.wait_for("mgmt_status", where=lambda raw: b"incr" in raw)
    bench.result(bench.call_dag(chain("incr"), {"incr": 0}, 1))
    (raw,) = bench.scheduler.wait_for("mgmt_statistics", where=bool)
    statistics = internal.ExecutorStatistics.FromString(raw)
    assert [(each.name, each.call_count, len(each.runtime)) for each in statistics.functions] == [
        ("incr", 1, 1)
    ]
    assert [(each.name, len(each.runtimes)) for each in statistics.dags] == [("pipeline", 1)]
    # Each report is of its own period alone.
    reports = bench.scheduler.wait_for("mgmt_statistics", len(bench.scheduler.all("mgmt_statistics")) + 2)
    assert [report for report in reports if report] == [raw]


@pytest.mark.slow
def test_an_executor_that_departs_finishes_its_queue(bench: Bench) -> None:
    bench.register("incr", incr)
    departed = threading.Event()
    bench.start(config=bench.config.replace(mgmt=bench.ip), on_departed=departed.set)
    dag = chain("incr")
    bench.schedule(schedule_of(dag, "incr", "last", bench.ip, {"incr": 0}, (1,)), 0)
    bench.result(bench.call("incr", 1))
    bench.push(ports.CLASSIC.depart, b"")
    assert bench.statuses(lambda status: not status.running)[0].functions == []
    assert not bench.pin("incr").success
    assert not departed.is_set()
    bench.trigger(cb.DagTrigger(id="last", target_function="incr", source="BEGIN"), 0)
    assert bench.result("last") == 2
    assert departed.wait(WAIT_S)
    assert bench.scheduler.wait_for("mgmt_depart") == [bench.ip.encode()]


def test_a_call_from_a_program_without_python_gets_json(bench: Bench) -> None:
    bench.register("scaled", plain(lambda x, scale=1: {"x": [x * scale]}))
    bench.register("raw", plain(lambda: b"\x89PNG"))
    bench.start()

    def call(name: str, *arguments: bytes, keywords: Sequence[str] = ()) -> cb.Value:
        given = cb.Arguments(
            values=[cb.Value(body=each, type=cb.JSON) for each in arguments], keywords=keywords
        )
        (run,) = bench.ingress.send(pb.CallHeader(name=name, as_json=True), [given])
        results.append(cb.Value.FromString(bench.ingress.outcome(run).value))
        return results[-1]

    results: list[cb.Value] = []
    assert (call("scaled", b"3").body, results[-1].type) == (b'{"x": [3]}', cb.JSON)
    assert call("scaled", b"3", b"2", keywords=["scale"]).body == b'{"x": [6]}'
    assert call("scaled", b"3", b"2", keywords=["size"]).error.cause == cb.RemoteError.BAD_ARGUMENTS
    assert (call("raw").body, results[-1].type) == (b"\x89PNG", cb.BYTES)


def test_a_thread_id_that_is_taken_is_named(bench: Bench) -> None:
    bench.start(0)
    second = ExecutorServer(bench.config, 0)
    with pytest.raises(PortTakenError, match=f"40.0 of {bench.ip} is already in use"):
        second.start()


# One-shot calls.


def test_a_call_is_answered_in_the_store(bench: Bench) -> None:
    bench.register_bare("incr", incr)
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 600.0}))
    key = bench.call("incr", 41)
    assert bench.result(key) == 42
    assert isinstance(bench.lattice(key), LWW)
    # One at the start, and one that says that it is free again.
    assert len(bench.statuses(count=2)) == 2


@both_ways
def test_an_error_is_answered_as_the_legacy_error_value(bench: Bench) -> None:
    def fail(library):  # type: ignore[no-untyped-def]
        raise ValueError("no luck")

    bench.register("fail", fail)
    bench.start()
    assert failure(bench.result(bench.call("fail"))) == ("ERROR: no luck", cb.EXECUTION_ERROR)
    for key in (bench.call("missing"), bench.call_dag(chain("missing"), {"missing": 0})):
        assert failure(bench.result(key)) == ("ERROR", cb.FUNC_NOT_FOUND)


@both_ways
def test_nothing_that_a_function_raises_ends_the_executor(bench: Bench) -> None:
    def fail(library, kind):  # type: ignore[no-untyped-def]
        raise kind

    bench.register("fail", fail)
    bench.start()
    for kind in (SystemExit, KeyboardInterrupt, GeneratorExit, RecursionError):
        result = bench.result(bench.call("fail", kind))
        assert failure(result) == (f"ERROR: {kind.__name__}", cb.EXECUTION_ERROR)


@both_ways
def test_results_and_arguments_that_do_not_pickle_are_errors(bench: Bench) -> None:
    bench.register("lock", lambda library: threading.Lock())
    bench.start()
    text, code = failure(bench.result(bench.call("lock")))
    assert ("pickle" in text, code) == (True, cb.EXECUTION_ERROR)
    call = cb.FunctionCall(name="lock", response_key="broken")
    call.arguments.values.add(body=b"cno.such.module\nname\n.", type=cb.DEFAULT)
    call.arguments.values.add(body=b"\x80\x04\x8c\x0eno_such_module\x8c\x04name\x93.", type=cb.DEFAULT)
    bench.push(ports.CLASSIC.call, call.SerializeToString())
    text, code = failure(bench.result("broken"))
    assert ("no_such_module" in text, code) == (True, cb.EXECUTION_ERROR)
    (run,) = bench.ingress.send(pb.CallHeader(name="lock"), [call.arguments])
    assert failure(bench.ingress.result(run)) == (text, code)


@both_ways
def test_a_class_is_instantiated_once(bench: Bench) -> None:
    class Counter:
        def __init__(self, library, start):  # type: ignore[no-untyped-def]
            self.where = library.getid()
            self.number = start

        def run(self, library, step):  # type: ignore[no-untyped-def]
            self.number += step
            return self.number, self.where, library.getid()

    bench.register("counter", (Counter, (10,)))
    bench.start(2)
    where = (bench.ip, 2)
    assert bench.pin("counter", 2).success
    assert bench.result(bench.call("counter", 1, tid=2)) == (11, where, where)
    assert bench.result(bench.call("counter", 1, tid=2)) == (12, where, where)


@both_ways
def test_a_function_that_is_registered_again_takes_effect(bench: Bench) -> None:
    bench.register("pinned", lambda library: 1)
    bench.register("cached", lambda library: 1)
    bench.start()
    bench.pin("pinned")
    assert bench.result(bench.call("pinned")) == bench.result(bench.call("cached")) == 1
    for name in ("pinned", "cached"):
        bench.register(name, lambda library: 2)
        eventually(lambda name=name: bench.result(bench.call(name)) == 2, "the new one is called")


@both_ways
def test_references_are_replaced_by_their_values(bench: Bench) -> None:
    bench.register("join", lambda library, *parts: list(parts))
    bench.start()
    bench.kvs.put_bytes("a", dumps(1))
    bench.kvs.put("b", SingleCausal({"base": 1}, frozenset({dumps("b")})))
    bench.kvs.put("raw", LWW(1, b"\x08\x01 raw"))
    key = bench.call(
        "join",
        CloudburstReference("a", True),
        CloudburstReference("b", True),
        (CloudburstReference("raw", False), 7),
        [CloudburstReference("a", True)],
    )
    assert bench.result(key) == [1, "b", b"\x08\x01 raw", 7, [1]]


@both_ways
def test_a_reference_to_a_failed_call_fails_with_its_error(bench: Bench) -> None:
    bench.register("length", lambda library, value: len(value))
    bench.start()
    bench.kvs.put_bytes("failed", dumps(error_value("division by zero", cb.EXECUTION_ERROR)))
    words, code = failure(bench.result(bench.call("length", CloudburstReference("failed", True))))
    assert words == "ERROR: the argument at the store key 'failed' failed: division by zero"
    assert code == cb.EXECUTION_ERROR


@both_ways
def test_the_history_has_the_line_that_failed(bench: Bench) -> None:
    def fail(library):  # type: ignore[no-untyped-def]
        raise ValueError("no luck")

    bench.register("fail", fail)
    executor = bench.start()
    key = bench.call("fail")
    assert failure(bench.result(key))[0] == "ERROR: no luck"
    trace = [what for _, what in executor.history.about(key)]
    line = fail.__code__.co_firstlineno + 1
    assert any(what.startswith(f"fail failed: ValueError, at line {line} of ") for what in trace), trace


def test_a_continuation_that_is_too_large_for_a_scheduler_is_an_error_for_its_caller(bench: Bench) -> None:
    bench.register("large", lambda library, size: "x" * size)
    bench.start(config=bench.config.replace(**{"scheduler.max_message_bytes": 2000}))
    continuation = cb.Continuation(name="next", call=cb.DagCall(response_address=bench.answer_address))
    bench.call_dag(chain("large"), {"large": 0}, 2000, continuation=continuation)
    words, code = failure(bench.answers()[0])
    assert words.startswith("ERROR: a continuation of ") and "(scheduler.max_message_bytes)" in words
    assert code == cb.EXECUTION_ERROR


@pytest.mark.parametrize(
    ("setting", "copy", "lengths"), [(True, True, [1, 1]), (True, False, [1, 2]), (False, True, [1, 2])]
)
def test_a_reference_or_the_setting_keeps_an_object_loaded(
    bench: Bench, setting: bool, copy: bool, lengths: list[int]
) -> None:
    bench.register("grow", lambda library, items: items.append(0) or len(items))
    bench.start(config=bench.config.replace(**{"executor.copy_references": setting}))
    bench.kvs.put_bytes("items", dumps([]))
    reference = CloudburstReference("items", copy=copy)
    assert [bench.result(bench.call("grow", reference)) for _ in lengths] == lengths


@both_ways
def test_references_to_one_key_give_one_object(bench: Bench) -> None:
    def ids(library, *arguments):  # type: ignore[no-untyped-def]
        return len({id(argument) for argument in arguments}), type(arguments[-1]).__name__

    bench.register("ids", ids)
    bench.start()
    bench.kvs.put_bytes("array", dumps(np.arange(100_000)))
    for _ in range(2):  # the second time, the value comes from the cache
        whole, raw = CloudburstReference("array"), CloudburstReference("array", False)
        assert bench.result(bench.call("ids", *[whole] * 10)) == (1, "ndarray")
        assert bench.result(bench.call("ids", whole, whole, raw)) == (2, "bytes")


@both_ways
def test_a_call_waits_for_the_keys_of_its_arguments_while_others_run(bench: Bench) -> None:
    bench.register("same", lambda library, *values: list(values))
    bench.register("put", lambda library, key: library.put(key, f"of {key}"))
    executor = bench.start()
    waiting = bench.call("same", CloudburstReference("a"), CloudburstReference("b"), 3)
    chained = bench.call_dag(chain("put", "same"), {"put": 0, "same": 0}, "a")
    assert bench.result(chained) == [{"a": True}]
    eventually(lambda: executor.status()["waiting"] == 1)
    assert executor.idle_s == 0.0
    bench.call("put", "b")
    assert bench.result(waiting) == ["of a", "of b", 3]
    assert [run.error for run in executor.runs_after(0)] == [""] * 4


def test_a_whole_chain_goes_on_when_a_key_of_a_later_function_exists(bench: Bench) -> None:
    bench.register("first", lambda library: "first")
    bench.register("second", lambda library, late, before: [late, before])
    executor = bench.start()
    run = bench.ingress.chain({"first": [], "second": [CloudburstReference("late")]})
    eventually(lambda: executor.status()["waiting"] == 1)
    bench.kvs.put_bytes("late", dumps("late"))
    assert bench.ingress.result(run) == ["late", "first"]
    assert [each.function for each in executor.runs_after(0)] == ["first", "second"]


@both_ways
def test_a_call_that_waits_for_a_key_can_be_cancelled_or_time_out(bench: Bench) -> None:
    bench.register("same", lambda library, value: value)
    executor = bench.start()
    run = bench.ingress.run("same", CloudburstReference("never"))
    eventually(lambda: executor.status()["waiting"] == 1)
    bench.ingress.cancel(run)
    assert bench.ingress.outcome(run).kind == pb.Outcome.CANCELLED
    assert failure(bench.ingress.result(run))[0] == "ERROR: was cancelled before it started"
    bench.start(1, config=bench.config.replace(**{"executor.reference_timeout_s": 0.1}))
    text, code = failure(bench.result(bench.call("same", CloudburstReference("never"), tid=1)))
    assert ("the key 'never'" in text, code) == (True, cb.EXECUTION_ERROR)


@pytest.mark.parametrize("protocol", [4, 5])
def test_invalid_results_do_not_count_whatever_pickled_them(bench: Bench, protocol: int) -> None:
    bench.register("slow", lambda library: None)
    bench.register("fast", lambda library: {"found": True})
    bench.register("choose", lambda library, value: value)
    executor = bench.start()
    dag = cb.Dag(name="race")
    for name in ("slow", "fast", "choose"):
        dag.functions.add(name=name)
    for source in ("slow", "fast"):
        dag.connections.add(source=source, sink="choose")
    dag.functions[2].type = cb.MULTIEXEC
    invalid = cb.Value(body=pickle.dumps(None, protocol)).SerializeToString()
    dag.functions[2].invalid_results.append(invalid)
    assert bench.result(bench.call_dag(dag, dict.fromkeys(["slow", "fast", "choose"], 0))) == {"found": True}
    assert executor.status()["errors"] == 0


@both_ways
def test_a_function_of_a_cloudburst_client_unites_sets(bench: Bench) -> None:
    def add(library, key, *numbers):  # type: ignore[no-untyped-def]
        for number in numbers:
            library.put(key, {number})
        return library.get(key)

    bench.register_bare("add", add)
    bench.register_bare("put", lambda library, key, value: library.put(key, value))
    bench.start()
    assert bench.result(bench.call("add", "new", 1, 2)) == [1, 2]
    # A Cloudburst client on Python 3.8 or later has stored a set there, and one of ours a plain value.
    members = frozenset(cb.Value(body=pickle.dumps(number, 5)).SerializeToString() for number in (0, 1))
    bench.kvs.put("theirs", SetLattice(members))
    bench.kvs.put_bytes("ours", dumps({0, 1}))
    for key in ("theirs", "ours"):
        assert bench.result(bench.call("add", key, 1, 2)) == [0, 1, 2]
    text, _ = failure(bench.result(bench.call("put", "new", 3)))
    assert "'new' does not accept a LWW lattice, because it holds another type" in text


@both_ways
def test_a_function_of_a_native_client_replaces_sets(bench: Bench) -> None:
    def replace(library, key):  # type: ignore[no-untyped-def]
        library.put(key, {1})
        library.put(key, {2})
        return library.get(key) == {2}

    bench.register_native("replace", replace)
    bench.start()
    assert bench.result(bench.call("replace", "k")) is True


@both_ways
def test_cloudburst_clients_get_sets_as_set_lattices(bench: Bench) -> None:
    bench.register("set", lambda library, *members: set(members))
    bench.start()
    bench.kvs.put_bytes("out", dumps(error_value("lost", cb.EXECUTION_ERROR)))
    bench.call_dag(chain("set"), {"set": 0}, 1, 2, output_key="out")
    members = frozenset(cb.Value(body=pickle.dumps(number, 5)).SerializeToString() for number in (1, 2))
    for key in ("out", bench.call("set", 1, 2)):
        eventually(lambda key=key: bench.lattice(key) == SetLattice(members))
    ours = bench.ingress.outcome(bench.ingress.run("set", result_key="ours", reply_to=bench.answer_address))
    assert (loads(ours.value), ours.lattice_type) == (set(), 0)


@both_ways
def test_the_library_reads_and_writes_the_store(bench: Bench) -> None:
    def use(library):  # type: ignore[no-untyped-def]
        library.put("k", {"a": 1})
        raw = library.get("k", deserialize=False)
        return [library.get("k"), library.get(["k", "none"]), library.get("none"), type(raw).__name__]

    bench.register("use", use)
    bench.start()
    assert bench.result(bench.call("use")) == [{"a": 1}, {"k": {"a": 1}, "none": None}, None, "bytes"]


@both_ways
def test_functions_send_messages_to_each_other(bench: Bench) -> None:
    def send(library, to, words):  # type: ignore[no-untyped-def]
        library.send(to, words)

    def receive(library):  # type: ignore[no-untyped-def]
        messages = library.recv()
        while not messages:
            messages = library.recv()
        return [*messages, library.recv()]

    bench.register("send", send)
    bench.register("receive", receive)
    bench.start(0)
    bench.start(1)
    received = bench.call("receive", tid=1)
    bench.call("send", [bench.ip, 1], b"hello", tid=0)
    assert bench.result(received) == [((bench.ip, 0), b"hello"), []]


# DAGs.


@both_ways
def test_a_dag_runs_over_three_executors(bench: Bench) -> None:
    for name, function in (("a", incr), ("b", square), ("c", incr)):
        bench.register(name, function)
    for tid in range(3):
        bench.start(tid)
    assert bench.result(bench.call_dag(chain("a", "b", "c"), {"a": 0, "b": 1, "c": 2}, 2)) == 10


def test_a_function_runs_if_its_trigger_arrived_during_another_run(bench: Bench, tmp_path: Path) -> None:
    go = tmp_path / "go"
    bench.register("incr", incr)
    bench.register("hold", lambda library: eventually(go.exists))
    bench.let_functions_be_late()
    executor = bench.start()
    bench.schedule(schedule_of(chain("incr"), "incr", "late", bench.ip, {"incr": 0}, (1,)), 0)
    bench.call("hold")
    eventually(lambda: executor.status()["doing"] and executor.status()["waiting"] == 1)
    bench.trigger(cb.DagTrigger(id="late", target_function="incr", source="BEGIN"), 0)
    eventually(lambda: (executor.status()["waiting"], executor.status()["queued"]) == (0, 1))
    go.touch()
    assert bench.result("late") == 2


def test_all_functions_run_in_one_thread(bench: Bench, tmp_path: Path) -> None:
    go = tmp_path / "go"

    def hold(library: Any) -> int:
        eventually(go.exists)
        return threading.get_ident()

    bench.register("hold", hold)
    bench.register("short", lambda library: threading.get_ident())
    bench.let_functions_be_late()
    executor = bench.start()
    thread = bench.result(bench.call("short"))
    held = bench.call("hold")
    eventually(lambda: executor.status()["doing"])
    during = bench.call("short")
    eventually(lambda: executor.status()["queued"])
    go.touch()
    assert [bench.result(key) for key in (held, during, bench.call("short"))] == [thread] * 3


def test_a_continuation_is_sent_to_a_scheduler(bench: Bench) -> None:
    bench.register("incr", incr)
    bench.start()
    continuation = cb.Continuation(name="next", call=cb.DagCall(output_key="end"))
    call_id = bench.call_dag(chain("incr"), {"incr": 0}, 1, continuation=continuation)
    (raw,) = bench.scheduler.wait_for("continuation")
    sent = cb.Continuation.FromString(raw)
    assert (sent.name, sent.id, loads(sent.result), sent.call.output_key) == ("next", call_id, 2, "end")


def test_an_error_ends_the_call(bench: Bench) -> None:
    bench.register("a", lambda library: 1 / 0)
    bench.register("b", incr)
    bench.start(0)
    downstream = bench.start(1)
    continuation = cb.Continuation(name="next", call=cb.DagCall(response_address=bench.answer_address))
    bench.call_dag(chain("a", "b"), {"a": 0, "b": 1}, continuation=continuation)
    assert failure(bench.answers()[0]) == ("ERROR: division by zero", cb.EXECUTION_ERROR)
    bench.result(bench.call("b", 1, tid=1))
    assert downstream.status()["dag_runs"] == 0
    assert bench.scheduler.all("continuation") == []


def test_a_schedule_without_a_place_for_the_next_function_is_an_error(bench: Bench) -> None:
    bench.register("a", incr)
    bench.start()
    text, code = failure(bench.result(bench.call_dag(chain("a", "b"), {"a": 0}, 1)))
    assert ("'b'" in text, code) == (True, cb.EXECUTION_ERROR)


def test_a_batching_function_gets_many_requests_at_once(bench: Bench, tmp_path: Path) -> None:
    def add(library, left, right):  # type: ignore[no-untyped-def]
        return [(a + b, len(left)) for a, b in zip(left, right, strict=True)]

    go = tmp_path / "go"
    bench.register("add", add)
    bench.register("hold", lambda library: eventually(go.exists))
    bench.let_functions_be_late()
    executor = bench.start(config=bench.config.replace(**{"executor.batch_size": 4}))
    bench.pin("add", batching=True)
    bench.call("hold")
    eventually(lambda: executor.status()["doing"], "the first function runs")
    calls = [bench.call_dag(chain("add"), {"add": 0}, number, 10) for number in range(6)]
    eventually(lambda: executor.status()["queued"] == 6, "all of them have arrived")
    go.touch()
    assert [bench.result(call) for call in calls] == [(10, 4), (11, 4), (12, 4), (13, 4), (14, 2), (15, 2)]


def test_an_error_in_a_batch_is_the_answer_to_each_of_its_requests(bench: Bench) -> None:
    bench.register("bad", lambda library, numbers: [1 / number for number in numbers])
    bench.start()
    bench.pin("bad", batching=True)
    calls = [bench.call_dag(chain("bad"), {"bad": 0}, 0) for _ in range(3)]
    assert {failure(bench.result(call_id))[0] for call_id in calls} == {"ERROR: division by zero"}


@pytest.mark.slow
def test_a_schedule_that_gets_no_trigger_is_answered_with_an_error(bench: Bench) -> None:
    bench.register("incr", incr)
    timeouts = {"executor.schedule_timeout_s": 0.1}
    executor = bench.start(config=bench.config.replace(**timeouts))
    bench.kvs.put_bytes("answered", dumps("before"))
    dag = chain("a", "incr")
    for call_id in ("answered", "lost"):
        bench.schedule(schedule_of(dag, "incr", call_id, bench.ip, {"incr": 0}), 0)
    text, code = failure(bench.result("lost"))
    assert ("'a'" in text, code) == (True, cb.EXECUTION_ERROR)
    assert bench.result("answered") == "before"
    assert executor.status()["expired"] == 2


# Causal consistency.


@both_ways
def test_causal_results_carry_what_they_depend_on(bench: Bench) -> None:
    bench.kvs.put("funcs/same", SingleCausal({"base": 1}, frozenset({dumps(lambda library, value: value)})))
    bench.kvs.put("k", SingleCausal({"w": 3}, frozenset({dumps("b"), dumps("a")})))
    bench.register("last", lambda library, value: value)
    bench.start(0)
    bench.start(1)
    dag, places = chain("same", "last"), {"same": 0, "last": 1}
    fields = {"consistency": cb.MULTI, "client_id": "me", "output_key": "out"}
    bench.call_dag(dag, places, CloudburstReference("k", True), **fields)
    lattice = bench.lattice("out")
    assert isinstance(lattice, MultiCausal)
    assert lattice == MultiCausal({"me": 1}, {"k": {"w": 3}}, frozenset({dumps("a")}))


@both_ways
def test_a_causal_call_is_stored_as_a_causal_lattice(bench: Bench) -> None:
    bench.register("incr", incr)
    bench.start()
    lattice = bench.lattice(bench.call("incr", 1, consistency=cb.SINGLE))
    assert lattice == MultiCausal({"base": 1}, {}, frozenset({dumps(2)}))


def test_the_locations_of_versions_are_passed_on_to_the_next_function(bench: Bench) -> None:
    bench.register("a", lambda library: 1)
    bench.start()
    trigger = cb.DagTrigger(id="id", target_function="a", source="BEGIN")
    version = trigger.dependencies.add(key="k", vector_clock={"x": 1})
    trigger.version_locations["10.0.0.1"].keys.append(version)
    with Mailbox({"trigger": ports.tcp(bench.ip, ports.CLASSIC.trigger + 1)}) as following:
        bench.schedule(
            schedule_of(chain("a", "b"), "a", "id", bench.ip, {"a": 0, "b": 1}, consistency=cb.MULTI), 0
        )
        bench.trigger(trigger, 0)
        later = cb.DagTrigger.FromString(following.wait_for("trigger")[0])
    assert [*later.dependencies] == [*later.version_locations["10.0.0.1"].keys] == [version]
