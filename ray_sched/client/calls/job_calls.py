"""The futures of jobs.

A client keeps nothing of a job from `enqueue`. The job's future asks for the result when it is first used.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from ray_sched.client.future import Future
from ray_sched.client.futures_internals import LazyState

R = TypeVar("R")


class JobFuture(Future[R], LazyState):
    """The future of a call that the scheduler has, and that the client does not wait for.

    The first use of the future calls `watch`.
    """

    def defer(self, watch: Callable[[Future[Any]], None], ending_s: Callable[[str], float]) -> None:
        """Put off `watch` until the future is first used. After Ctrl-C, it is called a second time.

        `ending_s` returns how long to wait for the result of an id: 0 unless the call has ended.
        """
        self._ending_s = ending_s
        self.call_at_first_use(watch)

    def done(self, timeout_s: float = 0.0) -> bool:
        if not self.is_watched and not self._awaits_inputs():  # the call may have ended long ago
            timeout_s = max(timeout_s, self._ending_s(self.id))
        return super().done(timeout_s)

    def _awaits_inputs(self) -> bool:
        """Return whether this future needs a pending call to compare the arguments of an idempotency key."""
        unvisited: list[Future[Any]] = [self]
        seen: set[Future[Any]] = set()
        while unvisited:  # a chain of jobs may be longer than the recursion limit
            call = unvisited.pop().keyed
            if call is None:
                continue
            inputs = call.comparison.dependencies.futures.values()
            unfinished = {each for each in inputs if each not in seen and not each.has_ended()}
            if not all(self._ending_s(each.id) for each in unfinished):
                return True
            seen |= unfinished
            unvisited += unfinished
        return False
