"""The answer to `/healthz`. It needs no token, so it shows no errors, and seldom asks the actors."""

from __future__ import annotations

import concurrent.futures
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.core.catalog.releases import kind_of
from ray_sched.errors import RaySchedError
from ray_sched.web.app_health import SharedAnswer, is_failing
from ray_sched.web.group_view import GroupView
from ray_sched.web.http_calls import HttpCalls
from ray_sched.web.problems import ProblemError

STORE_S: Final = 3.0
"""Time that the store has to answer."""
STORE_KEY: Final = "ray_sched/health"
"""A store key that is read. It need not exist."""
UNSERVED_S: Final = 30.0
"""An app is unhealthy when its calls have waited this long without any executor. A start takes less."""


class Health:
    def __init__(self, view: GroupView, calls: HttpCalls) -> None:
        self._view = view
        self._calls = calls
        self._of_group = SharedAnswer(self._check_group)
        self._unserved = SharedAnswer(lambda: view.unserved_kinds())  # noqa: PLW0108

    async def answer(self, app: str | None) -> dict[str, Any]:
        """Return the health of the group, or of an app in it. Raises ProblemError, RaySchedError."""
        answer = await self._of_group.get()
        if app is None or not answer["takes_calls"]:
            return answer
        if (release := await self._calls.apps.release_of(app)) is None:
            raise ProblemError(404, f"app {app[:100]!r} has no live release")
        if is_failing(release):
            return _unhealthy("the app cannot start an executor: see `ray-sched apps`")
        if (await self._unserved.get()).get(kind_of(release), 0.0) >= UNSERVED_S:
            return _unhealthy("the app has waiting calls, but no executor: see `ray-sched status`")
        return answer

    def _check_group(self) -> dict[str, Any]:
        """Check the parts that the group cannot work without. Executors do not count: they come and go."""
        if not self._view.takes_calls():
            return {"takes_calls": False}
        try:
            self._calls.kvs.get_future(STORE_KEY).result(STORE_S)
        except (RaySchedError, concurrent.futures.TimeoutError):
            return _unhealthy("the key-value store is not responding")
        if silent := self._view.not_ready((names.SCHEDULER, names.POLICY)):
            return _unhealthy(f"the {silent[0].title()} is not responding")
        return {"takes_calls": True}


def _unhealthy(reason: str) -> dict[str, Any]:
    return {"takes_calls": False, "reason": reason}
