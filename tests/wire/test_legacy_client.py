"""A Cloudburst client of a scheduler with executors."""

from __future__ import annotations

import pickle
import uuid
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import cloudpickle
import pytest

from tests.addresses import new_address
from tests.waiting import eventually
from tests.wire.conftest import Scheduler
from tests.wire.fakes import AnnaClient, FakeSink, LegacyClient, Pusher
from tests.wire.fakes import messages as m


@pytest.fixture
def client(executing: Scheduler) -> Iterator[LegacyClient]:
    with LegacyClient(executing.ip) as client:
        yield client


@pytest.fixture
def anna(client: LegacyClient, pusher: Pusher) -> Iterator[AnnaClient]:
    with closing(AnnaClient(client.connect(), new_address(), pusher)) as anna:
        yield anna


@pytest.fixture
def word() -> str:
    """A prefix for the names of one test."""
    return f"t{uuid.uuid4().hex[:8]}_"


@pytest.fixture
def functions(client: LegacyClient, word: str) -> tuple[str, str]:
    """`incr` and `square`. The first argument of each function is the user library."""
    incr, square = word + "incr", word + "square"
    for name, function in ((incr, lambda cloudburst, x: x + 1), (square, lambda cloudburst, x: x * x)):
        reply = client.create_function(name, cloudpickle.dumps(function))
        assert (reply.success, reply.error) == (True, m.NO_CLOUDBURST_ERROR)
    return incr, square


def pickled(value: Any) -> m.Value:
    return m.Value(body=cloudpickle.dumps(value))


def result(anna: AnnaClient, reply: m.GenericResponse) -> Any:
    assert (reply.success, reply.error) == (True, m.NO_CLOUDBURST_ERROR)
    return pickle.loads(m.Value.FromString(anna.wait_for_lww(reply.response_id)).body)


def test_functions_are_listed_by_prefix(client: LegacyClient, word: str, functions: tuple[str, str]) -> None:
    incr, square = functions
    assert sorted(client.list(word)) == [incr, square]
    assert client.list(word + "s") == [square]
    assert set(functions) <= set(client.list())


def test_results_of_calls_are_in_the_store(
    client: LegacyClient, anna: AnnaClient, word: str, functions: tuple[str, str]
) -> None:
    incr, square = functions
    assert result(anna, client.call(incr, [pickled(41)])) == 42
    reply = client.call(square, [pickled(12)], response_key=word + "result")
    assert reply.response_id == word + "result"
    assert result(anna, reply) == 144

    value = m.LWWValue(timestamp=10, value=pickled(7).SerializeToString())
    anna.put(word + "key", m.LWW, value)
    assert result(anna, client.call(incr, [reference(word + "key")])) == 8

    # An exception is a result, too: the Cloudburst error value.
    text, _ = result(anna, client.call(incr, [pickled("text")]))
    assert text.startswith("ERROR")


def reference(key: str) -> m.Value:
    """A CloudburstReference as a Cloudburst client pickles it (protocol 2)."""
    name = key.encode()
    body = (
        b"\x80\x02ccloudburst.shared.reference\nCloudburstReference\n)\x81}("
        b"X\x03\x00\x00\x00keyX"
        + len(name).to_bytes(4, "little")
        + name
        + b"X\x0b\x00\x00\x00deserialize\x88ub."
    )
    return m.Value(body=body)


def test_results_of_dags_are_in_the_store_or_sent_directly(
    client: LegacyClient, anna: AnnaClient, sink: FakeSink, word: str, functions: tuple[str, str]
) -> None:
    incr, square = functions
    dag = word + "dag"
    assert client.create_dag(dag, [incr, square], [(incr, square)]).success
    assert result(anna, client.call_dag(dag, {incr: [pickled(3)]})) == 16
    reply = client.call_dag(dag, {incr: [pickled(4)]}, output_key=word + "out")
    assert reply.response_id == word + "out"
    assert result(anna, reply) == 25
    for number in (2, 3):
        assert client.call_dag(dag, {incr: [pickled(number)]}, response_address=sink.address).success
    assert sorted(pickle.loads(value.body) for value in sink.wait_for(2)) == [9, 16]
    assert client.delete_dag(dag).success


