"""Move waiting calls to the release that serves their function.

A release is a kind of executor, so it has queues of its own. But a waiting call names a function, not a
release. When a function gets a release, gets another one or loses it, its waiting calls change queues.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.catalog.known_functions import NO_RELEASE, KnownFunctions
from ray_sched.core.executors.availability import Availability
from ray_sched.wire.kinds import is_release, parts_of


def without_release(waiting: WaitingCalls) -> dict[str, str]:
    """Return the functions with `setup` whose calls wait for a release to be created, each with a kind."""
    return {name: parts_of(kind)[1] for _, name, kind in waiting.number if parts_of(kind)[0] == NO_RELEASE}


def take_misplaced(waiting: WaitingCalls, known: KnownFunctions) -> list[Call]:
    """Empty the queues with calls that belong elsewhere, and return their calls in order."""
    outdated = {
        kind for is_dag, name, kind in waiting.number if not is_dag and known.is_misplaced(name, kind)
    }
    calls: list[Call] = []
    for queue in waiting.queues:
        while queue.kind in outdated and queue.count:
            calls += waiting.take(queue, queue.first(), 1)
    return calls


def forget_ended(waiting: WaitingCalls, executors: Availability, known: KnownFunctions) -> list[str]:
    """Remove the queues and pools of releases that have ended, and return their kinds."""
    unused = [
        kind
        for kind in sorted({*waiting.lanes, *executors.reporting})
        if is_release(kind) and not executors.reporting.get(kind) and kind not in known.kinds.values()
    ]
    ended = [kind for kind in unused if not any(key[2] == kind for key in waiting.number)]
    for kind in ended:
        for by_kind in (waiting.lanes, executors.reporting, executors.with_capacity, executors.free):
            by_kind.pop(kind, None)
        executors.nodes.pop(kind, None)
        executors.reported_at.pop(kind, None)
    return ended
