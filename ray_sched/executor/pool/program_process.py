"""The main function of a program's process: an `ExecutorServer` without ports, in the main thread."""

from __future__ import annotations

import contextlib
import fcntl
import importlib
import io
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from ray_sched.blobs import shared_files
from ray_sched.code import process_objects
from ray_sched.core.catalog.process_keys import CLOUDBURST, RELEASE, split_level
from ray_sched.core.runs.events import DepartArrived, PinArrived, UnpinArrived
from ray_sched.core.runs.run_log import ALL, FinishedRun
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.executor.pool.control import ControlChannel, ProcessSpec, Remains, ToActor, ToProcess
from ray_sched.executor.pool.process_reports import Actor
from ray_sched.executor.pool.turn import TurnLock
from ray_sched.executor.process import child_processes, ray_in_functions
from ray_sched.executor.run import event_loop, interrupts, invocation
from ray_sched.observe import logs
from ray_sched.runtime import nesting
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.versions import Versions

logger = logging.getLogger(__name__)

FLUSH_S: Final = 1.0
"""How long an exiting process waits until the actor has read its `Remains`."""


def preload() -> None:
    """Import, in the fork server, what each process would import at its start."""
    for module in "encodings.cp437", "resource", "threadpoolctl":  # `zipfile` needs the first
        importlib.import_module(module)
    Versions.here()
    process_objects.watch()


def main(control: int, lifeline: int, turn: int, stdout: int, stderr: int) -> NoReturn:
    """Serve one program until the actor retires this process. The arguments are descriptors."""
    _die_with(lifeline)
    _write_to(stdout, stderr)
    channel = ControlChannel(socket.socket(fileno=control))
    messages = channel.messages()
    [spec] = next(messages)
    _become_like_actor(spec)
    ProgramProcess(Actor(spec, channel, TurnLock(turn))).run(messages)


def _die_with(lifeline: int) -> None:
    """Let the kernel kill this process and its subprocesses when the actor's end of a pipe is closed.

    That needs no thread, so it also works while a function holds the GIL. See O_ASYNC in fcntl(2).
    """
    os.setsid()  # this also gives the process its own share of the cores: see `take_own_share`
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def _write_to(*files: int) -> None:
    """Use the actor's standard output and error, which Ray keeps in its log files."""
    for number, (file, stream) in enumerate(zip(files, (sys.stdout, sys.stderr), strict=True), 1):
        os.dup2(file, number)
        os.close(file)
        assert isinstance(stream, io.TextIOWrapper)
        stream.reconfigure(line_buffering=True, encoding="utf-8", errors="backslashreplace")


def _become_like_actor(spec: ProcessSpec) -> None:
    """Take over what differs between the executors of one fork server, such as their GPUs."""
    os.environ.clear()
    os.environ.update(spec.environment)
    sys.path[:] = spec.path
    sys.argv = [""]
    with contextlib.suppress(OSError):
        os.chdir(spec.folder)
    logs.configure(spec.config, spec.role)
    key = split_level(spec.key)[0]
    nesting.process_key = "" if key in (CLOUDBURST, RELEASE) else key


