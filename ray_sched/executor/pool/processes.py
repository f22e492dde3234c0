"""The actor's side of an executor's processes: it starts them, forwards to them, and retires them."""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, Final, NamedTuple

from ray_sched.code.import_log import working_directory
from ray_sched.core.backoff import Backoff
from ray_sched.core.catalog.process_keys import RELEASE, is_valid, split_level
from ray_sched.executor.pool.control import ControlChannel, ProcessSpec, ToActor, ToProcess
from ray_sched.executor.pool.forks import ForkServer

logger = logging.getLogger(__name__)

KEPT_IDLE: Final = 4
"""So many processes stay although they are idle, because their programs may call again."""
IDLE_S: Final = 2.0
"""Further ones are retired after this time without work."""
MOST_IDLE: Final = 16
"""Beyond this number, they are retired at once. That bounds the memory for many programs."""
LEVEL_IDLE_S: Final = 30.0
"""A further process of a program is retired after this time without work."""
CHECK_S: Final = 1.0
ANSWER_S: Final = 0.5
"""How long to wait for an answer. A process cannot answer while a function holds the GIL."""
CANCELLED_S: Final = 3.0
MAX_FAILED_STARTS: Final = 3
RESTART_BACKOFF: Final = Backoff(0.2, 5.0)
"""The delay of a successor if processes keep dying by themselves, or do not start."""
STABLE_S: Final = 10.0
"""The death of an older process is not early."""
_OF_RAYS_WORKERS: Final = "RAY_JOB_ID", "RAY_RAYLET_PID"
"""A function that uses Ray is a driver, which must not have these."""


class Launcher(NamedTuple):
    """What the actor brings for the start of processes."""

    forks: ForkServer
    role: str = ""
    environment: Mapping[str, str] = {}
    """Variables for the processes, in addition to those of the actor."""


class FailureSeries(NamedTuple):
    """What has happened in a row to the processes with one key."""

    deaths: int = 0
    """The early deaths that no call explains, including the `starts`."""
    starts: int = 0
    """The starts that have failed."""


NO_FAILURES: Final = FailureSeries()


class Process:
    """One process, from the request for its start to its exit."""

    def __init__(self, key: str, channel: ControlChannel, lifeline: int) -> None:
        self.key = key
        self.channel = channel
        self.lifeline = lifeline
        self.pid = 0
        """0 until it has started."""
        self.created_at = time.monotonic()
        self.failures = NO_FAILURES
        """Those of its predecessors."""
        self.follows_crash = False
        self.has_announced_exit = False
        self.is_leaving = False
        """Whether it was retired. Then its successor gets the messages of Cloudburst's protocol."""
        self.is_orderly = False
        """Whether it has announced an exit that needs no successor."""
        self.untaken: deque[tuple[str, bytes]] = deque()
        """The messages of Cloudburst's protocol that it has not journalled. Its successor gets them."""
        self.questions: dict[int, Future[Any]] = {}
        self.asked_at = math.inf
        """When it was asked the oldest question since its latest message."""
        self.counts: Mapping[str, int] = {}
        """Its latest `ExecutorServer.counts`."""
        self.last_run = 0
        """The number of the latest run in its `RunLog` that the actor has."""
        self.exited = threading.Event()

    @property
    def silent_s(self) -> float:
        """How long it has not answered, as while a function holds the GIL."""
        return max(0.0, time.monotonic() - self.asked_at)


class ProcessEvents(NamedTuple):
    """The callbacks of a `ProcessPool`. The threads that read the processes' channels call them."""

    on_created: Callable[[Process], None]
    """Sends a new process what it needs before any call, such as its pins."""
    on_message: Callable[..., None]
    """Gets a process, and a message that the pool does not handle itself."""
    on_exit: Callable[[Process], None]
    on_failed: Callable[[], None]
    """Called if processes cannot start."""
    has_state: Callable[[str], bool]
    """Returns whether the process with a key must stay, because its pins keep state."""


