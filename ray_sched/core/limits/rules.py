"""Limits and locks: decides which of the calls that have them may enter the queue.

Such a call is held until it is first in its lock and its limit has capacity. Then it takes both. What it has
follows from its state in the table, so no failure can lose a slot.

`limits.py` and `locks.py` have the limits and locks themselves.

- A call joins its lock when it is accepted, or when it is due. It leaves when it ends, so the order holds
  through retries. It stays until its result key is written, and with retries left until its large result is
  safe in the store. With `kvs.path`, a job stays until its end can be committed, so the disk never gets the
  next start first.
- A call takes its slot of a limit when it enters the queue, and keeps it while it is sent. Programs take
  turns for slots.
- An attempt counts against a rate from when it takes its slot, until one window after its executor has
  reported its start.
- A call keeps its lock and its slot while its code may run. A failed DAG keeps them until its last function
  ends, and a stopped call until its process ends.
- If a more deeply nested call waits here for another call, that call gets the same depth. Otherwise it might
  find no executor.
- A pause is a limit without any slot. A call that it holds is *paused*: it keeps its place in its lock, and
  does not queue for its limit. `core/lifecycle/pause_gate.py` says which calls a pause holds.

A call's *depth* is its level of nesting: 0 if a program made it, 1 if a function of depth 0 did, and so on.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, countOf
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import (
    END,
    HOLD,
    RELEASE,
    RETRY,
    RETURN,
    Delayed,
    Held,
    NeedsRules,
    Queued,
    RunsSteps,
    Sent,
)
from ray_sched.core.executors.executor import Address
from ray_sched.core.limits.depths import Depths
from ray_sched.core.limits.limits import ALL_JOBS, LimitSettings, NamedLimit, NamedLimits, Start
from ray_sched.core.limits.locks import Lock, Locks
from ray_sched.core.slices import SLICE


class Rules:
    """All limits and locks. The table calls `on_changed`. This class makes no transitions itself."""

    def __init__(self, depths: Depths, *, is_durable: bool) -> None:
        self.limits: Final = NamedLimits()
        self.locks = Locks()
        self.waiting: Final[dict[Call, int]] = {}
        """The calls that are held here, each with the size of its arguments."""
        self.bytes = 0
        self.number: dict[tuple[bool, str], int] = {}
        """How many calls are held here, by `is_dag` and name."""
        self.paused: Final[dict[str, int]] = {}
        """The names of the pauses, each with the number of calls that it holds."""
        self._paused_calls: dict[Call, str] = {}
        """The `waiting` calls that a pause holds, each with its name."""
        self._woken: deque[Call] = deque()
        """Paused calls that have to be checked again, because a pause has ended or changed."""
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

    def set_limit(self, name: str, settings: LimitSettings) -> None:
        limit = self.limits.setdefault(name, NamedLimit(name, settings))
        limit.settings = settings
        self._due_limits[limit] = None

    def on_started(self, call: Call, now: float) -> None:
        """Note that the executor has begun a call's function."""
        limit = self.limits.get(call.header.limit)
        if limit is not None and call in limit.unstarted:
            limit.unstarted.remove(call)
            self.limits.count_start(limit, call, call.failures, now)
            self._due_limits[limit] = None

    # --- pauses ---

    def set_paused(self, name: str, *, is_paused: bool) -> None:
        if is_paused and name not in self.paused:
            self.paused[name] = countOf(
                self._paused_calls.values(), name
            )  # an earlier resume may be under way
        elif not is_paused and self.paused.pop(name, None) is not None:
            self.wake_all()

    def pause_call(self, call: Call, pause: str) -> None:
        """Hold a call for a pause. Its state is `NeedsRules`, and it has joined its lock."""
        self._unpause(call)
        self._start_holding(call)
        if (limit := self.limits.get(call.header.limit)) is not None:
            limit.waiting.pop(call, None)
        self._paused_calls[call] = pause
        self.paused[pause] += 1

    def wake(self, calls: Iterable[Call]) -> None:
        """Mark the paused ones among these calls for a new check: see `take_woken`."""
        self._woken += filter(self._paused_calls.__contains__, calls)

    def wake_all(self) -> None:
        self._woken = deque(sorted(self._paused_calls, key=attrgetter("came_at")))

    def take_woken(self) -> Iterator[Call]:
        """Unpause and yield a bounded number of the calls marked by `wake`. The caller admits each again."""
        for _ in range(min(len(self._woken), SLICE)):
            if (call := self._woken.popleft()) in self._paused_calls:
                self._unpause(call)
                yield call

    def _unpause(self, call: Call) -> None:
        if (pause := self._paused_calls.pop(call, "")) in self.paused:
            self.paused[pause] -= 1

    # --- the way of a call ---

    def join(self, call: Call, inputs_of: Callable[[Call], Iterable[Call]]) -> None:
        """Give a call its place in its lock, unless it has one.

        Raises BadMessageError if the call would wait forever.
        """
        lock = self.locks.get(call.header.lock)
        if call.header.lock and (lock is None or call not in lock.calls):
            self._count_depth(call, self.locks.add(call, inputs_of))

    def on_deepened(self, call: Call) -> None:
        """Pass a call's new depth on to the calls for whose lock or limit it waits."""
        self.wake([call])
        if (lock := self.locks.get(call.header.lock)) is not None and call in lock.calls:
            lock.uncount_depth(call)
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
            self._unpause(call)

    def _count_held(self, call: Call, added: int) -> None:
        key = call.header.is_dag, call.header.name
        if number := self.number.pop(key, 0) + added:
            self.number[key] = number

    def _go_on(self, call: Call) -> None:
        if call.header.lock:
            self._due_locks[call.header.lock] = None
            if call.header.limit:  # it queues for its limit now, so that no later call gets ahead of it
                self._next_of(call.header.lock)
        elif call not in self._lingering and call not in self._paused_calls:
            self._queue_for_limit(call, call.header.depth)

    def _queue_for_limit(self, call: Call, depth: int) -> None:
        serial = next(self._serials)
        limit = self.limits[call.header.limit]
        # Each call of a client goes one round further, so clients take turns.
        round = limit.rounds[call.turn] = max(limit.round, limit.rounds.get(call.turn, 0) + 1)
        limit.waiting[call] = serial
        heapq.heappush(limit.order, (-depth, -call.header.priority, round, serial, call))
        self._due_limits[limit] = None
        if depth:
            self._deepen_holders(limit.holders if limit.settings.concurrency else limit.unstarted, depth)

    def _deepen_holders(self, holders: Iterable[Call], depth: int) -> None:
        """Raise the nesting depth of those holders of a lock or slot that still need an executor."""
        waiting = [each for each in holders if isinstance(each.state, Queued) or each in self._lingering]
        shallow = [each for each in waiting if each.header.depth < depth]
        for call in sorted(shallow, key=lambda call: (call.came_at, call.id), reverse=True):
            self._depths.require(call, depth)

    def grant(self, now: float) -> Iterator[Call]:
        """Yield a slice of the calls that take their locks and limits. The caller releases each at once."""
        while self._timers and self._timers[0][0] <= now:
            limit = heapq.heappop(self._timers)[2]
            self._due_limits[limit] = None
            limit.wakes_at = math.inf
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
        if call not in self.waiting or call in self._paused_calls:  # it waits for inputs, a retry or a resume
            return None
        if not call.header.limit:
            return call
        if is_deeper or call not in self.limits[call.header.limit].waiting:
            self._queue_for_limit(call, depth)
        return None

    def _fill(self, limit: NamedLimit, now: float) -> Iterator[Call]:
        while (call := limit.first()) is not None and limit.capacity(now) > 0:
            limit.round = max(limit.round, limit.order[0][2])
            del limit.waiting[call]
            lock = self.locks.get(call.header.lock)
            # otherwise a call that is made again has gone ahead of it
            if lock is None or (lock.holder is None and lock.first is call):
                yield self._take(call)
        if call is not None and (at := limit.more_capacity_at(now)) < limit.wakes_at:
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
        lock = self.locks.get(call.header.lock)
        state = call.state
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
            self.locks.remove(call)
            if lock.calls:
                self._due_locks[call.header.lock] = None

    def _keeps_place(self, call: Call) -> bool:
        """Return whether a call keeps its place in its lock.

        It does while it is held, until its result key is written, and after an end that the failure of a
        machine could still undo.
        """
        if not call.has_ended:
            return isinstance(call.state, Held)
        header = call.header
        if (header.is_stored and header.to.key) or (self._is_durable and header.is_kept):
            return call.latest_event == END
        return call.failures < header.retries and call.is_provisional

    def _deepest_behind(self, call: Call) -> int:
        """Return the depth of the deepest call that waits for a call's lock or limit."""
        lock = self.locks.get(call.header.lock)
        limit = self.limits.get(call.header.limit)
        depths = [0, *(lock.depths or ())] if lock is not None else [0]
        if limit is not None and limit.waiting and limit.first() is not None:
            depths.append(-limit.order[0][0])
        return max(depths)

    def _let_go(self, call: Call, now: float) -> None:
        header = call.header
        if (lock := self.locks.get(header.lock)) is not None and lock.holder is call:
            lock.holder = None
            self._due_locks[header.lock] = None
        if (limit := self.limits.get(header.limit)) is not None and call in limit.holders:
            del limit.holders[call]
            if call in limit.unstarted:
                limit.unstarted.remove(call)
                if _may_have_started(call):  # its executor is gone, and has not said so
                    self.limits.count_start(limit, call, call.failures - (call.latest_event == RETRY), now)
            self._due_limits[limit] = None

    # --- after a restart ---

    def restore(
        self, in_table: Iterable[Call], starts: Iterable[Start], due_at: Callable[[Call], float], now: float
    ) -> None:
        """Rebuild the locks and limits from the table's calls after a restart. Call this before `grant`.

        `starts` are the persisted starts of attempts, which may lack the latest. `due_at` returns when a call
        has joined its lock.
        """
        calls = [call for call in in_table if call.header.is_ruled]
        known = self.limits.restore_starts(calls, starts, now)
        self.locks = Locks()
        for call in [each for each in self._lingering if each.has_ended]:
            self.join(call, lambda call: ())
            self._take_back(call, has_started=True)
        # Calls that have had an attempt were first in their locks. The others follow in the order of joining.
        for call in sorted(
            calls, key=lambda call: (not (_has_begun(call) or call.failures), min(due_at(call), now))
        ):
            is_early = isinstance(call.state, Delayed) and not call.failures and due_at(call) > now
            if self._keeps_place(call) if call.has_ended else not is_early:
                self.join(call, lambda call: ())
            if _has_begun(call):
                self._take_back(call, has_started=f"{call.id}/{call.failures}" in known)
        self._due_locks.update(dict.fromkeys(self.locks))

    def _take_back(self, call: Call, *, has_started: bool) -> None:
        self._take(call)
        self._due_locks[call.header.lock] = None
        if has_started and (limit := self.limits.get(call.header.limit)) is not None:
            limit.unstarted.discard(call)

    # --- for others ---

    def executor_of(self, call: Call) -> Address | None:
        """Return the executor that has run the last call with the same lock."""
        lock = self.locks.get(call.header.lock)
        return None if lock is None else lock.executor

    def waits_for(self, call: Call, now: float) -> str:
        header = call.header
        if (pause := self._paused_calls.get(call)) is not None:
            return "the end of the pause of " + ("all jobs" if pause == ALL_JOBS else repr(pause))
        if (lock := self.locks.get(header.lock)) is not None and lock.first is not call:
            return f"the lock {header.lock!r}: call {lock.first.id} is first of its {len(lock.calls)} calls"
        if (limit := self.limits.get(header.limit)) is None or call in self._lingering:
            return "the end of its last attempt"
        return f"the limit {limit.name!r}: {limit.describe(now)}; {len(limit.waiting)} calls wait for it"


def _has_begun(call: Call) -> bool:
    return isinstance(call.state, (Sent, RunsSteps))


def _may_have_started(call: Call) -> bool:
    """Return whether a call that has lost its slot was at an executor, and has not come back unstarted."""
    latest = call.latest
    if latest is None or latest.before is None:
        return True
    return latest.event != HOLD and latest.before.event not in (RELEASE, RETURN)
