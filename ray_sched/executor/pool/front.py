"""What an executor's actor does in place of running functions: it passes work on, and merges the results."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, Final, NamedTuple

from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.core.catalog.process_keys import CLOUDBURST, RELEASE, is_valid, split_level
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.core.runs.events import DepartArrived, Event, Tick, UnpinArrived
from ray_sched.core.runs.load import Utilization
from ray_sched.core.runs.run_log import FinishedRun, RunLog
from ray_sched.errors import BadMessageError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.pool.control import ProcessSpec, Remains, ToActor, ToProcess
from ray_sched.executor.pool.pins import Pins
from ray_sched.executor.pool.processes import (
    ANSWER_S,
    Launcher,
    Process,
    ProcessEvents,
    ProcessPool,
    surroundings_of_actor,
)
from ray_sched.executor.process.memory_guard import private_bytes
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import message_types
from ray_sched.wire.codec import parse
from ray_sched.wire.kinds import is_release

UTILIZATION_S: Final = 0.1
"""How long the periodic status waits for the processes. One that does not answer counts as busy."""
MESSAGES_WAIT_S: Final = 60.0
"""A process that does not respond for this time gets no user messages, which would pile up."""
MAX_UNTAKEN: Final = 500
"""Calls of Cloudburst's protocol stay in their sockets while a process is so far behind."""


class _PoolUtilization(Utilization):
    def __init__(self, pool: ProcessPool) -> None:
        super().__init__(0.0)
        self._pool = pool

    def take(self, now: float) -> float:
        shares = self._pool.ask_all("utilization", timeout_s=UTILIZATION_S).values()
        return min(1.0, sum(1.0 if share is None else share for share in shares))


class ActorParts(NamedTuple):
    """The parts of the actor that get what its processes report."""

    reports: Reports
    prints: Prints
    runs: RunLog
    cache: MachineCache
    post: Callable[[Event], None]
    on_stuck: Callable[[], None]
    on_release: Callable[[ReleaseLoad], None]
    """For these two see `ExecutorServer`."""


