"""What the Ingress knows of functions and DAGs, and what follows from it for all calls of one target.

A route is worked out for the first call that needs it. It holds until the Scheduler reports a change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Target
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.placement.function_queues import FunctionQueues
from ray_sched.errors import NoSuchDagError

MAX_ROUTES: Final = 10_000
"""Callers choose the names, so the routes need a limit."""


class Route(NamedTuple):
    kind: str
    """The kind of executor; for a DAG, that of its first function."""
    functions: tuple[str, ...]
    """The function, or those of a DAG in an order in which they can run."""
    codes: tuple[int, ...]
    """When each of the `functions` was registered: see `Run.codes`."""
    plan: Plan | None
    is_usual: bool
    """True if the call waits in a usual queue, and one executor runs all of it."""


class Routes(dict[Target, Route]):
    """The route of each target. Call `clear` after a change of `plans`, `codes`, or what `queues` knows.

    Looking up a DAG that does not exist raises NoSuchDagError.
    """

    def __init__(self, plans: Mapping[str, Plan], codes: Mapping[str, int], queues: FunctionQueues) -> None:
        self._plans = plans
        self._codes = codes
        self._queues = queues

    def __missing__(self, target: Target) -> Route:
        if len(self) >= MAX_ROUTES:
            self.clear()
        route = self[target] = self.work_out(target)
        return route

    def work_out(self, target: Target) -> Route:
        name = target.name
        if not target.is_dag:
            kind = self._queues.known.kind_of(name, target.kind)
            return Route(kind, (name,), self._codes_of((name,)), None, not self._queues.has_queue(target))
        if (plan := self._plans.get(name)) is None:
            raise NoSuchDagError(f"no DAG {name!r} exists: create it first; ray-sched status lists the DAGs")
        is_whole = plan.is_chain and not self._queues.needs_steps(plan.names)
        return Route(plan.kinds[0], plan.chain, self._codes_of(plan.chain), plan, is_whole)

    def _codes_of(self, functions: tuple[str, ...]) -> tuple[int, ...]:
        return tuple([self._codes.get(name, 0) for name in functions])
