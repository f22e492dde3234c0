"""Resolves a *target*, the function or DAG of a call, to its kind of executor, its code and its plan.

A DAG runs either *whole* on one executor, or as *steps*: a separate call for each function.

A chain runs as steps if its functions belong to different programs, because each has its own process.

A target is resolved for the first call that needs it. It holds until the Scheduler reports a change.

A function of a Cloudburst client counts as one with state, until an executor has loaded its latest code and
found none (`executor/cloudburst/stateless.py`). So the first call of a chain runs as steps, and later ones
whole.

The next DAG of a name replaces the function that gets the DAG's arguments. So the calls of a deleted DAG with
such a function run as steps, and the first step runs a copy of the old function.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Target
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.function_settings import traits_of
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.catalog.process_keys import process_key
from ray_sched.core.catalog.registry import arguments_of, dag_of_arguments, is_private, kept_arguments_of
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.errors import NoSuchDagError

MAX_TARGETS: Final = 10_000
"""Callers choose the names, so the cache needs a limit."""


class ResolvedTarget(NamedTuple):
    kind: str
    """The kind of executor; for a DAG, that of its first function."""
    functions: tuple[str, ...]
    """The function, or those of a DAG in an order in which they can run."""
    codes: tuple[int, ...]
    """When each of the `functions` was registered: see `Run.codes`."""
    plan: Plan | None
    is_usual: bool
    """True if the call waits in the shared queue of its kind, and one executor runs all of it."""
    has_settings: bool
    """True if one of the `functions` has batches or `setup`, is deployed, or has a size in its DAG."""
    has_cloudburst_functions: bool = False
    """True if the DAG has stateless functions of Cloudburst clients."""
    is_pinned: bool = False
    """True if the call may run only where its function is pinned."""
    process: str = ""
    """The process key of the `functions`, if one executor runs all of them."""
    is_private: bool = False
    """True if all `functions` are private, so that their process belongs to their callers."""


class ResolvedTargets(dict[Target, ResolvedTarget]):
    """A cache of resolved targets. Call `clear` after a change of `plans`, or of what `queues` knows.

    Looking up a DAG that does not exist raises NoSuchDagError.
    """

    def __init__(self, plans: Plans, queues: FunctionQueues) -> None:
        self.plans = plans
        self._codes = queues.known.codes
        self.queues = queues
        self._stateless: dict[str, int] = {}
        """The functions of Cloudburst clients that keep no state, each with the code for which that holds."""

    def learn_stateless(self, pinned: Iterable[str], stateless: Mapping[str, int]) -> None:
        """Note what an executor has found out about its pinned functions: see `ThreadStatus.stateless`."""
        known = self._stateless
        for name in pinned if stateless or known else ():
            if name not in stateless:
                if known.pop(name, None) is not None:
                    self.clear()
            elif stateless[name] > known.get(name, -1):
                if len(known) >= MAX_TARGETS:  # executors repeat it
                    known.clear()
                known[name] = stateless[name]
                self.clear()

    def __missing__(self, target: Target) -> ResolvedTarget:
        if len(self) >= MAX_TARGETS:
            self.clear()
        resolved = self[target] = self.work_out(target)
        return resolved

    def work_out(self, target: Target) -> ResolvedTarget:
        name = target.name
        if not target.is_dag:
            known = self.queues.known
            kind = known.releases.draining_kind(target) or known.kind_of(name, target.kind)
            is_usual, has_settings = not self.queues.has_queue(target), self.queues.has_settings(name)
            dag = DagId(target.step_of, target.generation)
            if dag in self.plans.draining and name == arguments_of(dag.name):
                name = kept_arguments_of(dag)
            codes, is_pinned = self._codes_of((name,)), self.queues.is_pinned(target)
            of_dag = self.plans.of(*dag) if name != target.name or dag_of_arguments(name) else None
            process = self._process_keys((name,) if of_dag is None else of_dag.names)[0]
            return ResolvedTarget(
                kind, (name,), codes, None, is_usual, has_settings,
                is_pinned=is_pinned, process=process, is_private=is_private(name),
            )  # fmt: skip
        if (plan := self.plans.of(name, target.generation)) is None:
            raise NoSuchDagError(f"no DAG {name!r} exists: create it first; ray-sched status lists the DAGs")
        others = [name for name in plan.names if self._stateless.get(name, -1) < self._codes.get(name, 0)]
        needs_copy = (
            DagId(name, target.generation) in self.plans.draining and arguments_of(name) in plan.names
        )
        process, *further_keys = self._process_keys(plan.names)
        is_whole = plan.is_chain and not (needs_copy or further_keys or self.queues.needs_steps(others))
        codes, has_settings = (
            self._codes_of(plan.chain),
            plan.has_sizes or any(map(self.queues.has_settings, plan.names)),
        )
        return ResolvedTarget(
            plan.kinds[0], plan.chain, codes, plan, is_whole, has_settings, len(others) < len(plan.names),
            process=process, is_private=all(map(is_private, plan.names)),
        )  # fmt: skip

    def _process_keys(self, functions: Sequence[str]) -> list[str]:
        """Return the different keys of functions. That for a DAG's arguments runs with the others."""
        of_user = [name for name in functions if not dag_of_arguments(name)] or functions
        traits = self.queues.known.traits
        return [*dict.fromkeys(process_key(name, traits_of(name, traits)) for name in of_user)]

    def _codes_of(self, functions: tuple[str, ...]) -> tuple[int, ...]:
        return tuple([self._codes.get(name, 0) for name in functions])
