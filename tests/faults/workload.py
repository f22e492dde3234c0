"""Clients that do random operations, and the check that nothing is lost.

An operation without an answer may have succeeded or failed.
"""

from __future__ import annotations

import logging
import os
import random
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import ray_sched
from ray_sched.client.client import Client

log = logging.getLogger(__name__)

SEED = int(os.environ.get("SEED") or 1)
CLIENTS = 3
SETTLE_S = 60.0
REQUEST_S = 20.0
RETRIES = 20
"""More than a call can need."""
SETTINGS = {
    "executor.count": 3,
    "policy.max_recent_calls": 0,
    "executor.schedule_timeout_s": 8.0,
    "constants.trigger_timeout_s": 8.0,
    "scheduler.executor_timeout_s": 6.0,
}


@dataclass
class Call:
    what: str
    expected: Any
    future: Any
    may_fail: bool
    """Whether the death of an executor may end it."""
    outcome: str = ""
    """`result`, `error`, `not accepted`, or what is wrong."""


class History:
    """What clients requested, and which answers they got."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.functions: set[str] = set()
        """Functions whose registration was confirmed."""
        self.dags: dict[str, str] = {}
        """The state of each DAG: `exists`, `gone`, or `unsure` if an operation got no answer."""

    def called(self, what: str, expected: Any, future: Any, *, may_fail: bool = True) -> None:
        self.calls.append(Call(what, expected, future, may_fail))

    def accepted(self) -> Counter[str]:
        return Counter(call.what for call in self.calls if call.outcome != "not accepted")


class Worker:
    """Does random operations, one after the other."""

    def __init__(self, client: Client, number: int, history: History) -> None:
        self.client = client
        self.rng = random.Random(SEED * 1000 + number)
        self.history = history
        self.number = number
        self.made = 0
        self.first, self.second, self.dag = f"add_{number}", f"double_{number}", f"chain_{number}"
        client.register(lambda library, x: x + 1, self.first, timeout_s=REQUEST_S)
        client.register(lambda library, x: x * 2, self.second, timeout_s=REQUEST_S)
        functions = [self.first, self.second]
        client.register_dag(self.dag, functions, [(self.first, self.second)], timeout_s=REQUEST_S)
        history.functions |= {self.first, self.second}
        history.dags[self.dag] = "exists"

    def step(self) -> None:
        acts = {
            self.call: 4,
            self.call_with_retries: 4,
            self.call_dag: 9,
            self.call_and_continue: 3,
            self.make_function: 1,
            self.make_dag: 1,
            self.delete_dag: 1,
        }
        (act,) = self.rng.choices([*acts], [*acts.values()])
        try:
            act()
        except ray_sched.RaySchedError:  # a process is being restarted
            pass

    def call(self) -> None:
        x = self.rng.randrange(1000)
        function = ray_sched.RemoteFunction(self.client, self.first, "normal")
        self.history.called("calls", x + 1, function(x))

    def call_with_retries(self) -> None:
        x = self.rng.randrange(1000)
        by_kind: dict[str, dict[str, Any]] = {
            "calls": {},
            "jobs": {"detached": True},
            "calls with a key": {"key": f"{self.number} {x}"},
        }
        kind = self.rng.choice([*by_kind])
        function = ray_sched.RemoteFunction(self.client, self.first, "normal")
        future = function.options(retries=RETRIES, **by_kind[kind])(x)
        self.history.called(f"repeated {kind}", x + 1, future, may_fail=False)

    def call_dag(self) -> None:
        x, direct = self.rng.randrange(1000), self.rng.random() < 0.3
        future = self.client.call_dag(self.dag, {self.first: [x]}, direct_response=direct)
        self.history.called("direct DAG calls" if direct else "DAG calls", 2 * (x + 1), future)

    def call_and_continue(self) -> None:
        x = self.rng.randrange(1000)
        again = ray_sched.Continuation(self.dag, {})
        future = self.client.call_dag(self.dag, {self.first: [x]}, continuation=again)
        self.history.called("continued DAG calls", 2 * (2 * (x + 1) + 1), future)

    def make_function(self) -> None:
        self.made += 1
        name = f"extra_{self.number}_{self.made}"
        self.client.register(lambda library: 0, name, timeout_s=REQUEST_S)
        self.history.functions.add(name)

    def make_dag(self) -> None:
        self.made += 1
        name = f"dag_{self.number}_{self.made}"
        self.history.dags[name] = "unsure"
        self.client.register_dag(name, [self.first], timeout_s=REQUEST_S)
        self.history.dags[name] = "exists"

    def delete_dag(self) -> None:
        own = f"dag_{self.number}_"
        dags = self.history.dags.copy().items()
        if mine := [name for name, state in dags if state == "exists" and name.startswith(own)]:
            name = self.rng.choice(mine)
            self.history.dags[name] = "unsure"
            self.client.delete_dag(name, timeout_s=REQUEST_S)
            self.history.dags[name] = "gone"


@contextmanager
def working(client: Client, history: History) -> Iterator[threading.Event]:
    """Let clients work inside the `with` block, or until the event is set."""
    stop = threading.Event()

    def work(worker: Worker) -> None:
        while not stop.is_set():
            worker.step()
            stop.wait(worker.rng.expovariate(100.0))

    workers = [Worker(client, number, history) for number in range(CLIENTS)]
    threads = [threading.Thread(target=work, args=(worker,)) for worker in workers]
    for thread in threads:
        thread.start()
    try:
        yield stop
    finally:
        stop.set()
        for thread in threads:
            thread.join(90.0)


def settle(history: History) -> None:
    """Wait for the outcome of each call, with one deadline for all."""
    deadline = time.monotonic() + SETTLE_S
    for call in history.calls:
        try:
            value = call.future.get(timeout_s=max(0.1, deadline - time.monotonic()))
        except ray_sched.TimedOutError:
            # If the scheduler never replied to the call, the future ends with this error.
            call.outcome = "not accepted" if call.future.done() else "no result"
        except ray_sched.ExecutorDiedError as error:
            call.outcome = "error" if call.may_fail else f"not repeated after {error!r}"
        except ray_sched.RaySchedError as error:
            is_refusal = isinstance(error, ray_sched.NoResourcesError) and str(error).startswith("call ")
            call.outcome = "not accepted" if is_refusal else repr(error)
        else:
            call.outcome = "result" if value == call.expected else f"{value!r} instead of {call.expected!r}"


def check(client: Client, history: History) -> None:
    """Wait for all results, and compare everything with what was confirmed."""
    settle(history)
    assert not exists(client, "no such DAG")
    right = ("result", "error", "not accepted")
    faults = [f"{call.what}: {call.outcome}" for call in history.calls if call.outcome not in right]
    lost = history.functions - set(client.list(timeout_s=REQUEST_S))
    faults += [f"function {name} was lost" for name in sorted(lost)]
    for name, state in history.dags.items():
        if state != "unsure" and exists(client, name) != (state == "exists"):
            faults.append(f"DAG {name} was lost" if state == "exists" else f"DAG {name} is back")
    outcomes = Counter(f"{call.what}: {call.outcome}" for call in history.calls)
    log.info("SEED=%d %s", SEED, dict(outcomes))
    assert not faults, f"SEED={SEED}: {len(faults)} faults: {faults[:10]}"


def exists(client: Client, dag: str) -> bool:
    """Return whether a DAG exists, as soon as the group answers."""
    deadline = time.monotonic() + SETTLE_S
    while True:
        try:
            client.register_dag(dag, ["no such function"], timeout_s=REQUEST_S)
        except ray_sched.DagExistsError:
            return True
        except ray_sched.FunctionNotFoundError:
            return False
        except (ray_sched.TimedOutError, ray_sched.NoResourcesError):
            if time.monotonic() > deadline:
                raise
