"""The calls that functions make in the simulation of faults. Each executor's process has a real client."""

from __future__ import annotations

from collections.abc import Callable

from ray_sched.client.options import Options
from ray_sched.core.runs.requests import RunRequest
from tests.faults.simulated_programs import Future, Program
from tests.faults.simulated_sizes import with_size
from tests.faults.simulated_world import BATCHED, Work, World


def _has_rules(work: Work) -> bool:
    return bool(work.options.limit or work.options.lock)


class NestedCalls:
    """Of one executor."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._client: Program | None = None

    def end_client(self) -> None:
        if self._client is not None:
            self._client.die()
            self._client = None

    def call(self, request: RunRequest, parent: Work, then: Callable[[], None]) -> None:
        """Make or find some calls, and call `then` when all have ended."""
        world = self._world
        client = self._client = self._client or Program(world, 10 + len(world.callers))
        outside = self._from_outside(parent) if parent.waits_outside else []
        if outside and (found := client.find(world.rng.choice(outside), request.header.depth + 1)):
            futures = {found}
            world.seen["a function waits for a call from outside"] += 1
        else:
            futures = {client.call(self._child_of(parent), request) for _ in range(world.rng.randint(1, 2))}
            world.seen["a function makes calls"] += 1

        def on_done(future: Future) -> None:
            futures.remove(future)
            if not futures:
                then()

        for future in [each for each in client.futures if each in futures]:
            future.add_done_callback(on_done)

    def _from_outside(self, parent: Work) -> list[Work]:
        """Return the open calls for which a function can wait without a deadlock that the manual lists."""
        rules = self._world.ingress.rules
        has_inputs = any(each.inputs for each in self._world.works.values())

        def may_need_parent(work: Work) -> bool:
            shares_rules = _has_rules(work) and _has_rules(parent)
            return bool(work.levels or shares_rules or (work.options.lock and has_inputs))

        kept = [work for id, work in rules.works.items() if work.is_kept and id not in rules.ended]
        return [work for work in kept if not (work.parent or any(map(may_need_parent, work.with_inputs())))]

    def _child_of(self, parent: Work) -> Work:
        world, rng = self._world, self._world.rng
        name = rng.choice(["f", "f", "chain", "diamond", *[BATCHED] * 2 * world.features.has_batches])
        # A function that waits for a call with its own lock or limit may wait for ever.
        is_free = not any(map(_has_rules, parent.lineage()))
        rules = world.limits.options() if world.limits and is_free else {}
        if any(each.inputs for each in world.works.values()):  # a call of the lock may need its result
            rules.pop("lock", None)
        options = Options(retries=rng.randint(0, 1), detached=rng.random() < 0.2, **rules)
        return world.new_work(
            name, with_size(world, options), rng.choice([0.0001, 0.02, 0.2]), parent=parent,
            levels=parent.levels - 1 if name == "f" else 0,
            bad_function="f", failures=rng.choice([0, 0, 0, 1]), failure="KeyError",
        )  # fmt: skip
