"""Requests while the key-value store or an executor does not answer: they fail without a trace."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from typing import Any

import pytest

from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.core.pins.events import PinRequest
from ray_sched.scheduler.catalog_store import DAG_RECORDS
from ray_sched.wire import cloudburst_pb2 as cb
from tests.actors import in_process
from tests.actors.in_process import group
from tests.addresses import module_addresses
from tests.dags import dag
from tests.waiting import eventually
from tests.wire.fakes import (
    FakeAnna,
    FakeExecutor,
    LegacyClient,
    Pusher,
    Verdict,
    decode,
    encode,
    messages,
)

HOST, STORE, NODE, OTHER = module_addresses(__name__, 4)
FUNCTION = "f"
WRITTEN = "result"
"""A store key with a value. The fake executor writes no result, and a deleted DAG would wait for one."""

Actors = dict[str, Any]


@pytest.fixture(scope="module")
def pusher() -> Iterator[Pusher]:
    pusher = Pusher()
    yield pusher
    pusher.close()


@pytest.fixture(scope="module")
def anna(pusher: Pusher) -> Iterator[FakeAnna]:
    anna = FakeAnna(STORE, pusher)
    anna.stored[WRITTEN] = messages.LWW, encode(messages.LWWValue, {"timestamp": 1, "value": b"done"})
    yield anna
    anna.close()


@pytest.fixture(scope="module")
def config(anna: FakeAnna, tmp_path_factory: pytest.TempPathFactory) -> Config:
    return Config(host=HOST).replace(
        **{
            "kvs.host": STORE,
            "kvs.timeout_s": 2.0,
            "constants.kvs_retries": 0,
            "constants.request_timeout_s": 4.0,
            "constants.table_timeout_s": 0.05,
            "scheduler.executor_timeout_s": 600.0,  # the fake executor sends no heartbeats
            "constants.sync_period_s": 600.0,  # the periodic clean-up repairs nothing
            "executor.runtime_dir": str(tmp_path_factory.mktemp("runtime")),
        }
    )


@pytest.fixture(scope="module")
def actors(config: Config) -> Iterator[Actors]:
    with group(config) as actors:
        yield actors


@pytest.fixture
def client(actors: Actors) -> Iterator[LegacyClient]:
    with LegacyClient(HOST) as client:
        assert client.create_function(FUNCTION, b"never run").success
        yield client


@pytest.fixture
def executor(actors: Actors, pusher: Pusher) -> Iterator[FakeExecutor]:
    with in_process.executor(actors, NODE, HOST, pusher) as executor:
        yield executor


@pytest.mark.slow
def test_calls_and_lists_work_while_the_store_does_not_answer(
    client: LegacyClient, executor: FakeExecutor, anna: FakeAnna
) -> None:
    assert client.create_dag("dag", [FUNCTION]).success
    anna.silent = True
    replies = [client.call_dag("dag", output_key=WRITTEN), client.call(FUNCTION)]
    listed = client.list()
    anna.silent = False
    assert all(reply.success for reply in replies) and FUNCTION in listed
    assert client.delete_dag("dag").success


def test_a_dag_whose_record_cannot_be_written_leaves_nothing(
    client: LegacyClient, executor: FakeExecutor, anna: FakeAnna
) -> None:
    def stored() -> bytes:
        return bytes(decode(messages.LWWValue, anna.stored.get("dag", (0, b""))[1]).value)

    anna.failing[DAG_RECORDS + "dag"] = messages.TIMEOUT
    assert not client.create_dag("dag", [FUNCTION]).success
    del anna.failing[DAG_RECORDS + "dag"]
    assert [unpin.name for unpin in executor.wait_for("unpin")] == [FUNCTION]
    assert not (left := stored()) or cb.Dag.FromString(left).is_deleted
    assert client.call_dag("dag").error == messages.NO_SUCH_DAG

    assert client.create_dag("dag", [FUNCTION]).success
    assert FUNCTION.encode() in stored()
    assert client.call_dag("dag", output_key=WRITTEN).success
    assert client.delete_dag("dag").success


@pytest.mark.slow
def test_a_dag_whose_deletion_fails_still_exists(
    client: LegacyClient, executor: FakeExecutor, anna: FakeAnna
) -> None:
    assert client.create_dag("dag", [FUNCTION]).success
    anna.silent = True
    reply = client.delete_dag("dag")
    anna.silent = False
    assert (reply.success, reply.error) == (False, messages.NO_RESOURCES)
    assert client.call_dag("dag", output_key=WRITTEN).success
    assert executor.received("unpin") == []
    assert client.delete_dag("dag").success
    assert client.call_dag("dag").error == messages.NO_SUCH_DAG


@pytest.mark.slow
def test_pins_that_take_longer_than_the_request_are_released(
    client: LegacyClient, executor: FakeExecutor
) -> None:
    executor.verdict = Verdict.HOLD
    reply = client.create_dag("dag", [FUNCTION])
    assert (reply.success, reply.error) == (False, messages.NO_RESOURCES)
    executor.wait_for("unpin")
    # A late answer does not bring the pin back.
    executor.verdict = Verdict.ACCEPT
    assert executor.answer_held() == 1
    executor.wait_for("unpin", 2)
    assert client.create_dag("dag", [FUNCTION]).success
    assert client.delete_dag("dag").success


@pytest.mark.parametrize("expires", [False, True])
def test_a_function_with_a_long_name_is_refused(actors: Actors, expires: bool) -> None:
    function = cb.Function(name="f" * 2000, body=b"never run", expires=expires).SerializeToString()
    reply = actors[names.SCHEDULER].on_create_function(function, math.inf)
    assert "the field 'name' has 2000 bytes: the limit is 1024" in reply.reason


def test_requests_that_arrive_after_their_deadline_have_no_effect(
    actors: Actors, client: LegacyClient, executor: FakeExecutor
) -> None:
    scheduler, past = actors[names.SCHEDULER], time.monotonic() - 0.001
    function = cb.Function(name="late", body=b"never run").SerializeToString()
    for reply in (
        scheduler.on_create_dag(dag("dag", FUNCTION).SerializeToString(), past),
        scheduler.on_create_function(function, past),
    ):
        assert cb.GenericResponse.FromString(reply.body).error == cb.NO_RESOURCES
    pinned = actors[names.POLICY].pin_dag("dag", [PinRequest(FUNCTION)], past)
    assert pinned.pins == () and pinned.reason
    assert client.list("late") == []
    assert client.call_dag("dag").error == messages.NO_SUCH_DAG
    assert executor.received("pin") == []


@pytest.mark.slow
def test_cached_keys_stay_known_while_the_store_does_not_answer(
    config: Config, anna: FakeAnna, pusher: Pusher, caplog: pytest.LogCaptureFixture
) -> None:
    cached = encode(messages.LWWValue, {"timestamp": 1, "value": encode(messages.StringSet, {"keys": ["k"]})})
    anna.stored[f"ANNA_METADATA|cache_ip|{NODE}"] = (messages.LWW, cached)

    def known() -> int:
        keys: int = actors[names.POLICY].status()["cached_keys"]
        return keys

    with (
        group(config.replace(host=OTHER, **{"constants.sync_period_s": 0.2})) as actors,
        FakeExecutor(NODE, 1, OTHER, pusher) as executor,
    ):
        executor.report()
        eventually(lambda: known() == 1, "the cached key is known")
        anna.silent = True
        eventually(lambda: "cached keys" in caplog.text, "a read that fails")
        anna.silent = False
        assert known() == 1