class ProcessPool:
    """The processes of one executor, by key. Thread-safe.

    Args:
        make_spec: Returns the first message for a key, and whether its predecessor has died.
        journal_of: Returns the path of the journal for a key.
        most_silent_s: A process is killed if it does not respond for this time.
    """

    def __init__(
        self,
        forks: ForkServer,
        make_spec: Callable[[str, bool], ProcessSpec],
        journal_of: Callable[[str], Path],
        events: ProcessEvents,
        most_silent_s: float,
    ) -> None:
        self._most_silent_s = most_silent_s
        self.processes: dict[str, Process] = {}
        self._forks = forks
        self._make_spec = make_spec
        self._journal_of = journal_of
        self._events = events
        self._turn = tempfile.TemporaryFile()  # noqa: SIM115  # see `turn.py`
        self._lock = threading.RLock()
        self._numbers = itertools.count(1)
        self._stopped = threading.Event()
        self._retirements: set[str] = set()
        self._check_now = threading.Event()

    def start(self) -> None:
        """Start a successor for each process of the previous actor, and begin to retire idle processes."""
        pattern = self._journal_of("*")
        prefix, suffix = pattern.name.split("*")
        for path in sorted(pattern.parent.glob(pattern.name)):
            if is_valid(key := path.name.removeprefix(prefix).removesuffix(suffix)):
                self.process_for(key)
        threading.Thread(target=self._keep_retiring, name="executor-pool", daemon=True).start()

    # --- sending ---

    def process_for(self, key: str) -> Process | None:
        """Return the process with a key, and start it if there is none. Return None after `stop`."""
        with self._lock:
            if self._stopped.is_set():
                return None
            return self.processes.get(key) or self._start(key, NO_FAILURES, follows_crash=False)

    def send_cloudburst(self, key: str, port: str, message: bytes) -> None:
        """Send a message of Cloudburst's protocol. It is sent again if the process exits without it."""
        with self._lock:
            if (process := self.process_for(key)) is None:
                return
            process.untaken.append((port, message))
            if not process.is_leaving:
                process.channel.send(ToProcess.CLOUDBURST, port, message)

    @property
    def untaken(self) -> int:
        """The most messages of Cloudburst's protocol that one process has yet to journal."""
        return max([len(each.untaken) for each in self.all()], default=0)

    def all(self) -> list[Process]:
        return [*self.processes.copy().values()]

    def send_to_all(self, *message: object) -> None:
        for process in self.all():
            process.channel.send(*message)

    def ask(self, process: Process, question: str, *arguments: object) -> Future[Any]:
        """Ask a method of `program_process.Answers`. The answer is None if the process exits first."""
        answer: Future[Any] = Future()
        with self._lock:
            number = next(self._numbers)
            process.questions[number] = answer
            if process.exited.is_set() or not process.channel.send(
                ToProcess.QUESTION, number, question, arguments
            ):
                process.questions.pop(number).set_result(None)
        return answer

    def ask_all(self, question: str, *arguments: object, timeout_s: float = ANSWER_S) -> dict[Process, Any]:
        """Return the answer of each process; None for those that give none in time."""
        answers: dict[Process, Any] = dict.fromkeys(self.all())
        asked = {}
        for process in self.responsive():
            process.asked_at = min(process.asked_at, time.monotonic())
            asked[process] = self.ask(process, question, *arguments)
        wait(asked.values(), timeout_s)
        return answers | {process: answer.result() for process, answer in asked.items() if answer.done()}

    def responsive(self) -> list[Process]:
        return [process for process in self.all() if process.silent_s < ANSWER_S]

    # --- the life of a process ---

    def _start(self, key: str, failures: FailureSeries, *, follows_crash: bool) -> Process:
        own_end, other_end = socket.socketpair()
        lifeline_end, lifeline = os.pipe()
        process = self.processes[key] = Process(key, ControlChannel(own_end), lifeline)
        process.failures = failures
        process.follows_crash = follows_crash
        process.channel.send(self._make_spec(key, follows_crash))
        self._events.on_created(process)
        try:
            self._forks.fork([other_end.fileno(), lifeline_end, self._turn.fileno(), 1, 2])
        except OSError as error:  # the reader finds the channel closed
            logger.warning("an executor cannot start a process: %s", error)
        finally:
            other_end.close()
            os.close(lifeline_end)
        threading.Thread(target=self._follow, args=(process,), name="executor-process", daemon=True).start()
        if len(self.processes) > MOST_IDLE:
            self._check_now.set()
        return process

    def _follow(self, process: Process) -> None:
        for kind, *arguments in process.channel.messages():
            process.asked_at = math.inf
            try:
                self._handle(process, kind, *arguments)
            except Exception:
                logger.exception("An executor continues after an error in a message of its process")
        self._on_exit(process)

    def _handle(self, process: Process, kind: ToActor, *arguments: Any) -> None:
        match kind:
            case ToActor.STARTED:
                process.pid, has_recovered_calls = arguments
                if has_recovered_calls:  # one of them may have caused the crash
                    process.failures = NO_FAILURES
            case ToActor.TAKEN:
                process.untaken.popleft()
            case ToActor.ANSWER:
                number, answer = arguments
                if (asked := process.questions.pop(number, None)) is not None:
                    asked.set_result(answer)
            case _:
                self._events.on_message(process, kind, *arguments)

    def _on_exit(self, process: Process) -> None:
        _kill(process)
        failures = _failures_after(process)
        if failures.starts or failures.deaths > 1:
            self._stopped.wait(RESTART_BACKOFF.delay_s(failures.starts or failures.deaths - 1))
        with self._lock:
            del self.processes[process.key]
            process.exited.set()
            process.channel.close()
            os.close(process.lifeline)
            for answer in process.questions.values():
                answer.set_result(None)
            if self._stopped.is_set():
                return
            if failures.starts >= MAX_FAILED_STARTS:
                self._events.on_failed()
                return
            self._events.on_exit(process)
            if not process.is_orderly or self._journal_of(process.key).exists():
                self._start(process.key, failures, follows_crash=bool(process.pid) or process.follows_crash)
            for port, message in process.untaken:
                self.send_cloudburst(process.key, port, message)

    def retire(self, key: str) -> None:
        """End the process of programs that have ended, unless other programs may call its functions."""
        self._retirements.add(key)
        self._check_now.set()

    def kill_if_silent(self, key: str) -> None:
        """Kill a process that has not answered for `CANCELLED_S`, or ask it. The Ingress repeats this."""
        if (process := self.processes.get(key)) is None:
            return
        if process.silent_s >= CANCELLED_S:
            _kill(process)
        elif not process.silent_s:
            process.asked_at = time.monotonic()
            self.ask(process, "activity")

    def _keep_retiring(self) -> None:
        while not self._stopped.is_set():
            self._check_now.wait(CHECK_S)
            self._check_now.clear()
            for each in self.all():
                if each.silent_s > self._most_silent_s:
                    logger.warning("a process of an executor is killed, because it does not respond")
                    _kill(each)
            while self._retirements:
                if process := self.processes.get(self._retirements.pop()):
                    self._retire(process, keeps_named=True)
            if len(self.processes) > KEPT_IDLE or any(split_level(each.key)[1] for each in self.all()):
                activities = self.ask_all("activity")
                idle = {
                    each: found[0] for each, found in activities.items() if found and self._may_leave(each)
                }
                for process in surplus(idle):
                    self._retire(process, keeps_named=False)

    def _may_leave(self, process: Process) -> bool:
        is_needed = process.key == RELEASE or process.untaken or self._events.has_state(process.key)
        return not (is_needed or process.is_leaving)

    def _retire(self, process: Process, *, keeps_named: bool) -> None:
        with self._lock:  # no message may come between the check and the answer
            if not self._may_leave(process):
                return
            answer = self.ask(process, "retire", keeps_named)
            process.is_leaving = True

        def on_answer(done: Future[bool | None]) -> None:
            with self._lock:
                if done.result() is False:
                    process.is_leaving = False
                    for port, message in process.untaken.copy():
                        process.channel.send(ToProcess.CLOUDBURST, port, message)

        answer.add_done_callback(on_answer)

    def stop(self, timeout_s: float) -> None:
        """Let all processes answer their calls and exit. Kill those that take longer than `timeout_s`."""
        with self._lock:
            self._stopped.set()
            processes = self.all()
        self._check_now.set()
        self.send_to_all(ToProcess.STOP)
        deadline = time.monotonic() + timeout_s
        for process in processes:
            if not process.exited.wait(max(0.0, deadline - time.monotonic())):
                _kill(process)
        self._forks.close()
        self._turn.close()


