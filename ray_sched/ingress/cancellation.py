"""Cancels calls by their ids, or all calls of a program, incrementally (see `core/slices.py`)."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.programs import detached, is_program, program_of
from ray_sched.core.calls.states import CANCEL, DONE, FORGOTTEN
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.slices import SLICE, LongWork, Work
from ray_sched.wire.calls_pb2 import Cancellation


class Reached(enum.Flag):
    """The pending calls that a cancel has found."""

    NOTHING = 0
    WAITING = enum.auto()
    RUNNING = enum.auto()


class CancelRequests:
    def __init__(self, ledger: Ledger, work: LongWork) -> None:
        self._ledger = ledger
        self._owner = ledger.owner
        self._work = work

    def of_names(self, names: Iterable[str], scope: Cancellation.Scope) -> Work[Reached]:
        """Cancel what the names stand for. Raises KvsError.

        A name is a call's id, an idempotency key, the id of a chunk of a map, or a program's id.
        """
        reached = Reached.NOTHING
        self._ledger.note_changes(self._work.now)
        for name in names:
            if parts := self._owner.table.blocks.parts_of(name):
                for part in parts:
                    reached |= self._cancel_record(part, scope)
                yield len(parts)
            elif self._ledger.find(name, self._work.now) is None and is_program(name):
                reached |= yield from self.of_program(name, scope)
            else:
                reached |= self._cancel(name, scope)
                yield 1
        return reached

    def of_program(self, program: str, scope: Cancellation.Scope) -> Work[Reached]:
        """Cancel all calls of a program.

        Raises KvsError only for an id from `programs.detached`, as jobs have.
        """
        began_at = self._work.now
        reached = yield from self._in_table(program, scope, lambda call: True)
        if program == detached(program):
            reached |= yield from self._shelved(program, scope)

        def is_missed(call: Call) -> bool:
            """Return whether the first pass may have missed a call.

            Between the slices, functions may have made calls, and jobs may have come from the disk.
            """
            return CANCEL not in call.marks and (call.header.depth > 0 or call.came_at <= began_at)

        if self._work.now > began_at:
            reached |= yield from self._in_table(program, scope, is_missed)
        return reached

    def _cancel(self, name: str, scope: Cancellation.Scope) -> Reached:
        call = self._owner.find(name)
        if call is None:
            return Reached.NOTHING
        return self._cancel_record(self._owner.alone(call, name, self._work.now), scope)

    def _cancel_record(self, call: Call, scope: Cancellation.Scope) -> Reached:
        if call.state.phase in (DONE, FORGOTTEN) or call.header.is_step:
            return Reached.NOTHING
        return Reached.WAITING if self._owner.cancel_record(call, scope, self._work.now) else Reached.RUNNING

    def _in_table(
        self, program: str, scope: Cancellation.Scope, is_meant: Callable[[Call], bool]
    ) -> Work[Reached]:
        """Cancel a program's calls in the table, the latest first.

        In the other order, later calls would take the executors of earlier ones, or fail for lack of their
        results.
        """
        reached, calls = Reached.NOTHING, [*self._owner.table.calls.values()]
        while calls:
            call = calls.pop()
            if program_of(call.id) == program and is_meant(call):
                reached |= self._cancel_record(call, scope)
            yield 1
        return reached

    def _shelved(self, program: str, scope: Cancellation.Scope) -> Work[Reached]:
        reached, last = Reached.NOTHING, ""
        while ids := self._ledger.rows.shelved_of(program, last, SLICE):
            for id in ids:
                if self._ledger.recall_id(id, self._work.now) is not None:
                    reached |= self._cancel(id, scope)
                yield 2
            last = ids[-1]
        return reached
