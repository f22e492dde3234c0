"""Calls that are made together travel together, and each still ends by itself."""

import concurrent.futures
import os
import time
from fractions import Fraction
from functools import partial

import numpy as np
import pytest

import ray_sched
from ray_sched.client.calls import batches
from ray_sched.client.transport.connection import Connection
from ray_sched.wire import ports

pytestmark = pytest.mark.slow


def test_calls_share_messages_but_neither_errors_nor_refusals(client, monkeypatch):
    sent, send = [], Connection.send_request
    monkeypatch.setattr(Connection, "send_request", lambda *args: sent.append(args[1]) or send(*args))
    monkeypatch.setattr(batches, "WAIT_S", 0.5)  # however busy the machine is
    inverse = client.function(lambda x: 1 / (x % 100))
    nowhere = inverse.options(executor="unknown")
    futures = [(nowhere if x == 555 else inverse)(x) for x in range(1050)]
    assert sent.count(ports.FUNCTION_CALL) < 525
    assert not concurrent.futures.wait(futures, 60).not_done
    assert "unknown executor kind 'unknown'" in str(futures[555].exception())
    for x, future in enumerate(futures):
        if x % 100 == 0:
            assert isinstance(future.exception(), ZeroDivisionError)
        elif x != 555:
            assert future.result() == 1 / (x % 100)


def test_a_function_that_is_called_once_is_not_registered(client, monkeypatch):
    client.submit(lambda: 0).result(60)  # this uploads the program
    sent, send = [], Connection.send_request
    monkeypatch.setattr(Connection, "send_request", lambda *args: sent.append(args[1]) or send(*args))
    futures = [client.submit(partial(pow, Fraction(x)), 2) for x in range(50)]
    assert [future.result(60) for future in futures] == [x * x for x in range(50)]
    assert ports.FUNCTION_CREATE not in sent


def counting(x):
    def count(y):
        nonlocal x
        x += y
        return x

    return count


def with_one_list(x):
    first = second = [x]
    return lambda y: (first.append(y), second)


@pytest.mark.parametrize(
    ("make", "is_one_function"),
    [
        (lambda x: lambda y: (x, y), True),
        (lambda x: lambda y, x=x: x - y, True),
        (lambda x, apply=divmod: lambda y: apply(x, y), True),
        (lambda x: partial(max, x, key=None), True),
        (with_one_list, True),
        (counting, True),
        (lambda x: partial(max, Fraction(x)), False),
    ],
)
def test_closures_that_differ_in_small_values_are_one_function(client, monkeypatch, make, is_one_function):
    names, call = [], client.calls.maker.call_function
    monkeypatch.setattr(
        client.calls.maker,
        "call_function",
        lambda *args, **named: names.append(args[0]) or call(*args, **named),
    )
    futures = [client.submit(make(x), 7) for x in range(30)]
    assert [future.result(60) for future in futures] == [make(x)(7) for x in range(30)]
    assert len({*names[1:]}) == (1 if is_one_function else 29)
    again = make(30)
    assert client.submit(again, 7).result(60) == client.submit(again, 7).result(60)
    assert names[-1] != names[1], "a closure that is called again has a run time of its own"


def test_a_map_gives_each_function_the_arguments_of_a_single_call(client):
    add = client.register(lambda library, x, y: x + y, "add two")
    assert list(client.map(add, [(x, 1) for x in range(300)])) == list(range(1, 301))
    client.put("mapped", -7)
    assert list(client.map(abs, [ray_sched.CloudburstReference("mapped")] * 100)) == [7] * 100


def test_a_reference_between_short_functions_is_always_read(client):
    client.put("passed on", -3)
    client.function(lambda: ray_sched.CloudburstReference("passed on"), name="refer")
    client.function(abs, name="read")
    client.register_dag("refers", ["refer", "read"], [("refer", "read")])
    assert [client.call_dag("refers").result(60) for _ in range(50)] == [3] * 50
    client.delete_dag("refers")


def test_a_long_call_among_short_ones_holds_no_result_back(client, tmp_path):
    @client.function
    def work(x, file):
        while x == 700 and not os.path.exists(file):
            time.sleep(0.05)
        return x

    futures = [work(x, str(tmp_path / "go")) for x in range(1000)]
    long = futures.pop(700)
    assert [future.result(60) for future in futures] == [x for x in range(1000) if x != 700]
    (tmp_path / "go").touch()
    assert long.result(60) == 700


@pytest.mark.nightly
def test_a_call_that_ends_its_executor_costs_itself_alone(client, tmp_path):
    @client.function
    def work(x, file):
        with open(file, "a") as runs:
            print(x, file=runs)
        return os._exit(1) if x == 1500 else x

    futures = [work(x, str(tmp_path / "runs")) for x in range(2000)]
    died = {
        x for x, future in enumerate(futures) if isinstance(future.exception(90), ray_sched.ExecutorDiedError)
    }
    assert all(future.result() == x for x, future in enumerate(futures) if x not in died)
    runs = (tmp_path / "runs").read_text().split()
    assert died == {1500} and len(runs) == len(set(runs))


def test_no_call_sees_what_another_one_wrote_into_a_large_variable(client):
    values = np.arange(500_000)

    @client.function
    def change():
        values[-1] += 1
        return int(values[0]), int(values[-1])

    assert [change().result(60) for _ in range(8)] == [(0, 500_000)] * 8
