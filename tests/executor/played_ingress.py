"""The Ingress's side of its sessions with executors: it sends runs, and reads and confirms reports."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import zmq
from google.protobuf.message import Message

from ray_sched.serialization.values import loads, to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import message_types, ports
from tests.waiting import WAIT_S


def arguments_of(*arguments: Any) -> cb.Arguments:
    return cb.Arguments(values=map(to_value, arguments))


class PlayedIngress:
    """A run is known by its number. Each executor has a range of numbers of its own."""

    def __init__(self, ip: str) -> None:
        self.confirms = True
        """Whether a leaving executor gets its receipt."""
        self.sessions: dict[int, int] = {}
        self.progress = defaultdict[int, list[cb.Progress]](list)
        self.outcomes: dict[int, pb.Outcome] = {}
        """The first one of each run. A run that was reported as missed counts as RETURNED."""
        self._ip = ip
        self._sent: dict[int, int] = {}
        self._last_reports: dict[int, int] = {}
        self._open = defaultdict[int, set[int]](set)
        self._changed = threading.Condition()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._sockets: dict[int, zmq.Socket[bytes]] = {}

    def run(self, name: str, *arguments: Any, tid: int = 0, **fields: Any) -> int:
        """Send a call of a function. `fields` are those of its header."""
        return self.send(pb.CallHeader(name=name, **fields), [arguments_of(*arguments)], tid=tid)[0]

    def chain(self, given: dict[str, Sequence[Any]], tid: int = 0, **fields: Any) -> int:
        """Send a call of these functions, each with its own arguments."""
        call = cb.DagCall(function_args={name: arguments_of(*each) for name, each in given.items()})
        return self.send(pb.CallHeader(name="pipeline", is_dag=True, **fields), [call], [*given], tid)[0]

    def send(
        self, header: pb.CallHeader, arguments: Sequence[Message], functions: Sequence[str] = (), tid: int = 0
    ) -> list[int]:
        with self._changed:
            numbers = [self.skip(tid) for _ in arguments]
            run = pb.Run(
                session=self.sessions[tid], first=numbers[0], header=header.SerializeToString(),
                functions=functions, ids=[f"id-{number}" for number in numbers],
                arguments=[each.SerializeToString() for each in arguments],
            )  # fmt: skip
            self.push(run, message_types.RUN, tid)
        return numbers

    def batch(self, calls: Sequence[tuple[pb.CallHeader, Message]]) -> list[int]:
        """Send calls as one batch."""
        with self._changed:
            numbers = [self.skip() for _ in calls]
            run = pb.Run(
                session=self.sessions[0], first=numbers[0], ids=[f"id-{number}" for number in numbers],
                headers=[header.SerializeToString() for header, _ in calls],
                arguments=[arguments.SerializeToString() for _, arguments in calls],
            )  # fmt: skip
            self.push(run, message_types.RUN)
        return numbers

    def skip(self, tid: int = 0) -> int:
        """Return the number of a run that gets lost on its way."""
        with self._changed:
            number = self._sent[tid] = self._sent.get(tid, (tid + 1) * 10**6) + 1
            self._open[tid].add(number)
        return number

    def heartbeat(self, tid: int = 0, oldest: int = 0) -> None:
        """Confirm all reports that have come."""
        with self._changed:
            last, first = self._last_reports.get(tid, 0), self._sent.get(tid, 0) + 1
            receipt = pb.Receipt(received=last, seen=last)
            run = pb.Run(session=self.sessions[tid], first=first, receipt=receipt, oldest=oldest)
            self.push(run, message_types.RUN, tid)

    def cancel(self, run: int, scope: pb.Cancellation.Scope = pb.Cancellation.RUNNING) -> None:
        self.push(pb.Cancellation(session=self.sessions[0], run=run, scope=scope), message_types.CANCELLATION)

    def credit(self, run: int, read: int) -> None:
        self.push(pb.Credit(session=self.sessions[0], run=run, read=read), message_types.CREDIT)

    def push(self, message: Message, message_type: bytes, tid: int = 0) -> None:
        with self._changed:
            if tid not in self._sockets:
                self._sockets[tid] = self._context.socket(zmq.PUSH)
                self._sockets[tid].connect(ports.tcp(self._ip, ports.CLASSIC.call + tid))
            self._sockets[tid].send_multipart([message.SerializeToString(), message_type], zmq.NOBLOCK)

    def on_status(self, status: internal.ThreadStatus) -> None:
        with self._changed:
            tid = status.tid
            self.sessions[tid] = status.session
            for report in status.reports:
                if report.number > self._last_reports.get(tid, 0):
                    self._last_reports[tid] = report.number
                    self._on_report(report, self._open[tid])
            if status.wants_receipt and self.confirms:
                self.heartbeat(tid)
            self._changed.notify_all()

    def _on_report(self, report: pb.Report, open: set[int]) -> None:
        for each in report.progress:
            self.progress[each.run].append(each.progress)
        done = [
            pb.Outcome(run=run, value=value) for run, value in zip(report.runs, report.values, strict=True)
        ]
        missed = [
            pb.Outcome(run=run, kind=pb.Outcome.RETURNED)
            for first, last in zip(report.missed[::2], report.missed[1::2], strict=True)
            for run in open
            if first <= run <= last
        ]
        for outcome in (*done, *report.outcomes, *missed):
            self.outcomes.setdefault(outcome.run, outcome)
            open.discard(outcome.run)

    def until(self, holds: Callable[[], object]) -> None:
        with self._changed:
            assert self._changed.wait_for(holds, WAIT_S), self.outcomes

    def outcome(self, run: int) -> pb.Outcome:
        self.until(lambda: run in self.outcomes)
        return self.outcomes[run]

    def result(self, run: int) -> Any:
        """Return the result or the error value of a run."""
        outcome = self.outcome(run)
        assert outcome.kind != pb.Outcome.RETURNED
        return loads(outcome.value)

    def close(self) -> None:
        self._context.destroy(0)
