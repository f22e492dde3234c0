"""Move waiting calls to the release that serves their function.

A release is a kind of executor, so it has queues of its own. But a waiting call names a function, not a
release. When a function is deployed, gets another release or is removed, its waiting calls change queues.
"""

from __future__ import annotations

from collections.abc import Mapping

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.placement.availability import Availability
from ray_sched.wire.kinds import is_release


def take_misplaced(waiting: WaitingCalls, kinds: Mapping[str, str]) -> list[Call]:
    """Empty the queues with calls that belong elsewhere, and return their calls in order.

    `kinds` has the kind of executor of each function that has one.
    """
    outdated = set()
    for is_dag, name, kind in waiting.number:
        wanted = kinds.get(name, "")
        if not is_dag and wanted != kind and (is_release(kind) or is_release(wanted)):
            outdated.add(kind)
    calls: list[Call] = []
    for queue in waiting.queues:
        while queue.kind in outdated and queue.count:
            calls += waiting.take(queue, queue.first(), 1)
    return calls


def forget_ended(waiting: WaitingCalls, executors: Availability, kinds: Mapping[str, str]) -> list[str]:
    """Remove the queues and pools of releases that have ended, and return their kinds."""
    unused = [
        kind
        for kind in sorted({*waiting.lanes, *executors.reporting})
        if is_release(kind) and not executors.reporting.get(kind) and kind not in kinds.values()
    ]
    ended = [kind for kind in unused if not any(key[2] == kind for key in waiting.number)]
    for kind in ended:
        for by_kind in (waiting.lanes, executors.reporting, executors.room, executors.free):
            by_kind.pop(kind, None)
        executors.reported_at.pop(kind, None)
    return ended
