"""Limits and locks: decides which of the calls that have them may enter the queue.

Such a call is held until it is first in its lock and its limit has room. Then it takes both. What it has
follows from its state in the table, so no failure can lose a slot.

- A call joins its lock when it is accepted, or when it is due. It leaves when it ends, so the order holds
  through retries. If it has retries left, it stays until its large result is safe in the store. With
  `kvs.path`, a job stays until its end can be committed, so the disk never gets the next start first.
- A call takes its slot of a limit when it enters the queue, and keeps it while it is sent. Programs take
  turns for slots.
- An attempt counts against a rate from when it takes its slot, until one window after its executor has
  reported its start.
- A call keeps its lock and its slot while its code may run. A failed DAG keeps them until its last function
  ends, and a stopped call until its process ends.
- If a more deeply nested call waits here for another call, that call gets the same depth. Otherwise it might
  find no executor.
- A pause is a limit without any slot. A call that it holds is *parked*: it keeps its place in its lock, and
  does not queue for its limit. `core/lifecycle/pause_gate.py` says which calls a pause holds.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, countOf
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.calls.states import (
    END,
    HOLD,
    RELEASE,
    REMAKE,
    RETRY,
    RETURN,
    Held,
    NeedsRules,
    Paused,
    Queued,
    RunsSteps,
    Sent,
)
from ray_sched.core.placement.depths import Depths
from ray_sched.core.placement.executor import Address
from ray_sched.core.slices import SLICE
from ray_sched.core.sorted_items import SortedItems
from ray_sched.errors import BadMessageError, InvalidArgumentError, NoSuchLimitError

MAX_LIMITS: Final = 100_000
SHORT_WINDOW_S: Final = 10.0
"""The longest window that a rate waits for after a restart."""
MAX_NAMES_SHOWN: Final = 20
MAX_SEARCHED: Final = 1000
"""The most inputs of a call, direct or indirect, that are searched for the call's own lock."""
ALL_JOBS: Final = "*"
"""The name of the pause that holds every job."""
PAUSE_PREFIX: Final = "ray_sched/paused/"
"""A pause is persisted as a limit with this prefix before its name."""


class LimitSettings(NamedTuple):
    """The settings of a limit. A `concurrency` or a `rate` of 0 stands for any number."""

    concurrency: int
    rate: int
    window_s: float


class Start(NamedTuple):
    """An attempt that counts against a rate."""

    limit: str
    attempt: str
    at: float


class NamedLimit:
    def __init__(self, name: str, settings: LimitSettings) -> None:
        self.name = name
        self.settings = settings
        self.holders: dict[Call, None] = {}
        self.unstarted: set[Call] = set()
        """The holders that are not in `starts` yet."""
        self.starts: deque[float] = deque()
        self.waiting: dict[Call, int] = {}
        """The waiting calls, each with the serial number of its valid entry in `order`."""
        self.order: list[tuple[int, int, int, int, Call]] = []
        """A heap: depth, priority, round, serial number."""
        self.round = 0
        self.rounds: dict[CallerId, int] = {}
        self.wakes_at = math.inf
        self.opens_at = -math.inf
        """After a restart: until then, starts that were not recorded may use up the rate."""

    def room(self, now: float) -> float:
        concurrency, rate, window_s = self.settings
        while self.starts and (not rate or self.starts[0] + window_s <= now):
            self.starts.popleft()
        if now < self.opens_at:
            return 0
        return min(
            (concurrency or math.inf) - len(self.holders),
            (rate or math.inf) - len(self.starts) - len(self.unstarted),
        )

    def more_room_at(self, now: float) -> float:
        """Return when time alone gives the limit more room."""
        if now < self.opens_at:
            return self.opens_at
        return self.starts[0] + self.settings.window_s if self.starts else math.inf

    def first(self) -> Call | None:
        order = self.order
        while order and self.waiting.get(order[0][4]) != order[0][3]:
            heapq.heappop(order)
        if not order:
            self.rounds.clear()
        return order[0][4] if order else None


