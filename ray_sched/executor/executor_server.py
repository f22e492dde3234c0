"""An executor of the wire protocol, without Ray: starts and stops it, and describes its state.

| module | content |
| --- | --- |
| `base`, `parts` | create what the threads share |
| `run_thread` | receives calls, runs functions, and reports their outcomes |
| `io_thread` | does what must not wait for functions |
| `occupancy` | which calls may run in the process at the same time |
| `time_limits` | how functions are stopped |
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from ray_sched.basics.sleeping import sleep
from ray_sched.config import Config
from ray_sched.core.calls.programs import dag_call_of, program_of
from ray_sched.core.catalog import nameless_releases
from ray_sched.core.catalog.releases import ReleaseLoad, table_key
from ray_sched.core.runs.events import DepartArrived
from ray_sched.core.runs.run_log import MAX_RETURNED, FinishedRun
from ray_sched.executor.code.nameless_release import LoadedNamelessRelease
from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.io.io_thread import IoThread
from ray_sched.executor.parts import DIED, Components
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.run_thread import RunThread
from ray_sched.journal.runtime_folder import runtime_file
from ray_sched.observe.logs import entry_logger
from ray_sched.wire.kinds import CPU, is_nameless, is_release

logger = logging.getLogger(__name__)

IN_FLIGHT_S: Final = 0.2
"""Time for which a stopping executor still accepts the calls of other schedulers."""
GOSSIP_S: Final = 1.0
"""Time in which a native scheduler notes a departure, and its earlier gossip arrives."""
LOCAL_STOP_S: Final = 1.0
"""How long a local executor waits for its function. No kill frees its ports if the group's stop times out."""


