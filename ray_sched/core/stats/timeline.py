"""The latest attempts of all calls: which executor ran them, and when. `observe/timeline.py` reads them.

An attempt lasts from the transition that sends its call to the one that ends or retries it. An executor runs
its calls in order, so one that was sent ahead starts only when its predecessor has ended. The executor
reports the exceptions to that order, and long fetches of inputs, in a `RunNote`. It reports several items of
a map at once, so a slow one has a note with its own run time.

Each batch of attempts is kept as JSON, a *chunk*. That takes less memory than objects, gives the
garbage collector no work, and lets the Ingress hand out the whole record without a stall.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.call import Call, Target
from ray_sched.core.calls.states import MARKS, RETURN, SEND, Ended, Sent, Transition
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.clock import STEP_S
from ray_sched.core.executors.executor import MAX_NAME, Address
from ray_sched.core.slices import SLICE
from ray_sched.core.stats.tallies import Logged
from ray_sched.wire.calls_pb2 import Outcome, RunNote

MAX_ATTEMPTS: Final = 100_000
MAX_BYTES: Final = 32_000_000
"""Attempts with very long names or very many inputs reach this limit first."""
PAGE_BYTES: Final = 1_000_000
"""One read returns about this much, so that no reader holds the GIL for long."""

DONE, FAILED, CANCELLED, RUNNING = "done", "failed", "cancelled", "running"
_OUTCOMES: Final[dict[int, str]] = {Outcome.DONE: DONE, Outcome.INVALID: DONE, Outcome.CANCELLED: CANCELLED}
_encode: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False).encode

Series = tuple[Any, ...]
"""Attempts that were sent together, and have ended together. `Timeline._series` lists the fields."""


class TimelinePage(NamedTuple):
    """A part of the record. Times are microseconds of the Ingress's monotonic clock."""

    chunks: list[str]
    """Each is a list of `Series` as JSON."""
    next: int
    """The number of the chunk that follows."""
    has_more: bool
    kept: int
    dropped: int
    """How many attempts the record has, and how many older ones it no longer has."""


