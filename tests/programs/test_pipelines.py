"""Futures as arguments, and large results, on one machine. `tests/guarantees` has several."""

import asyncio
import concurrent.futures
import dataclasses
import gc
import os
import time

import numpy as np
import pytest

import ray_sched
from ray_sched.client.peers.contact import Contact
from ray_sched.errors import ExecutionError
from tests.commands import run
from tests.programs.conftest import HOST, SCRIPTS, results_here
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def client(group):
    gc.collect()  # errors of earlier tests refer to their futures
    with ray_sched.connect(group) as client:
        yield client


@pytest.fixture
def gate(client, tmp_path):
    """Returns a future that gets a value when the gate's `open` is called."""

    def wait(path, value):
        while not os.path.exists(path):
            time.sleep(0.01)
        return value() if callable(value) else value

    def gated(value):
        return client.submit(wait, str(tmp_path / "open"), value)

    gated.open = (tmp_path / "open").touch
    yield gated
    gated.open()


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("is_done", [False, True])
def test_futures_are_replaced_wherever_they_are(client, gate, size, is_done):
    @dataclasses.dataclass
    class Box:
        content: object

    def look(alone, many, *, named):
        return [each.sum() for each in (alone, many[0], many[1][0], many[2]["key"], named.content)]

    one, two = gate(np.ones(size)), client.submit(np.full, size, 2)
    if is_done:
        gate.open()
        concurrent.futures.wait([one, two])
    future = client.submit(look, one, [two, (one,), {"key": two}], named=Box(one))
    keyed = client.function(look).options(key=future.id)(one, [two, (one,), {"key": two}], named=Box(one))
    mapped = client.map(np.sum, [one, two])
    gate.open()
    assert future.result() == keyed.result() == [size, 2 * size, size, 2 * size, size]
    assert [*mapped] == [size, 2 * size]


def test_dags_take_futures(client, gate):
    add = client.function(lambda x, y: x + y)
    total = client.function(lambda x: sum(each.sum() for each in x))
    chain = client.dag(lambda x, y: add(total(x), y))
    branches = client.dag(lambda x, y: add(total(x), add(y, y)))
    large, small = gate(np.ones(100_000)), gate(1)
    futures = [chain([large], small), branches([large], small)]
    gate.open()
    assert [each.result() for each in futures] == [100_001, 100_002]


@pytest.mark.nightly
def test_a_call_is_held_at_the_scheduler_and_says_for_what(client, gate):
    first = gate(-1)
    second = client.submit(abs, first)
    assert not second.running()
    assert f"waits for the result of call {first.id}" in run("why", second.id, "--host", HOST).stdout
    gate.open()
    assert second.result() == 1


@pytest.mark.nightly
def test_errors_and_cancellations_reach_all_later_calls_and_name_their_cause(client, gate):
    failing, waiting = gate(lambda: 1 / 0), client.submit(abs, gate(1))
    after_error, after_cancel = failing, waiting
    for _ in range(2000):
        after_error, after_cancel = client.submit(abs, after_error), client.submit(abs, after_cancel)
    assert waiting.cancel()
    gate.open()
    with pytest.raises(ZeroDivisionError, match=failing.id):
        after_error.result()
    with pytest.raises(ExecutionError, match=f"an argument was cancelled.*{waiting.id}"):
        after_cancel.result()
    with pytest.raises(ZeroDivisionError, match=failing.id):
        client.submit(abs, failing).result()


def test_futures_of_other_clients_and_of_shared_keys_are_arguments(client, group, gate, tmp_path):
    keyed = client.function(lambda: 5).options(key=str(tmp_path))
    assert [client.submit(abs, keyed()).result() for _ in range(2)] == [5, 5]
    with ray_sched.connect(group) as other:
        future = other.submit(lambda x: x[0].sum(), [gate(np.ones(100_000))])
        gate.open()
        assert future.result() == 100_000


def test_results_are_freed_as_they_are_used(client):
    most = 0
    sums = [client.submit(np.sum, client.submit(np.ones, 1_000_000)) for _ in range(120)]
    for future in sums:
        assert future.result() == 1_000_000
        most = max(most, len(results_here()))
    assert most < 60  # it depends on how fast this program is told, and answers
    eventually(lambda: not results_here(), "all are freed")


