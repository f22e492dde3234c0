"""Calls with futures as arguments wait in the Ingress, not in their programs."""

from __future__ import annotations

import concurrent.futures
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.client.options import Options
from ray_sched.client.request_builders import Continuation
from ray_sched.config import Config
from ray_sched.errors import RefusedError
from ray_sched.executor.executor_server import ExecutorServer
from tests.actors.in_process import group
from tests.addresses import module_address
from tests.waiting import WAIT_S, eventually

HOST = module_address(__name__)

pytestmark = pytest.mark.filterwarnings("ignore:this group loses its jobs")


@pytest.fixture(scope="module")
def _group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    folder = str(tmp_path_factory.mktemp("executors"))
    config = Config(host=HOST).replace(**{"executor.count": 2, "executor.runtime_dir": folder})
    with ExitStack() as stack:
        stack.enter_context(group(config))
        for tid in range(2):
            executor = ExecutorServer(config, tid)
            executor.start()
            stack.callback(executor.stop)
        yield


@pytest.fixture
def client(_group: None) -> Iterator[Client]:
    with closing(ray_sched.connect(HOST)) as client:
        yield client


@pytest.fixture
def other(_group: None) -> Iterator[Client]:
    with closing(ray_sched.connect(HOST)) as client:
        yield client


def when_open(path: str, value: Any) -> Any:
    while not os.path.exists(path):
        time.sleep(0.01)
    return value() if callable(value) else value