class Timeline:
    def __init__(self, plans: Plans) -> None:
        self.notes: Final[dict[tuple[Call, Transition | None], RunNote]] = {}
        """What executors have said about the attempts of the next chunk, by their calls' last transitions."""
        self.is_due = False
        """True if the next chunk should be made now."""
        self.first_read_at = 0.0
        """Tells this record from that of an earlier Ingress."""
        self._ended: list[Logged] = []
        self._unix_offset_s = 0.0
        self._plans = plans
        self._chunks = deque[tuple[int, str]]()
        """Each chunk, after the number of its attempts."""
        self._first = 0
        """The number of the oldest chunk."""
        self._kept = self._dropped = self._bytes = 0
        self._latest: dict[Address, tuple[float, float, float]] = {}
        """For each executor: when the last attempt that has occupied it was sent, started and ended."""

    def add(self, target: Target, ended: list[Logged]) -> None:
        """Take transitions that may have ended attempts."""
        self._ended += ended
        if target.is_step or len(self._ended) >= SLICE:  # a step's DAG may be deleted soon
            self.is_due = True

    def flush(self) -> None:
        """Make a chunk of what `add` has got. That must be all attempts that have ended by now."""
        ended, self._ended, self.is_due = self._ended, [], False
        series = groupby(ended, self._series_key if self.notes else itemgetter(0))
        together = [
            (entry, entry.before, self._measured_us(logged[0]), logged)
            for logged in ([*each] for _, each in series)
            if (entry := logged[0][0]).before is not None and isinstance(entry.before.state, Sent)
        ]
        # The measured items of a report come last. The others share the time before them.
        together.sort(key=lambda each: (each[0].at, each[2] > 0))
        following_us = Counter[tuple[Address, float]]()
        for entry, sent, measured_us, _ in together:
            if measured_us:
                following_us[_executor_of(sent), entry.at] += measured_us
        chunk, count = [], 0
        for entry, sent, measured_us, logged in together:
            following_s = 0.0
            if following_us and (report := (_executor_of(sent), entry.at)) in following_us:
                following_us[report] -= measured_us
                following_s = following_us[report] / 1e6
            outcome = _OUTCOMES.get(entry.state.kind, FAILED) if isinstance(entry.state, Ended) else FAILED
            chunk.append(self._series(sent, entry.at, outcome, logged, following_s))
            count += len(logged)
        self.notes.clear()
        if chunk:
            self._keep(count, _encode(chunk))

    def _series_key(self, logged: Logged) -> object:
        """Set apart a measured item, and the first call of a batch, which occupies the executor."""
        entry, call, _ = logged
        note = self.notes.get((call, entry.before))
        return entry, note is not None and note.overlaps, note is not None and note.run_us > 0 and call

    def _measured_us(self, logged: Logged) -> int:
        """Return the run time that the executor has reported for an attempt, or 0."""
        entry, call, _ = logged
        note = self.notes.get((call, entry.before))
        return 0 if note is None or note.overlaps else note.run_us

    def steady_offset_s(self, unix_offset_s: float) -> float:
        """Return the same offset to Unix time until the clock makes a step, so that pages fit together."""
        if abs(unix_offset_s - self._unix_offset_s) > STEP_S:
            self._unix_offset_s = unix_offset_s
        return self._unix_offset_s

    def running(self, calls: Iterable[Call], now: float) -> str:
        """Return a chunk with the present attempts of calls that are `Sent`."""
        return _encode(
            [
                self._series(call.latest, now, RUNNING, [(call.latest, call, call.count)])
                for call in calls
                if call.latest is not None
            ]
        )

    def page(self, first: int) -> TimelinePage:
        """Return the chunks from the one with this number on, or from the oldest."""
        end = self._first + len(self._chunks)
        first = min(max(first, self._first), end)
        chunks, size = [], 0
        for _, chunk in islice(self._chunks, first - self._first, None):
            chunks.append(chunk)
            if (size := size + len(chunk)) >= PAGE_BYTES:
                break
        following = first + len(chunks)
        return TimelinePage(chunks, following, following < end, self._kept, self._dropped)

    def _series(
        self,
        sent: Transition,
        reported_at: float,
        outcome: str,
        logged: Sequence[Logged],
        following_s: float = 0.0,
    ) -> Series:
        """Return attempts that have ended `following_s` before their report."""
        last = sent
        while sent.event in MARKS and sent.before is not None:
            sent = sent.before
        assert isinstance(sent.state, Sent)
        executor, notes, first = sent.state.executor, self.notes, logged[0][1]
        header, note = first.header, notes.get((first, last))
        overlaps = note is not None and note.overlaps

        started_at = sent.at
        earlier_sent_at, earlier_started_at, earlier_ended_at = self._latest.get(executor, (0.0, 0.0, 0.0))
        if overlaps and earlier_sent_at == sent.at:  # one batch
            started_at = earlier_started_at
        elif earlier_sent_at <= sent.at < earlier_ended_at <= reported_at:
            started_at = earlier_ended_at
        ended_at = max(started_at, reported_at - following_s)
        if outcome != RUNNING and not overlaps:
            self._latest[executor] = sent.at, started_at, ended_at

        calls = [
            (
                call.id,
                items,
                int(call.came_at * 1e6),
                self._inputs_of_step(call) if header.is_step else call.inputs,
                _noted(own) if notes and (own := notes.get((call, last))) else None,
            )
            for _, call, items in logged
        ]
        function = header.name[:MAX_NAME].partition(GENERATED_MARK)[0]
        outer = header.fields.outer if header.depth else None
        nesting = header.depth, f"{outer.ip[:MAX_NAME]}:{outer.tid}" if outer and outer.ip else ""
        shared = function, header.is_step, overlaps, header.priority, *(header.size or (0, 0)), *nesting
        return executor, _ready_us(sent), int(started_at * 1e6), int(ended_at * 1e6), outcome, shared, calls

    def _inputs_of_step(self, step: Call) -> tuple[str, ...]:
        """Return the ids of all inputs of a DAG's step. `Call.inputs` lacks the small results before it."""
        target = step.header.target
        plan = self._plans.of(target.step_of, target.generation)
        run, position, _ = step.id.rsplit("/", 2)
        preceding = plan.preceding[int(position)] if plan and int(position) < len(plan.preceding) else ()
        return tuple(dict.fromkeys([*(f"{run}/{each}/-1" for each in preceding), *step.inputs]))

    def _keep(self, count: int, chunk: str) -> None:
        self._chunks.append((count, chunk))
        self._kept += count
        self._bytes += len(chunk)
        while self._kept - self._chunks[0][0] >= MAX_ATTEMPTS or (
            self._bytes > MAX_BYTES and len(self._chunks) > 1
        ):
            count, chunk = self._chunks.popleft()
            self._first += 1
            self._kept -= count
            self._dropped += count
            self._bytes -= len(chunk)
        if len(self._latest) > MAX_ATTEMPTS:  # executors come and go
            self._latest.clear()


def _executor_of(sent: Transition) -> Address:
    assert isinstance(sent.state, Sent)
    return sent.state.executor


def _noted(note: RunNote) -> tuple[int, bool, str]:
    return note.fetch_us, note.has_waited, note.arguments[:MAX_NAME]


def _ready_us(sent: Transition) -> int | None:
    """Return since when a sent call had waited only for an executor; None if that was all it waited for."""
    before = sent.before
    while before is not None and before.event in (SEND, RETURN):
        before = before.before
    return None if before is None else int(before.at * 1e6)