def test_a_result_stays_while_its_future_does(client):
    future = client.submit(np.ones, 100_000)
    assert future.exception() is None and not future.large.is_read
    assert future.result().sum() == client.submit(np.sum, future).result() == 100_000
    assert len(results_here()) == 1
    del future
    gc.collect()
    eventually(lambda: not results_here(), "it is freed")


def test_a_result_is_freed_without_a_collection_of_cycles(client, gate, tmp_path):
    async def awaited():
        asyncio.get_running_loop().call_soon(gate.open)
        return (await gate(np.ones(100_000))).sum()

    gc.disable()
    try:
        keyed = client.function(np.sum).options(key=str(tmp_path))(gate(np.ones(100_000)))
        assert asyncio.run(awaited()) == keyed.result() == 100_000
        eventually(lambda: not results_here(), "both are freed")
    finally:
        gc.enable()


def test_callbacks_and_event_loops_read_large_results(client, gate):
    async def awaited():
        return await client.submit(np.ones, 100_000)

    future, seen = gate(np.ones(100_000)), concurrent.futures.Future()
    future.add_done_callback(lambda done: seen.set_result(done.result().sum()))
    gate.open()
    assert seen.result(WAIT_S) == asyncio.run(awaited()).sum() == 100_000


def test_a_result_can_be_read_after_close(group):
    with ray_sched.connect(group) as client:
        kept, dropped = client.submit(np.ones, 100_000), client.submit(np.zeros, 100_000)
        dropped.result()
    eventually(lambda: len(results_here()) == 1, "the one that was read is freed")
    assert kept.result().sum() == 100_000
    eventually(lambda: not results_here(), "the other one is freed")


@pytest.mark.parametrize("is_read", [False, True])
def test_a_closed_client_repeats_a_release_that_has_timed_out(group, monkeypatch, is_read):
    def time_out_once(*args, **keywords):
        monkeypatch.undo()
        raise ray_sched.TimedOutError("the group is busy")

    with ray_sched.connect(group) as client:
        future = client.submit(np.ones, 100_000)
        future.exception()
    assert results_here()
    monkeypatch.setattr(Contact, "reopened", time_out_once)
    if is_read:
        future.result()
    else:
        del future
        gc.collect()
    eventually(lambda: not results_here(), "it is freed")
    assert Contact.reopened is not time_out_once


def test_the_result_of_a_closed_client_is_an_argument_again_and_again(client, group):
    with ray_sched.connect(group) as closed:
        future = closed.submit(np.ones, 100_000)
    assert [client.submit(np.sum, future).result() for _ in range(2)] == [100_000] * 2
    assert future.result().sum() == 100_000
    eventually(lambda: not results_here(), "it is freed")
    assert client.submit(np.sum, future).result() == 100_000


def test_an_open_future_from_before_a_fork_is_refused_as_an_argument(program):
    program.write({"main.py": """
import os, time, ray_sched
client = ray_sched.connect()
future = client.submit(lambda: [time.sleep(0.01) for _ in iter(lambda: os.path.exists("go"), True)])
if not os.fork():
    print(type(client.submit(len, future).exception()).__name__)
else:
    os.wait()
    open("go", "w").close()
    future.result()
"""})  # fmt: skip
    assert program.run() == "NotRunningError\n"


@pytest.mark.parametrize(("inner", "outer"), [(False, False), (True, True), (False, True)])
@pytest.mark.nightly
def test_a_chain_runs_after_its_program_has_ended(program, inner, outer):
    program.write({"main.py": f"""
import os, time, numpy, ray_sched
client = ray_sched.connect()

@client.function
def step(values, folder):
    while not os.path.exists(f"{{folder}}/go"):
        time.sleep(0.01)
    with open(f"{{folder}}/lines", "a") as file:
        print(values, file=file) if values == 0 else print(sum(values), file=file)
    return [1] * 100_000

step.options(detached={outer})(step.options(detached={inner})(0, os.getcwd()), os.getcwd())
"""})  # fmt: skip
    program.run()
    (program.folder / "go").touch()
    lines = program.folder / "lines"
    eventually(lambda: lines.exists() and lines.read_text() == "0\n100000\n", "both have run")
    eventually(lambda: not results_here(), "the result is freed")


def test_the_functions_of_a_chain_agree_about_the_scripts_classes(program):
    program.write({"main.py": (SCRIPTS / "chains.py").read_text()})
    assert program.run() == "all\n"
