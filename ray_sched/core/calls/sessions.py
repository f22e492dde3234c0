"""The Ingress's session with each native executor: which calls it has, and whether it is alive.

A *run* is one delivery of a call to an executor.

A session outlives the Ingress. It also outlives the executor's process: the next process, its *successor*,
reports from a file what became of each run. Each run has a number that is never used again, so a late outcome
matches no call.

The programs' processes of an executor share its session: see `process_links.py`.

An executor is gone, and all its calls with it, in these cases:
- Ray reports its death, and no successor reports within `SUCCESSOR_S`. The successor has until the time-out
  if it restarts on this machine. It also has that time if short calls were sent ahead, because otherwise they
  would all fail with the one call that has started.
- It gives no sign of life for `scheduler.executor_timeout_s`. If it starts with the group, it has
  `start_timeout_s` more for its first status.
- Another session begins at its address.

A function may keep Python from sending statuses. So the greeting of a new connection, which ZeroMQ sends
without Python, is a sign of life, too. That holds for `scheduler.silent_call_timeout_s` at most.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.process_links import ProcessLink
from ray_sched.core.calls.states import CANCEL, Sent
from ray_sched.core.executors.executor import Address, SharingKey
from ray_sched.core.executors.executor_table import MAX_STALL_S
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.kinds import is_release
from ray_sched.wire.message_types import CANCELLATION, CREDIT, RECALL, RUN, for_process

SUCCESSOR_S: Final = 4.0
PROBE_S: Final = 1.0
"""Time between two probes of a silent executor."""
NUMBERS_PER_S: Final = 10_000_000
"""Run numbers begin at the Unix time in these units, so they exceed those of earlier sessions."""
MAX_NUMBER: Final = 2**63
"""No Ingress has used a run number this high. Counting on from it might overflow."""
ENDED: Final = "the executor exited while running this call"
SILENT: Final = "the executor of this call stopped responding; the call may have run"


class ExecutorSession:
    def __init__(self, address: Address, id: int, sent: int, now: float) -> None:
        self.address = address
        self.id = id
        self.began_at = now
        self.calls: dict[int, Call] = {}
        """The executor's calls, by the numbers of their runs. A block has the number of its first item."""
        self.cancelled: dict[int, pb.Cancellation.Scope] = {}
        """The runs in `calls` that have to stop."""
        self.recalled: set[int] = set()
        """The runs that the executor has to return, until it has reported their start or their outcome."""
        self.sent = sent
        """The number of the latest run."""
        self.own = ProcessLink("")
        """The process of the executor's actor."""
        self.own.sent = sent
        self.links = {"": self.own}
        """All processes, by key."""
        self.unfinished = 0
        """The sum of their `unfinished`."""
        self.has_processes = False
        self.serves_release = False
        self.levels: dict[SharingKey, int] = {}
        """The calls that a process has refused lately: see `core/scheduling/program_processes.py`."""
        self.lingering: dict[int, Call] = {}
        """Calls whose functions may go on after their outcomes, by the numbers of their runs."""
        self.origin, self.is_departing = "", False
        """These are copied from the executor's latest status."""
        self.reported_at = self.alive_at = self.probed_at = now
        self.dead_pid = 0
        """The latest process whose end Ray has reported."""
        self.gone_at = math.inf
        """When the executor counts as gone. It is finite only while a successor is awaited."""

    @property
    def pid(self) -> int:
        """The process of the executor's actor."""
        return self.own.pid

    def link(self, key: str) -> ProcessLink:
        """Return a process. The executor starts it when it gets a run for it."""
        return self.links.get(key) or self.links.setdefault(key, ProcessLink(key))

    def runs_of(self, link: ProcessLink) -> list[int]:
        """Return the numbers of the `calls` that a process has."""
        return [run for run, call in self.calls.items() if _key_of(call) == link.key]

    def busy_keys(self) -> set[str]:
        """Return the keys of the processes that have calls."""
        return {*map(_key_of, self.calls.values())}

    def unchanged_link(self, status: internal.ThreadStatus) -> ProcessLink | None:
        """Return the process that has sent a status, if that has no news besides its runs."""
        link = self.links.get(status.process_key)
        if link and link.has_state_of(status) and status.session == self.id and status.last_run <= self.sent:
            return link
        return None

    def on_status(self, link: ProcessLink, status: internal.ThreadStatus, now: float) -> None:
        link.received = received = status.last_run
        link.oldest_report = status.oldest_report
        self.reported_at = self.alive_at = now
        unfinished = status.open
        if received < link.sent:  # the numbers in between may also be those of other processes
            unfinished += min(link.sent - received, link.unfinished)
        self.unfinished += unfinished - link.unfinished
        link.unfinished = unfinished

    def remove_if_unused(self, link: ProcessLink) -> None:
        """Forget a process that has exited, unless calls are on their way to its successor."""
        if not self.runs_of(link):
            self.unfinished -= self.links.pop(link.key).unfinished

    def open_runs(self) -> Iterator[int]:
        """Yield the numbers of the runs without an outcome. Each item of a block has one."""
        for first, call in self.calls.items():
            yield from range(first, first + call.count)


