"""Holds back calls that produce large results while such results pile up unread.

A *producer* is a call without large inputs that other calls wait for, and whose function has made a large
result. A *backlog* is a set of large results that wait behind a running call, the *reader*. They wait for the
calls that follow the reader one after the other, or for further calls of its function. A producer waits if a
full backlog is in front of one of its next consumers.

A program makes a call before its consumers. So while a client has a full backlog, its new calls that may be
producers are *early*: they wait a moment for their consumers to arrive.

This cannot stop a graph, because a backlog needs no further producer, and ends with its running call. The
following cause no backlog:

- a consumer that lacks parts which have not started, or a future without a consumer;
- consumers that wait for a time, a limit, a lock or an executor, while none of them runs;
- a call that waits for nested calls.

A running call may also wait for a producer in a way that the group does not see. So a producer starts anyway
when that call takes unusually long. After a restart, all producers are queued and looked at again.

The producers that wait for the same backlog form a *line*, in the order of their arrival.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, CallerId
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import NeedsInputs, NeedsRules, Queued, Sent
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.values.blob_states import Blob
from ray_sched.core.values.blobs import Blobs
from ray_sched.core.values.inputs import Inputs

RESULTS_PER_EXECUTOR: Final = 1
SPARE_RESULTS: Final = 2
"""A full backlog has at least this many results more than the executors need, however large they are.