def surplus(idle_s: Mapping[Process, float]) -> Iterable[Process]:
    """Yield the processes to retire, given how long each one has been idle. A busy one has 0."""
    most_recent_first = sorted((each for each in idle_s if idle_s[each]), key=idle_s.__getitem__)
    for rank, process in enumerate(most_recent_first):
        limit_s = 0.0 if rank >= MOST_IDLE else IDLE_S if rank >= KEPT_IDLE else math.inf
        if split_level(process.key)[1]:
            limit_s = min(limit_s, LEVEL_IDLE_S)
        if idle_s[process] >= limit_s:
            yield process


def _failures_after(process: Process) -> FailureSeries:
    """Return the series that a process's exit continues or ends."""
    deaths, starts = process.failures
    if not process.pid:
        return FailureSeries(deaths + 1, starts + 1)
    if process.has_announced_exit or time.monotonic() - process.created_at >= STABLE_S:
        return NO_FAILURES
    return FailureSeries(deaths + 1)


def _kill(process: Process) -> None:
    """Kill a process and its subprocesses."""
    if process.pid:
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)


def surroundings_of_actor(added: Mapping[str, str]) -> tuple[dict[str, str], str, list[str]]:
    """Return `ProcessSpec.environment`, `folder` and `path`."""
    inherited = {name: value for name, value in os.environ.items() if name not in _OF_RAYS_WORKERS}
    return {**inherited, **added}, working_directory(), [*sys.path]