class ExecutorServer:
    """Executor thread `tid` on `ip`, by default on the group's host.

    Args:
        on_stuck: Called in the I/O thread if a function must be stopped, or takes too long to load. By
            default the process exits with status 1, and has to be started again.
        on_departed: Called in the run thread when a departing executor has finished. `stop` is still
            necessary.
        on_release: Called in the run thread when the state of the executor's release changes.
        owns_process: Whether programs may change the process's modules, paths and working directory.
            Otherwise functions use those of this process.
        is_local: Whether the executor runs in the process of a program. No new process follows `on_stuck`.
        is_extra: Whether the executor is only for calls that others have refused.
        labels: The labels of the executor's Ray node.
    """

    def __init__(
        self,
        config: Config,
        tid: int,
        *,
        kind: str = CPU,
        ip: str | None = None,
        on_stuck: Callable[[], None] = lambda: os._exit(1),
        on_departed: Callable[[], None] = lambda: None,
        on_release: Callable[[ReleaseLoad], None] = lambda release: None,
        owns_process: bool = False,
        is_local: bool = False,
        is_extra: bool = False,
        labels: dict[str, str] | None = None,
    ) -> None:
        self.ip = ip or config.host
        self.tid = tid
        self.kind = kind
        self.is_extra = is_extra
        self._labels = labels or {}
        self.history = History(config.constants.remembered)
        self.history.report_to(entry_logger(logger, logging.DEBUG))
        if is_release(kind):  # another group may have a release with the same name
            config = config.replace(**{"executor.scheduler_ips": ()})
        self._config = config
        self._on_stuck = on_stuck
        self._on_departed = on_departed
        self._owns_process = owns_process
        self._is_local = is_local
        self._release: LoadedRelease | LoadedNamelessRelease | None = None
        if is_nameless(kind):
            key = nameless_releases.table_key(config)
            self._release = LoadedNamelessRelease(kind, key, on_release)
        elif is_release(kind):
            key = table_key(config.kvs.host, config.group_name)
            self._release = LoadedRelease(kind, key, runtime_file(config, "releases"), on_release)
        self._threads: list[threading.Thread] = []
        self._stop_wait_ends_at: float | None = None

    def start(self, on_bound: Callable[[], None] = lambda: None) -> None:
        """Bind the ports, answer the calls that the previous process did not finish, and begin to work.

        `on_bound` is called before any function runs.

        Raises PortTakenError or ConfigError if a port or the journal's folder cannot be used.
        """
        self._parts = parts = Components(
            self._config, self.ip, self.tid, self.kind, self.history, self._owns_process, self._release,
            is_local=self._is_local,
        )  # fmt: skip
        on_bound()
        parts.reports.is_extra = self.is_extra
        parts.reports.labels = self._labels
        self._run_thread = RunThread(parts, self._on_departed)
        io_thread = IoThread(parts, self._run_thread, self._on_stuck)
        for name, target in (("io", io_thread.run), ("run", self._run_thread.run)):
            thread = threading.Thread(target=target, name=f"executor-{self.tid}-{name}", daemon=True)
            self._threads.append(thread)
            thread.start()

    def load_release(self) -> None:
        """Let the executor of a release run the user's code. It takes no calls until that is done."""
        if self._release is not None:
            self._release.may_load.set()

    def want(self, functions: tuple[str, ...], *, is_alone: bool) -> None:
        """Set the functions with `setup` that this executor loads: see `LoadedNamelessRelease.want`."""
        assert isinstance(self._release, LoadedNamelessRelease)
        self._release.want(functions, is_alone=is_alone)

    def status(self) -> dict[str, Any]:
        """Return its address, its functions, what it is doing, and its counters."""
        parts, run_thread = self._parts, self._run_thread
        now = time.monotonic()
        return {
            "ip": self.ip,
            "tid": self.tid,
            "type": self.kind,
            "extra": self.is_extra,
            "functions": list(parts.reports.functions),
            "utilization": parts.reports.last_utilization,
            "running": parts.reports.running,
            "doing": [
                {
                    "function": each.function,
                    "id": (id := each.requests[0].id if each.requests else ""),
                    "call": dag_call_of(id) if id and each.requests[0].header.is_step else id,
                    "arguments": each.requests[0].shown if each.requests else "",
                    "program": program_of(id),
                    "seconds": round(now - each.began, 3),
                    "waits_for_a_call": parts.async_calls.waits_for_a_call(each),
                }
                for each in (*parts.stack.all, *parts.async_calls.all.copy())
            ],
            "queued": parts.queue.queued,
            "waiting": parts.queue.waiting,
            **run_thread.counts,
            **parts.endings.counts,
            **self.cache_counts(),
            "lost_results": parts.cloudburst_answers.lost,
            "bad_messages": parts.receiver.bad_messages,
        }

    def cache_counts(self) -> dict[str, int]:
        """Return the hits, misses and fetched bytes of large inputs since the start."""
        return self._parts.load.cache.counts.copy()

    def prints(self, call_id: str) -> list[str]:
        """Return the lines that a call has printed: see `Prints.of`."""
        return self._parts.prints.of(call_id)

    def runs_after(self, number: int, most: int = MAX_RETURNED) -> list[FinishedRun]:
        """Return the finished runs after a number: see `RunLog.after`."""
        return self._parts.endings.runs.after(number, most)

    @property
    def idle_s(self) -> float:
        """Seconds since the executor last had work."""
        queue, reports = self._parts.queue, self._parts.reports
        is_loading = self._release is not None and not self._release.functions
        if (
            is_loading
            or queue.queued
            or queue.waiting
            or reports.utilization.working
            or self._parts.async_calls.all
        ):
            return 0.0
        return time.monotonic() - max(self._run_thread.last_work, self._parts.async_calls.ended_at)

    def depart(self, is_last: bool) -> None:
        """Take no more pins, finish all work, and leave. With `is_last`, the group sends no further calls."""
        self._parts.post(DepartArrived(is_last and len(self._config.scheduler_ips) == 1))

    def drain(self) -> bool:
        """Ask other schedulers to send no more calls. Return whether some of their calls may still run."""
        return self._config.shares_executors and (not self._announce_stop() or self.idle_s < IN_FLIGHT_S)

    def _announce_stop(self) -> bool:
        """Take the next step in telling the schedulers. Return True once their last calls have arrived.

        Native schedulers are told first. If their gossip named this executor after its departure, a
        Cloudburst scheduler would send it calls for ever.
        """
        reports, now = self._parts.reports, time.monotonic()
        outcomes = reports.outcomes
        if self._stop_wait_ends_at is None:
            has_both_kinds = len({each.is_native for each in outcomes.schedulers}) > 1
            outcomes.only_native = has_both_kinds
        elif now < self._stop_wait_ends_at:
            return False
        elif outcomes.only_native:
            outcomes.only_native = False
        else:
            return True
        self._stop_wait_ends_at = now + (GOSSIP_S if outcomes.only_native else IN_FLIGHT_S)
        reports.stopped()
        return False

    def stop(self, timeout_s: float = 3.0) -> None:
        """Notify the schedulers, close the ports, and end the threads. May be called again.

        Runs that have not started are returned, and other unfinished calls get an error.

        A function that runs for longer than `timeout_s` keeps its thread until it returns.
        """
        if not self._threads or self._parts.stopping.is_set():
            return
        if self._config.shares_executors:
            while not self._announce_stop():
                sleep(IN_FLIGHT_S / 4)
        else:
            self._parts.reports.stopped()
        self._parts.stopping.set()
        deadline = time.monotonic() + (min(timeout_s, LOCAL_STOP_S) if self._is_local else timeout_s)
        self._parts.receiver.wake()
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))
        if self._threads[-1].is_alive():
            self._run_thread.is_abandoned = True
            self._parts.reports.end_all(DIED)
            self._parts.close()
        self._parts.exit_hooks.run()
        if isinstance(self._release, LoadedRelease):
            self._release.leave()
