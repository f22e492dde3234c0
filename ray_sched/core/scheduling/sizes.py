"""The filter for calls that state a size: `num_cpus` and `memory`.

1. Such a call has its executor to itself, and *holds* as many executors of that node as its CPUs need. The
   others stay idle. It also holds a part of the node's memory. Any other call holds just its executor.
2. A call that does not fit at its turn *reserves* the node on which it should fit first. Other calls start
   there only if they should end before that time, or fit beside it (EASY backfilling). Each priority has
   its own reservation, and a higher priority passes those of lower ones.
3. A function that waits for a nested call keeps what it holds, and its own executor may run that call. If the
   call can fit nowhere beside the waiting functions, it *borrows* what they hold. Otherwise both would wait
   for ever. A generator that waits for its reader lends to any call, for the same reason. Its executor
   decides when it has waited for long enough (`Executor.takes_any`), so that call borrows at once.

What is held follows from the calls of the sessions. So it needs no journal, and ends with the attempt.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Size
from ray_sched.core.calls.queue import CallQueue
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable

UNKNOWN_S: Final = 60.0
"""A call of a function that has never ended is expected to take this time."""
PATIENCE: Final = 3
"""A call lets those of its own program pass for this many of their run times. A gap often opens meanwhile."""
BORROW_AFTER_S: Final = 0.05
"""A function reports that it waits even when its result is on the way. It has gone on after this time."""
OUTDATED_S: Final = 1.0
"""A nested call that has not tried to borrow for this time waits from the start."""

Allows = Callable[[Executor], bool]
"""Returns whether the other filters let a call use an executor, however busy it is."""


class _Holding(NamedTuple):
    """What the calls of one message hold."""

    address: Address
    runs: range
    kind: str
    size: Size


@dataclass(slots=True)
class _Use:
    """What the calls of one executor hold of their node."""

    executors: int = 0
    """Only those of the kind in question count."""
    memory: int = 0
    is_sized: bool = False
    waiter: Executor | None = None
    """The executor, if all of its calls wait: for nested calls, for a reader, or as async calls."""
    has_only_streams: bool = False
    """Generators that are async or have threads do not report that they wait for their readers.

    They have no size. A generator with a size does report it, and keeps what it holds until then.
    """


_NO_USE: Final = _Use()


class _Node(NamedTuple):
    """A node, for the calls of one kind of executor."""

    executors: list[Executor]
    memory: int
    uses: dict[Address, _Use]

    def fits(self, width: int, memory: int, on: Executor) -> bool:
        """Return whether a call fits that runs `on` an executor. Only one call at a time works there."""
        uses = self.uses.values()
        added = max(0, width - self.uses.get(on.address, _NO_USE).executors)
        if width and added + sum([each.executors for each in uses]) > len(self.executors):
            return False
        return not memory or memory + sum([each.memory for each in uses]) <= self.memory

    def only(self, condition: Callable[[Address, _Use], object]) -> _Node:
        """Return the node as it is when the other uses have ended."""
        return self._replace(uses={key: use for key, use in self.uses.items() if condition(key, use)})


class Reservation(NamedTuple):
    call: Call
    queue: CallQueue
    allows: Allows
    ip: str
    last_runs: dict[Address, int]
    """The latest run of each executor when the node was reserved."""


class NodeUse(NamedTuple):
    """A row of `ray-sched status`."""

    node: str
    cpus: float
    cpus_in_use: float
    memory: int
    memory_in_use: int
    reserved_for: str
    """The id of a call, or ""."""


class Sizes:
    """Applies the rules of this module. `expected_s` returns a call's run time, or 0 if it is not known."""

    def __init__(self, table: ExecutorTable, sessions: Sessions, expected_s: Callable[[Call], float]) -> None:
        self.is_active = False
        """True while calls with a size may be queued or running. Otherwise the filter is skipped."""
        self.reservations: Final[dict[tuple[str, int], Reservation]] = {}
        """By kind and priority, the oldest first."""
        self.due_at = math.inf
        """When a nested call may borrow."""
        self._table = table
        self._sessions = sessions
        self._expected_s = expected_s
        self._now = 0.0
        self._holdings: dict[str, list[_Holding]] = {}
        """By node. Some may have ended."""
        self._passed_at: dict[Call, float] = {}
        self._borrowers: dict[tuple[Call, str], tuple[float, float]] = {}
        """When a nested call has first and last found that it can borrow on a node."""

    # --- what is held ---

    def on_sent(self, calls: list[Call], address: Address, kind: str) -> None:
        """Note the calls of one message, which have a size."""
        size = calls[0].header.size
        assert size is not None
        self.is_active = True
        holding = _Holding(address, range(calls[0].run, calls[-1].run + calls[-1].count), kind, size)
        self._holdings.setdefault(address[0], []).append(holding)
        self._borrowers.clear()

    def restore(self, kind_of: Callable[[Call], str]) -> None:
        """Note the calls that an earlier Ingress has sent. Those of a batch were sent at the same time."""
        for address, session in self._sessions.by_address.items():
            messages: dict[tuple[object, ...], list[Call]] = {}
            for call in session.calls.values():
                if call.header.size is not None:
                    messages.setdefault((call.sent_at(), call.header.depth), []).append(call)
            for calls in messages.values():
                self.on_sent(sorted(calls, key=lambda call: call.run), address, kind_of(calls[0]))

    def _holdings_on(self, ip: str) -> list[_Holding]:
        if holdings := [*filter(self._lasts, self._holdings.pop(ip, ()))]:
            self._holdings[ip] = holdings
        return holdings

    def _lasts(self, holding: _Holding) -> bool:
        session = self._sessions.by_address.get(holding.address)
        return session is not None and any(
            run in holding.runs for run in (*session.calls, *session.lingering)
        )

    def _calls_at(self, address: Address) -> Collection[Call]:
        session = self._sessions.by_address.get(address)
        return () if session is None else session.calls.values()

    def _node(self, kind: str, ip: str) -> _Node:
        table = self._table
        executors = table.nodes[kind].get(ip, [])
        uses = {
            each.address: self._use_of(each)
            for each in executors
            if _is_working(each) or each.least_depth or self._calls_at(each.address)
        }
        for address, _, held_kind, size in self._holdings_on(ip):
            use, executor = uses.setdefault(address, _Use()), table.executors.get(address)
            is_of_kind = kind == (held_kind if executor is None else executor.kind)
            use.executors = max(use.executors, table.width_of(size.cpus, kind) if is_of_kind else 0)
            use.memory += size.memory
            use.is_sized = True
            is_waiting = executor is not None and executor.least_depth and not _is_working(executor)
            use.waiter = executor if is_waiting else None
        return _Node(executors, min([each.memory_bytes for each in executors], default=0), uses)

    def _use_of(self, executor: Executor) -> _Use:
        if _is_working(executor):
            return _Use(1)
        calls = self._calls_at(executor.address)
        has_only_streams = bool(calls) and all(
            e.header.fields.stream and e.header.size is None for e in calls
        )
        return _Use(1, waiter=executor, has_only_streams=has_only_streams)

    def _need_of(self, call: Call, executor: Executor) -> tuple[int, int]:
        """Return the executors and the memory that a call would hold."""
        if (size := call.header.size) is None:
            return 1, 0
        return self._table.width_of(size.cpus, executor.kind), size.memory

    def is_concerned(self, ip: str) -> bool:
        """Return whether calls with a size run on a node, or have reserved it."""
        return bool(self._holdings_on(ip)) or any(each.ip == ip for each in self.reservations.values())

    def shares_memory(self, kind: str) -> bool:
        """Return whether calls of other kinds hold memory on the nodes of a kind."""
        holdings = (each for ip in self._table.nodes[kind] for each in self._holdings_on(ip))
        return any(each.size.memory and each.kind != kind for each in holdings)

    # --- the filter ---

    def update(self, now: float) -> None:
        """End the reservations of calls that have moved on. Call this before each decision."""
        self._now = now
        if self.due_at <= now:
            self.due_at = math.inf
        for key, (call, queue, *_) in [*self.reservations.items()]:
            if call.queue is not queue or queue.line_of(call)[0] is not call:
                del self.reservations[key]

    def is_large_enough(self, executor: Executor, size: Size) -> bool:
        """Return whether an executor's node could hold a size, if it had no other calls."""
        executors = self._table.nodes[executor.kind].get(executor.ip, ())
        return self._table.width_of(size.cpus, executor.kind) <= len(executors) and all(
            size.memory <= each.memory_bytes for each in executors
        )

    def admitted(self, executors: Iterable[Executor], call: Call, allows: Allows) -> list[Executor]:
        """Return those of some free executors on which a call may start now."""
        nodes: dict[str, _Node | None] = {}
        found = []
        for executor in executors:
            if (ip := executor.ip) not in nodes:
                is_concerned = executor.takes_runs and (call.header.size or self.is_concerned(ip))
                nodes[ip] = self._node(executor.kind, ip) if is_concerned else None
            node = nodes[ip]
            if node is None or (
                self._fits_now(call, executor, node, allows) and self._spares(call, executor)
            ):
                found.append(executor)
        return found

    def _fits_now(self, call: Call, executor: Executor, node: _Node, allows: Allows) -> bool:
        if call.header.size and _is_working(executor):
            return False
        need = self._need_of(call, executor)
        node = self._with_short_calls(node, call, allows)
        if self._may_join(call, executor, node) and node.fits(*need, executor):
            return True
        lent = node.only(lambda address, use: not _lends(use, call))
        if (
            len(lent.uses) < len(node.uses)
            and self._may_join(call, executor, lent)
            and lent.fits(*need, executor)
        ):
            must_borrow = self._must_borrow(call, executor.kind, allows)
            return must_borrow and (not call.header.depth or self._has_waited(call, executor.ip))
        if self._borrowers and executor.address not in lent.uses:
            self._borrowers.pop((call, executor.ip), None)
        return False

    def _may_join(self, call: Call, executor: Executor, node: _Node) -> bool:
        """Return whether a call may run beside the calls of an executor: see rules 1 and 3."""
        use = node.uses.get(executor.address)
        if use is None or not (use.is_sized or call.header.size):
            return True
        depth = call.header.depth
        return use.waiter is not None and all(
            e.header.depth < depth for e in self._calls_at(executor.address)
        )

    def _with_short_calls(self, node: _Node, call: Call, allows: Allows) -> _Node:
        """Count the executor that is reserved for short calls as used, unless a call needs the whole node."""
        reserved = next((each for each in node.executors if each.is_reserved), None)
        if reserved is None or reserved.address in node.uses or allows(reserved):
            return node
        if self._need_of(call, reserved)[0] == len(node.executors):
            return node
        return node._replace(uses={**node.uses, reserved.address: _Use(1)})

    def _fits_somewhere(self, call: Call, node: _Node, allows: Allows) -> bool:
        node = self._with_short_calls(node, call, allows)
        return any(
            self._may_join(call, each, node)
            and node.fits(*self._need_of(call, each), each)
            and (each.address not in node.uses or each.least_depth <= call.header.depth or each.takes_any)
            and allows(each)
            for each in node.executors
        )

    def _must_borrow(self, call: Call, kind: str, allows: Allows) -> bool:
        nodes = (self._node(kind, ip) for ip in self._table.nodes[kind])
        beside = (node.only(lambda address, use: _lends(use, call)) for node in nodes)
        return not any(self._fits_somewhere(call, node, allows) for node in beside)

    def _has_waited(self, call: Call, ip: str) -> bool:
        now = self._now
        first, last = self._borrowers.get((call, ip), (now, now))
        first = now if now - last > OUTDATED_S else first
        self._borrowers[call, ip] = first, now
        due_at = first + BORROW_AFTER_S
        if now < due_at:
            self.due_at = min(self.due_at, due_at)
        return now >= due_at

    # --- reservations ---

    def reserve(self, call: Call, queue: CallQueue, allows: Allows) -> bool:
        """Reserve the node on which a call should fit first. Return False if none is large enough."""
        last_runs = self._last_runs()
        options = (Reservation(call, queue, allows, ip, last_runs) for ip in self._table.nodes[queue.kind])
        best = min(options, key=lambda each: self._start_of(each)[0], default=None)
        if best is None or self._start_of(best)[0] == math.inf:
            return False
        self.reservations[queue.kind, call.header.priority] = best
        return True

    def _last_runs(self) -> dict[Address, int]:
        return {address: session.sent for address, session in self._sessions.by_address.items()}

    def lets_pass(self, call: Call, other: Call) -> bool:
        """Return whether a call that does not fit lets another one pass, instead of reserving a node."""
        if other.turn != call.turn or other.header.priority != call.header.priority:
            return False
        since = self._passed_at.setdefault(call, self._now)
        return self._now - since < PATIENCE * self._expected_s(other)

    def reservations_of(self, kind: str) -> dict[int, Reservation]:
        """Return the reservations of a kind, by priority."""
        return {priority: each for (of, priority), each in self.reservations.items() if of == kind}

    def has_reserved(self, call: Call) -> bool:
        return any(each.call is call for each in self.reservations.values())

    def on_turn(self, call: Call, kind: str) -> None:
        """End the reservation of a call for which the policy has had a choice."""
        if self.has_reserved(call):
            del self.reservations[kind, call.header.priority]

    def _start_of(self, reservation: Reservation) -> tuple[float, _Node]:
        """Return in how many seconds a reserving call should fit, and what is then used of its node.

        Calls that have started since the reservation do not postpone that time. Otherwise each that ends
        late would let further ones in.
        """
        call, queue, allows, ip, last_runs = reservation
        node = self._node(queue.kind, ip)
        if any(_lends(use, call) for use in node.uses.values()) and self._must_borrow(
            call, queue.kind, allows
        ):
            node = node.only(lambda address, use: not _lends(use, call))
        left_s = {address: self._left_s(address, last_runs.get(address, 0)) for address in node.uses}
        for start_s in sorted({0.0, *left_s.values()}):
            later = {address for address, seconds in left_s.items() if seconds > start_s}
            if self._fits_somewhere(call, node.only(lambda address, use: address in later), allows):  # noqa: B023
                return start_s, node.only(lambda address, use: address in later or not left_s[address])  # noqa: B023
        return math.inf, node

    def _left_s(self, address: Address, last_run: int) -> float:
        """Return the time that an executor's oldest call should need; 0 if it was sent after `last_run`.

        A call that is overdue should need as long again as it is overdue.
        """
        call = next(iter(self._calls_at(address)), None)
        if call is None or call.run > last_run:
            return 0.0
        ran_s = self._now - (call.sent_at() or self._now)
        left_s = abs(call.count * self._expected_s(call) - ran_s)
        return max(min(left_s, call.count * _limit_s(call) - ran_s), 1e-6)

    def _spares(self, call: Call, executor: Executor) -> bool:
        """Return whether a call would delay no reservation. Of two that are equal, the older one wins."""
        is_newer = False
        for reservation in self.reservations.values():
            first = reservation.call
            is_newer |= first is call
            if reservation.ip != executor.ip or first is call or self._outranks(call, reservation):
                continue
            if is_newer and not self._outranks(first, self._reservation_of(call)):
                continue
            if self._would_delay(call, executor, reservation):
                return False
        return True

    def _outranks(self, call: Call, reservation: Reservation) -> bool:
        """Return whether a call passes a reservation because of its priority.

        The lower priorities get a share of the time. So at their turn, a reservation holds if only calls with
        a higher priority are in its way.
        """
        first, queue, allows, ip, _ = reservation
        priority = first.header.priority
        if call.header.priority <= priority or not queue.shares.lower_are_due:
            return call.header.priority > priority
        lower = self._node(queue.kind, ip).only(
            lambda address, use: any(each.header.priority <= priority for each in self._calls_at(address))
        )
        return not self._fits_somewhere(first, lower, allows)

    def _reservation_of(self, call: Call) -> Reservation:
        return next(each for each in self.reservations.values() if each.call is call)

    def _would_delay(self, call: Call, executor: Executor, reservation: Reservation) -> bool:
        first, queue, allows, *_ = reservation
        width, memory = self._need_of(call, executor)
        width = width if queue.kind == executor.kind else 0
        if not (width or memory):
            return False
        start_s, then = self._start_of(reservation)
        run_s = min(self._expected_s(call) or UNKNOWN_S, _limit_s(call))
        if run_s * max(1, call.header.chunk_size) <= start_s:
            return False
        if call.header.depth:  # the functions that have to end first may be waiting for this call
            waiting = self._node(queue.kind, executor.ip).only(lambda address, use: use.waiter)
            if waiting.uses and not self._fits_somewhere(first, waiting, allows):
                return bool(first.header.depth) and self._must_borrow(first, queue.kind, allows)
        before = then.uses.get(executor.address, _NO_USE)
        use = _Use(max(width, before.executors), memory + before.memory, is_sized=True)
        return not self._fits_somewhere(
            first, then._replace(uses={**then.uses, executor.address: use}), allows
        )

    def tick(self, now: float, *, has_waiting: bool) -> None:
        """Give up reservations for which another node has become much better. Call this at each heartbeat."""
        self.update(now)
        for key, reservation in [*self.reservations.items()]:
            last_runs, kind = self._last_runs(), reservation.queue.kind
            others = (reservation._replace(ip=ip, last_runs=last_runs) for ip in self._table.nodes[kind])
            start_s = self._start_of(reservation)[0]
            if start_s == math.inf or any(2 * self._start_of(each)[0] < start_s for each in others):
                del self.reservations[key]
        self._passed_at = {call: at for call, at in self._passed_at.items() if call.queue is not None}
        self._borrowers = {key: at for key, at in self._borrowers.items() if now - at[1] <= OUTDATED_S}
        self.is_active = any([self._holdings_on(ip) for ip in [*self._holdings]]) or has_waiting

    # --- for others ---

    def weight_of(self, size: Size, executor: Executor) -> float:
        """Return how many executors a size is worth on a node, by its dominant resource."""
        count = len(self._table.nodes[executor.kind].get(executor.ip, ()))
        by_memory = count * size.memory / executor.memory_bytes if executor.memory_bytes else 0.0
        return max(self._table.width_of(size.cpus, executor.kind), by_memory)

    def weight_at(self, executor: Executor) -> float:
        """Return how many executors the calls of an executor are worth."""
        sizes = [each.size for each in self._holdings_on(executor.ip) if each.address == executor.address]
        total = Size(max([each.cpus for each in sizes], default=0.0), sum([each.memory for each in sizes]))
        return self.weight_of(total, executor)

    def spare(self, executor: Executor) -> Size:
        """Return what no call holds of an executor's node."""
        node = self._node(executor.kind, executor.ip)
        idle = len(node.executors) - sum([each.executors for each in node.uses.values()])
        memory = node.memory - sum([each.memory for each in node.uses.values()])
        return Size(max(0, idle) * self._table.cpus_of(executor.kind), max(0, memory))

    def by_node(self) -> Iterator[NodeUse]:
        """Yield what each node has given out, to the calls of all kinds."""
        table = self._table
        reserved = {each.ip: each.call.id for each in self.reservations.values()}
        for ip in sorted({ip for nodes in table.nodes.values() for ip in nodes}):
            nodes = {kind: self._node(kind, ip) for kind in table.nodes if ip in table.nodes[kind]}
            cpus = in_use = 0.0
            for kind, node in nodes.items():
                cpus += table.cpus_of(kind) * len(node.executors)
                in_use += table.cpus_of(kind) * sum([each.executors for each in node.uses.values()])
            memory = min(node.memory for node in nodes.values())
            held = sum([each.size.memory for each in self._holdings_on(ip)])
            yield NodeUse(ip, round(cpus, 3), round(in_use, 3), memory, held, reserved.get(ip, ""))


def _limit_s(call: Call) -> float:
    return call.header.options.time_limit_ms / 1e3 or math.inf


def _is_working(executor: Executor) -> bool:
    return bool(executor.runs or executor.others or executor.foreign_runs)


def _lends(use: _Use, call: Call) -> bool:
    return use.waiter is not None and (call.header.depth > 0 or use.waiter.takes_any or use.has_only_streams)