class Lock:
    __slots__ = ("calls", "depths", "executor", "holder")

    def __init__(self) -> None:
        self.calls: OrderedDict[Call, int] = OrderedDict()
        """The calls in the lock, in order, each with its depth."""
        self.depths: Counter[int] | None = None
        """How many of the calls have each depth above 0."""
        self.holder: Call | None = None
        """The call that has the lock: it is queued or sent."""
        self.executor: Address | None = None

    @property
    def first(self) -> Call:
        return self.holder or next(iter(self.calls))


class Rules:
    """All limits and locks. The table calls `on_changed`. This class makes no transitions itself."""

    def __init__(self, depths: Depths, *, is_durable: bool) -> None:
        self.limits: dict[str, NamedLimit] = {}
        self.locks: dict[str, Lock] = {}
        self.waiting: Final[dict[Call, int]] = {}
        """The calls that are held here, each with the size of its arguments."""
        self.bytes = 0
        self.number: dict[tuple[bool, str], int] = {}
        """How many calls are held here, by `is_dag` and name."""
        self.paused: Final[dict[str, int]] = {}
        """The names of the pauses, each with the number of calls that it holds."""
        self._parked: dict[Call, str] = {}
        """The `waiting` calls that a pause holds, each with its name."""
        self._woken: deque[Call] = deque()
        """Parked calls whose pauses may no longer hold them."""
        self.new_starts: Final[list[Start]] = []
        """The starts that are not on the disk yet. Whoever writes them empties the list."""
        self._crowded = SortedItems[tuple[int, str]]()
        """The locks that have several calls, as pairs: the negated number of calls, and the name."""
        self._depths = depths
        self._is_durable = is_durable
        self._due_locks: dict[str, None] = {}
        self._due_limits: dict[NamedLimit, None] = {}
        self._timers: list[tuple[float, int, NamedLimit]] = []
        self._serials = itertools.count()
        self._lingering = Counter[Call]()

    @property
    def due_at(self) -> float:
        """When `grant` or `take_woken` has something to do."""
        if self._due_locks or self._due_limits or self._woken:
            return -math.inf
        return self._timers[0][0] if self._timers else math.inf

    # --- limits ---

    def check_new(self, name: str, settings: LimitSettings) -> None:
        """Raise BadMessageError if a limit cannot have this name or these settings."""
        if not name or not (settings.concurrency or settings.rate):
            raise InvalidArgumentError("a limit needs a name, and a concurrency or a rate")
        if name.startswith(PAUSE_PREFIX):
            raise InvalidArgumentError(f"the name of a limit must not begin with {PAUSE_PREFIX!r}")
        if settings.rate and not 0 < settings.window_s < math.inf:
            raise InvalidArgumentError("a rate needs a window")
        if name not in self.limits and len(self.limits) >= MAX_LIMITS:
            raise BadMessageError(f"{MAX_LIMITS} limits exist: use fewer names")

    def set_limit(self, name: str, settings: LimitSettings) -> None:
        limit = self.limits.setdefault(name, NamedLimit(name, settings))
        limit.settings = settings
        self._due_limits[limit] = None

    def limit_named(self, name: str) -> NamedLimit:
        """Return the limit with this name. Raises NoSuchLimitError."""
        if (limit := self.limits.get(name)) is None:
            names = ", ".join(map(repr, heapq.nsmallest(MAX_NAMES_SHOWN, self.limits))) or "none"
            more = ", ..." * (len(self.limits) > MAX_NAMES_SHOWN)
            raise NoSuchLimitError(
                f"no limit {name[:100]!r} exists: create it with client.limit. These exist: {names}{more}"
            )
        return limit

    def on_started(self, call: Call, now: float) -> None:
        """Note that the executor has begun a call's function."""
        limit = self.limits.get(call.header.limit)
        if limit is not None and call in limit.unstarted:
            limit.unstarted.remove(call)
            self._count(limit, call, call.failures, now)
            self._due_limits[limit] = None

    def _count(self, limit: NamedLimit, call: Call, failures: int, now: float) -> None:
        if limit.settings.rate:
            limit.starts.append(now)
            self.new_starts.append(Start(limit.name, f"{call.id}/{failures}", now))

    # --- pauses ---

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        if is_paused and name not in self.paused:
            self.paused[name] = countOf(self._parked.values(), name)  # an earlier resume may be under way
        elif not is_paused and self.paused.pop(name, None) is not None:
            self.wake_all()

    def park(self, call: Call, pause: str) -> None:
        """Hold a call for a pause. Its state is `NeedsRules`, and it has joined its lock."""
        self._unpark(call)
        self._start_holding(call)
        if (limit := self.limits.get(call.header.limit)) is not None:
            limit.waiting.pop(call, None)
        self._parked[call] = pause
        self.paused[pause] += 1

    def wake(self, calls: Iterable[Call]) -> None:
        """Let `take_woken` yield those of these calls that are parked."""
        self._woken += filter(self._parked.__contains__, calls)

    def wake_all(self) -> None:
        self._woken = deque(sorted(self._parked, key=attrgetter("came_at")))

    def take_woken(self) -> Iterator[Call]:
        """Yield a slice of the woken calls, which are no longer parked. The caller admits each again."""
        for _ in range(min(len(self._woken), SLICE)):
            if (call := self._woken.popleft()) in self._parked:
                self._unpark(call)
                yield call

    def _unpark(self, call: Call) -> None:
        if (pause := self._parked.pop(call, "")) in self.paused:
            self.paused[pause] -= 1

    # --- the way of a call ---

    def join(self, call: Call, inputs_of: Callable[[Call], Iterable[Call]], now: float) -> None:
        """Give a call its place in its lock, unless it has one.

        Raises BadMessageError if the call would wait for ever.
        """
        name, depth = call.header.lock, call.header.depth
        if not name or ((lock := self.locks.get(name)) is not None and call in lock.calls):
            return
        if call.inputs:
            self._check_inputs(call, lock.calls if lock else (), inputs_of)
        lock = lock or self.locks.setdefault(name, Lock())
        lock.calls[call] = depth
        self._on_resized(name, len(lock.calls) - 1, len(lock.calls))
        if call.latest_event == REMAKE:  # later calls of the lock may need its result
            lock.calls.move_to_end(call, last=False)
        self._count_depth(call, lock)

    def on_deepened(self, call: Call) -> None:
        """Pass a call's new depth on to the calls for whose lock or limit it waits."""
        self.wake([call])
        if (lock := self.locks.get(call.header.lock)) is not None and call in lock.calls:
            if lock.calls[call] and lock.depths:
                lock.depths -= Counter({lock.calls[call]: 1})
            lock.calls[call] = call.header.depth
            self._count_depth(call, lock)
        if (limit := self.limits.get(call.header.limit)) is not None and call in limit.waiting:
            self._queue_for_limit(call, call.header.depth)

    def _count_depth(self, call: Call, lock: Lock) -> None:
        if depth := call.header.depth:
            lock.depths = lock.depths or Counter()
            lock.depths[depth] += 1
            if lock.holder is not None:
                self._deepen_holders([lock.holder], depth)
            self._due_locks[call.header.lock] = None

    def _check_inputs(
        self, call: Call, ahead: Iterable[Call], inputs_of: Callable[[Call], Iterable[Call]]
    ) -> None:
        seen, open = {call}, [call]
        while open and len(seen) < MAX_SEARCHED:
            for each in inputs_of(open.pop()):
                if each in seen or each.has_ended or each in ahead:
                    continue
                if (
                    each.header.lock == call.header.lock
                    and isinstance(each.state, Paused)
                    and each.header.is_delayed
                ):
                    raise BadMessageError(
                        f"it needs the result of call {each.id}, which would come after it in the lock "
                        f"{call.header.lock!r}: give it a later time, or another lock"
                    )
                seen.add(each)
                open.append(each)

    def hold(self, call: Call) -> None:
        """Hold a call that has joined its lock, and whose state is `NeedsRules`. Its limit must exist."""
        self._start_holding(call)
        self._go_on(call)

    def _start_holding(self, call: Call) -> None:
        if call not in self.waiting:
            self.waiting[call] = len(call.arguments)
            self.bytes += len(call.arguments)
            self._count_held(call, 1)

    def _stop_holding(self, call: Call) -> None:
        if call in self.waiting:
            self.bytes -= self.waiting.pop(call)
            self._count_held(call, -1)
            self._unpark(call)

    def _count_held(self, call: Call, added: int) -> None:
        key = call.header.is_dag, call.header.name
        if number := self.number.pop(key, 0) + added:
            self.number[key] = number

    def _go_on(self, call: Call) -> None:
        if call.header.lock:
            self._due_locks[call.header.lock] = None
            if call.header.limit:  # it queues for its limit now, so that no later call gets ahead of it
                self._next_of(call.header.lock)
        elif call not in self._lingering and call not in self._parked:
            self._queue_for_limit(call, call.header.depth)

    def _queue_for_limit(self, call: Call, depth: int) -> None:
        header, serial = call.header, next(self._serials)
        limit = self.limits[header.limit]
        round = limit.rounds[call.turn] = max(limit.round, limit.rounds.get(call.turn, 0) + 1)
        limit.waiting[call] = serial
        heapq.heappush(limit.order, (-depth, -header.priority, round, serial, call))
        self._due_limits[limit] = None
        if depth:
            self._deepen_holders(limit.holders if limit.settings.concurrency else limit.unstarted, depth)

    def _deepen_holders(self, holders: Iterable[Call], depth: int) -> None:
        """Deepen the holders that need an executor. A DAG does so while it lingers, for its steps."""
        waiting = [each for each in holders if isinstance(each.state, Queued) or each in self._lingering]
        shallow = [each for each in waiting if each.header.depth < depth]
        for call in sorted(shallow, key=lambda call: (call.came_at, call.id), reverse=True):
            self._depths.require(call, depth)

    def grant(self, now: float) -> Iterator[Call]:
        """Yield a slice of the calls that take their locks and limits. The caller releases each at once."""
        while self._timers and self._timers[0][0] <= now:
            limit = heapq.heappop(self._timers)[2]
            self._due_limits[limit], limit.wakes_at = None, math.inf
        left = SLICE
        while left and (self._due_locks or self._due_limits):
            for name in [*itertools.islice(self._due_locks, left)]:
                del self._due_locks[name]
                left -= 1
                if (call := self._next_of(name)) is not None:
                    yield self._take(call)
            for limit in [*self._due_limits] if left else ():
                del self._due_limits[limit]
                for call in itertools.islice(self._fill(limit, now), left):
                    left -= 1
                    yield call
                if not left:
                    self._due_limits[limit] = None
                    break

    def _next_of(self, name: str) -> Call | None:
        """Return a lock's next call. If the call has a limit, queue it for that limit and return None."""
        lock = self.locks.get(name)
        if lock is None or lock.holder is not None:
            return None
        call = lock.first
        depth = max([call.header.depth, *(lock.depths or ())])
        is_deeper = depth > call.header.depth
        if is_deeper:
            self._depths.require(call, depth)
        if call not in self.waiting or call in self._parked:  # it waits for inputs, a retry or a resume
            return None
        if not call.header.limit:
            return call
        if is_deeper or call not in self.limits[call.header.limit].waiting:
            self._queue_for_limit(call, depth)
        return None

    def _fill(self, limit: NamedLimit, now: float) -> Iterator[Call]:
        while (call := limit.first()) is not None and limit.room(now) > 0:
            limit.round = max(limit.round, limit.order[0][2])
            del limit.waiting[call]
            lock = self.locks.get(call.header.lock)
            # otherwise a call that is made again has gone ahead of it
            if lock is None or (lock.holder is None and lock.first is call):
                yield self._take(call)
        if call is not None and (at := limit.more_room_at(now)) < limit.wakes_at:
            limit.wakes_at = at
            heapq.heappush(self._timers, (at, next(self._serials), limit))

    def _take(self, call: Call) -> Call:
        self._stop_holding(call)
        if (lock := self.locks.get(call.header.lock)) is not None:
            lock.holder = call
        if (limit := self.limits.get(call.header.limit)) is not None:
            limit.holders[call] = None
            limit.unstarted.add(call)
        return call

    def linger(self, call: Call) -> None:
        """Let a call keep its lock and its slot until `stop_lingering`, whatever its state."""
        if call.header.is_ruled:
            self._lingering[call] += 1

    def stop_lingering(self, call: Call, now: float) -> None:
        if (count := self._lingering.pop(call, 0)) != 1:
            self._lingering.update([call] * (count - 1))
            return
        if call not in self.waiting:
            self.on_changed(call, now)
        else:  # for its next attempt
            self._let_go(call, now)
            self._go_on(call)

    def on_changed(self, call: Call, now: float) -> None:
        """Update a call's lock and limit after a transition."""
        lock, state = self.locks.get(call.header.lock), call.state
        if not isinstance(state, NeedsRules):
            self._stop_holding(call)
            if (limit := self.limits.get(call.header.limit)) is not None:
                limit.waiting.pop(call, None)
        if isinstance(state, Sent) and lock is not None:
            lock.executor = state.executor
        if isinstance(state, Queued):  # its executor may have returned it
            self._deepen_holders([call], self._deepest_behind(call))
            return
        if _has_begun(call) or call in self._lingering:
            return
        self._let_go(call, now)
        if lock is not None and call in lock.calls and not self._keeps_place(call):
            self._leave(call, lock)

    def _keeps_place(self, call: Call) -> bool:
        """Return whether a call is held, or has an end that the failure of a machine could undo."""
        if not call.has_ended:
            return isinstance(call.state, Held)
        if self._is_durable and call.header.is_kept:
            return call.latest_event == END
        return call.failures < call.header.retries and call.is_provisional

    def _deepest_behind(self, call: Call) -> int:
        """Return the depth of the deepest call that waits for a call's lock or limit."""
        lock, limit = self.locks.get(call.header.lock), self.limits.get(call.header.limit)
        depths = [0, *(lock.depths or ())] if lock is not None else [0]
        if limit is not None and limit.waiting and limit.first() is not None:
            depths.append(-limit.order[0][0])
        return max(depths)

    def _let_go(self, call: Call, now: float) -> None:
        header = call.header
        if (lock := self.locks.get(header.lock)) is not None and lock.holder is call:
            lock.holder, self._due_locks[header.lock] = None, None
        if (limit := self.limits.get(header.limit)) is not None and call in limit.holders:
            del limit.holders[call]
            if call in limit.unstarted:
                limit.unstarted.remove(call)
                if _may_have_started(call):  # its executor is gone, and has not said so
                    self._count(limit, call, call.failures - (call.latest_event == RETRY), now)
            self._due_limits[limit] = None

    def _leave(self, call: Call, lock: Lock) -> None:
        if (depth := lock.calls.pop(call)) and lock.depths:
            lock.depths -= Counter({depth: 1})
        self._on_resized(call.header.lock, len(lock.calls) + 1, len(lock.calls))
        if lock.calls:
            self._due_locks[call.header.lock] = None
        else:
            del self.locks[call.header.lock]

    def _on_resized(self, lock: str, before: int, after: int) -> None:
        if before > 1:
            self._crowded.remove((-before, lock))
        if after > 1:
            self._crowded.add((-after, lock))

    # --- after a restart ---

    def restore(
        self, in_table: Iterable[Call], starts: Iterable[Start], due_at: Callable[[Call], float], now: float
    ) -> None:
        """Give all calls of the table their places, before any is granted.

        `starts` are those on the disk, which may lack the latest. `due_at` says when a call has joined.
        """
        calls = [call for call in in_table if call.header.is_ruled]
        known = self._restore_starts(calls, starts, now)
        self.locks, self._crowded = {}, SortedItems()
        for call in [each for each in self._lingering if each.has_ended]:
            self.join(call, lambda call: (), now)
            self._take_back(call, has_started=True)
        for call in sorted(
            calls, key=lambda call: (not (_has_begun(call) or call.failures), min(due_at(call), now))
        ):
            is_early = isinstance(call.state, Paused) and not call.failures and due_at(call) > now
            if self._keeps_place(call) if call.has_ended else not is_early:
                self.join(call, lambda call: (), now)
            if _has_begun(call):
                self._take_back(call, has_started=f"{call.id}/{call.failures}" in known)
        self._due_locks.update(dict.fromkeys(self.locks))

    def _restore_starts(self, calls: list[Call], starts: Iterable[Start], now: float) -> set[str]:
        """Count the starts on the disk and in the histories of calls. Return their attempts."""
        known = {start.attempt: start for start in starts}
        on_disk = {*known}
        for call in calls:
            for start in _ended_attempts(call) if call.header.limit else ():
                known.setdefault(start.attempt, start)
        for start in sorted(known.values(), key=lambda start: start.at):
            if (limit := self.limits.get(start.limit)) is not None and limit.settings.rate:
                limit.starts.append(at := min(start.at, now))
                if start.attempt not in on_disk and now < at + limit.settings.window_s:
                    self.new_starts.append(start._replace(at=at))  # the next journal has no histories
        return {*known}

    def _take_back(self, call: Call, *, has_started: bool) -> None:
        self._take(call)
        self._due_locks[call.header.lock] = None
        if has_started and (limit := self.limits.get(call.header.limit)) is not None:
            limit.unstarted.discard(call)

    def wait_one_window(self, now: float) -> None:
        """Count each rate with a short window as used up, because the disk may lack its latest starts."""
        for limit in self.limits.values():
            if limit.settings.rate and limit.settings.window_s <= SHORT_WINDOW_S:
                limit.opens_at = now + limit.settings.window_s

    # --- for others ---

    def longest_locks(self, most: int) -> dict[str, Lock]:
        """Return the locks with the most calls, by name."""
        crowded = (name for _, name in itertools.islice(self._crowded, most))
        names = dict.fromkeys([*crowded, *itertools.islice(self.locks, most)])
        return {name: self.locks[name] for name in itertools.islice(names, most)}

    def executor_of(self, call: Call) -> Address | None:
        """Return the executor that has run the last call with the same lock."""
        lock = self.locks.get(call.header.lock)
        return None if lock is None else lock.executor

    def waits_for(self, call: Call, now: float) -> str:
        header = call.header
        if (pause := self._parked.get(call)) is not None:
            return "the end of the pause of " + ("all jobs" if pause == ALL_JOBS else repr(pause))
        if (lock := self.locks.get(header.lock)) is not None and lock.first is not call:
            return f"the lock {header.lock!r}: call {lock.first.id} is first of its {len(lock.calls)} calls"
        if (limit := self.limits.get(header.limit)) is None or call in self._lingering:
            return "the end of its last attempt"
        return f"the limit {limit.name!r}: {describe(limit, now)}; {len(limit.waiting)} calls wait for it"


