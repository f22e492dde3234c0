"""A native client, group and executors beside Cloudburst programs. The fakes fail where those would."""

from __future__ import annotations

import io
import itertools
import pickle
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zmq

import ray_sched
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.future import Future
from ray_sched.cluster import names
from ray_sched.serialization.values import NOT_FOUND, dumps, from_value
from ray_sched.wire import ports
from tests.actors.neighbours import HOST, Neighbours
from tests.serialization.numpy_1 import load
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import LegacyClient
from tests.wire.fakes import messages as m

LARGE = b"x" * 2 * LARGE_BYTES


@pytest.fixture
def neighbours(tmp_path: Path) -> Iterator[Neighbours]:
    with ExitStack() as stack:
        yield Neighbours(stack, tmp_path)


@pytest.mark.slow
def test_the_management_node_survives_one_shot_calls_and_deleted_dags(neighbours: Neighbours) -> None:
    neighbours.native_executor()
    client = neighbours.client
    assert client.submit(abs, -1).result(WAIT_S) == 1
    client.register(lambda library, x: x + 1, "increase")
    client.register_dag("brief", ["increase"], [])
    assert client.call_dag("brief", {"increase": [1]}).get(timeout_s=WAIT_S) == 2
    neighbours.await_reports()
    client.delete_dag("brief")
    neighbours.await_reports()
    reported = [each for report in neighbours.management.wait_for_statistics() for each in report.functions]
    assert sorted((each.name, len(each.runtime)) for each in reported) == [("increase", 0), ("increase", 1)]


@pytest.mark.slow
def test_only_an_executor_that_was_told_to_depart_answers_the_management_node(neighbours: Neighbours) -> None:
    departed = threading.Semaphore(0)
    idle, _ = (neighbours.native_executor(tid, on_departed=departed.release) for tid in range(2))
    idle.depart(is_last=True)
    assert departed.acquire(timeout=WAIT_S)
    neighbours.await_reports()
    neighbours.management.tell_to_depart(HOST, 1, neighbours.pusher)
    assert neighbours.management.mailbox.wait_for("depart") == [HOST.encode()]


@pytest.mark.slow
def test_an_executor_that_is_stopped_tells_a_cloudburst_scheduler(neighbours: Neighbours) -> None:
    neighbours.native_executor().stop()
    neighbours.scheduler.wait_for("status", where=lambda status: not status.running)
    running = [status.running for status in neighbours.scheduler.all("status")]
    assert running[0] and running == sorted(running, reverse=True)


@pytest.mark.slow
def test_an_executor_that_ray_places_serves_only_a_native_scheduler(neighbours: Neighbours) -> None:
    neighbours.native_executor(ports.FIRST_PLACED)
    assert neighbours.client.submit(abs, -1).result(WAIT_S) == 1
    assert not any(status.running for status in neighbours.scheduler.wait_for("status", 3))
    assert neighbours.management.mailbox.all("status") == []


@pytest.mark.slow
def test_continuations_of_our_calls_do_not_go_to_a_cloudburst_scheduler(neighbours: Neighbours) -> None:
    neighbours.native_executor()
    neighbours.client.register(lambda library, x=0: x + 1, "increase")
    neighbours.client.register_dag("step", ["increase"], [])
    with LegacyClient(HOST) as cloudburst:
        for number in range(10):
            then = m.Continuation(name="step", call=m.DagCall(name="step", output_key=f"end{number}"))
            assert cloudburst.call_dag("step", continuation=then).success
    eventually(lambda: len(neighbours.client._kvs.existing([f"end{n}" for n in range(10)])) == 10)
    assert [neighbours.client.get(f"end{number}") for number in range(10)] == [2] * 10
    assert neighbours.scheduler.all("continuation") == []


@pytest.mark.parametrize("waits", [False, True])
def test_a_cloudburst_executor_gets_a_large_argument_in_the_message(
    neighbours: Neighbours, waits: bool
) -> None:
    executor = neighbours.cloudburst_executor(reports_calls=False)
    if waits:
        neighbours.client.submit(len, b"")
        executor.wait_for("call")
    neighbours.client.submit(len, LARGE)
    if waits:
        eventually(lambda: neighbours.actors[names.INGRESS].status()["waiting_calls"], "the call waits")

    def is_there() -> bool:
        executor.report()
        return len(executor.received("call")) > waits

    eventually(is_there, "the executor gets the call")
    assert from_value(executor.wait_for("call")[-1].arguments.values[-1]) == LARGE


def test_a_cloudburst_executor_gets_a_large_argument_of_a_dag_in_the_message(neighbours: Neighbours) -> None:
    executor = neighbours.cloudburst_executor()
    neighbours.client.register(lambda library, x: len(x), "size")
    neighbours.client.register_dag("sizes", ["size"], [])
    neighbours.client.call_dag("sizes", {"size": [LARGE]})
    (schedule,) = executor.wait_for("schedule")
    assert [from_value(value) for value in schedule.arguments["size"].values] == [LARGE]


