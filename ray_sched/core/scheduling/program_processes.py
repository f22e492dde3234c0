"""Chooses the process of an executor that runs a call, and retires the processes of programs that have ended.

A call runs in the process with its function's key (`core/catalog/process_keys.py`), with two exceptions:

1. Programs of one family that run at the same time share the process of the first one. Otherwise each worker
   of a web server would import its packages again on each executor.
2. A process refuses a call that would disturb its other calls (`executor/run/occupancy.py`). The call then
   goes to the program's process of the next *level*. An empty process refuses nothing. Beyond
   `executor.max_extra_processes` levels, the call waits and tries again. The limit grows with the call's
   depth and age, because the calls that occupy the processes may be waiting for it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.calls.process_links import ProcessLink
from ray_sched.core.calls.sessions import ExecutorSession, Sessions
from ray_sched.core.catalog.process_keys import RELEASE, split_level, with_level
from ray_sched.core.generated_names import HALF
from ray_sched.core.scheduling.targets import ResolvedTarget
from ray_sched.wire.calls_pb2 import Cancellation
from ray_sched.wire.message_types import KILL, RETIRE

RETRY_S: Final = 0.05
"""The delay of a call that all levels have refused."""
LEVEL_S: Final = 10.0
"""A call may use one further level for each such time since its acceptance."""
ENDED_IDLE_S: Final = 1.0
"""How long the process of a program that has ended stays idle. Its jobs may still be queued."""
JOBS_IDLE_S: Final = 30.0
"""The same for a process that was started after the end of its program, as for a schedule."""


@dataclass
class _Sharers:
    """The programs that use the processes with one key."""

    key: str
    callers: set[CallerId] = field(default_factory=set)
    has_run: bool = False
    """Whether one of the callers was a running program."""


class ProgramProcesses:
    def __init__(self, config: Config, sessions: Sessions) -> None:
        self.is_running: Callable[[CallerId], bool] = lambda caller: False
        """Returns whether the program with this `Call.turn` is connected."""
        self._sessions = sessions
        self._most_levels = config.executor.max_extra_processes
        self._sharers: dict[str, _Sharers] = {}
        """By the key in the names of private functions."""

    def link_for(self, session: ExecutorSession, resolved: ResolvedTarget, call: Call) -> ProcessLink:
        """Return the process that gets a call. The executor must have processes."""
        if session.serves_release:
            key = RELEASE
        elif resolved.is_private:
            sharers = self._sharers.get(resolved.process) or self._join(resolved.process)
            if call.turn not in sharers.callers:
                sharers.callers.add(call.turn)
                sharers.has_run |= self.is_running(call.turn)
            key = sharers.key
        else:
            key = resolved.process
        link = session.links.get(key)
        if link is None or link.least_depth or session.levels:
            link = self._at_level(session, key, call)
        link.idle_since = None
        return link

    def _join(self, key: str) -> _Sharers:
        """Apply rule 1 to a program's first call."""
        family = [each for each in self._sharers.values() if each.key[:HALF] == key[:HALF]]
        running = [each for each in family if any(map(self.is_running, each.callers))]
        self._sharers[key] = running[0] if running else _Sharers(key)
        return self._sharers[key]

    def _at_level(self, session: ExecutorSession, key: str, call: Call) -> ProcessLink:
        level = session.levels.get(call.header.sharing_key, 0)
        while (link := session.link(with_level(key, level))).is_draining:
            level += 1
        return link

    def on_refused(self, session: ExecutorSession, link: ProcessLink, call: Call, now: float) -> bool:
        """Apply rule 2. Return False if the call has to wait for `RETRY_S`."""
        level = split_level(link.key)[1] + 1
        if level > self._most_levels + call.header.depth + (now - call.came_at) // LEVEL_S:
            session.levels.pop(call.header.sharing_key, None)
            return False
        session.levels[call.header.sharing_key] = level
        return True

    def tick(self, now: float) -> None:
        """Retire the idle processes of programs that have ended. Call this at each heartbeat."""
        by_key = {sharers.key: sharers for sharers in self._sharers.values()}
        for sharers in by_key.values():
            sharers.callers = {*filter(self.is_running, sharers.callers)}
        in_use = {key for key, sharers in by_key.items() if sharers.callers}
        for session in self._sessions.by_address.values():
            session.levels.clear()  # the calls that were in the way may have ended
            if session.cancelled:
                self._kill_cancelled(session)
            busy = session.busy_keys()
            for link in session.links.values():
                key = split_level(link.key)[0]
                if key not in by_key or by_key[key].callers:
                    continue
                if link.key in busy or link.idle_since is None:
                    link.idle_since = now
                if now - link.idle_since < (ENDED_IDLE_S if by_key[key].has_run else JOBS_IDLE_S):
                    in_use.add(key)
                else:
                    self._sessions.tell_actor(session, link, RETIRE)
        self._sharers = {key: each for key, each in self._sharers.items() if each.key in in_use}

    def _kill_cancelled(self, session: ExecutorSession) -> None:
        """Have the actor check the processes that have only cancelled calls. A function may hold the GIL."""
        for link in session.links.values():
            scopes = {session.cancelled.get(run) for run in session.runs_of(link)}
            if link.key and scopes == {Cancellation.RUNNING}:
                self._sessions.tell_actor(session, link, KILL)