def test_each_sink_of_a_dag_sends_its_result(
    client: LegacyClient, anna: AnnaClient, sink: FakeSink, word: str, functions: tuple[str, str]
) -> None:
    for links in ((), ((word + "first", functions[0]), (word + "first", functions[1]))):
        dag, first = word + f"dag{len(links)}", {name for name, _ in links}
        for name in first:
            assert client.create_function(name, cloudpickle.dumps(lambda cloudburst, x: x)).success
        assert client.create_dag(dag, [*functions, *first], links).success
        arguments = {name: [pickled(5)] for name in first or functions}
        assert client.call_dag(dag, arguments, response_address=sink.address).success
        assert sorted(pickle.loads(value.body) for value in sink.wait_for(2 + len(links))[-2:]) == [6, 25]
        assert result(anna, client.call_dag(dag, arguments)) in (6, 25)
        assert client.delete_dag(dag).success


def members(anna: AnnaClient, key: str) -> list[Any]:
    """What a Cloudburst client makes of a set."""
    found = anna.get(key)
    assert (found.error, found.lattice_type) == (m.NO_ERROR, m.SET)
    values = m.SetValue.FromString(found.payload).values
    return sorted(pickle.loads(m.Value.FromString(value).body) for value in values)


def test_sets_unite_and_are_read_as_lists(client: LegacyClient, anna: AnnaClient, word: str) -> None:
    def add(cloudburst: Any, key: str) -> Any:
        cloudburst.put(key, {1})
        cloudburst.put(key, {2})
        return cloudburst.get(key)

    assert client.create_function(word + "add", cloudpickle.dumps(add)).success
    assert result(anna, client.call(word + "add", [pickled(word + "new")])) == [1, 2]
    assert members(anna, word + "new") == [1, 2]
    anna.put(word + "old", m.SET, m.SetValue(values=[pickled(0).SerializeToString()]))
    assert result(anna, client.call(word + "add", [pickled(word + "old")])) == [0, 1, 2]

    assert client.create_function(word + "set", cloudpickle.dumps(lambda cloudburst: {3, 4})).success
    reply = client.call(word + "set")
    eventually(lambda: anna.get(reply.response_id).error == m.NO_ERROR)
    assert members(anna, reply.response_id) == [3, 4]


def test_a_future_as_an_argument_is_waited_for(
    client: LegacyClient, anna: AnnaClient, word: str, functions: tuple[str, str]
) -> None:
    """It is a reference to the key at which its result will be."""
    incr, square = functions
    waiting = [client.call(incr, [reference(word + "late")]) for _ in range(5)]  # more than executors
    assert result(anna, client.call(square, [pickled(3)], response_key=word + "late")) == 9
    assert [result(anna, reply) for reply in waiting] == [10] * 5


def test_invalid_results_of_any_pickle_protocol_do_not_count(
    client: LegacyClient, anna: AnnaClient, word: str
) -> None:
    names = nothing, found, choose = [word + name for name in ("nothing", "found", "choose")]
    bodies = (lambda cloudburst: None, lambda cloudburst: "found", lambda cloudburst, value: value)
    for name, body in zip(names, bodies, strict=True):
        assert client.create_function(name, cloudpickle.dumps(body)).success
    for protocol in (4, 5):  # of Cloudburst clients before Python 3.8, and since then
        invalid = m.Value(body=pickle.dumps(None, protocol)).SerializeToString()
        last = m.Dag.FunctionReference(name=choose, type=m.MULTIEXEC, invalid_results=[invalid])
        dag = f"{word}dag{protocol}"
        assert client.create_dag(dag, [nothing, found, last], [(nothing, choose), (found, choose)]).success
        value = anna.wait_for_lww(client.call_dag(dag).response_id)
        assert m.Value.FromString(value).body == b"found"
