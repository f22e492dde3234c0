"""An executor's side of its sessions: the runs that it has from each Ingress, and their outcomes.

Each run gets one outcome. It is kept until the Ingress has confirmed it (see `core/calls/numbering.py`), and
saved in a journal, together with the start of each run. So if the process dies, the next one reports the
results that were not confirmed, and an error for each run that had started. It also reports that no other run
has started.

A *run* is one delivery of a call to this executor. Its *outcome* is its result or error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

from ray_sched.core.calls.numbering import Outgoing
from ray_sched.core.runs.requests import RunHeader, RunRequest, run_header
from ray_sched.core.runs.run_block import RunBlock
from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire.codec import delimited

MAX_SAVED_BYTES: Final = 1 << 20
"""A larger outcome is sent at once, and is not saved: copying it would take longer than sending it."""
QUIET_S: Final = 1.0
"""After this time without a report, an empty one is sent, so that the Ingress notices a lost one."""
REPORTS_AHEAD: Final = 1_000_000
"""A process numbers its reports at least this far above the last number that its predecessor has saved."""
LAST_NUMBER: Final = 2**64 - 1

SESSION, RECEIVED, STARTED, REPORTED, RESULT = range(5)
"""The kinds of records. The session's id follows, and then a run's number."""
Record = tuple[Any, ...]


class IngressSession:
    """The session with one scheduler. A Cloudburst scheduler never sends a run."""

    def __init__(self, address: str, session: int, last_report: int, now: float) -> None:
        self.address = address
        self.session = session
        self.is_native = False
        """True once the scheduler has sent a run or a heartbeat."""
        self.received = self.saved = 0
        """The latest run that has arrived, and the latest one that the journal names.

        To the next process, a run that neither the journal nor a status has named was lost on its way.
        """
        self.received_at = self.heard_at = self.sent_at = now
        self.open: dict[int, RunRequest] = {}
        """The runs without an outcome.

        `RunBlock.take` adds some in another thread, so iterate over a copy.
        """
        self.blocks: set[RunBlock] = set()
        """The blocks with items that are not in `open` yet."""
        self.reports = Outgoing[tuple[bytes, Sequence[int]]](last_report)
        """The unconfirmed reports, each with the runs whose outcomes it has."""
        self.next = pb.Report()
        """What the next report will say, besides `results`."""
        self.results: dict[int, bytes] = {}
        """The plain results for the next report, by run. A message takes them faster all at once."""
        self.has_news = self.has_to_repeat = False
        self.has_unknown_past = False
        """True if a predecessor has left no journal, until this process knows the first run of its own."""

    def number_above(self, saved_report: int = 0) -> None:
        """Number further reports above `saved_report`, so that they do not look like late ones."""
        if saved_report:
            self.reports.last = max(self.reports.last, saved_report + REPORTS_AHEAD)


class Outcomes:
    """The runs of all schedulers, and their outcomes. Not thread-safe.

    Args:
        addresses: The addresses of the schedulers.
        save: Adds a record to the journal, which takes its snapshots from this object's `snapshot`.
        new_session: Returns a random number that is not 0.
        first_report: A number above those of all earlier processes, unless the clock was set back.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        save: Callable[[Record], None],
        new_session: Callable[[], int],
        first_report: int,
        now: float,
        *,
        keeps_blocks: bool = False,
    ) -> None:
        self.schedulers = [IngressSession(address, new_session(), first_report, now) for address in addresses]
        self.has_news = False
        """True if a status should be sent before the executor waits, or starts a function that may be long.
        """
        self.has_ended = False
        """True if the executor has stopped taking runs."""
        self.has_successor = False
        """True if another process gets the runs that arrive after `end_all`."""
        self._has_joined = False
        self.only_native = False
        """While this is true, Cloudburst schedulers get no status."""
        self.keeps_blocks = keeps_blocks
        """True if `on_run` may return a `RunBlock` in the place of each item of a map."""
        self._save = save
        self._status = internal.ThreadStatus()
        """A reused message for serializing a session's fields. Creating a new one would take longer."""

    def join(self, sessions: Sequence[tuple[int, bool]]) -> None:
        """Use the sessions of the executor's actor, in a program's process: see `ProcessSpec.sessions`."""
        self._has_joined = self.has_successor = self.only_native = True
        for scheduler, (session, is_native) in zip(self.schedulers, sessions, strict=True):
            scheduler.session, scheduler.is_native = session, is_native

    def recover(self, records: Iterable[Record], died: pb.Outcome, *, follows_crash: bool = False) -> int:
        """Continue the sessions of the previous process. Return how many runs get the outcome `died`.

        Without a journal, an actor begins new sessions. A program's process cannot. So if it `follows_crash`,
        it reports that any earlier run may have started.
        """
        schedulers: dict[int, IngressSession] = {}
        outcomes: dict[tuple[int, int], pb.Outcome | None] = {}
        for kind, session, number, *rest in records:
            if kind == SESSION:
                for scheduler in [each for each in self.schedulers if each.address == rest[0]]:
                    if self._has_joined and scheduler.session != session:
                        continue
                    scheduler.session, scheduler.received = session, number
                    scheduler.number_above(*rest[1:])
                    schedulers[session] = scheduler
            elif session not in schedulers:
                continue
            elif kind == RECEIVED:
                schedulers[session].received = number
            elif kind == STARTED:
                outcomes.setdefault((session, number), None)
            elif kind == RESULT:
                outcomes[session, number] = pb.Outcome(run=number, value=rest[0])
                outcomes.update({(session, following): None for following in rest[1:]})
            else:
                report = pb.Report.FromString(rest[0])
                schedulers[session].next.progress.extend(report.progress)
                results = [
                    pb.Outcome(run=run, value=value)
                    for run, value in zip(report.runs, report.values, strict=True)
                ]
                outcomes.update({(session, each.run): each for each in (*results, *report.outcomes)})
        for (session, number), outcome in outcomes.items():
            schedulers[session].received = max(schedulers[session].received, number)
            added = schedulers[session].next.outcomes.add()
            added.CopyFrom(died if outcome is None else outcome)
            added.run = number
        for scheduler in self.schedulers:
            scheduler.has_unknown_past = self._has_joined and follows_crash and not schedulers
            if scheduler.received:
                scheduler.is_native |= self._has_joined
                self._miss(scheduler, 0, scheduler.received)
        return sum(outcome is None for outcome in outcomes.values())

    def snapshot(self) -> Iterator[Record]:
        for scheduler in self.schedulers:
            session = scheduler.session
            yield SESSION, session, scheduler.received, scheduler.address, scheduler.reports.last
            for number, request in scheduler.open.copy().items():
                if request.saved_result is not None:
                    yield _result(session, number, request.saved_result)
                elif request.is_started:
                    yield STARTED, session, number
            for report, runs in scheduler.reports.unconfirmed:
                if len(report) <= MAX_SAVED_BYTES:
                    yield REPORTED, session, 0, report
                elif len(runs) > 1:
                    yield from _small_parts(session, pb.Report.FromString(report))
                else:
                    yield from ((STARTED, session, number) for number in runs)
            yield from _small_parts(session, scheduler.next)
            yield from map(_result, repeat(session), scheduler.results, scheduler.results.values())

    @property
    def has_unconfirmed(self) -> bool:
        """True if an Ingress may lack an outcome."""
        return any(
            each.results or each.next.outcomes or any(runs for _, runs in each.reports.unconfirmed)
            for each in self.schedulers
        )

    # --- from an Ingress ---

    def on_run(self, run: pb.Run, now: float) -> list[RunRequest]:
        """Process a `Run` message, and return its new requests. Raises BadMessageError."""
        if (scheduler := self._scheduler(run.session)) is None:  # the Ingress has to learn it from a status
            self.has_news = True
            return []
        scheduler.is_native = True
        scheduler.heard_at, ids, arguments = now, run.ids[:], run.arguments[:]
        if run.HasField("receipt"):
            self._on_receipt(scheduler, run)
        if (first := run.first) <= scheduler.received or self.has_ended:
            return []
        numbers = range(first, first + len(ids))
        if len(ids) != len(arguments) or numbers.stop > LAST_NUMBER:
            raise BadMessageError("a run needs an id and arguments for each call")
        common = tuple(run.functions[:]), tuple(run.codes[:]), run.is_pinned
        if run.headers or run.failures:
            headers = (
                _headers_of_batch(run, common) if run.headers else repeat(run_header(run.header, *common))
            )
            requests = [*map(RunRequest, ids, headers, arguments, repeat(scheduler), numbers)]
            _add_details(requests, run, numbers)
        elif (header := run_header(run.header, *common)).is_plain_item and self.keeps_blocks and ids[1:]:
            return self._add_block(RunBlock(ids, header, arguments, scheduler, numbers), now)
        else:
            requests = [*map(RunRequest, ids, repeat(header), arguments, repeat(scheduler), numbers)]
        if first > scheduler.received + 1:
            self._miss(scheduler, scheduler.received + 1, first - 1)
        elif not ids:
            return []
        scheduler.received, scheduler.received_at = numbers.stop - 1, now
        for request in requests:
            scheduler.open[request.number] = request
        return requests

    def _add_block(self, block: RunBlock, now: float) -> list[RunRequest]:
        scheduler, numbers = block.owner, block.numbers
        if numbers.start > scheduler.received + 1:
            self._miss(scheduler, scheduler.received + 1, numbers.start - 1)
        scheduler.received, scheduler.received_at = numbers.stop - 1, now
        scheduler.blocks.add(block)
        return [block] * len(numbers)

    def _on_receipt(self, scheduler: IngressSession, run: pb.Run) -> None:
        scheduler.reports.confirm(run.receipt.received)
        scheduler.has_to_repeat |= scheduler.reports.begin_repeat(run.receipt)
        self.has_news |= scheduler.has_to_repeat
        for block in scheduler.blocks.copy():
            block.cancelled.update(range(block.next_number, min(run.oldest, block.numbers.stop)))
        for number, request in scheduler.open.copy().items():
            request.is_cancelled |= number < run.oldest

    def on_cancellation(self, cancellation: pb.Cancellation) -> None:
        scheduler = self._scheduler(cancellation.session)
        for block in scheduler.blocks.copy() if scheduler is not None else ():
            if cancellation.run in block.numbers and cancellation.scope != pb.Cancellation.STREAM:
                block.cancelled.add(cancellation.run)
        if (request := self._request(cancellation.session, cancellation.run)) is not None:
            request.is_cancelled |= cancellation.scope != pb.Cancellation.STREAM
            request.is_unread = True
            if request.on_credit is not None:
                request.on_credit(0)

    def on_recall(self, recall: pb.Recall) -> None:
        """Hand recalled runs back to the Ingress if they have not started. Report the others as started."""
        for number in recall.runs:
            if (request := self._request(recall.session, number)) is None:
                continue
            if request.is_started:
                self.progress(request, cb.Progress(is_start=True))
            else:  # it stays in the queue, and `start` then refuses it
                self.end(request, pb.Outcome(kind=pb.Outcome.RETURNED))

    def on_credit(self, credit: pb.Credit) -> None:
        request = self._request(credit.session, credit.run)
        if request is not None and request.on_credit is not None:
            request.on_credit(credit.read)

    def _scheduler(self, session: int) -> IngressSession | None:
        for scheduler in self.schedulers:
            if scheduler.session == session:
                return scheduler
        return None

    def _request(self, session: int, number: int) -> RunRequest | None:
        scheduler = self._scheduler(session)
        return None if scheduler is None else scheduler.open.get(number)

    # --- from the functions ---

    def start(self, request: RunRequest) -> bool:
        """Note that user code may run from now on. Return False if the run already has an outcome."""
        scheduler = request.owner
        request.is_started, scheduler.saved = True, request.number
        self._save((STARTED, scheduler.session, request.number))
        return request.number in scheduler.open

    def succeed(self, request: RunRequest, value: bytes, following: RunRequest | None = None) -> None:
        """End a run with a result that needs no write to the store.

        Also `start` the `following` request of its block, with the same journal record.
        """
        scheduler, number = request.owner, request.number
        if scheduler.open.pop(number, None) is not None:
            scheduler.results[number] = value
            self.has_news = scheduler.has_news = True
            if following is not None and following.owner is scheduler:
                following.is_started = True
                self._save((RESULT, scheduler.session, number, value, following.number))
                return
            if len(value) <= MAX_SAVED_BYTES:
                self._save((RESULT, scheduler.session, number, value))
        if following is not None:
            self.start(following)

    def save_result(self, request: RunRequest, value: bytes) -> None:
        """Keep the result of a run that stays open. It is the outcome if this process ends before the run."""
        if request.number in request.owner.open:
            request.saved_result = value
            self._save(_result(request.owner.session, request.number, value))

    def move_on(self, request: RunRequest, value: bytes, block: RunBlock) -> bool:
        """End an item as `succeed` does, then overwrite `request` with the block's next item and start it.

        Returns False, and does nothing, if either item is cancelled or the first has already ended.
        """
        scheduler, number = request.owner, request.number
        is_cancelled = request.is_cancelled or request.is_unread or block.next_number in block.cancelled
        if is_cancelled or number not in scheduler.open:
            return False
        del scheduler.open[number]
        scheduler.results[number] = value
        self.has_news = scheduler.has_news = True
        block.move_into(request)
        self._save((RESULT, scheduler.session, number, value, request.number))
        return True

    def end(self, request: RunRequest, outcome: pb.Outcome) -> None:
        """Give a run its outcome, unless it has one."""
        if request.owner.open.pop(request.number, None) is not None:
            outcome.run = request.number
            self._add(request.owner, pb.Report(outcomes=[outcome]))

    def give_back(self, requests: Iterable[RunRequest]) -> None:
        """Report that runs will not start here. Runs with consecutive numbers share an entry."""
        for request in requests:
            scheduler, number = request.owner, request.number
            if scheduler.open.pop(number, None) is None:
                continue
            if (missed := scheduler.next.missed) and missed[-1] == number - 1:
                missed[-1] = number
            else:
                self._miss(scheduler, number, number)

    def progress(self, request: RunRequest, progress: cb.Progress) -> None:
        if request.number in request.owner.open:
            self._add(
                request.owner, pb.Report(progress=[pb.CallProgress(run=request.number, progress=progress)])
            )

    def end_all(self, died: pb.Outcome) -> None:
        """Stop taking runs. Started runs get the outcome `died`, and no other run will start."""
        self.has_ended = True
        for scheduler in self.schedulers:
            while scheduler.blocks:
                block = scheduler.blocks.pop()
                block.cancelled.update(block.numbers)
            for request in [each for each in scheduler.open.copy().values() if each.is_started]:
                result = request.saved_result
                self.end(request, died if result is None else pb.Outcome(value=result))
            scheduler.open.clear()
            if scheduler.received:
                self._miss(scheduler, 0, scheduler.received if self.has_successor else LAST_NUMBER)

    def _add(self, scheduler: IngressSession, part: pb.Report) -> None:
        scheduler.next.MergeFrom(part)
        self.has_news = scheduler.has_news = True
        if part.ByteSize() <= MAX_SAVED_BYTES:
            self._save((REPORTED, scheduler.session, 0, part.SerializeToString()))

    def _miss(self, scheduler: IngressSession, first: int, last: int) -> None:
        if scheduler.has_unknown_past:
            scheduler.next.lost_until, scheduler.has_unknown_past = last, False
        scheduler.next.missed.extend((first, last))
        self.has_news = scheduler.has_news = True

    # --- to the schedulers ---

    def tick(self, now: float) -> None:
        """Make a further report due if the last one is unconfirmed, so that its loss shows.

        This happens less often if the Ingress has been silent for long.
        """
        for each in self.schedulers:
            if each.reports.unconfirmed and now - each.sent_at >= max(QUIET_S, (now - each.heard_at) / 8):
                self.has_news = each.has_news = True

    def take(self, now: float) -> Iterator[tuple[str, bytes]]:
        """Yield the statuses to send: the address, and the serialized fields of the session."""
        self.has_news = False
        for each in self.schedulers:
            if self.only_native and not each.is_native:
                continue
            if each.saved != each.received:  # the next process must not take what this one has reported
                each.saved = each.received
                self._save((RECEIVED, each.session, each.received))
            sent, body = each.reports, b""
            if each.has_news:
                report, each.next, each.sent_at, each.has_news = each.next, pb.Report(), now, False
                results, each.results = each.results, {}
                report.number = sent.last + 1
                report.runs.extend(results)
                report.values.extend(results.values())
                body = report.SerializeToString()
                sent.add((body, [*results, *map(_run_of, report.outcomes[:])]))
            status, age_us = self._status, int((now - each.received_at) * 1e6)
            status.session, status.last_run, status.oldest_report = each.session, each.received, sent.oldest
            status.last_run_age_us = min(age_us, 2**31) if age_us > 0 else 0
            fields = status.SerializeToString()
            if each.has_to_repeat and sent.unconfirmed:
                yield from [(each.address, fields + delimited(_REPORTS, one)) for one, _ in sent.unconfirmed]
            else:
                yield each.address, fields + delimited(_REPORTS, body) if body else fields
            each.has_to_repeat = False


