"""Groups with both kinds of executors, and pins beside a management node."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.core.calls.states import SEND
from ray_sched.ingress.port_watch import GONE
from ray_sched.serialization.values import dumps
from tests.actors.neighbours import HOST, Neighbours
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import LegacyClient, Pusher
from tests.wire.fakes import messages as m


@pytest.fixture
def neighbours(tmp_path: Path) -> Iterator[Neighbours]:
    with ExitStack() as stack:
        yield Neighbours(stack, tmp_path)


def calls_of(client: ray_sched.Client, seed: int, folder: Path) -> list[ray_sched.Future[Any]]:
    """Make calls that a Cloudburst executor would answer differently. Each run adds a line to a file."""

    def runs(name: str) -> int:
        with (folder / name).open("a+") as file:
            file.write("run\n")
            file.seek(0)
            return len(file.readlines())

    def flaky(name: str) -> str:
        if runs(name) < 3:
            raise ConnectionError("not yet")
        return "at last"

    def by_keyword(name: str, *, factor: int) -> int:
        return runs(name) * factor

    async def later(name: str) -> int:
        return runs(name)

    def items(name: str) -> Iterator[int]:
        yield from (runs(name), 2)

    makers: list[Callable[[str], ray_sched.Future[Any]]] = [
        client.function(flaky).options(retries=3, detached=True),
        client.function(flaky),
        lambda name: client.submit(by_keyword, name, factor=7),
        lambda name: client.submit(later, name),
        lambda name: client.submit(items, name),
        lambda name: client.submit(lambda name, pair: (runs(name), pair), name, (1, 2)),
        lambda name: client.submit(lambda name: {runs(name), 5}, name),
        lambda name: client.submit(lambda name: (runs(name), bool(ray_sched.library().getid())), name),
        lambda name: client.function(runs).options(time_limit_s=600, key=f"{folder}/{name}")(name),
    ]
    folder.mkdir()
    chosen = makers + random.Random(seed).choices(makers, k=15)
    return [make(str(number)) for number, make in enumerate(chosen)]


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.slow
def test_the_load_changes_neither_answers_nor_runs(neighbours: Neighbours, seed: int, tmp_path: Path) -> None:
    neighbours.native_executor()
    cloudburst, client, gate = neighbours.cloudburst_executor(), neighbours.client, tmp_path / "gate"

    def outcomes(futures: list[ray_sched.Future[Any]], folder: Path) -> tuple[list[Any], dict[str, str]]:
        answers = [repr(future.exception(WAIT_S) or future.result()) for future in futures]
        return answers, {file.name: file.read_text() for file in folder.iterdir()}

    def block() -> None:
        while not gate.exists():
            time.sleep(0.01)

    when_idle = outcomes(calls_of(client, seed, tmp_path / "idle"), tmp_path / "idle")
    blocker = client.submit(block)
    eventually(blocker.running, "our executor is busy")
    futures = calls_of(client, seed, tmp_path / "busy")
    eventually(lambda: neighbours.actors[names.INGRESS].status()["waiting_calls"] == len(futures), "all wait")
    gate.touch()
    assert outcomes(futures, tmp_path / "busy") == when_idle
    expected = ["'at last'", "ConnectionError('not yet')", "7", "1", "[1, 2]", "(1, (1, 2))", "{1, 5}"]
    assert when_idle[0][:7] == expected and not cloudburst.received("call")


@pytest.mark.parametrize("closes", [True, False], ids=["killed", "machine failed"])
@pytest.mark.slow
def test_a_call_goes_on_or_fails_if_its_cloudburst_executor_restarts(
    neighbours: Neighbours, closes: bool
) -> None:
    processes = [neighbours.stack.enter_context(closing(Pusher())) for _ in range(3)]
    executor = neighbours.cloudburst_executor(pusher=processes[0], reports_calls=False)
    future = neighbours.client.function(abs).options(retries=1)(-1)
    ports = neighbours.actors[names.INGRESS]._loop.out.ports.states
    for attempt in 1, 2:
        executor.wait_for("call")
        if closes:
            processes[attempt - 1].close()
        executor.close()  # a real one is away while Python starts
        eventually(lambda: ports[executor.ip, executor.tid] is GONE, "its exit is known")
        executor.restart(processes[attempt])
    with pytest.raises(ray_sched.ExecutorDiedError):
        future.result(WAIT_S)
    assert not executor.received("call"), "there is no third attempt"


def test_an_executor_may_open_a_new_connection_for_each_status(neighbours: Neighbours) -> None:
    client = neighbours.client
    with closing(Pusher()) as first:
        executor = neighbours.cloudburst_executor(pusher=first)
        client.register(lambda library: 1, "f")
        client.register_dag("d", ["f"])
    with LegacyClient(HOST) as cloudburst:
        for count in range(1, 4):
            with closing(Pusher()) as pusher:
                counts = neighbours.actors[names.INGRESS].status()["counts"]
                executor.report_over(pusher)
                eventually(partial(has_more_statuses, neighbours, counts["statuses"]), "the status is there")
            assert cloudburst.call_dag("d").success
            ids = [schedule.id for schedule in executor.wait_for("schedule", count)]
    assert not client._kvs.existing(ids), "no call has got an error"


def has_more_statuses(neighbours: Neighbours, count: int) -> bool:
    return bool(neighbours.actors[names.INGRESS].status()["counts"]["statuses"] > count)


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.slow
def test_the_pins_of_a_cloudburst_executor_that_ends_move_and_calls_wait(
    neighbours: Neighbours, returns: bool
) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    client.register(lambda library: 1, "f")
    client.register_dag("d", ["f"])
    executor.close()
    eventually(lambda: not neighbours.actors[names.POLICY].locations(), "its end is known")
    with LegacyClient(HOST) as cloudburst:
        reply = cloudburst.call_dag("d")
    assert reply.success
    if returns:
        executor.restart(neighbours.pusher)
    else:
        executor = neighbours.cloudburst_executor(1)
    assert [schedule.id for schedule in executor.wait_for("schedule")] == [reply.response_id]


@pytest.mark.slow
def test_a_status_that_crosses_a_call_does_not_fail_it(neighbours: Neighbours) -> None:
    executor = neighbours.cloudburst_executor(reports_calls=False)
    future = neighbours.client.submit(abs, -1)
    (call,) = executor.wait_for("call")
    executor.report()
    neighbours.await_reports()
    assert not neighbours.client._kvs.existing([call.response_key])
    neighbours.client._kvs.put_bytes(call.response_key, dumps(1))
    assert future.result(WAIT_S) == 1


@pytest.mark.parametrize("registrar", ["original", "ours", "ours, then original"])
@pytest.mark.slow
def test_a_class_in_a_dag_counts_all_calls_in_one_object(neighbours: Neighbours, registrar: str) -> None:
    class Counter:
        def __init__(self, library: object) -> None:
            self.count = 0

        def run(self, library: object) -> int:
            time.sleep(0.005)
            self.count += 1
            return self.count

    for tid in range(3):
        neighbours.native_executor(tid)
    with LegacyClient(HOST) as cloudburst:
        if registrar == "ours":
            neighbours.client.register((Counter, ()), "counter")
        else:
            if registrar != "original":
                neighbours.client.register(lambda library: 0, "counter")
            body = m.Value(body=cloudpickle.dumps((Counter, ()))).SerializeToString()
            assert cloudburst.create_function("counter", body).success
        assert cloudburst.create_dag("count", ["counter"]).success
        keys = [cloudburst.call_dag("count").response_id for _ in range(40)]
    eventually(lambda: len(neighbours.client._kvs.existing(keys)) == 40, "all calls have ended")
    assert [*map(neighbours.client.get, keys)] == [*range(1, 41)]
    traits = neighbours.actors[names.SCHEDULER]._catalog.store.traits(["counter"])
    assert traits["counter"][:2] == (registrar == "ours", True), "a restarted Scheduler reads the same"


@pytest.mark.slow
def test_a_replica_of_the_management_node_is_unpinned_with_its_last_dag(neighbours: Neighbours) -> None:
    client, policy = neighbours.client, neighbours.actors[names.POLICY]
    client.register(lambda library: 1, "f")
    for tid, name in enumerate(["first", "second"]):
        neighbours.cloudburst_executor(tid)
        client.register_dag(name, ["f"])
    replica = neighbours.cloudburst_executor(2)
    replica.report(functions=["f"])
    eventually(lambda: ("f", (replica.ip, 2)) in policy.locations(), "the replica is known")
    client.delete_dag("first")
    assert ("f", (replica.ip, 2)) in policy.locations()
    client.delete_dag("second")
    assert [pin.name for pin in replica.wait_for("unpin")] == ["f"]
    for name in "gh":
        client.register(lambda library: 1, name)
    client.register_dag("all three", ["f", "g", "h"])


def unnamed_dag(client: ray_sched.Client, number: int) -> Any:
    add = client.function(lambda x: x + number)

    def whole(x: int) -> Any:
        return add(x)

    return client.dag(whole)


@pytest.mark.slow
def test_the_pins_of_unnamed_dags_end_with_their_programs(neighbours: Neighbours) -> None:
    neighbours.native_executor()
    made = []
    for number in range(3):
        with ray_sched.connect(HOST) as program:
            made.append((dag := unnamed_dag(program, number)).name)
            assert dag(10).result(WAIT_S) == 10 + number
            (function,) = dag._registration.inputs
        eventually(lambda: neighbours.actors[names.INGRESS].ended_programs({program.calls.program}))
    eventually(lambda: not neighbours.actors[names.POLICY].locations(), "no pin is left")
    assert neighbours.client.call_dag(made[-1], {function: [1]}).result(WAIT_S) == 3, "jobs may still call it"


@pytest.mark.slow
def test_a_cloudburst_executor_keeps_such_a_pin_until_its_calls_have_results(neighbours: Neighbours) -> None:
    executor = neighbours.cloudburst_executor()
    with closing(ray_sched.connect(HOST)) as program:
        unnamed_dag(program, 1)(10)
        (schedule,) = executor.wait_for("schedule")
    eventually(lambda: neighbours.actors[names.INGRESS].ended_programs({program.calls.program}))
    with pytest.raises(ray_sched.NoResourcesError):
        _ = unnamed_dag(neighbours.client, 2).name
    assert not executor.received("unpin")
    neighbours.client._kvs.put_bytes(schedule.id, dumps(11))
    executor.wait_for("unpin")


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
@pytest.mark.slow
def test_dags_with_futures_wait_in_a_group_that_had_no_executor_at_first(
    neighbours: Neighbours, tmp_path: Path
) -> None:
    def when_open(number: int) -> int:
        while not (tmp_path / "open").exists():
            time.sleep(0.01)
        return number

    neighbours.native_executor()
    neighbours.native_executor(1)
    cloudburst, client = neighbours.cloudburst_executor(), neighbours.client
    wait = client.function(when_open)
    first = client.dag(lambda number: wait(wait(number)))(1)
    job = unnamed_dag(client, 10).enqueue(first)
    client.close()
    (tmp_path / "open").touch()
    with closing(ray_sched.connect(HOST)) as other:
        assert other.future(job.id).result(WAIT_S) == 11
    assert not cloudburst.received("call")


def test_a_cloudburst_executor_gets_values_in_the_places_of_futures(neighbours: Neighbours) -> None:
    executor, client = neighbours.cloudburst_executor(), neighbours.client
    total = client.submit(sum, [client.submit(abs, -1), 2])
    (first,) = executor.wait_for("call")
    client._kvs.put_bytes(first.response_key, dumps(1))
    second = executor.wait_for("call", 2)[1]
    assert cloudpickle.loads(second.arguments.values[0].body) == [1, 2]
    client._kvs.put_bytes(second.response_key, dumps(3))
    assert total.result(WAIT_S) == 3


OF_PYTHON_3_6 = bytes.fromhex(
    "8004951d010000000000008c17636c6f75647069636b6c652e636c6f75647069636b6c65948c0e5f66696c6c5f66756e6374"
    "696f6e9493942868008c0f5f6d616b655f736b656c5f66756e6394939468008c0d5f6275696c74696e5f747970659493948c"
    "08436f6465547970659485945294284b024b004b024b024b4343087c01640117005300944e4b018694298c0163948c017894"
    "86948c083c737472696e673e948c0166944b024300942929749452944affffffff8c085f5f6d61696e5f5f94879452947d94"
    "288c07676c6f62616c73947d948c0864656661756c7473944e8c0464696374947d948c0e636c6f737572655f76616c756573"
    "944e8c066d6f64756c659468148c046e616d659468108c03646f63944e8c087175616c6e616d659468107574522e"
)
"""`def f(c, x): return x + 1`, as Python 3.6.15 and cloudpickle 0.6.1 pickle it."""


@pytest.mark.slow
def test_a_function_of_python_3_6_stays_on_cloudburst_executors(neighbours: Neighbours) -> None:
    neighbours.native_executor()
    client, why = neighbours.client, "pickled by another version of Python or cloudpickle"
    with LegacyClient(HOST) as cloudburst:
        assert cloudburst.create_function("old", m.Value(body=OF_PYTHON_3_6).SerializeToString()).success
        key = cloudburst.call("old").response_id
        eventually(lambda: client._kvs.existing([key]), "the call has ended")
        assert why in client.get(key)[0]
        with pytest.raises(ray_sched.NoResourcesError, match=why):
            client.register_dag("d", ["old"])

        executor = neighbours.cloudburst_executor()
        keys = [cloudburst.call("old").response_id for _ in range(3)]
        assert sorted(call.response_key for call in executor.wait_for("call", 3)) == sorted(keys)
        assert cloudburst.create_dag("d", ["old"]).success and cloudburst.call_dag("d").success
    executor.wait_for("schedule")


@pytest.mark.slow
def test_a_chain_of_cloudburst_functions_runs_whole_until_one_keeps_state(neighbours: Neighbours) -> None:
    for tid in range(2):
        neighbours.native_executor(tid)
    ingress, client = neighbours.actors[names.INGRESS], neighbours.client
    seen: list[int] = []

    def register(name: str, function: Any) -> None:
        body = m.Value(body=cloudpickle.dumps(function)).SerializeToString()
        assert cloudburst.create_function(name, body).success

    def call() -> tuple[Any, bool]:
        """Return the result, and whether the chain has run whole."""
        key = cloudburst.call_dag("d").response_id
        table = ingress._loop.calls.owner.table
        eventually(lambda: key not in table.calls, "the call has ended")
        [ended] = [each for each in [*table.forgotten] if each.id == key]
        return client.get(key), any(each.event == SEND for each in ended.history())

    with LegacyClient(HOST) as cloudburst:
        register("two", lambda library: 2)
        register("last", lambda library, x: x * x)
        assert cloudburst.create_dag("d", ["two", "last"], [("two", "last")]).success
        assert [call() for _ in range(3)][1:] == [(4, True)] * 2
        register("last", lambda library, x: seen.append(x) or len(seen))
        assert [call() for _ in range(3)] == [(1, False), (2, False), (3, False)]