class ProgramProcess:
    """Connects an `ExecutorServer` to the actor."""

    def __init__(self, actor: Actor) -> None:
        spec = actor.spec
        self._channel = actor.channel
        self._server = ExecutorServer(
            spec.config,
            spec.tid,
            kind=spec.kind,
            ip=spec.ip,
            owns_process=True,
            actor=actor,
            on_stuck=lambda: self._exit(is_orderly=False),
            on_departed=self._stop_soon,
            on_release=lambda release: self._tell(ToActor.RELEASE, release),
        )
        self._answers = Answers(self._server)
        self._stopping = threading.Lock()

    def _tell(self, *message: object) -> None:
        self._channel.send(*message)

    def run(self, messages: Iterator[tuple[Any, ...]]) -> NoReturn:
        server = self._server
        server.open()
        os.register_at_fork(after_in_child=invocation.mark_as_child)
        child_processes.prepare()
        ray_in_functions.connect_at_import()
        event_loop.create_loops_on_demand()
        interrupts.install()
        self._tell(ToActor.STARTED, os.getpid(), bool(server.parts.recovered))
        threading.Thread(target=self._follow, args=(messages,), name="executor-control", daemon=True).start()
        server.load_release()
        server.run_in_this_thread()
        if server.parts.stopping.is_set():
            self._stop()
        self._exit(is_orderly=False)

    def _follow(self, messages: Iterator[tuple[Any, ...]]) -> None:
        for kind, *arguments in messages:
            try:
                self._handle(kind, *arguments)
            except Exception:
                logger.exception(
                    "A process of executor %s continues after an error", self._server.parts.place
                )
        os._exit(1)  # the actor has died before `_die_with` took effect

    def _handle(self, kind: ToProcess, *arguments: Any) -> None:
        server, parts = self._server, self._server.parts
        match kind:
            case ToProcess.NATIVE:
                parts.receiver.take_native(*arguments)
            case ToProcess.USER_MESSAGE if not server.idle_s:
                parts.inbox.append(*arguments)
            case ToProcess.CLOUDBURST if not (parts.reports.is_ending or parts.reports.outcomes.has_ended):
                parts.receiver.take_forwarded(arguments[0], arguments[1], lambda: self._tell(ToActor.TAKEN))
            case ToProcess.QUESTION:
                self._answer(*arguments)
            case ToProcess.UNPIN:
                parts.post(UnpinArrived(*arguments))
            case ToProcess.WANT:
                server.want(arguments[0], is_alone=arguments[1])
            case ToProcess.DEPART:
                server.depart(*arguments)
            case ToProcess.STOP:
                parts.reports.outcomes.has_successor = False
                self._stop_soon()

    def _answer(self, number: int, question: str, arguments: tuple[Any, ...]) -> None:
        if question == "pin":  # `ProcessReports.answer_pin` answers when the function is loaded
            name, batching, request = arguments
            pin = internal.PinFunction(
                name=name, batching=batching, request=request, response_address=str(number)
            )
            self._server.parts.post(PinArrived(pin))
        else:
            self._tell(ToActor.ANSWER, number, getattr(self._answers, question)(*arguments))

    def _stop_soon(self) -> None:
        # In a thread of its own, because `stop` waits for the main thread.
        threading.Thread(target=self._stop, name="executor-leaves", daemon=True).start()

    def _stop(self) -> NoReturn:
        with self._stopping:
            self._server.stop()
            self._exit(is_orderly=True)

    def _exit(self, *, is_orderly: bool) -> NoReturn:
        try:
            server, parts = self._server, self._server.parts
            parts.exit_hooks.run()
            if is_orderly:
                shared_files.remove_own()
            runs = self._answers.new_runs()
            remains = Remains(
                runs, parts.prints.kept(), server.history.as_texts(), server.counts(), is_orderly
            )
            self._tell(ToActor.REMAINS, remains)
            self._channel.flush(time.monotonic() + FLUSH_S)
            sys.stdout.flush()
        finally:
            os._exit(0)


class Answers:
    """The questions of the actor. The control thread answers them, also while a function runs."""

    def __init__(self, server: ExecutorServer) -> None:
        self._server = server
        self._last_run = ALL

    def status(self) -> dict[str, Any]:
        """Return `ExecutorServer.status`, with the name of the program's script."""
        return {**self._server.status(), "script": os.path.basename(sys.argv[0]) if sys.argv else ""}

    def activity(self) -> tuple[float, dict[str, int]]:
        """Return `ExecutorServer.idle_s` and `ExecutorServer.counts`."""
        return self._server.idle_s, self._server.counts()

    def utilization(self) -> float:
        """Return the busy share of the time since this was last asked."""
        return self._server.parts.reports.utilization.take(time.monotonic())

    def new_runs(self) -> list[FinishedRun]:
        """Return the runs that have finished since this was last asked."""
        runs = self._server.runs_after(self._last_run)
        self._last_run = runs[-1].number if runs else self._last_run
        return runs

    def prints(self, call_id: str) -> list[str]:
        return self._server.prints(call_id)

    def about(self, name: str) -> list[tuple[float, str]]:
        return self._server.history.about(name)

    def retire(self, keeps_named: bool) -> bool:
        """Begin to leave, unless the process has work, or named functions that it should keep."""
        server = self._server
        if not server.idle_s or (keeps_named and server.parts.functions.has_public()):
            return False
        server.parts.post(DepartArrived(is_last=True))
        return True
