"""Which apps cannot start an executor. The Scheduler knows that; it is asked at most once a second."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final, Generic, TypeVar

from ray_sched.errors import RaySchedError
from ray_sched.web.problems import ProblemError
from ray_sched.wire.apps_pb2 import AppRelease

T = TypeVar("T")
PERIOD_S: Final = 1.0


class SharedAnswer(Generic[T]):
    """Calls a function that blocks in a thread. All requests within `PERIOD_S` share its outcome."""

    def __init__(self, ask: Callable[[], T]) -> None:
        self._ask = ask
        self._answer: asyncio.Future[T] | None = None
        self._asked_at = 0.0

    async def get(self) -> T:
        now = time.monotonic()
        if self._answer is None or (self._answer.done() and now - self._asked_at > PERIOD_S):
            self._answer, self._asked_at = asyncio.ensure_future(asyncio.to_thread(self._ask)), now
        return await asyncio.shield(self._answer)


def is_failing(release: AppRelease) -> bool:
    """Return whether a serving release has no executor, and the latest one did not start."""
    return not release.executors and bool(release.error)


class AppHealth:
    """Tells whether an app's live release is failing.

    `releases` asks the Scheduler for all releases, and may raise RaySchedError.
    """

    def __init__(self, releases: Callable[[], Sequence[AppRelease]]) -> None:
        self._releases = SharedAnswer(
            lambda: [each for each in releases() if each.state == AppRelease.SERVING]
        )

    async def release_of(self, app: str) -> AppRelease | None:
        """Return the serving release of an app. Raises RaySchedError."""
        return next((each for each in await self._releases.get() if each.app == app), None)

    async def problem_of(self, function: str) -> ProblemError | None:
        """Return the answer for a call of this function if its app is failing."""
        try:
            failing = filter(is_failing, await self._releases.get())
        except RaySchedError:  # the Scheduler restarts, and calls do not need it
            return None
        for release in failing:
            if any(each.name == function for each in release.functions):
                # The lines before the last one are a traceback, which shows source code.
                reason = release.error.rstrip().rpartition("\n")[2]
                return ProblemError(503, f"the app {release.app!r} cannot start an executor: {reason}")
        return None