class WithoutRaySched(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        assert not module.startswith("ray_sched"), f"a Cloudburst executor has no {module}"
        return super().find_class(module, name)


def test_a_cloudburst_executor_that_joins_late_can_load_closures(neighbours: Neighbours) -> None:
    neighbours.connect_before_cloudburst_joins()
    executor = neighbours.cloudburst_executor()
    for number in range(3):
        neighbours.client.submit(lambda x, number=number: x + number, 10)
        neighbours.client.submit(partial(max, 20 + number), 10)
    kvs, results = neighbours.client._kvs, []
    for count in itertools.count(1):  # a Cloudburst executor reads each function from the store
        call = executor.wait_for("call", count)[count - 1]
        if (body := kvs.get_bytes(f"funcs/{call.name}")) is None:
            kvs.put_bytes(call.response_key, NOT_FOUND)
            continue
        function = WithoutRaySched(io.BytesIO(m.Value.FromString(body).body)).load()
        results.append(function(None, *map(from_value, call.arguments.values)))
        if len(results) == 6:
            break
    assert sorted(results) == [10, 11, 12, 20, 21, 22]


def test_a_cloudburst_executor_gets_the_results_of_futures_wherever_they_are(neighbours: Neighbours) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    first = client.submit(abs, -2)
    common = [first]
    client.submit(print, first, {"key": first}, common, (common,), [first, LARGE])
    client._kvs.put_bytes(executor.wait_for("call")[0].response_key, dumps(2))
    values = executor.wait_for("call", 2)[1].arguments.values
    got = [WithoutRaySched(io.BytesIO(value.body)).load() for value in values[-5:]]
    assert got == [2, {"key": 2}, [2], ([2],), [2, LARGE]]
    together = pickle.loads(values[-3].joint)
    assert together == ([2], ([2],)) and together[0] is together[1][0]


@pytest.mark.slow
def test_a_cloudburst_executor_that_joins_late_gets_no_call_with_futures(neighbours: Neighbours) -> None:
    neighbours.connect_before_cloudburst_joins()
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    first: Future[int] = Future("an earlier call", "earlier", None, HOST)
    first.set_result(dumps(2))
    second = client.submit(sum, [first, first])
    eventually(lambda: neighbours.actors[names.INGRESS].status()["waiting_calls"], "the call waits")
    neighbours.native_executor()
    assert not executor.received("call")
    assert second.result(WAIT_S) == 4


@pytest.mark.slow
def test_a_call_with_futures_waits_in_a_group_that_has_both_kinds_of_executors(
    neighbours: Neighbours,
) -> None:
    cloudburst = neighbours.cloudburst_executor()
    neighbours.native_executor()
    with closing(ray_sched.connect(HOST)) as client:
        first = client.function(abs).options(delay_s=3600)(-2)
        second = client.function(str).options(detached=True)(first)
    assert neighbours.client.cancel(first.id)
    with pytest.raises(ray_sched.RaySchedError, match="cancelled"):
        neighbours.client.future(second.id).result(WAIT_S)
    assert not cloudburst.received("call")


def test_arguments_that_a_cloudburst_executor_would_misread_are_refused(neighbours: Neighbours) -> None:
    executor = neighbours.cloudburst_executor()
    with pytest.raises(ray_sched.RaySchedError, match="does not support keyword arguments"):
        neighbours.client.submit(lambda **keywords: keywords, b=5).result(WAIT_S)
    with LegacyClient(HOST) as client:
        assert not client.call("f", [m.Value(body=b"1", type=m.JSON)]).success
        assert client.call("f", [m.Value(body=b"1")]).success
    assert [each.name for each in executor.wait_for("call")] == ["f"]


@pytest.mark.slow
def test_cloudburst_clients_find_their_ports_free_on_the_machine_of_the_group(neighbours: Neighbours) -> None:
    neighbours.native_executor()
    with zmq.Context() as context, context.socket(zmq.PULL) as socket:
        for tid in range(100):
            for base in (ports.KVS_CLIENT_RESPONSE, ports.KVS_CLIENT_ADDRESS):
                socket.bind(ports.tcp(HOST, base + tid + 10))


def test_numpy_1_loads_the_arrays_of_a_native_client(neighbours: Neighbours) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    client.submit(len, np.ones(3))
    (call,) = executor.wait_for("call")
    client.register(lambda library, x: len(x), "size")
    client.register_dag("sizes", ["size"], [])
    client.call_dag("sizes", {"size": [np.ones(3)]})
    (schedule,) = executor.wait_for("schedule")
    client.put("array", np.ones(3))
    stored = m.Value.FromString(client._kvs.get_bytes("array") or b"")
    for value in call.arguments.values[-1], schedule.arguments["size"].values[0], stored:
        assert load(value.body).sum() == 3
