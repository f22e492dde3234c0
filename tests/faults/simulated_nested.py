"""The calls that functions make in the simulation of faults. Each executor's process has a real client."""

from __future__ import annotations

from collections.abc import Callable

from ray_sched.client.options import Options
from ray_sched.core.runs.requests import RunRequest
from tests.faults.simulated_programs import Future, Program
from tests.faults.simulated_world import BATCHED, Work, World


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
        """Make some calls, and call `then` when all have ended."""
        world = self._world
        client = self._client = self._client or Program(world, 10 + len(world.callers))
        futures = {client.call(self._child_of(parent), request) for _ in range(world.rng.randint(1, 2))}
        world.seen["a function makes calls"] += 1

        def on_done(future: Future) -> None:
            futures.remove(future)
            if not futures:
                then()

        for future in [each for each in client.futures if each in futures]:
            future.add_done_callback(on_done)

    def _child_of(self, parent: Work) -> Work:
        world, rng = self._world, self._world.rng
        name = rng.choice(["f", "f", "chain", "diamond", *[BATCHED] * 2 * world.features.has_batches])
        # A function that waits for a call with its own lock or limit may wait for ever.
        is_free = not any(each.options.limit or each.options.lock for each in parent.lineage())
        rules = world.limits.options() if world.limits and is_free else {}
        if any(each.inputs for each in world.works.values()):  # a call of the lock may need its result
            rules.pop("lock", None)
        options = Options(retries=rng.randint(0, 1), detached=rng.random() < 0.2, **rules)
        return world.new_work(
            name, options, rng.choice([0.0001, 0.02, 0.2]), parent=parent,
            levels=parent.levels - 1 if name == "f" else 0,
            bad_function="f", failures=rng.choice([0, 0, 0, 1]), failure="KeyError",
        )  # fmt: skip
