"""An Ingress and an executor do not grow. `benchmarks/groups/soak.py` tests a whole group, and for longer."""

from __future__ import annotations

import functools
import gc
import itertools
import logging
import os
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import zmq

from ray_sched.core.catalog.updates import Update
from ray_sched.core.values.results import RESTORED_S
from ray_sched.kvs.store import Store
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.addresses import new_address
from tests.dags import dag
from tests.executor.bench import Bench, chain
from tests.ingress.running_loop import CONFIG, running
from tests.kvs.conftest import serve
from tests.waiting import eventually

pytestmark = pytest.mark.nightly

ROUNDS = 60
SLACK = 12
"""Connections, for example, end in their own time."""
CACHE = type(functools.cache(len))


def count_objects() -> Counter[str]:
    """Objects of this package by class, sockets, and open files."""
    gc.unfreeze()  # `get_objects` omits what was frozen after the tests were collected
    for cache in [each for each in gc.get_objects() if type(each) is CACHE]:
        if cache.__module__.startswith("ray_sched.") and cache.cache_info().maxsize:  # it has a limit
            cache.cache_clear()
    gc.collect()
    # pyzmq caches an `Event` for each descriptor's number that a monitor has reported.
    classes = (type(each) for each in gc.get_objects() if type(each) is not zmq.Event)
    found = Counter(cls.__name__ for cls in classes if str(cls.__module__).startswith(("ray_sched.", "zmq.")))
    found["files"] = len(os.listdir("/proc/self/fd"))
    return found


def check_growth(play: Callable[[int], None], *growing: str) -> None:
    """Play many rounds twice. The second time, only the classes `growing` may get more objects."""
    for number in range(ROUNDS):
        play(number)
    before = count_objects()
    for number in range(ROUNDS, 2 * ROUNDS):
        play(number)

    def grown() -> dict[str, int]:
        more = count_objects() - before
        return {name: more[name] for name in more.keys() - set(growing) if more[name] > SLACK}

    eventually(lambda: not grown(), "nothing has grown", details=grown)


def test_an_ingress_does_not_grow_as_executors_dags_and_clients_come_and_go(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.CRITICAL, "ray_sched")  # pytest keeps what is logged, with all objects
    updates = itertools.count(1)
    # A departed executor may finish its calls until their time-out.
    settings = {"constants.remembered": 10, "scheduler.silent_call_timeout_s": 2}
    config = CONFIG.replace(host=new_address(), **settings)
    with ExitStack() as stack:
        serve(config.kvs_host, stack, Store())
        ingress = stack.enter_context(running(config))
        ingress.begin()

        def update(number: int, *, exists: bool) -> None:
            """An executor that holds a function, and a DAG of it."""
            function, name = f"f{number}", f"d{number}"
            executor = {"ip": f"127.0.17.{100 + number % 100}", "tid": number % 10}
            ingress.report(**executor, functions=[function], running=exists)
            dags = {name: dag(name, function).SerializeToString() if exists else None}
            learned = Update(1, next(updates), dags=dags)
            ingress.in_loop(lambda now: ingress.loop.calls.learn(learned, now))
            ingress.until(lambda: len(ingress.executors()) == 1 + exists)

        def are_calls_gone() -> bool:
            """Skip the time for which calls stay after they were given up."""
            owner = ingress.loop.calls.owner
            ingress.in_loop(lambda now: owner.results.expire(now + RESTORED_S))
            return not owner.table.calls

        def play(number: int) -> None:
            update(number, exists=True)
            with ingress.context.socket(zmq.REQ) as client:
                client.linger = 0
                client.connect(ports.tcp(ingress.host, ports.DAG_CALL))
                response = f"tcp://127.0.17.99:{20_000 + number}"
                client.send(cb.DagCall(name=f"d{number}", response_address=response).SerializeToString())
                client.recv()
            ingress.reply(ports.FUNCTION_CALL, cb.FunctionCall(name=f"unknown {number}").SerializeToString())
            update(number, exists=False)
            if number % ROUNDS == ROUNDS - 1:
                eventually(are_calls_gone, "the calls of the departed executors are given up")

        # No Policy takes the events. The errors of the calls are in the store of this test.
        check_growth(play, "Status", "StatusReceived", "ExecutorBusy", "LWW", "Single", "_Times")


def test_an_executor_does_not_grow_with_each_call(ip: str, tmp_path: Path) -> None:
    with Bench(ip, tmp_path) as bench:
        bench.start(config=bench.config.replace(**{"constants.remembered": 10}))
        bench.register("f", lambda library, *arguments: len(arguments))

        def play(number: int) -> None:
            called = chain("f", name=f"d{number}")
            # An executor keeps the last 512 addresses connected, so there are only a few here.
            bench.call_dag(called, {"f": 0}, 1, response_address=f"tcp://127.0.17.99:{20_000 + number % 20}")
            bench.trigger(cb.DagTrigger(id=f"orphan {number}", target_function="f", source="BEGIN"), 0)
            bench.pin(f"never registered {number}")
            assert bench.result(bench.call("f", 1, 2)) == 2
            assert bench.ingress.result(bench.ingress.chain({"f": [number]})) == 1
            bench.ingress.outcomes.clear()
            bench.ingress.heartbeat()

        # The results are in the store of this test, and triggers wait for schedules.
        check_growth(play, "LWW", "Single", "_Times", "DagTrigger")
