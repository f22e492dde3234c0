"""Tracks where the large arguments of calls are, and who needs them.

A large argument is a value that a program has *given*. The call's message only names it. Its place is a file
of the program, or the store. Its holder is its call, for as long as the call may run, even if only to make a
lost result again.

| event | the values |
| --- | --- |
| an executor cannot read the program's files | go to the store: the Ingress asks the program for that |
| the executor cannot read the store either, or is a Cloudburst one | go into the call's message |
| the store does not answer | go there too, if the program can still send them. Else the call waits. |
| the program is gone, or no longer has them | are lost, and a call that waits for them fails |
| the call has no use for them, and its row is final | are freed, in the program and in the store |

This state follows from the arguments in the table of calls, so it needs no records in the journal. A job that
is only a row holds its values through `uses`: the store does not remove them while the row needs them.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field

from ray_sched.core.calls.call import Call, Header, Holder
from ray_sched.core.calls.destination import GIVEN, SHARED_VALUES
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.programs import GONE_S
from ray_sched.core.calls.table import CallTable
from ray_sched.core.slices import SLICE
from ray_sched.core.values.callers import Callers
from ray_sched.errors import BadMessageError
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb


@dataclass(slots=True)
class Given:
    """The large arguments of one call."""

    keys: frozenset[str]
    """The store keys of the arguments that are in the store."""
    in_program: bool
    """True if some arguments are only in files of the program."""
    shared_keys: frozenset[str] = frozenset()
    """The store keys of the arguments that other calls may have, too."""
    has_missed: set[str] = field(default_factory=set)
    """The ids of the call, or of its steps, that have failed once to read the arguments."""
    is_bypassed: bool = False
    """True if the program was asked to resend them, because the store is away."""


def given_in(header: Header, arguments: bytes) -> Given | None:
    """Return the large values in serialized arguments. Damaged ones are left for the executor to report."""
    values: list[cb.Value] = []
    with contextlib.suppress(BadMessageError):
        values = [
            value for each in header.parse_arguments(arguments) for value in each.values if value.shared
        ]
    named = [value.blob.key for value in values] + [part.key for value in values for part in value.parts]
    keys = frozenset(key for key in named if key.startswith(GIVEN))
    shared_keys = frozenset(key for key in named if key.startswith(SHARED_VALUES))
    return Given(keys, not all(value.blob.key for value in values), shared_keys) if values else None


def _may_keep_files(header: Header, before: Given | None) -> bool:
    """Return whether a program may keep argument files after their call, to recompute a lost result.

    `before` is what was known of the arguments. It is None for a call that was restored from disk.
    """
    if not (header.retries and header.caller):  # a retried job has no caller
        return False
    if header.fields.has_replaced_files:
        return True
    if before is None:
        return header.has_files and not header.is_job  # a job's arguments leave its files at once
    return before.in_program


class GivenValues:
    def __init__(self, table: CallTable, callers: Callers, effects: Effects) -> None:
        self.of: dict[Call, Given] = {}
        self._asked_at: dict[Call, float] = {}
        """For calls in `of`: when their programs were last asked to move the arguments."""
        self._table = table
        self._callers = callers
        self._effects = effects

    def follow_table(self, now: float) -> None:
        """Process the calls whose large arguments were added, changed or removed."""
        changed = self._table.with_files
        while changed:
            self.follow(changed.popitem()[0], now)

    def follow(self, call: Call, now: float) -> None:
        if not call.arguments and Holder.ROW in call.holders:  # after a crash, the row would run it again
            return
        before = self.of.pop(call, None)
        present = given_in(call.header, call.arguments) if call.header.has_files else None
        if present is not None:
            self.of[call] = present
        else:
            self._asked_at.pop(call, None)
        if before is not None:
            self._effects.removals.extend(sorted(before.keys - self.keys_of(call)))
        header = call.header
        if present is None and _may_keep_files(header, before):
            self._callers.answer((header.caller, header.reply_to), [call.id], [answer_forms.FREE], now)

    def free_unless_held(self, header: Header, arguments: bytes, call: Call | None, now: float) -> None:
        """Remove the stored values in `arguments`, except those that `call` uses."""
        self.follow_table(now)
        if (offered := given_in(header, arguments)) is not None:
            self._effects.removals.extend(sorted(offered.keys - self.keys_of(call)))

    def keys_of(self, call: Call | None) -> frozenset[str]:
        return self.of[call].keys if call is not None and call in self.of else frozenset()

    def kept_calls_need_files(self) -> bool:
        """Return whether a call that outlives its program has arguments only in its files."""
        return any(given.in_program and call.header.is_kept for call, given in self.of.items())

    def note_miss(self, whole: Call, call: Call, now: float) -> bool:
        """Note that a run could not read its large arguments.

        Return whether they may have been moved since.

        `call` is `whole`, or a step of it. Only its first miss can be explained by a move.
        """
        self.follow_table(now)
        if (given := self.of.get(whole)) is None:
            return whole.header.fields.has_replaced_files
        if given.in_program or call.id in given.has_missed:
            return False
        given.has_missed.add(call.id)
        return True

    def ask_to_move(self, call: Call, now: float, *, into_message: bool) -> None:
        """Ask a call's program to move its large arguments: to the store, or else into the message."""
        self.follow_table(now)
        header, given = call.header, self.of.get(call)
        to_store = given is not None and given.in_program and not into_message
        order = answer_forms.KEEP if to_store else answer_forms.RESEND
        self._callers.answer((header.caller, header.reply_to), [call.id], [order], now)
        if given is not None:
            self._asked_at[call] = now

    def ask_to_bypass_store(self, call: Call, now: float) -> None:
        """Ask a call's program to resend its stored arguments inline, unless the result needs the store.

        The call does not wait for that: the program may be gone, and the store may come back first.
        """
        self.follow_table(now)
        header, given = call.header, self.of.get(call)
        if given is not None and not (
            given.in_program or given.is_bypassed or header.is_kept or header.is_stored
        ):
            given.is_bypassed = True
            self._callers.answer((header.caller, header.reply_to), [call.id], [answer_forms.RESEND], now)

    def take_abandoned(self, is_running: Callable[[str], bool], now: float) -> list[Call]:
        """Return some calls whose clients were asked for arguments, and are gone.

        The Ingress may have forgotten a program's end, and the client of an executor reports no program.
        So a client is also gone if it is no running program, and has been silent for `GONE_S`.
        """

        def is_abandoned(call: Call) -> bool:
            caller = call.header.caller
            silent_s = now - max(self._asked_at[call], self._callers.heard_at(caller))
            return self._callers.has_departed(caller) or (silent_s >= GONE_S and not is_running(caller))

        calls = [*itertools.islice(filter(is_abandoned, self._asked_at), SLICE)]
        for call in calls:
            del self._asked_at[call]
        return calls