def describe(limit: NamedLimit, now: float) -> str:
    limit.room(now)
    concurrency, rate, window_s = limit.settings
    parts = [f"{len(limit.holders)} of {concurrency} at once"] * bool(concurrency)
    parts += [f"{len(limit.starts) + len(limit.unstarted)} of {rate} in {window_s:g} s"] * bool(rate)
    if now < limit.opens_at:
        parts.append("paused for one window after a restart")
    return ", ".join(parts)


def _ended_attempts(call: Call) -> Iterator[Start]:
    """Yield the attempts that a call's history has, each with the time of its end."""
    if call.has_ended:
        yield Start(call.header.limit, f"{call.id}/{call.failures}", call.changed_at)
    failed_at = [each.at for each in call.history() if each.event in (RETRY, REMAKE)]
    for later, at in enumerate(failed_at, 1):
        yield Start(call.header.limit, f"{call.id}/{call.failures - later}", at)


def _has_begun(call: Call) -> bool:
    return isinstance(call.state, (Sent, RunsSteps))


def _may_have_started(call: Call) -> bool:
    """Return whether a call that has lost its slot was at an executor, and has not come back unstarted."""
    latest = call.latest
    if latest is None or latest.before is None:
        return True
    return latest.event != HOLD and latest.before.event not in (RELEASE, RETURN)
