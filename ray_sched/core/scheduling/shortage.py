"""Decides when calls fail because no executor can run them.

A new call is refused if no executor exists or will start. A queued call fails after `NO_EXECUTOR_S` without
one, or at once if none can ever start. Busy executors are no shortage: calls wait for them without a limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, FunctionQueue, WaitingCalls
from ray_sched.core.cloudburst.cloudburst_executors import CloudburstExecutors
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S, ExecutorTable
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.errors import NoResourcesError, RaySchedError
from ray_sched.wire import kinds

NO_PIN: Final = (
    "it is stateful, and is not pinned on any native executor; free an executor, or create its DAG again"
)


class Shortage:
    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        functions: FunctionQueues,
        cloudburst: CloudburstExecutors,
    ) -> None:
        self._refuses_when_overloaded = config.policy.overload == "refuse"
        self._executors = executors
        self._waiting = waiting
        self._functions = functions
        self._cloudburst = cloudburst
        self._since: dict[CallQueue, float] = {}
        """The queues that no known executor can serve, each with the time at which that began."""

    def check_may_wait(self, queue: CallQueue, name: str, now: float) -> None:
        """Raise NoResourcesError if no executor can run a new call, or the policy's limits leave none."""
        kind = queue.kind
        is_served = queue.deepest >= 0 and queue not in self._since  # the calls ahead have passed this check
        if is_served or self._executors.free[kind].available.items:
            return
        able = self._executors.for_one_shots(kind)
        overloaded = sum(e.overloaded and not e.suspected for e in able)
        if not able and not self._executors.may_come(kind, now):
            raise NoResourcesError(
                f"no {kinds.noun(kind)} is available to run {name!r}: {self._executors.to_add[kind]}"
            )
        if overloaded and overloaded == len(able) and self._refuses_when_overloaded:
            limits = "policy.max_recent_calls, policy.max_utilization"
            raise NoResourcesError(
                f"all {overloaded} executors for {name!r} are overloaded ({limits}): try again"
            )

    def take_expired(self, now: float) -> Iterator[tuple[Call, RaySchedError]]:
        """Take the calls that have waited too long for an executor. Call this at each heartbeat."""
        queues = dict.fromkeys(self._waiting.queues)
        self._since = {queue: since for queue, since in self._since.items() if queue in queues}
        for queue in queues:
            # If there are executors and the function is pinned on none, further executors do not help.
            lacks_pin = queue.is_pinned and bool(self._executors.reporting[queue.kind])
            advice = NO_PIN if lacks_pin else self._executors.to_add[queue.kind]
            if (
                queue.deepest < 0 or self._can_run(queue.home) or not advice
            ):  # no advice: executors are starting
                self._since.pop(queue, None)
                continue
            waited_s = now - self._since.setdefault(queue, now)
            # Executors of the built-in kinds may also be started by hand.
            cannot_start = queue.kind not in kinds.BUILT_IN and not self._executors.may_come(queue.kind, now)
            cannot_start |= queue.is_pinned and self._cloudburst.hold(queue.first().header.name)
            while (waited_s >= NO_EXECUTOR_S or cannot_start) and queue.deepest >= 0:
                [call] = self._waiting.take(queue, queue.first(), 1)
                when = "can start" if cannot_start else f"was available for {NO_EXECUTOR_S:g} s"
                yield (
                    call,
                    NoResourcesError(
                        f"no {kinds.noun(queue.kind)} for {call.header.name!r} {when}: {advice}"
                    ),
                )

    def _can_run(self, queue: CallQueue) -> bool:
        """Return whether a known executor could run calls of the queue, however busy it is."""
        if isinstance(queue, FunctionQueue) and queue.key.is_pinned:
            return bool(self._functions.holders(queue))
        return bool(self._executors.reporting[queue.kind]) or (
            queue is self._waiting.lanes[queue.kind].any and bool(self._executors.for_one_shots(queue.kind))
        )
