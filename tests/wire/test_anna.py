"""The key-value store is Anna: what a scheduler and its executors request from it."""

from __future__ import annotations

import pickle
import time
import uuid
from collections.abc import Iterator

import cloudpickle
import pytest

from tests.waiting import eventually
from tests.wire.conftest import Scheduler
from tests.wire.fakes import FakeAnna, LegacyClient, dag
from tests.wire.fakes import messages as m


@pytest.fixture
def anna(with_anna: Scheduler) -> FakeAnna:
    assert with_anna.anna is not None
    return with_anna.anna


@pytest.fixture
def client(with_anna: Scheduler) -> Iterator[LegacyClient]:
    with LegacyClient(with_anna.ip) as client:
        yield client


def stored(anna: FakeAnna, key: str) -> m.LWWValue:
    eventually(lambda: key in anna.stored, f"something is stored at {key}")
    lattice_type, payload = anna.stored[key]
    assert lattice_type == m.LWW
    return m.LWWValue.FromString(payload)


def test_functions_are_stored_and_listed_as_by_other_schedulers(client: LegacyClient, anna: FakeAnna) -> None:
    assert anna.mailbox.address["storage"] == f"tcp://{client.connect()}:6200"
    name, other = (f"f{uuid.uuid4().hex}" for _ in range(2))
    body = cloudpickle.dumps(lambda cloudburst: 1)
    assert client.create_function(name, body).success
    value = stored(anna, f"funcs/{name}")
    assert value.value == body
    # Tenths of a second, as Cloudburst writers: a finer scale would always win against them.
    assert abs(value.timestamp - time.time() * 10) < 600

    lattice_type, payload = anna.stored["funcs/index-allfuncs"]
    index = m.SetValue.FromString(payload)
    assert lattice_type == m.SET and f"funcs/{name}".encode() in index.values
    index.values.append(f"funcs/{other}".encode())
    anna.stored["funcs/index-allfuncs"] = (m.SET, index.SerializeToString())
    assert {name, other} <= set(client.list("f"))


def test_dags_and_results_are_stored(client: LegacyClient, anna: FakeAnna) -> None:
    function, name, key = (f"{word}{uuid.uuid4().hex}" for word in ("f", "dag", "key"))
    assert client.create_function(function, cloudpickle.dumps(lambda cloudburst, x: x + 1)).success
    assert client.create_dag(name, [function]).success
    assert m.Dag.FromString(stored(anna, name).value) == dag(name, [function])
    assert client.call_dag(name, {function: [{"body": cloudpickle.dumps(41)}]}, output_key=key).success
    value = m.Value.FromString(stored(anna, key).value)
    assert (value.type, pickle.loads(value.body)) == (m.DEFAULT, 42)
    assert client.delete_dag(name).success


def test_a_dag_that_another_scheduler_deletes_is_gone(client: LegacyClient, anna: FakeAnna) -> None:
    function, name = (f"{word}{uuid.uuid4().hex}" for word in ("f", "dag"))
    assert client.create_function(function, cloudpickle.dumps(lambda cloudburst: 1)).success
    assert client.create_dag(name, [function]).success
    deleted = m.LWWValue(timestamp=stored(anna, name).timestamp + 1)
    anna.stored[name] = (m.LWW, deleted.SerializeToString())
    eventually(lambda: client.call_dag(name).error == m.NO_SUCH_DAG, "the scheduler forgets the DAG")


def test_a_value_that_anna_refuses_is_an_error(client: LegacyClient, anna: FakeAnna) -> None:
    function, key, out = (f"{word}{uuid.uuid4().hex}" for word in ("f", "key", "out"))
    body = cloudpickle.dumps(lambda cloudburst, key: cloudburst.put(key, "plain"))
    assert client.create_function(function, body).success
    anna.stored[key] = (m.SET, m.SetValue(values=[b"member"]).SerializeToString())
    argument = m.Value(body=cloudpickle.dumps(key))
    assert client.call(function, [argument], response_key=out).success
    text, _ = pickle.loads(m.Value.FromString(stored(anna, out).value).body)
    assert text.startswith("ERROR") and key in text
