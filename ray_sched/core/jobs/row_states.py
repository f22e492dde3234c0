"""What a row says about the state of its call, and what follows from a row for its call."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.states import (
    MARKS,
    SEND,
    STORE,
    Ended,
    Queued,
)
from ray_sched.core.jobs import rows as states
from ray_sched.core.jobs.rows import Row
from ray_sched.core.lifecycle.attempts import (
    NO_EXECUTOR_PAUSE_S,
    asked_pause_s,
    longest_job_pause_s,
)
from ray_sched.core.values import idempotency_keys
from ray_sched.core.values.results import NOT_IN_STORE
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb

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


def longest_pause_s(row: Row, header: Header) -> float:
    """Return the longest pause that a call can have. If its row says more, the clock was set back."""
    if row.attempts:
        named_s = asked_pause_s(row.answer)  # rows of earlier versions name none
        return max(named_s or longest_job_pause_s(row.attempts), NO_EXECUTOR_PAUSE_S)
    return math.inf if header.options.at_unix_s else max(header.options.delay_s, NO_EXECUTOR_PAUSE_S)


def is_as_accepted(call: Call, row: Row) -> bool:
    """Return whether a call has only waited for an executor so far, and its row says so."""
    is_untouched = isinstance(call.state, Queued) and call.latest is None and not call.inputs
    return is_untouched and row.state == states.WAITING and row.header == call.header.raw


def failures_of(row: Row) -> int:
    return max(0, row.attempts - (row.state != states.WAITING))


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
        answer = failure(ended.error) if ended.error else NOT_IN_STORE
    state = states.STATE_AFTER.get(ended.kind, states.FAILED)
    ended_at = history[0].at if history else call.changed_at
    return RowState(state, call.failures + has_run, ended.error, answer, ended_at)
