"""Persists jobs, and calls with idempotency keys, as rows, and loads them again.

`durability.py` has the states of such a call, and says which rows a commit gets. This module adds the rest:

- A call's end is written with its result, or after that is in the store (see `core/values/results.py`). The
  call stays in the table until its end is committed.
- The jobs that need its result get it in the same commit, up to a slice of them. So its row may expire first.
- With `kvs.path`, a new job is confirmed when the store has those of its inputs that exist (`is_copying`).
- With `kvs.path`, a run must not be sent before the commit that has its call as running (`gates`).
- If that commit fails, the runs are withdrawn, and the calls whose clients have no reply yet are refused.
- A job that is not due soon is *shelved*: it is only a row. It is loaded when it is nearly due, and for a
  moment when a client asks for its id or idempotency key. Ended calls are *recalled* for such a moment, too.
- After a restart, the journal is newer than the rows. Pending rows that the journal lacks are loaded. If such
  a row was running, that attempt counts as failed.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import filterfalse, islice, repeat
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header, Holder, Result, header_of
from ray_sched.core.calls.states import (
    FORGET,
    GONE,
    RECALLED,
    SEND,
    SENT,
    SHELVE,
    STORE,
    Delayed,
    Ended,
    Forgotten,
    HandedOver,
    Sent,
)
from ray_sched.core.clock import STEP_S
from ray_sched.core.executors.executor import Address
from ray_sched.core.jobs import durability
from ray_sched.core.jobs import rows as states
from ray_sched.core.jobs.kept_inputs import KeptInputs
from ray_sched.core.jobs.row_states import (
    end_of,
    failures_of,
    is_as_accepted,
    longest_delay_s,
    notes_of,
    row_of,
)
from ray_sched.core.jobs.rows import Commit, Row, Rows
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.limits.limits import PAUSE_PREFIX, LimitSettings, Start
from ray_sched.core.slices import SLICE, Work, in_slices
from ray_sched.core.values import idempotency_keys
from ray_sched.core.values.needs import needs_of
from ray_sched.errors import KvsError, RaySchedError
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import code_of

SHELVED_S: Final = 60.0
"""A job that waits for longer than this is shelved."""
NEARLY_DUE_S: Final = 30.0
"""A shelved job comes back into the table this long before it is due."""
LOADED_AT_ONCE: Final = 500
MAX_LOADED: Final = 20_000
"""Due jobs stay shelved while this many jobs that were loaded from disk are pending."""
RECALLED_S: Final = 5.0
"""Time for which an ended call stays in memory after it was read."""
NO_DISK_S: Final = 2.0
"""The backoff of a call whose start could not be written."""
INTERRUPTED: Final = "the group stopped while this call was running"
_KINDS: Final = {states.SUCCEEDED: pb.Outcome.DONE, states.CANCELLED: pb.Outcome.CANCELLED}


class Ledger:
    """Writes the changes of calls to rows, and loads rows. The `owner` must be made with `SHELVED_S`."""

    def __init__(self, config: Config, owner: CallOwner, rows: Rows) -> None:
        self.owner = owner
        self.rows = rows
        self.changes = Commit()
        """The next commit, without its rows."""
        self.number = 1
        """The number of the next commit."""
        self.gates: dict[Address, int] = {}
        """The executors whose further messages have to wait, each with the number of the commit."""
        self.durability = durability.Durability()
        self.unconfirmed: set[Call] = set()
        """The new calls whose clients wait for the commit. They are refused if it fails."""
        self.failed: list[Row] = []
        """The jobs whose failures were committed. The caller takes them after `on_committed`."""
        self.stepped_at = 0.0
        """When the clock made its latest step, or this process began."""
        self._config = config
        self._table = owner.table
        self._keys = owner.results.keys
        self._states = self.durability.states
        self._inputs = KeptInputs(owner, self.recall_input)
        self._only_keys: set[Call] = set()
        """The tracked calls that are not jobs, and have a row only for their idempotency keys."""
        self._in_flight = Commit()
        self._rows_in_flight: dict[Call, Row] = {}
        self._gated: dict[Call, int] = {}
        """The calls and steps whose runs wait at the `gates`, each with the number of the commit."""
        self._loaded: set[Call] = set()
        """The pending jobs that count against `MAX_LOADED`."""
        self._made_due: dict[Call, float] = {}
        """When `run_now` has ended the delay of each job, until its row has that time or a later one."""
        self._has_more = False
        """True if the disk may have further shelved jobs that are due."""
        self._recalled: deque[tuple[float, Call]] = deque()
        """The ended calls that were read from their rows, each with the time at which it leaves again."""

    def unix_s(self, now: float) -> float:
        return now + self.owner.sessions.unix_offset_s

    # --- from the table to the disk ---

    @property
    def has_changes(self) -> bool:
        return bool(self.durability.queue or self.changes)

    def note_changes(self, now: float) -> None:
        """Process the table's transitions. Call this before their effects are carried out."""
        owner = self.owner
        for call, has_new_state in self._table.changed.items():
            state = call.state
            if (
                owner.mode.is_durable
                and has_new_state
                and isinstance(state, Sent)
                and call.latest_event == SEND
            ):
                self._gated[call] = self.gates[state.executor] = self.number
            if not call.header.is_step:
                self._note(call, now)
            elif isinstance(state, Sent) and not (whole := owner.dag_runs.whole(call)).has_ended:
                self._note(whole, now)
        self._table.changed.clear()
        self._inputs.note_ends()
        if starts := owner.rules.limits.new_starts:
            self.changes.starts += [start._replace(at=self.unix_s(start.at)) for start in starts]
            starts.clear()

    def note_history(self, now: float) -> None:
        """Add the counts of all calls so far to the next commit. If that commit fails, they are lost."""
        self.changes.history += self.owner.stats.tallies.take(self.unix_s(now))

    def set_limit(self, name: str, settings: LimitSettings) -> None:
        """Create or change a limit, and add it to the next commit. Raises BadMessageError."""
        self.owner.rules.limits.check_new(name, settings)
        self.owner.rules.set_limit(name, settings)
        self.changes.limits[name] = settings

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        """Begin or end a pause, and add that to the next commit."""
        self.owner.rules.set_paused(name, is_paused=is_paused)
        self.changes.limits[PAUSE_PREFIX + name] = LimitSettings(0, 0, 0.0) if is_paused else None

    def _note(self, call: Call, now: float) -> None:
        """Translate the change of a call into events of `durability.py`."""
        if isinstance(call.state, Forgotten):  # it was refused
            return
        if isinstance(call.state, HandedOver):  # Cloudburst executors do not report its end
            self.changes.removed.add(call.id)
            self._drop(call, now)
            return
        if call not in self._states:
            self._track(call, durability.ACCEPT)
        elif call in self._only_keys and call.header.is_job:  # a job has joined it
            self._only_keys.remove(call)
            self.changes.promoted.add(call.id)
            self.durability.apply(call, durability.EXPEDITE)
        if call.inputs:  # first, because this may begin a copy for which the end has to wait
            self._inputs.update(call, now)
        if call.has_ended and (call.latest_event != STORE or call in self._inputs.copying):
            self.durability.apply(call, durability.END)
            if _may_have_successor(call):  # the disk must not get that one first
                self.durability.apply(call, durability.EXPEDITE)
        else:
            self.durability.apply(call, durability.CHANGE)
            if Holder.CALL in call.holders and call.has_ended:  # a large result has a store key only now
                self.owner.inputs.ended.append(call)

    def write_cancels(self) -> None:
        """Add the cancelled calls to the next commit, although the store does not have their errors yet."""
        for call in self.durability.unstored:
            if call.outcome == pb.Outcome.CANCELLED:
                self.durability.apply(call, durability.EXPEDITE)

    def take(self, now: float, *, is_last: bool = False) -> Commit:
        """Return the next commit. The caller must then call `on_committed` or `on_failed`.

        With `is_last`, the commit also has the calls whose results are not in the store yet.
        """
        self.note_changes(now)
        if is_last:
            self.note_history(now)
            self._inputs.poll()
            for job in filterfalse(self.durability.unstored.__contains__, self._inputs.grown(now)):
                self.durability.apply(job, durability.CHANGE)
        elif self._inputs.due:
            self._note_inputs(now)
        self._rows_in_flight = {
            call: row_of(call, self.owner, self._inputs, self._config)
            for call in self.durability.begin_commit(is_last=is_last)
        }
        for call, due_at in self._made_due.items():  # a row without a time keeps its earlier one
            if (row := self._rows_in_flight.get(call)) is not None and not row.due_at:
                self._rows_in_flight[call] = row._replace(due_at=due_at)
        commit = self._in_flight = self.changes
        self.changes = Commit()
        commit.rows = [*self._rows_in_flight.values()]
        self.owner.given.follow_table(now)
        for call, row in self._rows_in_flight.items():
            if not row.ended_at or (row.is_job and row.state == states.FAILED):
                keys = needs_of(call.header).union(self.owner.given.keys_of(call), self._inputs.keys_of(call))
                commit.uses += zip(repeat(row.id), keys)
            if row.state == states.FAILED and row.is_job and call.header.options.on_failure.function:
                commit.after_failures[row.id] = call.header.options.on_failure
        self.number += 1
        return commit

    def on_committed(self, now: float) -> None:
        """Handle a successful commit. The caller sends the messages whose `gates` are now open."""
        self.note_changes(now)  # first, or a call that has changed meanwhile would count as persisted
        self._has_more |= bool(self._in_flight.after_failures)  # these jobs begin as shelved rows
        self._in_flight = Commit()
        for call, row in self._rows_in_flight.items():
            if call in self._states:  # otherwise it was dropped during the commit
                self._on_row_committed(call, row, now)
        self._rows_in_flight = {}
        if self.gates:
            self.gates = {address: number for address, number in self.gates.items() if number >= self.number}
            self._gated = {call: number for call, number in self._gated.items() if number >= self.number}
        if self._inputs.due:
            self._note_inputs(now)
        if self._has_more:
            self._load_due(now)

    def _on_row_committed(self, call: Call, row: Row, now: float) -> None:
        self.unconfirmed.discard(call)
        self.durability.apply(call, durability.COMMIT)
        if self._states[call] is not durability.PERSISTED:
            return
        self._made_due.pop(call, None)
        if row.ended_at:
            self._drop(call, now)
            if row.is_job and row.state == states.FAILED:
                self.failed.append(row)
        elif row.is_shelved:
            self.durability.apply(call, durability.SHELVE)
            self._evict_if_unused(call, now)

    def _note_inputs(self, now: float) -> None:
        for call in self._inputs.grown(now, SLICE):
            self._note(call, now)

    def on_failed(self, error: RaySchedError, now: float) -> None:
        """Handle a failed commit. The caller drops all messages that wait at `gates`."""
        self.note_changes(now)
        self.durability.fail_commit(self._rows_in_flight)
        self._in_flight.starts = [start for start in self._in_flight.starts if self._is_in_window(start, now)]
        self.changes.include_failed(self._in_flight)
        self._in_flight = Commit()
        self._rows_in_flight = {}
        self.take_back(now)
        for call in sorted(self.unconfirmed, key=lambda call: call.id):
            self._refuse(call, error, now)

    def _refuse(self, call: Call, error: RaySchedError, now: float) -> None:
        """End a call whose client has no reply yet, and remove its row."""
        if not isinstance(call.state, (Ended, Forgotten)):
            answer = failure(str(error), code_of(error))
            self.owner.interrupt(call, pb.Outcome.NOT_RUN, str(error), answer, now)
        self.owner.results.answer_unwritten(call, now)  # after a restart, no reply carries the refusal
        self._forget(call, now)
        self.changes.removed.add(call.id)  # its commit may have worked, or only the sync has failed

    def is_copying(self, job: Call, now: float) -> bool:
        """Return whether the store still has to get a large result that a pending job has as an input."""
        self.note_changes(now)
        if job.is_over or job not in self._states:
            return False
        if self._inputs.update(job, now):
            self._note(job, now)
        return job in self._inputs.copying or (self._is_running(job) and bool(self._inputs.refusal(job)))

    def refuse_unless_whole(self, job: Call, now: float) -> RaySchedError | None:
        """Refuse a new job if the store has refused one of its inputs, and return that error."""
        if job.is_over or job not in self._states or not (reason := self._inputs.refusal(job)):
            return None
        self._refuse(job, error := KvsError(f"an input of this job cannot be persisted: {reason}"), now)
        return error

    def _is_running(self, call: Call) -> bool:
        return self.owner.dag_runs.phase_of(call) == SENT

    def count_copying(self, now: float) -> int:
        """Return how many jobs have a large input that is on its way to the store, or has just ended."""
        self.note_changes(now)
        self._inputs.poll()
        for job in self._inputs.grown(now):
            self._note(job, now)
        return len(self._inputs.copying)

    def _is_in_window(self, start: Start, now: float) -> bool:
        return self.unix_s(now) < start.at + self.owner.rules.limits[start.limit].settings.window_s

    def take_back(self, now: float) -> None:
        """Withdraw the runs that still wait for a commit (`gates`), and delay their calls."""
        self.note_changes(now)
        for call in self._gated:
            self.owner.take_back(call, now + NO_DISK_S, now)
        for address in self.gates:
            if (session := self.owner.sessions.by_address.get(address)) is not None:
                self.owner.sessions.send_heartbeat(session)
        self.gates = {}
        self._gated = {}

    def _track(self, call: Call, event: str) -> None:
        """Begin to track a call, with the event ACCEPT or LOAD. It stays in the table until `_drop`."""
        self.durability.apply(call, event)
        call.add_holder(Holder.ROW)
        if not call.header.is_job:
            self._only_keys.add(call)

    def _drop(self, call: Call, now: float) -> None:
        """Stop tracking a call. One that is refused or handed over at once was never tracked."""
        self.unconfirmed.discard(call)
        self._only_keys.discard(call)
        self._loaded.discard(call)
        self._inputs.forget(call, now)
        if call in self._states:
            self.durability.apply(call, durability.DROP)
            self.owner.holds.release([call], Holder.ROW, now)
            self.owner.given.follow(call, now)

    def _forget(self, call: Call, now: float) -> None:
        """Take an ended call out of the table in spite of its holders, because a new call may get its id."""
        if call.has_ended:
            self.owner.blobs.remove(call)
            self._table.transition([call], FORGET, now, GONE)
        self._keys.remove(call, now)
        self._drop(call, now)

    def _evict_if_unused(self, call: Call, now: float) -> None:
        """Take a shelved job out of the table, unless a client or another call waits for it there."""
        if call.holders.keys() - {Holder.ROW, Holder.KEY} or self.owner.results.is_watched(call):
            return
        self.owner.inputs.wake([call])  # this clears the list of its waiters, which have all ended
        self._table.transition([call], SHELVE, now, GONE)
        self._forget(call, now)

    # --- from the disk to the table ---

    def tick(self, now: float) -> None:
        self.note_changes(now)
        if self.owner.stats.tallies.is_due(self.unix_s(now)):
            self.note_history(now)
        self._inputs.poll()
        self._note_inputs(now)
        for call in [*islice(self.durability.shelved, SLICE)]:
            self.durability.shelved.move_to_end(call)  # the next tick looks at the others
            self._evict_if_unused(call, now)
        while self._recalled and self._recalled[0][0] <= now:
            call = self._recalled.popleft()[1]
            self._keys.remove(call, now)
            self.owner.holds.release([call], Holder.TIME, now)
        self._load_due(now)

    def prepare(self, header: Header, ids: Sequence[str], now: float) -> None:
        """Load the rows with these ids or with the header's idempotency key, before calls are submitted."""
        self.recall_ids(ids, now)
        self._keys.expire(now)
        if header.key and not self._keys.is_taken(header):
            self._recall_key(header.key, idempotency_keys.identity(header)[0], now)

    def recall_ids(self, ids: Iterable[str], now: float) -> None:
        """Load into the table those of these calls that are only rows."""
        if missing := [id for id in ids if id not in self._table.calls]:
            self._recall(self.rows.by_ids(missing), now)

    def recall_id(self, id: str, now: float) -> Call | None:
        self.recall_ids([id], now)
        return self._table.calls.get(id)

    def recall_input(self, id: str, is_awaited: bool, now: float) -> Call | None:
        """Return an input. If a call still waits for it, it is loaded even from an expired row."""
        if self.recall_id(id, now) is None and is_awaited:
            for row in self.rows.by_ids([id]):
                if not self._is_removed(row):
                    self._keep_recalled(self._call_of(row, now), now)
        return self._table.calls.get(id)

    def find(self, name: str, now: float) -> Call | None:
        """Return a call by its id or idempotency key. A call that is only a row comes back into the table."""
        if self.owner.find(name) is None and self.recall_id(name, now) is None:
            self._recall_key(name, None, now)
        return self.owner.find(name)

    def _recall_key(self, key: str, scope: str | None, now: float) -> None:
        row = self.rows.by_key(key, scope)
        if row is None or not self._has_key(row, now):
            return
        call = self._table.calls.get(row.id)
        if call is None:
            self._recall([row], now)
        elif row.ended_at and call not in self._states and not self._keys.is_taken(call.header):
            self._keys.add(call, now)  # it was recalled before, and another holder has kept it in the table
            self._keep_recalled(call, now)

    def _keep_recalled(self, call: Call, now: float) -> None:
        call.add_holder(Holder.TIME)
        self._recalled.append((now + RECALLED_S, call))

    def _has_key(self, row: Row, now: float) -> bool:
        age_s = self.unix_s(now) - row.ended_at if row.ended_at else 0.0
        if age_s < -STEP_S:  # the clock was set back after its end
            age_s = now - self.stepped_at
        return bool(row.key_scope) and (
            not row.ended_at or age_s < idempotency_keys.ttl_s(header_of(row.header))
        )

    def _is_removed(self, row: Row) -> bool:
        return row.id in self.changes.removed or row.id in self._in_flight.removed

    def _recall(self, rows: Iterable[Row], now: float) -> None:
        for row in rows:
            if row.id in self._table.calls or self._is_removed(row):
                continue
            if not row.ended_at:
                self._load(row, now)
            elif self.unix_s(now) < row.expires_at or self._has_key(row, now):
                self._keep_recalled(self._call_of(row, now), now)

    def _load(self, row: Row, now: float) -> Call:
        """Put a pending row into the table, and let its call continue."""
        call = self._call_of(row, now)
        self._track(call, durability.LOAD)
        self._inputs.restore(call, row.inputs, now)
        if row.state == states.RUNNING:
            error = failure(INTERRUPTED, cause=cb.RemoteError.EXECUTOR_DIED)
            self.owner.interrupt(call, pb.Outcome.MAY_RETRY, INTERRUPTED, error, now)
        elif row.is_shelved and self.owner.delays.is_far(call):
            self.durability.apply(call, durability.SHELVE)
        else:
            self.owner.delays.delay(call, max(self._delay_of(row, call.header, now).until, now), now)
        return call

    def _call_of(self, row: Row, now: float) -> Call:
        """Put a row into the table: `Ended`, or `Delayed` without a timer."""
        header = header_of(row.header)
        offset = self.owner.sessions.unix_offset_s
        call = Call(
            row.id, header, b"" if row.ended_at else row.arguments, min(now, row.accepted_at - offset)
        )
        if row.ended_at:
            call.marks = (RECALLED,)
            ended = Ended(_KINDS.get(row.state, pb.Outcome.FAILED), row.error)
            result = Result(row.answer or answer_forms.stored_at(header.place_of(row.id)))
            self._table.load_ended(call, failures_of(row), ended, result, row.ended_at - offset, now)
        else:
            call.notes = notes_of(row, failures_of(row))
            self._table.load_delayed(call, failures_of(row), self._delay_of(row, header, now), now)
        if self._has_key(row, now) and not self._keys.is_taken(header):
            self._keys.add(call, now)
        return call

    def _delay_of(self, row: Row, header: Header, now: float) -> Delayed:
        until = min(row.due_at - self.unix_s(0.0), now + longest_delay_s(row, header))
        return Delayed(until, row.error if failures_of(row) else None)

    def _load_due(self, now: float) -> None:
        owner = self.owner
        most = min(LOADED_AT_ONCE, MAX_LOADED - len(self._loaded))
        if not owner.mode.is_serving:
            self._has_more = False
            return
        if most <= 0 or (
            self._loaded and owner.dispatcher.waiting.bytes > self._config.scheduler.max_waiting_bytes
        ):
            return
        rows = self.rows.shelved(self.unix_s(now) + NEARLY_DUE_S, most)
        self._has_more = len(rows) == most
        for row in filterfalse(self._is_removed, rows):
            if (call := self._table.calls.get(row.id)) is None:
                self._loaded.add(self._load(row, now))
            elif owner.delays.is_far(call):
                owner.delays.delay(call, max(row.due_at - owner.sessions.unix_offset_s, now), now)

    # --- jobs that wait for a time ---

    def why_not_now(self, id: str, now: float) -> str:
        """Return why a job has no delay or backoff to end; "" if it has one. This loads a shelved job."""
        call = self.recall_id(id, now)
        if call is None or not call.header.is_job:
            return "no such job exists"
        if call.has_ended:
            return "it has already ended"
        if self.owner.dag_runs.phase_of(call) == SENT:
            return "it is already running"
        if not isinstance(call.state, Delayed):
            return "it is already due: `ray-sched why` shows what it waits for"
        return ""

    def run_now(self, id: str, now: float) -> None:
        """End the delay or the backoff of a job that has passed `why_not_now`."""
        call = self._table.calls[id]
        if self.owner.delays.first_attempt_at(call.header, call.came_at) > now:
            # After a restart, the job's time and its place in its lock are derived from these options.
            fields = pb.CallHeader.FromString(call.header.raw)
            fields.options.ClearField("at_unix_s")
            fields.options.delay_s = now - call.came_at
            self._table.rewrite(call, header_of(fields.SerializeToString()), call.arguments, now)
        self._made_due[call] = self.unix_s(now)
        self.owner.delays.delay(call, now, now)

    # --- failed jobs ---

    def why_not_again(self, id: str, now: float) -> str:
        """Return why a job cannot be run again; "" if it can."""
        self.note_changes(now)
        call = self._table.calls.get(id)
        rows = self.rows.by_ids([id])
        if call is not None and call.header.is_job and call in self._states:
            if call.has_ended:
                return "its outcome is not persisted yet: try again"
            state = states.RUNNING if self.owner.dag_runs.phase_of(call) == SENT else states.WAITING
        elif rows and rows[0].is_job and not 0 < rows[0].expires_at <= self.unix_s(now):
            state = rows[0].state
        else:
            return "no such job exists"
        if state != states.FAILED:
            return f"it is {state}, and only a failed job can be retried"
        other = self._holder_of_key(rows[0], now)
        if other is not None and (other.has_succeeded or not other.has_ended):
            return f"call {other.id} now holds its idempotency key, and replaces it"
        return ""

    def _holder_of_key(self, row: Row, now: float) -> Call | None:
        header = header_of(row.header)
        self.prepare(header, [], now)
        return self._keys.holder_of_key(header) if header.key else None

    def run_again(self, id: str, now: float) -> None:
        """Accept a failed job again, with the same id.

        The job takes its idempotency key back, even if another failed call has it.
        """
        [row] = self.rows.by_ids([id])
        if (before := self._table.calls.get(id)) is not None:
            self._forget(before, now)
        self.changes.removed.add(id)
        fields = pb.CallHeader.FromString(row.header)
        for name in ("caller", "reply_to", "prints", "repetition"):  # that caller has had its answer
            fields.ClearField(name)  # type: ignore[arg-type]
        fields.options.ClearField("delay_s")  # after a restart, the delay would move it back in its lock
        header = header_of(fields.SerializeToString())
        if (other := self._holder_of_key(row, now)) is not None:
            self._keys.remove(other, now)
        [call] = self._table.add(header, [id], [row.arguments], now)
        if header.key:
            self._keys.add(call, now)
        self._inputs.restore(call, row.inputs, now)
        self.owner.admit(call, now)

    # --- a restart ---

    def reconcile(self, now: float) -> Work[None]:
        """Compare the table, as the journal has it, with the rows. Do this before `CallOwner.restore`."""
        self._table.changed.clear()
        for some in in_slices([*self._table.calls.values()]):
            calls = [call for call in some if call.header.is_kept and not call.header.is_step]
            rows = {row.id: row for row in self.rows.by_ids([call.id for call in calls])}
            for call in calls:
                self._reconcile_call(call, rows.get(call.id), now)
            yield len(some)
        for call in [each for each in self._table.calls.values() if each.inputs]:
            for id in call.inputs:  # they may have been dropped above
                self.recall_input(id, not call.has_ended, now)
            yield len(call.inputs)

    def _reconcile_call(self, call: Call, row: Row | None, now: float) -> None:
        if row is not None and self._has_ended(call, row):
            self._table.drop(call.id)
            return
        if RECALLED in call.marks:  # its row has expired since
            self._keep_recalled(call, now)
            return
        if row is None and not call.header.fields.schedule:  # its client has no reply yet
            self._track(call, durability.ACCEPT)
            self.unconfirmed.add(call)
            if call.header.key and not call.has_ended:
                self._remove_refused_predecessor(call)
        else:
            self._track(call, durability.LOAD)
        if row is not None and not call.has_ended:
            call.notes = call.notes or notes_of(row, call.failures)
        if row is not None and call.inputs:
            self._inputs.resume(call, row.inputs)
        if row is None or not is_as_accepted(call, row):
            self._table.changed[call] = True

    def _remove_refused_predecessor(self, call: Call) -> None:
        """Remove an older pending row that has a new call's idempotency key, or both would run.

        The call would have joined an accepted job. So that job was refused because only the sync of its row
        had failed, and the Ingress died before it could remove the row.
        """
        scope, key = idempotency_keys.identity(call.header)
        row = self.rows.by_key(key, scope)
        if row is None or row.ended_at or row.id in self._table.calls:
            return
        if row.accepted_at <= self.unix_s(call.came_at):
            self.changes.removed.add(row.id)

    def _has_ended(self, call: Call, row: Row) -> bool:
        """Return whether an ended row supersedes the call from the journal.

        It does if it records the same end, or an end after the call was accepted.
        """
        if isinstance(call.state, Ended):
            if call.latest_event != STORE or (call.inputs and self._inputs.can_complete(row.inputs)):
                return False
            if row.state == end_of(call, call.state).state:  # times mislead if the clock has stepped
                return True
        return row.ended_at >= self.unix_s(call.came_at)

    def restore_limits(self) -> list[Start]:
        """Set the limits and pauses, and return the attempts that count against their rates."""
        for name, settings in self.rows.limits().items():
            if settings.concurrency or settings.rate:
                self.owner.rules.set_limit(name, settings)
            else:
                self.owner.rules.set_paused(name.removeprefix(PAUSE_PREFIX), is_paused=True)
        return [start._replace(at=start.at - self.unix_s(0.0)) for start in self.rows.starts()]

    def restore(self, now: float) -> Work[None]:
        """Load the pending rows that the table lacks."""
        self.note_changes(now)
        self._gated.clear()  # these runs were sent, or their executors will report them as missing
        self.gates.clear()
        in_journal = {*self._states}
        with_locks = []
        for row in self.rows.unshelved():
            self._recall([row], now)
            call = self._table.calls.get(row.id)
            if call is not None and call.header.lock and not (call.header.is_delayed or call in in_journal):
                with_locks.append(call)
            yield 1
        _date_in_order(with_locks)
        self._load_due(now)


def _may_have_successor(call: Call) -> bool:
    """Return whether an ended call has freed its lock, or a cancel has freed its idempotency key."""
    if call.header.lock and call.latest_event == STORE:
        return True
    return bool(call.header.key) and call.outcome == pb.Outcome.CANCELLED


def _date_in_order(calls: list[Call]) -> None:
    """Make the times of each lock's calls ascend, because the lock sorts by them.

    The calls are in the order of their rows. Their times differ from that if the clock was set back.
    """
    next_at: dict[str, float] = {}
    for call in reversed(calls):
        latest = math.nextafter(next_at.get(call.header.lock, math.inf), -math.inf)
        call.came_at = next_at[call.header.lock] = min(call.came_at, latest)