With fewer, its readers would idle.
"""
NEXT_CONSUMERS: Final = 6
"""How many of the calls after a producer are checked. Later calls join it with unrelated work."""
MAX_FOLLOWED: Final = 2000
"""The most dependencies that one search follows."""
EARLY_S: Final = 0.05
"""The age up to which a call is early."""
PATIENCE_S: Final = 30.0
"""A running call counts as unusually long only after this time or more."""
UNBLOCKED_S: Final = 5.0
"""After this time without a backlog, all producers of a line are queued, so that a cluster can grow."""

Function = tuple[CallerId, str]
"""A function, as one client calls it."""


class Unread(NamedTuple):
    reader: Call
    """The running call behind which the results wait."""
    results: int = 0
    size: int = 0

    def plus(self, blobs: Iterable[Blob]) -> Unread:
        sizes = [blob.size for blob in blobs]
        return Unread(self.reader, self.results + len(sizes), self.size + sum(sizes))


@dataclass(slots=True, eq=False)
class ProducerLine:
    """The producers that wait for one backlog. They go back to the queue one at a time."""

    backlog: Unread
    blocked_at: float
    calls: deque[Call] = field(default_factory=deque)
    is_blocked: bool = True
    """False while the first call is back in the queue."""
    is_overdue: bool = False
    """True if the first call starts in spite of the backlog."""
    longest_s: float = 0.0
    """The longest run of a reader so far."""


class EarlyCalls(NamedTuple):
    """The early calls of one client. They go back to the queue together, and so keep their order."""

    backlog: Unread
    until: float
    calls: dict[Call, None]


class Pacing:
    def __init__(
        self, config: Config, executors: ExecutorTable, sessions: Sessions, blobs: Blobs, inputs: Inputs
    ) -> None:
        self.lines: Final[dict[ProducerLine, None]] = {}
        self._full_bytes = config.scheduler.unread_bytes
        self._executors = executors
        self._sessions = sessions
        self._blobs = blobs
        self._inputs = inputs
        self._places: dict[Call, tuple[ProducerLine, list[Call | Function]]] = {}
        """The line of each producer, and its entries in `_line_before`."""
        self._line_before: dict[Call | Function, tuple[ProducerLine, Call]] = {}
        """For each consumer or function: the line in which its producers wait, and the latest of them."""
        self.early: Final[dict[CallerId, EarlyCalls]] = {}
        self._ready: dict[Function, dict[Call, None]] = {}
        """Calls that have got their large inputs. Some may have started since."""

    # --- does a call wait? ---

    def on_ready(self, call: Call) -> None:
        """Note that a call has its inputs."""
        if self._blobs.of and self._inputs.large(call):
            self._ready.setdefault(_function_of(call), {})[call] = None

    def needs_check(self, call: Call, now: float) -> bool:
        """Return whether a call is a producer, or may become one when its consumers have arrived."""
        if not self._inputs.of:
            return False
        is_new = now < call.came_at + EARLY_S
        return self._may_be_producer(call) if is_new else self._is_producer(call)

    def _is_producer(self, call: Call) -> bool:
        return bool(self._inputs.waiters_of(call)) and self._may_be_producer(call)

    def _may_be_producer(self, call: Call) -> bool:
        """Return whether a call can be a producer.

        A call that a function or another program awaits cannot.
        """
        header = call.header
        if not self._blobs.has_made_one(header):
            return False
        is_awaited = header.depth or header.is_step or header.is_kept or header.is_stored or header.lock
        return not is_awaited and not self._inputs.large(call)

    def hold(self, call: Call, waiting: WaitingCalls, now: float) -> bool:
        """Take a call that `needs_check` out of its queue if it has to wait. Return whether it waits."""
        line, _ = self._places.get(call, (None, None))
        if line is None:
            has_had_its_turn = call.sent_at() is not None
            if has_had_its_turn or not self._begin_to_wait(call, now):
                return False
        elif line.is_overdue or (found := self._backlog_before(self._next_consumers(call))) is None:
            return False
        else:
            line.backlog, line.blocked_at, line.is_blocked = found[1], now, True
        waiting.remove(call)
        self._inputs.hold(call, now)
        return True

    def _begin_to_wait(self, call: Call, now: float) -> bool:
        """Put a call into a line or among the early calls, if it has to wait. Return whether it waits.

        A new call does not overtake an early one.
        """
        until, early = call.came_at + EARLY_S, self.early.get(call.turn)
        if now >= until:
            return self._join_line(call, now)
        if early is None:
            if self._join_line(call, now):
                return True
            if (backlog := self._backlog_of_client(call.turn)) is None:
                return False
            early = self.early[call.turn] = EarlyCalls(backlog, until, {})
        early.calls[call] = None
        return True

    def _join_line(self, producer: Call, now: float) -> bool:
        """Put a producer into the line in front of its consumers, or begin one if there is a full backlog."""
        consumers = self._next_consumers(producer)
        if (key := self._key_of_line_before(consumers)) is not None:
            line, _ = self._line_before[key]
        elif (found := self._backlog_before(consumers)) is not None:
            key, line = found[0], ProducerLine(found[1], now)
            self.lines[line] = None
        else:
            return False
        keys: list[Call | Function] = [*consumers] if isinstance(key, Call) else [key]
        line.calls.append(producer)
        self._places[producer] = line, keys
        self._line_before.update(dict.fromkeys(keys, (line, producer)))
        return True

    def _key_of_line_before(self, consumers: list[Call]) -> Call | Function | None:
        """Return the key in `_line_before` of the line in which these consumers' producers wait, if any.

        A consumer that came after the line's last producer has no entry. But a call that it waits for has
        one.
        """
        if not self._line_before:
            return None
        own = (key for each in consumers for key in (each, _function_of(each)))
        keys = chain(own, _nearest(consumers, self._waiting_inputs))
        return next((key for key in keys if key in self._line_before), None)

    def _next_consumers(self, producer: Call) -> list[Call]:
        return _nearest([producer], self._inputs.waiters_of)

    def _waiting_inputs(self, call: Call) -> Iterator[Call]:
        inputs = islice(self._inputs.of.get(call, ()), NEXT_CONSUMERS)
        return filter(self._inputs.waiting.__contains__, inputs)

    # --- backlogs ---

    def _backlog_before(self, consumers: list[Call]) -> tuple[Call | Function, Unread] | None:
        """Return a full backlog, with the consumer or the function in front of which it is."""
        if not consumers:
            return None
        running = self._running(consumers[0].turn)
        in_steps = self._backlogs_in_steps(running)
        readers = {_function_of(call): call for call in running}
        for consumer in consumers:
            if consumer in in_steps and self._is_full(in_steps[consumer]):
                return consumer, in_steps[consumer]
            if (reader := readers.pop(_function_of(consumer), None)) is not None:
                backlog = self._backlog_of_function(reader)
                if self._is_full(backlog):
                    return _function_of(reader), backlog
        return None

    def _backlog_of_client(self, client: CallerId) -> Unread | None:
        """Return a full backlog of a client, or one for which its producers wait."""
        if in_lines := [line.backlog for line in self.lines if line.backlog.reader.turn == client]:
            return in_lines[0]
        running = self._running(client)
        readers = {_function_of(call): call for call in running}.values()
        backlogs = chain(self._backlogs_in_steps(running).values(), map(self._backlog_of_function, readers))
        return next(filter(self._is_full, backlogs), None)

    def _backlogs_in_steps(self, running: list[Call]) -> dict[Call, Unread]:
        """Walk from the `running` calls to all dependent calls that need no further producer.

        Returns the largest backlog on a path to each of these calls.
        """
        backlogs: dict[Call, Unread] = {}
        missing: dict[Call, int] = {}
        counted: set[Blob] = set()
        reached, left = [(call, Unread(call)) for call in running], MAX_FOLLOWED
        for call, backlog in reached:
            for waiter in self._inputs.waiters_of(call)[:left]:
                left -= 1
                if waiter not in backlogs or backlogs[waiter].size < backlog.size:
                    backlogs[waiter] = backlog
                missing[waiter] = missing.get(waiter, self._inputs.waiting.get(waiter, 0)) - 1
                if not missing[waiter] and not self._is_producer(waiter):
                    unread = {*self._inputs.large(waiter)} - counted
                    counted |= unread
                    reached.append((waiter, backlogs[waiter].plus(unread)))
        return backlogs

    def _backlog_of_function(self, reader: Call) -> Unread:
        """Return the inputs of a running function's calls that lack only an executor, a limit or a lock."""
        ready = islice(self._still_ready(_function_of(reader)), MAX_FOLLOWED)
        return Unread(reader).plus({blob for call in ready for blob in self._inputs.large(call)})

    def _still_ready(self, function: Function) -> dict[Call, None]:
        calls = self._ready.pop(function, ())
        ready = dict.fromkeys(call for call in calls if isinstance(call.state, (Queued, NeedsRules)))
        if ready:
            self._ready[function] = ready
        return ready

    def _is_full(self, backlog: Unread) -> bool:
        least = SPARE_RESULTS + RESULTS_PER_EXECUTOR * len(self._executors.native)
        return backlog.results >= least and backlog.size >= self._full_bytes

    def _running(self, client: CallerId) -> list[Call]:
        return [call for call in self._sessions.sent_calls() if call.turn == client and self._runs(call)]

    def _runs(self, call: Call) -> bool:
        """Return whether a call is at an executor, and no function waits for nested calls there."""
        if not isinstance(call.state, Sent):
            return False
        executor = self._executors.executors.get(call.state.executor)
        return executor is not None and not executor.least_depth

    # --- when does it go on? ---

    @property
    def due_at(self) -> float:
        """When `release_due` or `take_early` has something to do."""
        if self.lines and any(map(self._may_move, self.lines)):
            return -math.inf
        return min(early.until for early in self.early.values()) if self.early else math.inf

    def take_early(self, now: float) -> list[Call]:
        """Return the early calls that have to go back to the front of their queues, the oldest first."""
        clients = [client for client, early in self.early.items() if early.until <= now]
        calls = [call for client in clients for call in self.early.pop(client).calls]
        return [call for call in calls if isinstance(call.state, NeedsInputs)]

    def release_due(self, now: float) -> None:
        """Let the next call of a line go if the reader has ended, or if the call before it has started."""
        for line in [*filter(self._may_move, self.lines)]:
            if line.is_blocked:
                line.longest_s = max(line.longest_s, now - (line.backlog.reader.sent_at() or now))
                line.blocked_at = now
            self._release_first(line)

    def tick(self, now: float) -> None:
        for function in [*self._ready]:
            self._still_ready(function)
        for line in [*self.lines]:
            waited_s = now - line.blocked_at
            if not line.is_blocked and waited_s >= UNBLOCKED_S:
                self._dissolve(line)
            elif line.is_blocked and waited_s >= max(PATIENCE_S, 2 * line.longest_s):
                line.blocked_at = now
                self._release_first(line)
                line.is_overdue = True

    def _may_move(self, line: ProducerLine) -> bool:
        if line.is_blocked:
            return not self._runs(line.backlog.reader)
        return not isinstance(line.calls[0].state, (Queued, NeedsRules, NeedsInputs))

    def _release_first(self, line: ProducerLine) -> None:
        line.is_blocked = line.is_overdue = False
        while line.calls and not isinstance(line.calls[0].state, NeedsInputs):  # it has started, or ended
            self._leave(line.calls.popleft())
        if line.calls:
            self._inputs.due.append(line.calls[0])
        else:
            del self.lines[line]

    def _dissolve(self, line: ProducerLine) -> None:
        del self.lines[line]
        for call in line.calls:
            self._leave(call)
        self._inputs.due.extend([call for call in line.calls if isinstance(call.state, NeedsInputs)])

    def _leave(self, call: Call) -> None:
        line, keys = self._places.pop(call)
        for key in keys:
            if self._line_before.get(key) == (line, call):
                del self._line_before[key]

    def backlog_for(self, call: Call) -> Unread | None:
        """Return the backlog that a call waits for, as it was last seen."""
        if (early := self.early.get(call.turn)) is not None and call in early.calls:
            return early.backlog
        line, _ = self._places.get(call, (None, None))
        return None if line is None else line.backlog


def _nearest(start: list[Call], neighbours: Callable[[Call], Iterable[Call]]) -> list[Call]:
    """Return the `NEXT_CONSUMERS` calls that are nearest to some others."""
    found = [*start]
    for call in found:
        others = (each for each in neighbours(call) if each not in found)
        found += [*islice(others, len(start) + NEXT_CONSUMERS - len(found))]
    return found[len(start) :]


def _function_of(call: Call) -> Function:
    return call.turn, call.header.name
