"""Chooses the member for each call, if several groups form one system.

Plain calls go to the client's own member. The primary gets jobs, calls with an idempotency key, a lock or a
limit, and the calls of apps. A client learns that a function belongs to an app from its member's refusal.

On a shared executor, the scheduler that has sent the running call takes the primary's place, for all calls.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ray_sched.client.calls.call_maker import CallMaker
from ray_sched.client.options import DEFAULTS, Options


class RoutingMaker:
    """Has the methods with which a `CallMaker` makes calls. They also raise what `of_primary` does."""

    def __init__(self, own: CallMaker, of_primary: Callable[[], CallMaker], *, routes_all: bool) -> None:
        self._own = own
        self._routes_all = routes_all
        self._of_primary = of_primary
        self.of_apps: set[str] = set()
        """The functions and DAGs whose calls the member has refused."""

    def needs_primary(self, name: str, options: Options) -> bool:
        if self._routes_all or name in self.of_apps:
            return True
        is_kept = options.detached or options.is_delayed or options.key is not None
        return bool(is_kept or options.lock or options.limit)

    def _maker(self, name: str, options: Options) -> CallMaker:
        return self._of_primary() if self.needs_primary(name, options) else self._own

    def call_function(self, name: str, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(name, options).call_function(name, *args, options=options, **keywords)

    def call_many(self, name: str, *args: Any, options: Options, **keywords: Any) -> Any:
        return self._maker(name, options).call_many(name, *args, options=options, **keywords)

    def block_maker(self, name: str, *args: Any, options: Options, **keywords: Any) -> Any:
        return self._maker(name, options).block_maker(name, *args, options=options, **keywords)

    def call_dag(self, name: str, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(name, options).call_dag(name, *args, options=options, **keywords)

    def send(self, message: Any, *args: Any, options: Options = DEFAULTS, **keywords: Any) -> Any:
        return self._maker(message.name, options).send(message, *args, options=options, **keywords)

    def offer_job(self, *args: Any) -> Any:
        return self._of_primary().offer_job(*args)