class Front:
    """The programs' processes, as the other parts of the actor's `ExecutorServer` use them. Thread-safe."""

    def __init__(self, base: ExecutorBase, parts: ActorParts, launcher: Launcher) -> None:
        self._base = base
        self._parts = parts
        self._launcher = launcher
        events = ProcessEvents(
            self._on_created, self._on_message, self._on_exit, parts.on_stuck, self._has_state
        )
        silent_s = base.config.scheduler.silent_call_timeout_s
        self._pool = ProcessPool(launcher.forks, self._make_spec, self._journal_of, events, silent_s)
        period_s = base.config.constants.reload_period_s
        self.pins: Pins = Pins(
            self._pool,
            base.kvs,
            period_s,
            lambda name: parts.post(UnpinArrived(name)),
            is_release=is_release(base.kind),
        )
        self.is_loading = is_release(base.kind)
        """Whether the process of the executor's release has yet to report that it is loaded."""
        self._wanted: tuple[tuple[str, ...], bool] | None = None
        self._is_departing = False
        self._exited_at = -math.inf
        """When a process has last exited. It may have worked until then."""
        self._counts_of_exited = Counter[str]()
        self._merging = threading.Lock()
        self._has_loaded = False
        """Whether the present process of the release has reported the end of its loading."""
        parts.reports.utilization = _PoolUtilization(self._pool)

    def start(self) -> None:
        self._pool.start()

    def load_release(self) -> None:
        self._pool.process_for(RELEASE)

    def _has_state(self, key: str) -> bool:
        return self.pins.has_state(key)

    def _journal_of(self, key: str) -> Path:
        return self._base.file_of(key, ".outcomes")

    def _make_spec(self, key: str, follows_crash: bool) -> ProcessSpec:
        base, reports, launcher = self._base, self._parts.reports, self._launcher
        sessions = [(each.session, each.is_native) for each in reports.outcomes.schedulers]
        return ProcessSpec(
            base.config, base.ip, base.tid, base.kind, key, sessions, reports.origin, follows_crash,
            *surroundings_of_actor(launcher.environment), launcher.role,
        )  # fmt: skip

    # --- to the processes ---

    def forward_native(self, body: bytes, message_type: bytes) -> bool:
        """Pass on a message from an Ingress. Return False if it is for the actor. Raises BadMessageError."""
        plain_type, key = message_types.split_process(message_type)
        if plain_type == message_types.RETIRE:
            self._pool.retire(body.decode(errors="replace"))
            return True
        if plain_type == message_types.KILL:
            self._pool.kill_if_silent(body.decode(errors="replace"))
            return True
        if not key:
            return False
        if not is_valid(key):
            raise BadMessageError("a message has an invalid process key")
        process = self._pool.processes.get(key)
        if process is None and plain_type == message_types.RUN and self._needs_process(parse(pb.Run, body)):
            process = self._pool.process_for(key)
        if process is not None:  # the numbers of the runs reveal a lost message
            process.channel.send(ToProcess.NATIVE, body, plain_type)
        return True

    def _needs_process(self, run: pb.Run) -> bool:
        """Return whether a `Run` has calls, or is the heartbeat for a process that should have some."""
        schedulers = [each for each in self._parts.reports.outcomes.schedulers if each.session == run.session]
        for scheduler in schedulers:
            scheduler.is_native = True
        return bool(schedulers) and (bool(run.ids) or run.oldest < run.first)

    def forward_cloudburst(self, function: str, port: str, message: bytes) -> None:
        self._pool.send_cloudburst(self.pins.key_of(function), port, message)

    def forward_user_message(self, message: bytes) -> None:
        """Pass on a message to the executor's address. Only a function that runs now can receive it."""
        for process in self._pool.all():
            if process.silent_s < MESSAGES_WAIT_S:
                process.channel.send(ToProcess.USER_MESSAGE, message)

    @property
    def is_behind(self) -> bool:
        return self._pool.untaken > MAX_UNTAKEN

    @property
    def has_processes(self) -> bool:
        return bool(self._pool.processes)

    def want(self, functions: tuple[str, ...], is_alone: bool) -> None:
        self._wanted = functions, is_alone
        self._pool.send_to_all(ToProcess.WANT, *self._wanted)

    def depart(self, is_last: bool) -> None:
        self._is_departing = True
        self._pool.send_to_all(ToProcess.DEPART, is_last)

    def stop(self, timeout_s: float) -> None:
        self._pool.stop(timeout_s)

    def _on_created(self, process: Process) -> None:
        if self._wanted is not None:
            process.channel.send(ToProcess.WANT, *self._wanted)
        self.pins.restore(process)
        if self._is_departing:
            process.channel.send(ToProcess.DEPART, False)

    # --- from the processes ---

    def _on_message(self, process: Process, kind: ToActor, *arguments: Any) -> None:
        match kind:
            case ToActor.REPORT:
                method, given = arguments
                getattr(self._parts.reports, method)(*given)
            case ToActor.RELEASE if process.key == RELEASE:
                self._follow_release(*arguments)
            case ToActor.MISPLACED:
                function, key, messages = arguments
                self.pins.note_key(function, key)
                for port, message in messages:
                    self._pool.send_cloudburst(key, port, message)
            case ToActor.REMAINS:
                self._keep(process, *arguments)

    def _follow_release(self, release: ReleaseLoad) -> None:
        reports = self._parts.reports
        self.is_loading = not release.functions
        self._has_loaded = True
        self._parts.on_release(release)
        if release.phase is ReleasePhase.WORN:
            self._parts.post(DepartArrived())
        running = release.phase is not ReleasePhase.BROKEN and not self._is_departing
        if running != reports.running:
            reports.running = running
            reports.status()

    def _on_exit(self, process: Process) -> None:
        self._exited_at = time.monotonic()
        self._parts.cache.adopt_files()
        with self._merging:
            self._counts_of_exited.update(process.counts)
            process.counts = {}
        if process.key == RELEASE and not process.is_orderly:
            if not self._has_loaded:  # the Policy counts the crashes of a release by those of its actors
                self._parts.on_stuck()
            self._has_loaded = False
        self._parts.post(Tick())  # a departing executor waits for this

    def _keep(self, process: Process, remains: Remains) -> None:
        process.has_announced_exit = True
        process.is_orderly = remains.is_orderly
        self._add_runs(process, remains.runs)
        self._parts.prints.keep(remains.prints)
        for entry in remains.history:
            self._base.history.add(entry)
        process.counts = remains.counts

    # --- what the processes know ---

    def collect_runs(self) -> None:
        """Add the processes' latest runs to the actor's `RunLog`."""
        added = [self._collect_runs_of(process) for process in self._pool.responsive()]
        wait(added, ANSWER_S)

    def _collect_runs_of(self, process: Process) -> Future[None]:
        added: Future[None] = Future()

        def add(answer: Future[Sequence[FinishedRun] | None]) -> None:  # a late answer counts, too
            self._add_runs(process, answer.result() or ())
            added.set_result(None)

        self._pool.ask(process, "new_runs").add_done_callback(add)
        return added

    def _add_runs(self, process: Process, runs: Sequence[FinishedRun]) -> None:
        log = self._parts.runs
        with self._merging:
            for run in runs:
                log.skip(run.number - process.last_run - 1)
                log.append(run)
                process.last_run = run.number

    def activity(self) -> tuple[float, Counter[str]]:
        """Return the least `ExecutorServer.idle_s` of the processes, and the sum of their counts."""
        answers = self._pool.ask_all("activity")
        with self._merging:
            counts = self._counts_of_exited.copy()
            for process, answer in answers.items():
                if answer is not None and not process.exited.is_set():
                    process.counts = answer[1]
                counts.update(process.counts)
        idle = [time.monotonic() - self._exited_at] + [
            0.0 if answer is None else answer[0] for answer in answers.values()
        ]
        return min(idle), counts

    def statuses(self) -> list[dict[str, Any]]:
        """Return the id, the program and the memory of each process, with its own status if it answers."""
        statuses = []
        for process, answer in self._pool.ask_all("status").items():
            if process.pid:
                status = answer or {}
                program = _program_name(process.key, status.get("script", ""))
                statuses.append(
                    status
                    | {"pid": process.pid, "program": program, "memory_bytes": private_bytes(process.pid)}
                )
        return statuses

    def prints(self, call_id: str) -> list[str]:
        return [line for lines in self._pool.ask_all("prints", call_id).values() for line in lines or ()]

    def about(self, name: str) -> list[tuple[float, str]]:
        return [line for lines in self._pool.ask_all("about", name).values() for line in lines or ()]


def _program_name(key: str, script: str) -> str:
    """Return whom a process serves, for people."""
    first_key = split_level(key)[0]
    if first_key == CLOUDBURST:
        return "Cloudburst clients"
    if first_key == RELEASE:
        return "its release"
    return f"{script or 'program'} ({first_key[-6:]})"