class Gate:
    """Makes calls that end when it opens."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.open = path.touch

    def __call__(self, client: Client, value: Any) -> Any:
        return client.submit(when_open, str(self._path), value)


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Gate]:
    gate = Gate(tmp_path / "open")
    yield gate
    gate.open()


def once(*arguments: Any, **keywords: Any) -> str:
    return uuid.uuid4().hex


@pytest.fixture
def keyed() -> Callable[[Client], Any]:
    key = uuid.uuid4().hex
    return lambda client: client.function(once).options(key=key)


def test_a_job_with_a_key_and_a_future_runs_after_close(client: Client, other: Client, gate: Gate) -> None:
    client.function(abs).options(key="after close", detached=True)(gate(client, -3))
    client.close()
    gate.open()
    assert other.future("after close").result(WAIT_S) == 3


@pytest.mark.parametrize("key", [None, "enqueued"])
def test_enqueue_does_not_wait_for_an_input(client: Client, gate: Gate, key: str | None) -> None:
    first = gate(client, -3)
    job = client.function(abs).options(key=key).enqueue(first)
    assert not first.done()
    gate.open()
    assert job.result(WAIT_S) == 3


def test_other_arguments_beside_a_future_are_refused_at_once(client: Client, gate: Gate, keyed: Any) -> None:
    first = gate(client, 1)
    keyed(client)(first, "a")
    with pytest.raises(RefusedError, match="had different arguments"):
        keyed(client)(first, "b").result(WAIT_S)
    assert not first.done()


@pytest.mark.parametrize("size", [1, 200_000])
@pytest.mark.slow
def test_inputs_are_compared_by_their_values(client: Client, gate: Gate, keyed: Any, size: int) -> None:
    def call(number: int) -> Any:
        made = gate(client, lambda: {"array": np.full(size, number), "set": {"a", "b"}})
        return keyed(client)(made, [made], len, named=made)

    first, same, different = call(1), call(1), call(2)
    gate.open()
    assert first.result(WAIT_S) == same.result(WAIT_S) == call(1).result(WAIT_S)
    with pytest.raises(RefusedError, match="had different arguments"):
        different.result(WAIT_S)


@pytest.mark.parametrize("is_future_first", [False, True])
@pytest.mark.slow
def test_a_future_equals_its_value(client: Client, keyed: Any, is_future_first: bool) -> None:
    def call(number: int, as_future: bool) -> Any:
        return keyed(client)(client.submit(abs, number) if as_future else number).result(WAIT_S)

    assert call(3, is_future_first) == call(3, not is_future_first)
    with pytest.raises(RefusedError, match="had different arguments"):
        call(4, not is_future_first)


@pytest.mark.slow
def test_the_future_of_a_repeated_job_compares_the_inputs(client: Client, gate: Gate, keyed: Any) -> None:
    first, same, different = (keyed(client).enqueue(gate(client, number)) for number in (1, 1, 2))
    assert first.id == same.id == different.id
    assert not (first.done() or same.done() or different.done())
    gate.open()
    assert first.result(WAIT_S) == same.result(WAIT_S)
    with pytest.raises(RefusedError, match="had different arguments"):
        different.result(WAIT_S)


@pytest.mark.parametrize(("has_branches", "has_futures"), [(False, True), (True, True), (True, False)])
@pytest.mark.slow
def test_the_arguments_of_a_dag_are_compared_in_order(
    client: Client, has_branches: bool, has_futures: bool
) -> None:
    step = client.function(once)
    dag = client.dag(
        (lambda x, y: step(step(x), step(y))) if has_branches else (lambda x, y: step(step(x), y))
    )
    keyed = dag.options(key=uuid.uuid4().hex)

    def call(x: int, y: int) -> Any:
        given = [client.submit(abs, each) if has_futures else each for each in (x, y)]
        return keyed(*given).result(WAIT_S)

    assert call(1, 2) == call(1, 2)
    with pytest.raises(RefusedError, match="had different arguments"):
        call(2, 1)


@pytest.mark.slow
def test_a_failed_input_frees_the_key_for_a_call_that_has_joined(
    client: Client, gate: Gate, keyed: Any
) -> None:
    failing, joined = keyed(client)(gate(client, lambda: 1 / 0)), keyed(client)(gate(client, 1))
    gate.open()
    with pytest.raises(ZeroDivisionError):
        failing.result(WAIT_S)
    assert joined.result(WAIT_S) == keyed(client)(1).result(WAIT_S)


def test_a_call_waits_in_the_group_for_the_future_of_another_client(
    client: Client, other: Client, gate: Gate
) -> None:
    job = other.function(sum).options(detached=True)([gate(client, 3), 4])
    other.close()
    gate.open()
    assert client.future(job.id).result(WAIT_S) == 7


def test_a_continuation_waits_in_the_group(client: Client, other: Client, gate: Gate) -> None:
    client.register(lambda library, *numbers: sum(numbers), "total")
    client.register_dag("totals", ["total"], [])
    done = client.submit(abs, 100)
    done.result(WAIT_S)
    then = Continuation("totals", {"total": [done, gate(client, 10)]})
    future = client.call_dag("totals", {"total": [1, done]}, continuation=then)
    client.close()
    found = other.future(future.id)
    gate.open()
    assert found.result(WAIT_S) == 211


def test_a_job_waits_in_the_group_for_a_call_that_has_joined_another(
    client: Client, other: Client, gate: Gate, tmp_path: Path
) -> None:
    def keyed(program: Client) -> Any:
        return program.function(when_open).options(key=str(tmp_path))(str(tmp_path / "open"), -3)

    first = keyed(other)
    eventually(first.running)
    joined, found = keyed(client), client.future(str(tmp_path))
    assert found is joined
    job = client.function(sum).enqueue([joined, client.submit(abs, joined), client.submit(abs, joined)])
    client.close()
    gate.open()
    assert other.future(job.id).result(WAIT_S) == 3


def test_a_job_waits_in_the_group_for_a_call_that_was_found_by_its_key(
    client: Client, other: Client, gate: Gate, tmp_path: Path
) -> None:
    other.function(abs).options(key=str(tmp_path)).enqueue(gate(other, -3))
    job = client.function(str).enqueue(client.future(str(tmp_path)))
    client.close()
    gate.open()
    assert other.future(job.id).result(WAIT_S) == "3"


@pytest.mark.parametrize("is_enqueued", [False, True])
@pytest.mark.parametrize("futures", ["first", "later", "both"])
def test_the_group_compares_the_arguments_of_an_input_that_has_joined_another(
    client: Client, other: Client, gate: Gate, tmp_path: Path, futures: str, is_enqueued: bool
) -> None:
    def call(number: int, as_future: bool) -> Any:
        keyed = client.function(when_open).options(key=str(tmp_path))
        argument = [gate(client, number) if as_future else number]
        return (keyed.enqueue if is_enqueued else keyed)(str(tmp_path / "open"), argument)

    call(1, futures != "later")
    same, different = (client.function(sum).enqueue(call(number, futures != "first")) for number in (1, 2))
    client.close()
    gate.open()
    assert other.future(same.id).result(WAIT_S) == 1
    with pytest.raises(RefusedError, match="had different arguments"):
        other.future(different.id).result(WAIT_S)


def test_calls_run_if_their_input_gets_its_key_from_a_call_whose_input_has_failed(
    client: Client, gate: Gate, keyed: Any
) -> None:
    keyed(client)(gate(client, lambda: 1 / 0))
    joined = keyed(client)(gate(client, 1))
    last = client.submit(str, client.submit(len, joined))
    eventually(lambda: all(call.is_accepted for call in [*client.calls.table.unfinished.values()]))
    gate.open()
    assert last.result(WAIT_S) == "32"


@pytest.mark.slow
def test_a_job_with_a_future_joins_a_call_with_plain_values_at_once(
    client: Client, gate: Gate, keyed: Any
) -> None:
    result = keyed(client)(1).result(WAIT_S)
    same, different = (keyed(client).enqueue(gate(client, number)) for number in (1, 2))
    assert not (same.done() or different.done())
    gate.open()
    assert same.result(WAIT_S) == result
    with pytest.raises(RefusedError, match="had different arguments"):
        different.result(WAIT_S)


@pytest.mark.parametrize("is_chain", [False, True])
@pytest.mark.slow
def test_done_does_not_wait_for_the_input_of_a_job_that_joins_a_finished_call(
    client: Client, gate: Gate, is_chain: bool
) -> None:
    first, second = (client.function(abs).options(key=uuid.uuid4().hex) for _ in range(2))
    assert first(1).result(WAIT_S) == second(1).result(WAIT_S) == 1
    argument = gate(client, 1)
    if is_chain:
        argument = first.enqueue(argument)
    asked_early, asked_late = (second.enqueue(argument) for _ in range(2))
    with mock.patch("concurrent.futures.wait", wraps=concurrent.futures.wait) as wait:
        assert not asked_early.done()
    assert not [call for call in wait.call_args_list if asked_early in call.args[0]]
    gate.open()
    asked_early.result(WAIT_S)
    assert asked_late.done()


def test_the_large_result_of_a_shared_key_does_not_pass_through_the_program(
    client: Client, gate: Gate
) -> None:
    keyed = client.function(bytes).options(key=uuid.uuid4().hex)
    keyed(1 << 20).result(WAIT_S)
    joined = keyed(1 << 20)
    assert joined.done(WAIT_S)
    reader = client.submit(lambda result, _: len(result), joined, gate(client, None))
    call = client.calls.table.unfinished[reader]
    eventually(lambda: call.is_accepted)
    assert len(call.arguments) < 1000
    gate.open()
    assert reader.result(WAIT_S) == 1 << 20


@pytest.mark.slow
def test_a_key_compares_the_arguments_before_a_continuation(client: Client) -> None:
    client.register(lambda library, *numbers: sum(numbers), "summed")
    client.register_dag("sums", ["summed"], [])
    options = Options(key=uuid.uuid4().hex)

    def call(number: int) -> Any:
        given, then = {"summed": [client.submit(abs, number)]}, Continuation("sums", {"summed": [10]})
        return client.calls.maker.call_dag("sums", given, then, options=options, timeout_s=WAIT_S).result(
            WAIT_S
        )

    assert call(1) == call(1) == 11
    with pytest.raises(RefusedError, match="had different arguments"):
        call(10)
