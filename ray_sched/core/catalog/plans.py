"""The plans of the DAGs that the Ingress knows: those that exist, and deleted ones that still have calls.

A deleted DAG's name is free at once. So a name has *generations*: the next one begins when the DAG is
deleted. A call belongs to the generation that existed when the call was accepted. Its header names that
generation, unless it is the first one. Replacing a DAG keeps its generation, so pending calls get the new
plan.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from ray_sched.core.calls.call import Header, Target, header_of
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.errors import NoSuchDagError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse


class Plans(dict[str, Plan]):
    """The plans of the existing DAGs, by name."""

    def __init__(self) -> None:
        self.generations: dict[str, int] = {}
        """The generation of each existing DAG, unless it is the first one."""
        self.draining: dict[DagId, Plan] = {}
        """The deleted DAGs that may still have calls."""

    def learn(self, dags: Mapping[str, bytes | None], draining: Mapping[DagId, bytes]) -> None:
        """Apply these fields of an `Update`."""
        for name, serialized in dags.items():
            self.generations.pop(name, None)
            if serialized is None:
                self.pop(name, None)
                continue
            dag = parse(cb.Dag, serialized)
            if dag.generation:
                self.generations[name] = dag.generation
                dag.ClearField("generation")
            self[name] = plan_of(dag)
        known = self.draining
        self.draining = {id: known.get(id) or plan_of(parse(cb.Dag, dag)) for id, dag in draining.items()}

    def clear(self) -> None:
        super().clear()
        self.generations.clear()

    def of(self, name: str, generation: int) -> Plan | None:
        """Return the plan for an accepted call. If its generation has drained, that is the present plan."""
        return self.draining.get(DagId(name, generation)) or self.get(name)

    def functions_of(self, target: Target) -> tuple[str, ...]:
        """Return the functions of a call's DAG. For a function or an unknown DAG, return only its name."""
        plan = self.of(target.name, target.generation) if target.is_dag else None
        return (target.name,) if plan is None else plan.names

    def of_continuation(self, before: Header | None, name: str) -> Plan | None:
        """Return the plan of a continuation. `before` is the header of its call, if that is known."""
        generations = self.generations if before is None else before.fields.generations
        return self.of(name, generations.get(name, 0))

    def check_not_deleted(self, header: Header) -> None:
        """Raise NoSuchDagError if a new call needs a DAG that was deleted."""
        for name, _ in header.dags:
            if name not in self and any(name == id.name for id in self.draining):
                raise NoSuchDagError(f"no DAG {name!r} exists: it was deleted")

    def bound(self, header: Header) -> Header:
        """Return the header of a new call, with the present generations of its DAGs."""
        present = tuple([DagId(name, self.generations.get(name, 0)) for name, _ in header.dags])
        return header if present == header.dags else _with_generations(header, present)


@lru_cache(maxsize=256)
def _with_generations(header: Header, dags: tuple[DagId, ...]) -> Header:
    fields = pb.CallHeader.FromString(header.raw)
    fields.generations.clear()
    fields.generations.update({name: generation for name, generation in dags if generation})
    return header_of(fields.SerializeToString(deterministic=True))
