"""Runs calls where their large inputs are, unless it is faster to move the inputs.

1. Such a call waits in the queue of the machine that has most of them. That machine's executors take it
   before other calls, so calls that consume results go before calls that produce them. Clients still take
   turns.
2. An idle executor elsewhere takes the call once it has waited as long as moving its missing inputs would
   take. That does not happen if the call's own machine is expected to finish its queue before they would
   arrive.
3. If other calls wait for that executor, too, the call has to wait `PATIENCE` times as long.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, WaitingCalls
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable

BYTES_PER_S: Final = 50e6
"""The speed of one transfer on a busy link of 1 Gbit/s."""
PATIENCE: Final = 20
_left_us: Final = attrgetter("left_us")


class NearData:
    """The queues of machines. `bytes_by_machine` returns how much of a call's large inputs each one has."""

    def __init__(
        self, waiting: WaitingCalls, table: ExecutorTable, bytes_by_machine: Callable[[Call], Counter[str]]
    ) -> None:
        self._waiting = waiting
        self._table = table
        self._bytes_by_machine = bytes_by_machine

    def queue_for(self, call: Call, usual: CallQueue) -> CallQueue:
        for ip, _ in self._bytes_by_machine(call).most_common():
            if (queue := self._waiting.near.get((usual.kind, ip))) is not None:
                return queue
            if any(executor.ip == ip for executor in self._table.reporting[usual.kind]):
                return self._waiting.near.setdefault((usual.kind, ip), CallQueue(usual.kind))
        return usual

    def nearest(self, call: Call, kind: str) -> Executor | None:
        """Return the executor with room that has most of a call's large inputs; None if none has any."""
        by_ip = self._table.with_capacity[kind].by_ip
        ips = (ip for ip, _ in self._bytes_by_machine(call).most_common() if ip in by_ip)
        return next((min(by_ip[ip], key=_left_us) for ip in ips), None)

    def next(self, now: float) -> tuple[CallQueue, Call, Executor] | None:
        """Return a call from the queue of a machine, and an executor with room for it."""
        near, busy = self._waiting.near, []
        for (kind, ip), queue in [*near.items()]:
            if queue.deepest < 0:
                del near[kind, ip]
            elif (there := self._table.with_capacity[kind].by_ip.get(ip)) is None:
                busy.append((ip, queue))
            elif self._has_turn(call := queue.first(), executor := min(there, key=_left_us)):
                return queue, call, executor
        for ip, queue in busy:
            if room := self._table.with_capacity[queue.kind].available.items:
                call = queue.first()
                sizes = self._bytes_by_machine(call)
                executor = max(room, key=lambda each: (sizes[each.ip], -each.left_us))
                is_idle = not executor.left_us and not self._others(queue.kind)
                moving_s = (sizes[ip] - sizes[executor.ip]) / BYTES_PER_S
                waited_s = now - call.changed_at
                is_due = waited_s >= moving_s * (1 if is_idle else PATIENCE)
                if is_due and self._busy_s(ip, queue, now) >= moving_s and self._has_turn(call, executor):
                    return queue, call, executor
        return None

    def _busy_s(self, ip: str, queue: CallQueue, now: float) -> float:
        """Estimate how long a machine needs for its queue.

        This is the sum of usual run times, or the time since the machine last took a call, whichever is
        longer.
        """
        there = [each.sent_at for each in self._table.reporting[queue.kind] if each.ip == ip]
        if not there:
            return math.inf
        work_s = queue.count * self._table.usual_us(queue.first().header.name) / 1e6
        return max(work_s / len(there), now - max(there))

    def _others(self, kind: str) -> list[Call]:
        return [queue.first() for queue in self._waiting.lanes[kind] if queue.deepest >= 0]

    def _has_turn(self, call: Call, executor: Executor) -> bool:
        return not any(
            other.header.depth
            or other.header.priority > call.header.priority
            or (other.turn != call.turn == executor.client and other.header.priority == call.header.priority)
            for other in self._others(executor.kind)
        )
