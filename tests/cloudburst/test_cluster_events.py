"""Departures, unpins, replicas, deletions and restarts in a cluster of fake Cloudburst executors."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Final

import pytest

from ray_sched.cluster import names
from ray_sched.serialization.reference import CloudburstReference
from tests.addresses import new_address
from tests.cloudburst.cluster import (
    DAG,
    FIRST,
    LAST,
    ONE_SHOT,
    Accepted,
    Cluster,
    call_dag,
    call_one_shot,
    create_dag,
    holder,
)
from tests.cloudburst.programs import PERIOD_S, Executor, value_of
from tests.waiting import eventually

pytestmark = pytest.mark.slow


class Schedulers:
    """Native schedulers that share Cloudburst executors. The first one has created the DAG."""

    def __init__(self, cluster: Cluster, count: int, executors: int, *, has_dag: bool = True) -> None:
        self.hosts = cluster.management.schedulers = [new_address() for _ in range(count)]
        self.groups = [cluster.group(host) for host in self.hosts]
        self.executors = cluster.old_executors(executors, *self.hosts)
        for group in self.groups:
            cluster.await_executors(group, self.executors)
            updates = group.actors[names.INGRESS]._loop.calls.executors
            eventually(lambda updates=updates: count == 1 or updates.has_peer(time.monotonic()), "gossip")
        self.clients = [cluster.client(host) for host in self.hosts]
        cluster.register(self.clients[0])
        if has_dag:
            assert create_dag(self.clients[0]).success
            for group in self.groups:
                eventually(lambda group=group: DAG in group.actors[names.SCHEDULER].status()["dags"])

    def await_exit(self, executor: Executor) -> None:
        """Wait until an executor has exited, and the errors for its lost calls would be in the store."""
        starts = executor.starts
        eventually(lambda: executor.starts > starts or not executor.is_running, "the executor exits")
        time.sleep(1.5)


def test_a_departing_executor_finishes_its_calls_and_their_consumers_get_the_results(
    cluster: Cluster,
) -> None:
    schedulers = Schedulers(cluster, 1, 4)
    (client,), last = schedulers.clients, holder(schedulers.executors, LAST)
    calls = [call_dag(client, x, last_s=0.2) for x in range(10)]
    cluster.depart(last)
    for call in [*calls]:
        reply = client.call(ONE_SHOT, [value_of(CloudburstReference(call.key))])
        calls.append(Accepted(reply.response_id, -call.expected))
    schedulers.await_exit(last)
    cluster.assert_only_results(calls)


def test_an_unpin_does_not_fail_the_calls_that_have_passed_the_executor(cluster: Cluster) -> None:
    schedulers = Schedulers(cluster, 1, 3)
    (client,), first = schedulers.clients, holder(schedulers.executors, FIRST)
    calls = [call_dag(client, x, last_s=1.0) for x in range(3)]
    cluster.assert_only_results(calls[:1])
    cluster.unpin(first, FIRST)
    cluster.assert_only_results(calls)


def test_the_calls_of_a_crashed_last_executor_get_an_error(cluster: Cluster) -> None:
    schedulers = Schedulers(cluster, 1, 3)
    last = holder(schedulers.executors, LAST)
    calls = [call_dag(schedulers.clients[0], 1, first_s=1.0)]
    last.crash()
    eventually(lambda: all(cluster.outcomes(calls)), "the call ends")
    assert "the executor exited" in str(cluster.outcomes(calls))


def test_a_deletion_waits_for_the_calls_of_another_scheduler(cluster: Cluster) -> None:
    schedulers = Schedulers(cluster, 2, 3)
    owner, other = schedulers.clients
    calls = [call_dag(other, x, first_s=0.15) for x in range(20)]
    assert owner.delete_dag(DAG).success
    cluster.assert_only_results(calls)
    eventually(lambda: not any(each.functions for each in schedulers.executors), "the pins are released")


def test_a_cloudburst_scheduler_starts_after_the_deletion_of_a_dag_that_another_lists(
    cluster: Cluster,
) -> None:
    schedulers = Schedulers(cluster, 1, 2)
    first, second = new_address(), new_address()
    cluster.management.schedulers = [*schedulers.hosts, first, second]
    learner = cluster.old_scheduler(first)
    eventually(lambda: DAG in learner.dags, "the DAG is learned")
    assert schedulers.clients[0].delete_dag(DAG).success
    later = cluster.old_scheduler(second)
    eventually(lambda: DAG in later.dags, "the new scheduler has read the DAG")
    assert call_dag(schedulers.clients[0], 1) is None, "the gossip does not bring the DAG back"
    assert create_dag(schedulers.clients[0]).success


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "with further one-shot calls"])
def test_executors_that_have_run_one_shot_calls_are_restarted_for_pins(
    cluster: Cluster, is_idle: bool
) -> None:
    schedulers = Schedulers(cluster, 1, 3, has_dag=False)
    (client,) = schedulers.clients
    calls = [call_one_shot(client, x) for x in range(30 if is_idle else 1500)]
    cluster.assert_only_results(calls[:30])
    assert create_dag(client).success
    cluster.assert_only_results([*calls, call_dag(client, 1)])
    restarted = sum(each.starts > 1 for each in schedulers.executors)
    # Under a backlog, a restart may come too late for its pin, and the third executor is tried.
    assert restarted in ((2,) if is_idle else (2, 3))


# --- generated events ---

EVENTS: Final = 9


class Events:
    """Draws events while calls go on. The oracle is Cloudburst's scheduler, which only forwards calls.

    With it, a call is lost only if its executor exits with the call, at an order of the management node or in
    a crash. Departures, replicas, deletions and a scheduler's restart lose no call.
    """

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self._schedulers = Schedulers(cluster, 1 + seed % 2, 5)
        self._executors = self._schedulers.executors
        self.calls: list[Accepted] = []
        self.may_be_lost: set[str] = set()
        self.log: list[str] = []

    def run(self) -> None:
        events = [self._depart, self._unpin, self._replicate, self._delete]
        events += [self._crash, self._kill, self._restart_scheduler]
        events += self._rng.choices(events, k=EVENTS - len(events))
        for event in self._rng.sample(events, EVENTS):
            self._call_for(self._rng.uniform(0.0, PERIOD_S))
            self.log.append(event.__name__)
            event()
        self._call_until(lambda: {FIRST, LAST} <= {f for each in self._executors for f in each.functions})
        self._call_for(PERIOD_S)

    def safe_calls(self) -> list[Accepted]:
        return [call for call in self.calls if call.key not in self.may_be_lost]

    def _call(self) -> None:
        rng, client = self._rng, self._rng.choice(self._schedulers.clients)
        times = rng.choices([0.0, 0.02, 0.1, 0.4], [10, 10, 4, 1], k=2)
        call = call_one_shot(client, len(self.calls)) if rng.random() < 0.2 else None
        if call := call or call_dag(client, len(self.calls), *times):
            self.calls.append(call)
        time.sleep(0.08)

    def _call_for(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        self._call_until(lambda: time.monotonic() >= until)

    def _call_until(self, holds: Callable[[], object]) -> None:
        eventually(lambda: self._call() or holds(), f"after {self.log}")

    def _pinned(self) -> Executor:
        self._call_until(lambda: any(each.functions for each in self._executors))
        return self._rng.choice([each for each in self._executors if each.functions])

    def _depart(self) -> None:
        executor = self._pinned()
        self._cluster.depart(executor)
        self._call_until(lambda: not executor.functions)
        self._executors += self._cluster.old_executors(1, *self._schedulers.hosts)

    def _replicate(self) -> None:
        self._cluster.replicate(self._rng.choice(self._executors), self._rng.choice([FIRST, LAST]))

    def _delete(self) -> None:
        deleter, creator = self._rng.choices(self._schedulers.clients, k=2)
        self._call_until(lambda: deleter.delete_dag(DAG).success)
        self._call_until(lambda: create_dag(creator).success)

    def _unpin(self) -> None:
        executor = self._pinned()
        self._lose_process(executor, lambda: [self._cluster.unpin(executor, name) for name in (FIRST, LAST)])

    def _crash(self) -> None:
        executor = self._pinned()
        self._lose_process(executor, executor.crash)

    def _kill(self) -> None:
        """End an executor for good, as an exception in its function does."""
        executor = self._pinned()
        self._lose_process(executor, executor.close)
        self._executors += self._cluster.old_executors(1, *self._schedulers.hosts)

    def _restart_scheduler(self) -> None:
        """Replace a scheduler while the executors have calls, and it has none in its own queues."""
        number = self._rng.randrange(len(self._schedulers.hosts))
        self._cluster.assert_only_results(self.safe_calls())
        client = self._schedulers.clients[number]
        calls = [*filter(None, (call_dag(client, x, last_s=0.3) for x in range(4)))]
        self._cluster.assert_only_results(calls[:1])
        self.calls += calls
        self._schedulers.groups[number].close()
        self._schedulers.groups[number] = self._cluster.group(self._schedulers.hosts[number])

    def _lose_process(self, executor: Executor, end: Callable[[], object]) -> None:
        """End a process between two calls, so that it loses exactly those that it has."""
        starts, before = executor.starts, {*executor.lost}
        end()
        eventually(lambda: executor.starts > starts or not executor.is_running, "the executor restarts")
        self.may_be_lost |= executor.lost - before


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=pytest.mark.nightly) for n in range(2, 12))])
def test_an_error_is_final_and_only_an_exit_loses_calls(cluster: Cluster, seed: int) -> None:
    events = Events(cluster, seed)
    events.run()
    cluster.assert_only_results(events.safe_calls())
    for call, values in zip(events.calls, cluster.outcomes(events.calls), strict=True):
        assert call.expected not in values or {*values} == {call.expected}, f"{values} after {events.log}"
    assert len(events.calls) > 2 * len(events.may_be_lost)
