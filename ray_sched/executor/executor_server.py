"""An executor of the wire protocol, without Ray: starts and stops it, and describes its state.

| module | content |
| --- | --- |
| `base`, `parts` | create what the threads share |
| `run_thread` | receives calls, runs functions, and reports their outcomes |
| `io_thread` | does what must not wait for functions |
| `occupancy` | which calls may run in the process at the same time |
| `time_limits` | how functions are stopped |
| `pool` | the processes of programs. Each has a server of its own, without ports. |
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final

from ray_sched.basics.sleeping import sleep
from ray_sched.config import Config
from ray_sched.core.calls.programs import dag_call_of, program_of
from ray_sched.core.catalog import nameless_releases
from ray_sched.core.catalog.releases import ReleaseLoad, table_key
from ray_sched.core.runs.events import DepartArrived
from ray_sched.core.runs.load import CACHE_COUNTS
from ray_sched.core.runs.run_log import MAX_RETURNED, FinishedRun
from ray_sched.executor.code.nameless_release import LoadedNamelessRelease
from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.io.io_thread import IoThread
from ray_sched.executor.parts import DIED, Components
from ray_sched.executor.pool.front import ActorParts, Front
from ray_sched.executor.pool.process_reports import Actor
from ray_sched.executor.pool.processes import Launcher
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.run_thread import RunThread
from ray_sched.journal.runtime_folder import runtime_file
from ray_sched.observe.logs import entry_logger
from ray_sched.wire.kinds import CPU, is_nameless, is_release

logger = logging.getLogger(__name__)

PROCESS_FIELDS: Final = "pid", "program", "memory_bytes"
KILL_S: Final = 6.0
"""How long a program's process may take beyond the time-out of a stop, for its exit hooks."""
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
        launcher: With this, functions run in the processes of their programs, and not in this one.
        actor: Set if this process is one of those.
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
        launcher: Launcher | None = None,
        actor: Actor | None = None,
        labels: dict[str, str] | None = None,
    ) -> None:
        self.ip = ip or config.host
        self.tid = tid
        self.kind = kind
        self._launcher = launcher
        self._actor = actor
        self._on_release = on_release
        self._wanted: tuple[tuple[str, ...], bool] | None = None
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
        if launcher is not None:
            pass  # the process of the release loads it
        elif is_nameless(kind):
            key = nameless_releases.table_key(config)
            self._release = LoadedNamelessRelease(kind, key, on_release)
        elif is_release(kind):
            key = table_key(config.kvs.host, config.group_name)
            self._release = LoadedRelease(kind, key, runtime_file(config, "releases"), on_release)
        self._io_thread: threading.Thread | None = None
        self._has_ended = threading.Event()
        """Set when the run thread has closed its sockets."""
        self._stop_wait_ends_at: float | None = None

    def start(self) -> None:
        """Call `open`, and begin to work in new threads."""
        self.open()
        threading.Thread(target=self.run_in_this_thread, name=f"executor-{self.tid}-run", daemon=True).start()

    def open(self) -> None:
        """Bind the ports, and read which calls the previous process did not finish.

        Raises PortTakenError or ConfigError if a port or the journal's folder cannot be used.
        """
        self.parts = parts = Components(
            self._config, self.ip, self.tid, self.kind, self.history, self._owns_process, self._release,
            is_local=self._is_local, actor=self._actor, has_processes=self._launcher is not None,
        )  # fmt: skip
        parts.reports.labels = self._labels
        if self._launcher is not None:
            of_actor = ActorParts(
                parts.reports, parts.prints, parts.endings.runs, parts.blobs.cache,
                parts.post, self._on_stuck, self._on_release,
            )  # fmt: skip
            front = Front(parts, of_actor, self._launcher)
            parts.use_processes(front)
            if self._wanted is not None:
                front.want(*self._wanted)
            front.start()
        self._run_thread = RunThread(parts, self._on_departed)
        io_thread = IoThread(parts, self._run_thread, self._on_stuck)
        self._io_thread = threading.Thread(target=io_thread.run, name=f"executor-{self.tid}-io", daemon=True)
        self._io_thread.start()

    def run_in_this_thread(self) -> None:
        """Receive calls and run functions, until `stop` is called."""
        try:
            self._run_thread.run()
        finally:
            self._has_ended.set()

    def load_release(self) -> None:
        """Let the executor of a release run the user's code. It takes no calls until that is done."""
        if self._release is not None:
            self._release.may_load.set()
        elif self.parts.front is not None and is_release(self.kind):
            self.parts.front.load_release()

    def want(self, functions: tuple[str, ...], *, is_alone: bool) -> None:
        """Set the functions with `setup` that this executor loads: see `LoadedNamelessRelease.want`."""
        if self._launcher is not None:
            self._wanted = functions, is_alone  # the Policy may say so before `start`
            if self._io_thread is not None and self.parts.front is not None:
                self.parts.front.want(*self._wanted)
            return
        assert isinstance(self._release, LoadedNamelessRelease)
        self._release.want(functions, is_alone=is_alone)

    def status(self) -> dict[str, Any]:
        """Return its address, its functions, what it is doing, and its counters."""
        parts = self.parts
        now = time.monotonic()
        status: dict[str, Any] = {
            "ip": self.ip,
            "tid": self.tid,
            "type": self.kind,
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
            **self.counts(),
            "processes": [],
        }
        for process in parts.front.statuses() if parts.front else ():
            for name in "doing", "queued", "waiting":
                if name in process:
                    status[name] += process[name]
            status["processes"].append({name: process[name] for name in PROCESS_FIELDS})
        return status

    def counts(self) -> dict[str, int]:
        """Return the executor's counters since its start, including those of its processes."""
        parts = self.parts
        counts = Counter(
            **self._run_thread.counts,
            **parts.endings.counts,
            **parts.load.cache.counts,
            lost_results=parts.cloudburst_answers.lost,
            bad_messages=parts.receiver.bad_messages,
        )
        if parts.front is not None:
            counts.update(parts.front.activity()[1])
        return dict(counts)

    def cache_counts(self) -> dict[str, int]:
        """Return the hits, misses and fetched bytes of large inputs since the start."""
        counts = self.counts()
        return {name: counts[name] for name in CACHE_COUNTS}

    def prints(self, call_id: str) -> list[str]:
        """Return the lines that a call has printed: see `Prints.of`."""
        of_processes = self.parts.front.prints(call_id) if self.parts.front else []
        return self.parts.prints.of(call_id) + of_processes

    def about(self, name: str) -> list[tuple[float, str]]:
        """Return what has happened here to a call, a function or a DAG: see `Ring.about`."""
        front = None if self._io_thread is None else self.parts.front
        of_processes = front.about(name) if front else []
        return sorted([*self.history.about(name), *of_processes], key=itemgetter(0))

    def runs_after(self, number: int, most: int = MAX_RETURNED) -> list[FinishedRun]:
        """Return the finished runs after a number: see `RunLog.after`."""
        if self.parts.front is not None:
            self.parts.front.collect_runs()
        return self.parts.endings.runs.after(number, most)

    @property
    def idle_s(self) -> float:
        """Seconds since the executor last had work."""
        parts, queue = self.parts, self.parts.queue
        is_loading = self._release is not None and not self._release.functions
        has_work = parts.events.queued or queue.queued or queue.waiting or queue.has_pins
        if is_loading or has_work or parts.reports.utilization.working or parts.async_calls.all:
            return 0.0
        idle_s = time.monotonic() - max(self._run_thread.last_work, parts.async_calls.ended_at)
        if parts.front is None:
            return idle_s
        return 0.0 if parts.front.is_loading else min(idle_s, parts.front.activity()[0])

    def depart(self, is_last: bool) -> None:
        """Take no more pins, finish all work, and leave. With `is_last`, the group sends no further calls."""
        self.parts.post(DepartArrived(is_last and len(self._config.scheduler_ips) == 1))

    def drain(self) -> bool:
        """Ask other schedulers to send no more calls. Return whether some of their calls may still run."""
        return self._config.shares_executors and (not self._announce_stop() or self.idle_s < IN_FLIGHT_S)

    def _announce_stop(self) -> bool:
        """Take the next step in telling the schedulers. Return True once their last calls have arrived.

        Native schedulers are told first. If their gossip named this executor after its departure, a
        Cloudburst scheduler would send it calls for ever.
        """
        reports, now = self.parts.reports, time.monotonic()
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
        if self._io_thread is None or self.parts.stopping.is_set():
            return
        if self._config.shares_executors and self._actor is None:
            while not self._announce_stop():
                sleep(IN_FLIGHT_S / 4)
        else:
            self.parts.reports.stopped()
        if self.parts.front is not None:
            self.parts.front.stop(timeout_s + KILL_S)
        self.parts.stopping.set()
        deadline = time.monotonic() + (min(timeout_s, LOCAL_STOP_S) if self._is_local else timeout_s)
        self.parts.receiver.wake()
        self._io_thread.join(max(0.0, deadline - time.monotonic()))
        if not self._has_ended.wait(max(0.0, deadline - time.monotonic())):
            self._run_thread.is_abandoned = True
            self.parts.reports.end_all(DIED)
            self.parts.close()
        self.parts.exit_hooks.run()
        if isinstance(self._release, LoadedRelease):
            self._release.leave()
