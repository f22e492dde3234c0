"""The Ingress actor: the methods that other actors call.

`IngressLoop` does the work in a thread of its own. It is a separate class, because Ray wraps all methods of
an actor's class, which would slow down each call.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Final, TypeVar

import ray

from ray_sched.cluster import names
from ray_sched.cluster.actor_process import (
    exit_for_restart,
    freeze_loaded_objects,
    prepare_process,
    was_restarted,
)
from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.messages import HandedOverResults, Supply
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.config import Config
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.pins.events import SendPin, SendUnpin
from ray_sched.core.slices import Work
from ray_sched.errors import TimedOutError
from ray_sched.ingress.stalls import Collector
from ray_sched.observe.metrics import Sample
from ray_sched.ray_access import actor_runtime
from ray_sched.wire import ports

if TYPE_CHECKING:
    from ray_sched.ingress.call_reports import Activity, CallReport
    from ray_sched.observe.timeline import Recorded

T = TypeVar("T")

LOOP_TIMEOUT_S: Final = 5.0
"""Time that a method waits for the loop."""


class IngressActor:
    CONCURRENCY_GROUPS: Final = {"events": 1}

    def __init__(self, config: Config) -> None:
        from ray_sched.ingress.loop import IngressLoop  # see `group.PARTS`

        prepare_process(config, names.INGRESS)
        self._config = config
        self._loop = IngressLoop(config, exit_for_restart, was_restarted())
        self._loop.start()
        self._metrics = MetricsPublisher(config, names.INGRESS, self._loop.samples)
        freeze_loaded_objects()
        if actor_runtime.of(config.group_name).has_processes:
            self._loop.collector = Collector(time.monotonic())

    # --- events from other actors, in the order in which each of them sends ---

    @ray.method(concurrency_group="events")
    def learn(self, update: Update) -> None:
        """From the Scheduler: changes of DAGs and functions. Returns when they are applied."""
        self._in_loop(lambda now: self._loop.calls.learn(update, now))

    @ray.method(concurrency_group="events")
    def send_pins(self, sends: list[SendPin | SendUnpin]) -> None:
        """From the Policy: pins and unpins to send."""
        self._loop.mailbox.put(lambda now: self._loop.executors.send_pins(sends, now))

    @ray.method(concurrency_group="events")
    def died(self, address: Address, will_restart: bool, pid: int = 0) -> None:
        """From the Policy: an executor's process has died, and whether Ray restarts it."""
        self._loop.mailbox.put(lambda now: self._loop.executors.died(address, will_restart, pid, now))

    @ray.method(concurrency_group="events")
    def retire(self, address: Address, yields: bool) -> bool:
        """From the Policy: send an idle executor no further calls. Returns False if it cannot leave now."""
        return self._in_loop(lambda now: self._loop.executors.retire(address, now, yields=yields))

    @ray.method(concurrency_group="events")
    def supply(self, supply: Supply) -> None:
        """From the Policy: how many executors there are, and whether further ones may start."""
        self._loop.mailbox.put(lambda now: self._loop.calls.on_supply(supply))

    @ray.method(concurrency_group="events")
    def set_retired(self, pins: frozenset[tuple[Address, str]]) -> None:
        """From the Policy: the functions that Cloudburst executors hold only for deleted DAGs."""
        self._loop.mailbox.put(lambda now: self._loop.executors.set_retired(pins))

    @ray.method(concurrency_group="events")
    def set_cached_keys(self, keys: dict[str, list[str]]) -> None:
        """From the Policy: the store keys that are cached at each IP address."""
        self._loop.mailbox.put(lambda now: self._loop.executors.set_cached_keys(keys))

    @ray.method(concurrency_group="events")
    def merge_locations(self, locations: list[tuple[str, Address]], sender: str) -> None:
        """From Gossip: what a peer says about the functions of executors."""
        self._loop.mailbox.put(lambda now: self._loop.executors.merge_locations(locations, now, sender))

    @ray.method(concurrency_group="events")
    def set_members(self, members: tuple[str, ...]) -> None:
        """From Gossip: the addresses of the live members, including this one."""
        self._loop.calls.members = members

    # --- questions ---

    def statuses(self) -> list[tuple[Status, float]]:
        """Return the status of each executor and when it came, for a restarted Policy."""
        return self._in_loop(lambda now: self._loop.calls.table.statuses())

    def unpinned(self, functions: set[str]) -> set[str]:
        """Return which of these functions no executor holds."""
        return self._in_loop(lambda now: functions - self._loop.calls.table.functions.keys())

    def ended_programs(self, programs: set[str]) -> set[str]:
        """Return which of these programs are not running."""
        is_running = self._loop.calls.programs.is_running
        return self._in_loop(lambda now: {program for program in programs if not is_running(program)})

    def handed_over_keys(self, dags: list[str]) -> dict[str, set[str]]:
        """Return the store keys of each DAG's latest results: see `HandedOverCalls.latest_keys`."""
        return self._in_loop(lambda now: self._loop.calls.owner.handed_over.latest_keys(dags))

    def drained_dags(self, dags: list[DagId]) -> dict[DagId, HandedOverResults]:
        """Return which of these deleted DAGs have no pending calls: see `DrainSearch.run`."""
        return self._report(lambda now: self._loop.calls.drained_dags(dags))

    def waiting_jobs(self, functions: set[str]) -> dict[str, int]:
        """Return the number of waiting jobs for those of these functions that have any."""
        return self._report(lambda now: self._loop.calls.jobs.count_waiting(functions))

    def ready(self) -> dict[str, Any]:
        """Wait until the executors and DAGs are known. Raises TimedOutError."""
        if not self._loop.calls.startup.serving.wait(self._config.start_timeout_s):
            raise TimedOutError(
                "the ingress got no response from the Scheduler and the Policy within start_timeout_s = "
                f"{self._config.start_timeout_s:g} s"
            )
        host, first = ports.endpoint(self._config.address, ports.CONNECT)
        return {"address": f"{host}:{first}-{first + ports.DAG_DELETE - ports.CONNECT}"}

    def status(self) -> dict[str, Any]:
        return {"pid": os.getpid(), **self._in_loop(self._loop.status)}

    def takes_calls(self) -> bool:
        """Return whether the loop answers, and accepts calls."""
        return self._in_loop(lambda now: self._loop.calls.takes_calls)

    def unserved_kinds(self) -> dict[str, float]:
        """Return the kinds that have waiting calls and no executor, and for how many seconds that is so."""
        return self._in_loop(self._loop.calls.unserved_kinds)

    def recent_calls(self, most: int) -> list[CallReport]:
        """Return the latest, the running and the first waiting calls: see `call_reports.recent_calls`."""
        from ray_sched.ingress import call_reports

        return self._report(lambda now: call_reports.recent_calls(self._loop.calls.owner, most, now))

    def ended_calls(self, after: int) -> tuple[int, list[CallReport]]:
        """Return how many calls have ended, and the latest of them: see `call_reports.ended_calls`."""
        from ray_sched.ingress import call_reports

        return self._short_report(lambda now: call_reports.ended_calls(self._loop.calls.owner, after, now))

    def one_call(self, name: str) -> CallReport | None:
        """Return the report of a call, by its id or idempotency key; None if it is not known."""
        return self._short_report(lambda now: self._loop.calls.one_call(name, now))

    def timeline(self, first: int) -> Recorded:
        """Return a page of the latest attempts: see `Timeline.page`."""
        return self._short_report(lambda now: self._loop.calls.timeline(first, now))

    def job_call(self, id: str) -> tuple[bytes, bytes]:
        """Return the header and the arguments of a listed job that waits, for `ray_sched.testing`."""
        [row] = self._in_loop(lambda now: self._loop.calls.jobs.file.by_ids([id]))
        return row.header, row.arguments

    def activity(self) -> Activity:
        """Return the time and the progress of calls, for `ray_sched.testing`."""
        from ray_sched.ingress.call_reports import activity

        calls = self._loop.calls
        return self._in_loop(lambda now: activity(calls.owner, calls.jobs.ledger.unix_s(now), now))

    def samples(self) -> list[Sample]:
        """Return the metrics of this actor."""
        return list(self._loop.samples())

    def why(self, name: str) -> ActorTrace:
        """Return what is known about a call, a store key, a function, a DAG, an executor or a request."""
        return self._report(lambda now: self._loop.calls.why(name, now))

    def jobs_copying(self) -> int:
        """See `CallHandler.jobs_copying`."""
        return self._in_loop(self._loop.calls.jobs_copying)

    def drain_within(self, left_s: float) -> int | None:
        """Begin or continue the drain: see `CallHandler.drain`."""
        return self._in_loop(lambda now: self._loop.drain(now, left_s))

    def stop(self) -> None:
        self._metrics.stop()
        self._loop.stop()

    def _in_loop(self, action: Callable[[float], T]) -> T:
        """Run an action in the loop's thread, and return its result. Raises its error, or TimedOutError."""
        done: Future[T] = Future()

        def act(now: float) -> None:
            try:
                done.set_result(action(now))
            except Exception as error:
                done.set_exception(error)

        return self._result_of(act, done)

    def _report(self, report: Callable[[float], Work[T]]) -> T:
        """Make a report about calls in the loop's thread, in slices, and return it."""
        done: Future[T] = Future()
        calls = self._loop.calls
        work = calls.when_restored(report)
        return self._result_of(
            lambda now: calls.work.start(work, now, done.set_result, done.set_exception), done
        )

    def _short_report(self, report: Callable[[float], T]) -> T:
        def in_one_slice(now: float) -> Work[T]:
            yield 0
            return report(now)

        return self._report(in_one_slice)

    def _result_of(self, act: Callable[[float], None], done: Future[T]) -> T:
        self._loop.mailbox.put(act)
        try:
            return done.result(LOOP_TIMEOUT_S)
        except TimeoutError:
            raise TimedOutError(f"the ingress loop did not respond within {LOOP_TIMEOUT_S:g} s") from None