def _key_of(call: Call) -> str:
    return call.state.process if isinstance(call.state, Sent) else ""


class SessionNews(NamedTuple):
    """What a status says about sessions."""

    session: ExecutorSession
    replaced: ExecutorSession | None
    """An earlier session at the same address."""
    ignored: list[Call]
    """Calls that have left `session`, because its executor ignores their runs."""


class Sessions:
    """The sessions with all native executors. `unix_offset_s` is the Unix time minus the monotonic time."""

    def __init__(self, config: Config, effects: Effects, unix_offset_s: float) -> None:
        self.by_address: dict[Address, ExecutorSession] = {}
        self._timeout_s = config.scheduler.executor_timeout_s
        self._silent_s = max(config.scheduler.silent_call_timeout_s, self._timeout_s)
        self._answer_s = min(PROBE_S, self._timeout_s / 4)
        self._effects = effects
        self.unix_offset_s = unix_offset_s
        self._checked_at = math.inf
        self._deaths: dict[tuple[Address, int], float] = {}
        """The `gone_at` of each process that has just died, because its first status may come later."""

    def of(self, call: Call) -> ExecutorSession | None:
        """Return the session of the executor that has a call."""
        return self.by_address.get(call.state.executor) if isinstance(call.state, Sent) else None

    def sent_calls(self) -> Iterator[Call]:
        return (call for session in self.by_address.values() for call in session.calls.values())

    def take_back(self, call: Call) -> bool:
        """Give up a call's run, so that its outcome is dropped. Returns False if it has none."""
        session = self.of(call)
        return session is not None and session.calls.pop(call.run, None) is not None

    def is_outdated(self, address: Address, status: internal.ThreadStatus) -> bool:
        """Return whether a status is a late one from a process that has a successor.

        The reports of such a process have lower numbers than those of its successor.
        """
        session = self.by_address.get(address)
        link = None if session is None else session.links.get(status.process_key)
        return link is not None and status.oldest_report < link.oldest_report

    def on_status(self, address: Address, status: internal.ThreadStatus, now: float) -> SessionNews:
        session, replaced = self.by_address.get(address), None
        if session is None or session.id != status.session:
            session, replaced = self._begin(address, status.session, now), session
        ignored = self._follow_numbers(session, status)
        session.has_processes = status.has_processes
        session.serves_release = is_release(status.kind)
        session.own.copy_state(status)
        session.on_status(session.own, status, now)
        return SessionNews(session, replaced, ignored)

    def on_process_status(
        self, session: ExecutorSession, status: internal.ThreadStatus, now: float
    ) -> ProcessLink:
        """Process the status of a program's process, and return that process."""
        link = session.link(status.process_key)
        is_successor = link.pid not in (0, status.pid)
        if status.last_run < MAX_NUMBER:  # an earlier Ingress may have sent it more
            link.sent = max(link.sent, status.last_run)
            session.sent = max(session.sent, link.sent)
        link.copy_state(status)
        session.on_status(link, status, now)
        if is_successor:
            self._send_receipt(session, link)
        return link

    def _follow_numbers(self, session: ExecutorSession, status: internal.ThreadStatus) -> list[Call]:
        """Handle an executor that has restarted, or that has seen higher run numbers than this session sent.

        Returns the calls whose runs the executor has ignored because of their low numbers.
        """
        is_new_process = session.pid != status.pid
        is_behind = session.sent < status.last_run < MAX_NUMBER  # the clock was set back
        ignored = []
        if is_behind:
            session.sent = session.own.sent = status.last_run + NUMBERS_PER_S
        if is_new_process:
            self._forget_processes(session)
            if status.pid != session.dead_pid:
                session.gone_at = math.inf
            session.gone_at = min(session.gone_at, self._deaths.get((session.address, status.pid), math.inf))
        elif is_behind:  # a late message from before the clock's step has made the executor ignore all runs
            ignored, session.calls = [*session.calls.values()], {}
        if is_new_process or is_behind:
            self.send_heartbeat(session)
        return ignored

    def _forget_processes(self, session: ExecutorSession) -> None:
        """Reset the load of the programs' processes, which have ended with the executor's actor."""
        for link in [*session.links.values()] if session.pid else ():
            link.copy_state(internal.ThreadStatus())
            if link.key:
                session.remove_if_unused(link)

    def on_alive(self, address: Address, now: float) -> None:
        if (session := self.by_address.get(address)) is not None:
            session.alive_at = now

    def on_died(self, address: Address, pid: int, now: float, *, is_patient: bool = False) -> None:
        """Note that Ray has reported the end of a process. `pid` is 0 if the process is not known.

        If `is_patient` is true, the successor has until the time-out to report.
        """
        gone_at = math.inf if is_patient else now + SUCCESSOR_S
        if pid and not is_patient:
            self._deaths.setdefault((address, pid), gone_at)
        if (session := self.by_address.get(address)) is None:
            return
        # If the known process is dead already, this is a successor that has not reported.
        if not pid or session.pid in (0, pid, session.dead_pid):
            session.gone_at = min(session.gone_at, gone_at)
        session.dead_pid = pid

    def tick(self, now: float) -> Iterator[tuple[ExecutorSession, str]]:
        """Send what is due. Yield the sessions of executors that are gone, each with the reason."""
        stall_s, self._checked_at = now - self._checked_at, now
        self._deaths = {process: at for process, at in self._deaths.items() if now < at}
        for session in [*self.by_address.values()]:
            if stall_s > MAX_STALL_S:  # this process was suspended or busy, and has not read their messages
                session.alive_at = max(session.alive_at, min(session.alive_at + stall_s, now))
                session.gone_at = max(session.gone_at, now + PROBE_S)
            if session.calls and session.probed_at <= session.alive_at:
                # It was not probed while it was idle. Its first probe needs time for an answer.
                session.alive_at = max(session.alive_at, now - self._timeout_s + self._answer_s)
            is_silent = now - session.alive_at > self._timeout_s or now - session.reported_at > self._silent_s
            if now >= session.gone_at or is_silent:
                del self.by_address[session.address]
                yield session, ENDED if now >= session.gone_at else SILENT
                continue
            if (
                session.calls
                and now - session.alive_at > self._timeout_s / 2
                and now >= session.probed_at + PROBE_S
            ):
                session.probed_at = now
                self._effects.probes.append(session.address)
            for link in session.links.values():
                if link.received < link.sent or link.confirmed < link.reports.seen:
                    self._send_receipt(session, link)
            for number, scope in [*session.cancelled.items()]:
                self.cancel(session, number, scope)
            if session.recalled:
                self.recall(session, ())

    def restore(self, calls: Sequence[Call], now: float) -> None:
        """Go on with the calls that an earlier process has sent."""
        for call in sorted(calls, key=lambda call: call.run):
            assert isinstance(call.state, Sent)
            session = self.of(call) or self._begin(call.state.executor, call.state.session, now)
            session.calls[call.run] = call
            link = session.link(call.state.process)
            link.sent = max(link.sent, call.run + call.count - 1)
            session.sent = max(session.sent, link.sent)
            if CANCEL in call.marks:
                scopes = (each.scope for each in call.history() if each.scope is not None)
                session.cancelled[call.run] = next(scopes, pb.Cancellation.RUNNING)

    # --- messages ---

    def send(
        self, session: ExecutorSession, link: ProcessLink, calls: Sequence[Call], constant: bytes, run: pb.Run
    ) -> list[int]:
        """Send a `Run` with these calls, and return their numbers. `constant` has the run's other fields."""
        before, numbers = session.sent, []
        run.session, run.first = session.id, before + 1
        for call in calls:
            numbers.append(number := session.sent + 1)
            session.calls[number] = call
            session.sent += call.count
        link.sent = session.sent
        link.unfinished += link.sent - before
        session.unfinished += link.sent - before
        self._effects.to_executors.append(
            (session.address, constant + run.SerializeToString(), link.run_type)
        )
        return numbers

    def send_heartbeat(self, session: ExecutorSession, link: ProcessLink | None = None) -> None:
        """Confirm the reports of a process, and let it find lost runs and those that were given up.

        Without a `link`, all processes of the executor get a heartbeat.
        """
        for each in session.links.values() if link is None else (link,):
            self._send_receipt(session, each)

    def _send_receipt(self, session: ExecutorSession, link: ProcessLink) -> None:
        first, reports = link.sent + 1, link.reports
        receipt = pb.Receipt(received=reports.received, seen=reports.seen)
        oldest = min(session.runs_of(link), default=first)
        run = pb.Run(session=session.id, first=first, receipt=receipt, oldest=oldest)
        link.confirmed = reports.received
        self._effects.to_executors.append((session.address, run.SerializeToString(), link.run_type))

    def tell_actor(self, session: ExecutorSession, link: ProcessLink, message_type: bytes) -> None:
        """Send an executor's actor `RETIRE` or `KILL` for one of its processes."""
        self._effects.to_executors.append((session.address, link.key.encode(), message_type))

    def _send_about(self, session: ExecutorSession, number: int, message: bytes, message_type: bytes) -> None:
        """Send a message to the process that has a run."""
        key = _key_of(session.calls[number]) if number in session.calls else ""
        self._effects.to_executors.append((session.address, message, for_process(message_type, key)))

    def ask_for_status(self, address: Address) -> None:
        self._effects.to_executors.append((address, b"", RUN))

    def cancel(self, session: ExecutorSession, number: int, scope: pb.Cancellation.Scope) -> None:
        """Let the executor stop a run. This is repeated until the run has an outcome."""
        if number not in session.calls:
            session.cancelled.pop(number, None)
            return
        session.cancelled[number] = scope
        message = pb.Cancellation(session=session.id, run=number, scope=scope)
        self._send_about(session, number, message.SerializeToString(), CANCELLATION)

    def recall(self, session: ExecutorSession, numbers: Iterable[int]) -> None:
        """Let the executor return these runs unless they have started. This is repeated until it answers."""
        session.recalled = {*session.recalled, *numbers} & session.calls.keys()
        for link in session.links.values() if session.recalled else ():
            if runs := sorted(session.recalled.intersection(session.runs_of(link))):
                message = pb.Recall(session=session.id, runs=runs)
                self._send_about(session, runs[0], message.SerializeToString(), RECALL)

    @property
    def has_open_recalls(self) -> bool:
        """True while an executor may still start a recalled run."""
        return any(each.recalled & each.calls.keys() for each in self.by_address.values())

    def send_credit(self, session: ExecutorSession, number: int, read: int) -> None:
        message = pb.Credit(session=session.id, run=number, read=read)
        self._send_about(session, number, message.SerializeToString(), CREDIT)

    def _begin(self, address: Address, id: int, now: float) -> ExecutorSession:
        first = int((now + self.unix_offset_s) * NUMBERS_PER_S)
        session = self.by_address[address] = ExecutorSession(address, id, first, now)
        return session