def _headers_of_batch(run: pb.Run, common: tuple[tuple[str, ...], tuple[int, ...], bool]) -> list[RunHeader]:
    if len(run.headers) != len(run.ids):
        raise BadMessageError("a batch needs a header for each call")
    return [run_header(header, *common) for header in run.headers]


def _add_details(requests: list[RunRequest], run: pb.Run, numbers: range) -> None:
    for request in requests if run.headers else ():
        request.batch = numbers
    for request, failures in zip(requests, run.failures, strict=False):
        request.failures = failures


def _small_parts(session: int, report: pb.Report) -> Iterator[Record]:
    """Yield the journal records for a report. A run with a large outcome is recorded only as started."""
    for each in report.progress:
        if each.ByteSize() <= MAX_SAVED_BYTES:
            yield REPORTED, session, 0, pb.Report(progress=[each]).SerializeToString()
    yield from map(_result, repeat(session), report.runs, report.values)
    for outcome in report.outcomes:
        if outcome.ByteSize() <= MAX_SAVED_BYTES:
            yield REPORTED, session, 0, pb.Report(outcomes=[outcome]).SerializeToString()
        else:
            yield STARTED, session, outcome.run


def _result(session: int, number: int, value: bytes) -> Record:
    return (RESULT, session, number, value) if len(value) <= MAX_SAVED_BYTES else (STARTED, session, number)


_run_of: Final = attrgetter("run")
_REPORTS: Final = internal.ThreadStatus.REPORTS_FIELD_NUMBER
