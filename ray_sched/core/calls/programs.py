"""Tracks which program made a call, and detects that a program has died.

The id of a call begins with the id of its program. Calls that a function makes have the program's id, too,
not that of the executor. So `cancel` and the end of a program reach all of them.

A client reports its program to the Ingress with its first call, and again every 10 s while it waits for
results. At a normal end it says goodbye, and its calls go on. If its connection closes without a goodbye, its
process has died: its calls are cancelled after `GONE_S`, unless it comes back. That includes running calls,
but not detached ones. A program that is only silent keeps its calls, because its computer may sleep.
A goodbye is final: a program with slow exit handlers may report again after it.

The first report has another connection than the first call, and a program may die between the two. So its
call makes a program known, too. Without a report in `GONE_S`, it has died if its address refuses connections.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import ID_LENGTH as ID_LENGTH
from ray_sched.core.calls.call import Call, CallerId, count_of
from ray_sched.wire.codec import check_names
from ray_sched.wire.sizes import MAX_NAME_BYTES

DETACHED: Final = "x"
"""The last character of a program's id in the ids of detached calls. It replaces a hexadecimal digit."""

GONE_S: Final = 30.0
"""Time in which a program can come back after its connection was closed."""
ROUNDS_S: Final = (0.0, 2.0, 5.0)
"""The times after `GONE_S` at which a dead program's calls are cancelled.

There are several rounds, because functions may make further calls until they are stopped.
"""
TCP_TIMEOUT_S: Final = 600.0
"""TCP closes a connection whose other side is silent for longer than this, such as a sleeping computer.

So a connection that closes after such a silence does not show that the program has died.
"""
MAX_NAMES: Final = 1000
MAX_GOODBYES: Final = 10_000


def dag_call_of(step_id: str) -> str:
    """Return the id of the DAG call to which a step belongs."""
    return step_id.rsplit("/", 3)[0]


def program_of(call_id: str) -> str:
    """Return the id of the program that made a call; "" if the call has an id of another kind."""
    return call_id[:ID_LENGTH] if call_id[ID_LENGTH : ID_LENGTH + 1] == "-" else ""


def is_program(id: str) -> bool:
    """Return whether an id is that of a program, and not of a call."""
    return len(id) == ID_LENGTH


def detached(id: str) -> str:
    """Return the variant of a call id that marks the call as *detached*: it survives its program's death.

    `id` must begin with a program's id.

    Such calls count as the calls of another program, which never reports.
    """
    return id[: ID_LENGTH - 1] + DETACHED + id[ID_LENGTH:]


class CountsByProgram(dict[str, int]):
    """The number of calls of each program. A program without calls has no entry."""

    def add(self, calls: Sequence[Call], sign: int) -> None:
        """Add calls to the counts, or subtract them if `sign` is -1."""
        if len(calls) == 1:
            self._change(program_of(calls[0].id), sign * calls[0].count)
            return
        ids = [call.id for call in calls]
        first = program_of(min(ids))
        if first and first == program_of(max(ids)):
            self._change(first, sign * count_of(calls))
            return
        for call in calls:
            self._change(program_of(call.id), sign * call.count)

    def _change(self, program: str, added: int) -> None:
        if after := self.pop(program, 0) + added:
            self[program] = after


class Program(NamedTuple):
    """A program that has reported or called, and has not said goodbye."""

    id: str
    address: str
    """Where the program's client receives results."""
    closed_at: float = 0.0
    """When the connection was closed, in seconds of the node's monotonic clock; 0 while it is open."""


class ProgramFile(Protocol):
    """Keeps the programs for the next process; see `record_file.PendingRecords`."""

    def add(self, number: int, record: Program) -> None: ...
    def remove(self, number: int) -> None: ...
    def all(self) -> Mapping[int, Program]: ...


class _Known:
    def __init__(self, number: int, program: Program, now: float) -> None:
        self.number = number
        """The number of the program's record in the file."""
        self.program = program
        self.connection = -1
        self.heard_at = 0.0
        self.check_at = now + GONE_S
        """When the program counts as missing, unless it has reported to this process."""
        self.rounds = 0
        """How often the program's calls were cancelled."""


