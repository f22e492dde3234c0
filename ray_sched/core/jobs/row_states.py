"""Converts between the state of a call in memory and the fields of its SQLite row (`rows.py`)."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.backoff import retry_delay_s
from ray_sched.core.calls.call import AttemptNotes, Call, Header
from ray_sched.core.calls.programs import program_of
from ray_sched.core.calls.states import MARKS, SEND, SENT, STORE, Delayed, Ended, Queued
from ray_sched.core.jobs import rows as states
from ray_sched.core.jobs.kept_inputs import KeptInputs
from ray_sched.core.jobs.rows import Row
from ray_sched.core.lifecycle.attempts import NO_EXECUTOR_DELAY_S
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.runs.retry_rule import encode_backoff, requested_backoff_s
from ray_sched.core.values import idempotency_keys
from ray_sched.core.values.results import NOT_IN_STORE
from ray_sched.serialization.values import failure, remote_error
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

MAX_ANSWER_BYTES: Final = 1 << 20
"""The largest error, or result that the store lacks, that a row can have."""


class RowState(NamedTuple):
    """The fields of a row that depend on its call's state. Times are monotonic."""

    state: str
    attempts: int
    error: str
    answer: bytes = b""
    ended_at: float = 0.0
    due_at: float | None = None


def longest_delay_s(row: Row, header: Header) -> float:
    """Return the longest delay that a call can have. If its row says more, the clock was set back."""
    if row.attempts:
        named_s = requested_backoff_s(row.answer)  # rows of earlier versions name none
        return max(named_s or retry_delay_s(row.attempts, chance=1.0, is_job=True), NO_EXECUTOR_DELAY_S)
    return math.inf if header.options.at_unix_s else max(header.options.delay_s, NO_EXECUTOR_DELAY_S)


def is_as_accepted(call: Call, row: Row) -> bool:
    """Return whether neither a call nor its row has changed since the call was accepted and queued."""
    is_untouched = isinstance(call.state, Queued) and call.latest is None and not call.inputs
    return is_untouched and row.state == states.WAITING and row.header == call.header.raw


def failures_of(row: Row) -> int:
    return max(0, row.attempts - (row.state != states.WAITING))


def notes_of(row: Row, failures: int) -> AttemptNotes | None:
    """Return what a pending row retains of earlier attempts. The journal may know of further `failures`."""
    if not row.answer:
        return None
    error = remote_error(row.answer)
    earlier = cb.RemoteError(traceback=error.traceback, prints=error.prints)
    return AttemptNotes(arguments=error.arguments, earlier=earlier if failures == failures_of(row) else None)


def row_of(call: Call, owner: CallOwner, inputs: KeptInputs, config: Config) -> Row:
    header, offset = call.header, owner.sessions.unix_offset_s
    state = call.state
    end = end_of(call, state) if isinstance(state, Ended) and not call.is_provisional else None
    progress = end or _state_of(call, owner)
    ended_at = offset + end.ended_at if end else 0.0
    sent_at = call.sent_at() if progress.attempts else None
    may_run = progress.state == states.FAILED or not end
    return Row(
        id=call.id,
        is_job=header.is_job,
        function=header.fields.first_name or header.name,
        program=program_of(call.id),
        schedule=header.fields.schedule,
        key=header.key,
        key_scope=idempotency_keys.identity(header)[0] if owner.results.keys.has(call) else "",
        state=progress.state,
        attempts=progress.attempts,
        accepted_at=offset + call.came_at,
        due_at=0.0 if progress.due_at is None else offset + progress.due_at,
        started_at=0.0 if sent_at is None else offset + sent_at,
        ended_at=ended_at,
        expires_at=ended_at + _kept_s(header, progress.state, config) if end else 0.0,
        is_shelved=owner.delays.is_far(call),
        error=progress.error,
        answer=progress.answer,
        inputs=inputs.serialized(call) if may_run else b"",
        header=header.raw,
        arguments=call.arguments if may_run else b"",
    )


def _state_of(call: Call, owner: CallOwner) -> RowState:
    """Return what the row of a pending call says."""
    answer = call.notes.for_pending_row() if call.failures and call.notes is not None else b""
    if owner.dag_runs.phase_of(call) == SENT or call.is_provisional:
        return RowState(states.RUNNING, call.failures + 1, call.last_error, answer)
    state = call.state
    if not isinstance(state, Delayed) or state.until <= call.changed_at:
        return RowState(states.WAITING, call.failures, call.last_error, answer)
    answer += encode_backoff(state.until - call.changed_at) if call.failures else b""
    return RowState(states.WAITING, call.failures, call.last_error, answer, due_at=state.until)


def _kept_s(header: Header, state: str, config: Config) -> float:
    listed_s = config.scheduler.failed_job_ttl_s if state == states.FAILED else config.kvs.result_ttl_s
    return max(listed_s if header.is_job else idempotency_keys.REMEMBERED_S, header.least_kept_s)


def end_of(call: Call, ended: Ended) -> RowState:
    """Return what the row of an ended call says."""
    history = [each for each in call.history() if each.event not in (STORE, *MARKS)]
    was_sent = len(history) > 1 and history[1].event == SEND
    has_not_begun = ended.kind in (
        pb.Outcome.NOT_RUN,
        pb.Outcome.CANCELLED,
    ) or idempotency_keys.has_failed_with_input(call)
    has_run = was_sent or not has_not_begun
    answer = call.answer if answer_forms.is_result(call.answer) else b""
    if len(answer) > MAX_ANSWER_BYTES or answer_forms.is_blob(call.answer):
        answer = failure(ended.error) + _details_in(answer) if ended.error else NOT_IN_STORE
    state = states.STATE_AFTER.get(ended.kind, states.FAILED)
    ended_at = history[0].at if history else call.changed_at
    return RowState(state, call.failures + has_run, ended.error, answer, ended_at)


def _details_in(answer: bytes) -> bytes:
    """Return what lists show of an error value, without its message and its pickle. Those may be huge."""
    error = remote_error(answer)
    details = cb.RemoteError(traceback=error.traceback, arguments=error.arguments, prints=error.prints)
    return cb.Value(error=details).SerializeToString()
