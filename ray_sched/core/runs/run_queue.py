"""Decides what an executor runs next.

In Cloudburst's protocol, a function of a DAG runs when its schedule and its triggers have arrived, in any
order. This module joins them, queues what is ready, and decides on pins. It runs nothing itself: `handle`
takes an event and returns effects, `next_work` returns the next piece of work.

Rules:
1. Nothing waits forever. Schedules without triggers and triggers without a schedule expire, and at most
   `limit` of each wait.
2. Each accepted schedule ends in exactly one way: it runs, or there is a `Fail` or a `DropDuplicate` for it.
3. Arguments do not depend on the order of arrival: they follow `DagSchedule.triggers`. With MULTIEXEC each
   trigger has a run of its own, in the order of arrival.
4. A `ReportPins` comes before the answer to a pin. So a scheduler whose pin is refused knows what took the
place.
5. An Ingress forms the batches of its calls. This module batches only requests of Cloudburst's protocol.

A continuation may call the same function again under the same id. So finished calls are not remembered.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from ray_sched.core.catalog.dag_plans import BEGIN
from ray_sched.core.executors.availability import OVERDUE_US
from ray_sched.core.runs.events import (
    AnswerPin,
    CountDropped,
    DepartArrived,
    DropDuplicate,
    Effect,
    Event,
    Fail,
    Finished,
    KeysExist,
    Leave,
    Loaded,
    LoadFunction,
    PinArrived,
    ReportPins,
    Run,
    ScheduleArrived,
    Tick,
    TriggerArrived,
    UnpinArrived,
    Work,
)
from ray_sched.core.runs.requests import DagRequest, RunRequest
from ray_sched.core.runs.run_block import RunBlock
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

MAX_QUEUED_PINS: Final = 1000
"""The most pins that may wait for their functions to be loaded. Further pins are refused."""

Key = tuple[str, str]
"""The id of a call, and one of its functions."""


@dataclass
class _Waiting:
    """A schedule that waits for triggers, or a MULTIEXEC one that is not done."""

    request: DagRequest
    """The request, without its triggers."""
    since_s: float
    wanted: tuple[str, ...]
    triggers: deque[cb.DagTrigger] = field(default_factory=deque)
    running: bool = False


class ExecutorQueue:
    """The work that waits on one executor.

    - `limit`: how many schedules, and how many triggers, may wait.
    - `depart_timeout_s`: how long a schedule waits if the executor departs.
    - `depart_linger_s`: how long a departing executor still accepts calls.
    """

    def __init__(
        self,
        *,
        max_functions: int,
        batch_size: int,
        schedule_timeout_s: float,
        trigger_timeout_s: float,
        depart_timeout_s: float,
        limit: int,
        depart_linger_s: float = 0.0,
    ) -> None:
        self._max_functions = max_functions
        self._batch_size = batch_size
        self._schedule_timeout_s = schedule_timeout_s
        self._trigger_timeout_s = trigger_timeout_s
        self._depart_timeout_s = depart_timeout_s
        self._depart_linger_s = depart_linger_s
        self._limit = limit
        self._pinned: dict[str, bool] = {}
        self._pins: deque[internal.PinFunction] = deque()
        self.ready: Final[deque[RunRequest]] = deque()
        """The requests that can run, in order."""
        self._waiting: OrderedDict[Key, _Waiting] = OrderedDict()
        """The waiting schedules, the oldest first."""
        self._orphans: OrderedDict[Key, tuple[float, list[cb.DagTrigger]]] = OrderedDict()
        """Triggers without a schedule and when the first one arrived; the oldest first."""
        self._orphan_count = 0
        self._without_keys = 0
        """The number of requests that wait for `KeysExist`."""
        self.departing = False
        self._now = self._leaves_at = 0.0

    @property
    def functions(self) -> tuple[str, ...]:
        """The pinned functions, in the order of their pins."""
        return tuple(self._pinned)

    @property
    def has_pins(self) -> bool:
        return bool(self._pins)

    @property
    def has_other_work(self) -> object:
        """True if `next_work` may have something besides the `ready` requests."""
        return self._pins or self.departing

    @property
    def queued(self) -> int:
        return len(self.ready)

    def queued_from(self, depth: int) -> int:
        """Return how many queued requests have at least this depth. Any thread may call this."""
        return (
            sum(request.header.depth >= depth for request in list(self.ready)) if depth else len(self.ready)
        )

    def take_not_started(self) -> list[RunRequest]:
        """Remove and return the queued requests that their Ingress can send elsewhere."""
        taken: list[RunRequest] = []
        kept: deque[RunRequest] = deque()
        for request in self.ready:
            may_go = request.owner is not None and not request.given
            (taken if may_go else kept).append(request.take() if type(request) is RunBlock else request)
        self.ready.clear()
        self.ready.extend(kept)
        return taken

    def put_back(self, requests: Sequence[RunRequest]) -> None:
        """Undo `next_work` for requests that cannot start yet."""
        self.ready.extendleft(reversed(requests))

    @property
    def waiting(self) -> int:
        """How many functions wait for triggers, or for the store keys that their arguments refer to."""
        return len(self._waiting) + self._without_keys

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Update the queue, and return what follows at once. `now` is seconds of a monotonic clock."""
        self._now = now
        match event:
            case TriggerArrived(trigger):
                return self._on_trigger(trigger, now)
            case ScheduleArrived(schedule, entry):
                return self._on_schedule(schedule, entry, now)
            case RunRequest():
                self.ready.append(event)
                return []
            case Finished(run, ended):
                return self._on_finished(run, ended, now)
            case KeysExist(request):
                self._without_keys -= 1
                self.ready.append(request)
                return []
            case PinArrived(pin):
                return self._on_pin(pin)
            case Loaded(pin, error, reason):
                return self._on_loaded(pin, error, reason)
            case UnpinArrived(function):
                return self._on_unpin(function)
            case DepartArrived(is_last):
                if self.departing:
                    return []
                self.departing = True
                self._leaves_at = now + (0.0 if is_last else self._depart_linger_s)
                refused: list[Effect] = [AnswerPin(pin, False) for pin in self._pins]
                self._pins.clear()
                self._pinned.clear()
                return [ReportPins(), *refused]
            case Tick():
                return list(self._expire(now))

    def next_alike(self, request: RunRequest) -> RunRequest | None:
        """Take the next request off the queue if it has the same header. A cancelled one stays."""
        ready = self.ready
        if not ready or ready[0].header is not request.header:
            return None
        if type(block := ready[0]) is RunBlock:
            ready[0] = block.take()
        return ready.popleft() if ready[0].batch is None and not ready[0].is_cancelled else None

    def next_block(self, request: RunRequest) -> RunBlock | None:
        """Return the block whose item is next, if it is like this request. The item stays in `ready`."""
        if self.ready and type(block := self.ready[0]) is RunBlock:
            return block if block.header is request.header and block.owner is request.owner else None
        return None

    def is_overdue(self, running: RunRequest, now: float) -> bool:
        """Return whether the next request has waited too long behind one from the same Ingress.

        A chunk whose size the user has chosen stays together. Any thread may call this.
        """
        try:
            request = self.ready[0]
        except IndexError:
            return False
        if request.owner is None or request.owner is not running.owner or request.header.chunk_size:
            return False
        received_at: float = request.owner.received_at
        return now >= received_at + OVERDUE_US / 1e6

    def next_work(self, least_depth: int = 0) -> Work | None:
        """Take the next piece of work off the queue, if there is any.

        Calls that are less deep than `least_depth` stay.
        """
        if self._pins:
            return LoadFunction(self._pins.popleft())
        if least_depth:
            deep = next((request for request in self.ready if request.header.depth >= least_depth), None)
            if deep is None:
                return None
            if type(deep) is RunBlock:
                self.ready.remove(deep)
                return Run((deep.take(),), False)
            batch = [each for each in self.ready if each.batch is deep.batch] if deep.batch else [deep]
            for request in batch:
                self.ready.remove(request)
            return Run(tuple(batch), bool(deep.batch) or self._is_batching(deep))
        if self.ready:
            first = self.ready.popleft()
            if first.batch:
                if type(first) is RunBlock:
                    return Run((first.take(),), False)
                batch = [first]
                while self.ready and self.ready[0].batch is first.batch:
                    batch.append(self.ready.popleft())
                return Run(tuple(batch), True)
            if first.header.is_step and self._is_batching(first):
                return Run((first, *self._more_for(first)), True)
            return Run((first,), False)
        if self.departing and not self.waiting and self._now >= self._leaves_at:
            return Leave()
        return None

    def _is_batching(self, request: RunRequest) -> bool:
        header = request.header
        return header.batching or (
            header.is_step and not request.owner and self._pinned.get(request.function, False)
        )

    def _more_for(self, first: RunRequest) -> list[RunRequest]:
        batch_key = _batch_key(first)
        batch: list[RunRequest] = []
        others: list[RunRequest] = []
        while self.ready and first.owner is None and len(batch) + 1 < self._batch_size:
            request = self.ready.popleft()
            if request.header.is_step and request.owner is None and _batch_key(request) == batch_key:
                batch.append(request)
            else:
                others.append(request)
        self.ready.extendleft(reversed(others))
        return batch

    def _on_trigger(self, trigger: cb.DagTrigger, now: float) -> list[Effect]:
        key = (trigger.id, trigger.target_function)
        waiting = self._waiting.get(key)
        if waiting is not None:
            return self._join(key, waiting, trigger)
        _, triggers = self._orphans.setdefault(key, (now, []))
        triggers.append(trigger)
        self._orphan_count += 1
        if self._orphan_count <= self._limit:
            return []
        return self._drop_orphans(next(iter(self._orphans)))

    def _on_schedule(self, schedule: cb.DagSchedule, entry: int, now: float) -> list[Effect]:
        key = (schedule.id, schedule.target_function)
        if key in self._waiting:
            return [DropDuplicate(entry), CountDropped("schedule")]
        waiting = self._waiting[key] = _Waiting(DagRequest(schedule, entry), now, tuple(schedule.triggers))
        effects: list[Effect] = []
        _, orphans = self._orphans.pop(key, (now, []))
        self._orphan_count -= len(orphans)
        for trigger in orphans:
            # Once the function is ready, further triggers are duplicates, except with MULTIEXEC.
            effects += (
                self._join(key, waiting, trigger) if key in self._waiting else [CountDropped("trigger")]
            )
        if len(self._waiting) > self._limit:
            effects += self._evict_schedule()
        return effects

    def _join(self, key: Key, waiting: _Waiting, trigger: cb.DagTrigger) -> list[Effect]:
        if waiting.request.is_multiexec:
            if len(waiting.triggers) >= self._limit:
                return [CountDropped("trigger")]
            waiting.triggers.append(trigger)
            self._start_next(waiting)
            return []
        wanted, source = waiting.wanted, trigger.source
        if source not in wanted or any([t.source == source for t in waiting.triggers]):
            return [CountDropped("trigger")]
        waiting.triggers.append(trigger)
        if len(waiting.triggers) == len(wanted):
            del self._waiting[key]
            by_source = {trigger.source: trigger for trigger in waiting.triggers}
            waiting.request.triggers = tuple([by_source[source] for source in wanted])
            self.ready.append(waiting.request)
        return []

    def _start_next(self, waiting: _Waiting) -> None:
        """Start the next run of a MULTIEXEC function. A valid result makes the other runs unnecessary."""
        if waiting.triggers and not waiting.running:
            waiting.running = True
            request = waiting.request
            self.ready.append(DagRequest(request.schedule, request.entry, (waiting.triggers.popleft(),)))

    def _on_finished(self, run: Run, ended: Sequence[bool], now: float) -> list[Effect]:
        for request, at_end in zip(run.requests, ended, strict=True):
            if not (isinstance(request, DagRequest) and request.is_multiexec):
                self._without_keys += not at_end
                continue
            key = (request.schedule.id, request.function)
            waiting = self._waiting[key]
            if at_end:
                del self._waiting[key]
            else:
                waiting.running = False
                waiting.since_s = now
                self._waiting.move_to_end(key)
                self._start_next(waiting)
        return []

    def _on_pin(self, pin: internal.PinFunction) -> list[Effect]:
        taken = {*self._pinned, *(waiting.name for waiting in self._pins)} - {pin.name}
        full = len(self._pins) >= MAX_QUEUED_PINS or 0 < self._max_functions <= len(taken)
        if self.departing or full:
            return [ReportPins(), AnswerPin(pin, False, cb.NO_RESOURCES)]
        self._pins.append(pin)
        return []

    def _on_unpin(self, function: str) -> list[Effect]:
        # A scheduler also unpins if the answer to its pin took too long.
        recalled = [pin for pin in self._pins if pin.name == function]
        for pin in recalled:
            self._pins.remove(pin)
        if function not in self._pinned and not recalled:
            return [CountDropped("unpin")]
        self._pinned.pop(function, None)
        return [ReportPins(), *(AnswerPin(pin, False) for pin in recalled)]

    def _on_loaded(self, pin: internal.PinFunction, error: cb.CloudburstError, reason: str) -> list[Effect]:
        if error or self.departing:
            return [ReportPins(), AnswerPin(pin, False, error, reason)]
        self._pinned[pin.name] = pin.batching
        return [ReportPins(), AnswerPin(pin, True)]

    def _expire(self, now: float) -> Iterator[Effect]:
        timeout_s = self._schedule_timeout_s
        if self.departing:
            timeout_s = min(timeout_s, self._depart_timeout_s)
        while self._waiting:
            key, oldest = next(iter(self._waiting.items()))
            if oldest.running:
                # A running function does not wait for triggers, so its time-out starts again.
                oldest.since_s = now
                self._waiting.move_to_end(key)
            if now - oldest.since_s < timeout_s:
                break
            del self._waiting[key]
            yield _failed(oldest, f"after {timeout_s:g} s")
        while self._orphans:
            key, (since_s, _) = next(iter(self._orphans.items()))
            if now - since_s < self._trigger_timeout_s:
                break
            yield from self._drop_orphans(key)

    def _drop_orphans(self, key: Key) -> list[Effect]:
        _, triggers = self._orphans.pop(key)
        self._orphan_count -= len(triggers)
        return [CountDropped("trigger")] * len(triggers)

    def _evict_schedule(self) -> list[Effect]:
        for key, oldest in self._waiting.items():
            if not oldest.running:
                del self._waiting[key]
                return [_failed(oldest, f"and {self._limit} others came after it")]
        return []


def _batch_key(request: RunRequest) -> tuple[str, bool, int]:
    """Return what the requests of one batch must have in common.

    That includes the number of arguments, because the function gets a list for each argument.
    """
    try:
        count = len(request.arguments().values)
    except BadMessageError:  # it fails when it runs
        count = -1
    return request.function, request.header.is_causal, count


def _failed(waiting: _Waiting, why: str) -> Fail:
    schedule = waiting.request.schedule
    got = {trigger.source for trigger in waiting.triggers}
    missing = ", ".join(repr(source) for source in schedule.triggers if source not in got)
    gap = f"got no trigger from {missing}"
    if waiting.request.is_multiexec:
        gap = "returned no valid result"
    reason = f"function {schedule.target_function!r} {gap} {why}"
    return Fail(schedule, waiting.request.entry, reason, list(schedule.triggers) == [BEGIN])