class Programs:
    """The known programs and their connections. A closed connection's number may be used again."""

    def __init__(self, file: ProgramFile, now: float) -> None:
        self._file = file
        self._known = {program.id: _Known(number, program, now) for number, program in file.all().items()}
        self._last_number = max((known.number for known in self._known.values()), default=0)
        self._connections: dict[int, str] = {}
        """The program of each open connection."""
        self.names = BoundedDict[str, str](MAX_NAMES)
        """The names of recent programs, including ended ones.

        The key is the id without its `DETACHED` position.
        """
        self._goodbyes = BoundedDict[str, None](MAX_GOODBYES)

    def has_said_goodbye(self, id: str) -> bool:
        return id in self._goodbyes

    def has_left(self, id: str) -> bool:
        """Return whether a program has said goodbye, or its connection is closed."""
        known = self._known.get(id)
        return self.has_said_goodbye(id) if known is None else known.program.closed_at > 0

    def is_running(self, id: str) -> bool:
        """Return whether a program is known, and has neither ended nor been taken for dead."""
        return id in self._known

    def is_connected(self, turn: CallerId) -> bool:
        """Return whether the program with this `Call.turn` runs, and its connection has not closed."""
        found = (self._known.get(f"{turn!s}{last:x}") for last in range(16))  # a turn lacks the last digit
        return any(each is not None and not each.program.closed_at for each in found)

    def add(self, id: str, address: str, now: float) -> None:
        """Note a program, which may not have reported yet. Raises BadMessageError."""
        if id not in self._known:
            check_names(MAX_NAME_BYTES, id, address)
            known = self._known[id] = _Known(0, Program(id, address), now)
            self._save(known, 0.0)

    def reported(self, id: str, address: str, name: str, connection: int, now: float) -> None:
        self.add(id, address, now)
        known = self._known[id]
        if known.connection < 0:
            self.names[id[:-1]] = name[:MAX_NAME_BYTES]
        if known.program.closed_at:
            self._save(known, 0.0)
        known.connection, known.heard_at, known.rounds = connection, now, 0
        self._connections[connection] = id

    def said_goodbye(self, id: str) -> None:
        """Forget a program that has ended normally, or has closed its client."""
        known = self._known.pop(id, None)
        if known is not None:
            self._goodbyes[id] = None
            self._connections.pop(known.connection, None)
            self._file.remove(known.number)

    def closed(self, connection: int, now: float) -> None:
        """Note that a connection was closed. It may belong to no program."""
        known = self._known.get(self._connections.pop(connection, ""))
        if known is not None and known.connection == connection:
            known.connection = -1
            if now - known.heard_at < TCP_TIMEOUT_S:
                self._save(known, now)

    def missing(self, now: float) -> list[Program]:
        """Return the programs that have not reported in time after their first call, or after a restart.

        Each is returned once. It sleeps, or has died. If it has died, its address refuses connections.
        """
        due = [known for known in self._known.values() if now >= known.check_at]
        for known in due:
            known.check_at = math.inf
        return [known.program for known in due if known.connection < 0 and not known.program.closed_at]

    def refused(self, id: str, now: float) -> None:
        """Treat a program that `missing` has returned as dead, because its address refuses connections."""
        known = self._known.get(id)
        if known is not None and known.connection < 0:
            self._save(known, now - GONE_S)

    def dead(self, now: float) -> list[str]:
        """Return the programs that are gone, once for each of the `ROUNDS_S`."""
        due = []
        for id, known in list(self._known.items()):
            closed_at = known.program.closed_at
            if closed_at and now >= closed_at + GONE_S + ROUNDS_S[known.rounds]:
                due.append(id)
                known.rounds += 1
                if known.rounds == len(ROUNDS_S):
                    del self._known[id]
                    self._file.remove(known.number)
        return due

    def _save(self, known: _Known, closed_at: float) -> None:
        self._last_number += 1
        before, known.number = known.number, self._last_number
        known.program = known.program._replace(closed_at=closed_at)
        self._file.add(known.number, known.program)
        self._file.remove(before)
