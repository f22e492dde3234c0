"""What a function of a Cloudburst client sees on native executors, and what Cloudburst programs see of it."""

from __future__ import annotations

import pickle
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.client.functions import plain
from ray_sched.kvs.lattices import LWW, OrderedSetLattice, SetLattice
from ray_sched.kvs.objects import payload_of, set_lattice
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench, both_ways, chain, failure
from tests.serialization.numpy_1 import load
from tests.waiting import WAIT_S


def run(bench: Bench, function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a function that a Cloudburst client has registered."""
    if not bench.executors:
        bench.start()
    name = f"function of line {function.__code__.co_firstlineno}"
    bench.register(name, function)
    return bench.result(bench.call(name, *arguments))


def cloudburst(obj: Any) -> bytes:
    """Return an object as a Cloudburst program serializes it."""
    if isinstance(obj, str):
        return cb.Value(body=obj.encode(), type=cb.STRING).SerializeToString()
    return cb.Value(body=obj if isinstance(obj, bytes) else pickle.dumps(obj, 5)).SerializeToString()


MEMBERS = {2, 2.5, None, "text", b"bytes", b"", (1, "a")}


def test_a_member_that_a_cloudburst_program_has_put_too_is_there_once(bench: Bench) -> None:
    theirs = SetLattice(frozenset(map(cloudburst, MEMBERS)))
    bench.kvs.put("set", theirs)
    assert run(bench, lambda library, members: library.put("set", members), MEMBERS) == {"set": True}
    assert bench.kvs.get("set") == theirs


def test_members_that_were_stored_with_protocol_4_are_read_once(bench: Bench) -> None:
    bench.kvs.put("set", set_lattice(MEMBERS))
    read = run(bench, lambda library, members: library.put("set", members) and library.get("set"), MEMBERS)
    assert (len(read), set(read)) == (len(MEMBERS), MEMBERS)


@pytest.mark.parametrize("value", [7, "text", b"bytes"])
def test_put_stores_the_bytes_of_the_original(bench: Bench, value: Any) -> None:
    def put(library: Any, value: Any) -> Any:
        return [library.put(ref="k", value=value), library.get(ref="k"), library.get("k", deserialize=False)]

    assert run(bench, put, value) == [{"k": True}, value, cloudburst(value)]


def test_empty_bytes_do_not_delete_a_key(bench: Bench) -> None:
    assert run(bench, lambda library: library.put("k", b"") and [library.get("k")]) == [b""]


def test_put_of_our_functions_takes_both_names_and_returns_true(bench: Bench) -> None:
    bench.register_native(
        "put", lambda library: [library.put(key="a", value=1), library.put(ref="b", value=2)]
    )
    bench.register_native("wrong", lambda library: library.put("a", 1, ref="b"))
    bench.start()
    assert bench.result(bench.call("put")) == [True, True]
    assert [bench.result("a"), bench.result("b")] == [1, 2]
    assert "put takes one store key and a value" in failure(bench.result(bench.call("wrong")))[0]


@both_ways
def test_the_raw_value_of_a_set_is_a_set(bench: Bench) -> None:
    def raw(library: Any, unordered: Any, ordered: Any) -> Any:
        return [unordered, library.get("set", deserialize=False), ordered]

    bench.kvs.put("set", SetLattice(frozenset([b"b", b"a"])))
    bench.kvs.put("ordered", OrderedSetLattice(frozenset([b"b", b"a"])))
    references = CloudburstReference("set", False), CloudburstReference("ordered", False)
    assert run(bench, raw, *references) == [{b"a", b"b"}, {b"a", b"b"}, [b"a", b"b"]]
    bench.register_native("ours", raw)
    assert bench.result(bench.call("ours", *references)) == [[b"a", b"b"]] * 3


@both_ways
def test_references_in_lists_are_replaced(bench: Bench) -> None:
    bench.register("theirs", lambda library, *lists: [*lists])
    bench.register_native("ours", lambda library, *lists: [*lists])
    bench.start()
    reference = CloudburstReference("late")
    waiting = bench.call("theirs", [reference, 1], [[reference]])
    assert bench.result(bench.call("ours", [reference])) == [[reference]]
    bench.kvs.put_bytes("late", dumps(41))
    assert bench.result(waiting) == [[41, 1], [[reference]]]


@pytest.mark.parametrize(
    ("first", "expected"),
    [
        (lambda library: [CloudburstReference("k")], [[41]]),
        (lambda library: ((CloudburstReference("k"), 2), 3), [41, 2, 3]),
        (lambda library: ((1, 2), 3), [1, 2, 3]),
        (lambda library: (), []),
        (plain(lambda: ((1, 2), 3)), [((1, 2), 3)]),
    ],
)
def test_the_next_function_gets_the_same_from_a_trigger_in_a_chain_and_as_a_step(
    bench: Bench, first: Any, expected: Any
) -> None:
    bench.register("first", first)
    bench.register("second", lambda library, *arguments: [*arguments])
    bench.kvs.put_bytes("k", dumps(41))
    bench.start()
    assert bench.pin("first").success and bench.pin("second").success
    assert bench.result(bench.call_dag(chain("first", "second"), {"first": 0, "second": 0})) == expected
    ingress = bench.ingress
    for fields in ({}, {"reply_to": bench.answer_address}):
        assert ingress.result(ingress.chain({"first": [], "second": []}, **fields)) == expected
    passed = ingress.outcome(ingress.run("first", step=pb.Step(dag="d", has_next=True))).value
    (last,) = ingress.send(
        pb.CallHeader(name="second", step=pb.Step(dag="d")), [cb.Arguments.FromString(passed)]
    )
    assert ingress.result(last) == expected


@both_ways
def test_a_closure_keeps_its_state_also_when_it_is_pinned_again(bench: Bench) -> None:
    calls: list[None] = []
    bench.register("count", lambda library: calls.append(None) or len(calls))
    bench.start()
    counts = []
    for _ in range(2):
        assert bench.pin("count").success
        counts += [bench.result(bench.call("count")) for _ in range(2)]
    assert counts == [1, 2, 3, 4]


def test_the_library_knows_its_executor_and_close_drops_messages(bench: Bench) -> None:
    def use(library: Any) -> Any:
        library._inbox.append(b"a message")
        library.close()
        return [library.executor_ip, library.executor_tid, library.recv()]

    assert run(bench, use) == [bench.ip, 0, []]


@dataclass
class PlayedLattice:
    value: bytes

    def serialize(self) -> Any:
        return anna.LWWValue(timestamp=5, value=self.value), anna.LWW


def test_the_anna_client_takes_and_returns_lattices(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def get(library: Any) -> Any:
        return library.anna_client.get(["k", "none"])

    def deserialize(client: Any, message: Any) -> Any:
        return message.lattice_type, anna.LWWValue.FromString(message.payload).value

    assert run(bench, lambda library: library.anna_client.put("k", PlayedLattice(b"x"))) == {"k": True}
    assert bench.kvs.get("k") == LWW(5, b"x")
    assert "is not a lattice" in failure(run(bench, lambda library: library.anna_client.put("k", 1)))[0]
    monkeypatch.setitem(sys.modules, "anna.base_client", None)
    assert "needs Anna's Python package" in failure(run(bench, get))[0]
    module = SimpleNamespace(BaseAnnaClient=SimpleNamespace(_deserialize=deserialize))
    monkeypatch.setitem(sys.modules, "anna.base_client", module)
    assert run(bench, get) == {"k": (anna.LWW, b"x"), "none": None}


def test_classes_that_the_executor_imports_are_pickled_by_name(tmp_path: Path) -> None:
    """Functions of our programs send the code, because their callers may not have the module."""
    (tmp_path / "tables.py").write_text("class Table: pass")
    executor = """
import pathlib, pickle, tables
from ray_sched.code import sources
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.serialization.values import to_value
from ray_sched.wire import cloudburst_pb2 as cb

programs = LoadedPrograms(pathlib.Path("programs"), bytes, CallSettings(owns_process=True))
ours = programs.of(cb.Value(sources=sources.pack(sources.Manifest("", {}, [], ""), {}).archive))
for program in (None, ours, None, ours):
    programs.enter(program)
    print(to_value(tables.Table()).body == pickle.dumps(tables.Table(), 4))
"""
    printed = subprocess.check_output(
        [sys.executable, "-c", executor], cwd=tmp_path, text=True, timeout=WAIT_S
    )
    assert printed.split() == ["True", "False", "True", "False"]


def test_numpy_1_loads_the_arrays_that_a_function_returns_and_stores(bench: Bench) -> None:
    def arrays(library: Any) -> Any:
        import numpy

        library.put("array", numpy.ones(3))
        return [numpy.ones(3), numpy.float64(2)]

    bench.register("arrays", arrays)
    bench.start()
    stored = [bench.lattice(key) for key in (bench.call("arrays"), "array")]
    result, array = [load(cb.Value.FromString(payload_of(each)).body) for each in stored]
    assert (result[0].sum(), result[1], array.sum()) == (3, 2, 3)
