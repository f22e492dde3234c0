"""A `World` with real files, whose handler makes one turn for each request and each status."""

from __future__ import annotations

import random
import weakref
from pathlib import Path
from typing import Any

from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.messages import DAGS
from tests.world.node import Node
from tests.world.world import World


class WorldWithFiles(World):
    """Its executor runs `f` in 100 us."""

    def __init__(self, folder: Path, node: Node | None = None, **settings: Any) -> None:
        super().__init__(2000.0, **settings)
        self.node = self.nodes[0] = node or Node(("10.0.0.1", 0))
        self.open(folder)
        weakref.finalize(self, self.files.jobs.close)
        self.build(random.Random(), self)

    @property
    def pushed(self) -> list[tuple[bytes, ...]]:
        return [parts for _, parts in self.effects.to_callers]

    def begin(self) -> WorldWithFiles:
        self.learn(DAGS, [(self.node.status, self.now)], self.now)
        for _ in range(2):
            self.report()
        return self

    def turn(self) -> None:
        self.handler.flush(self.now)

    def request(self, message: cb.FunctionCall | pb.Submit | pb.Cancellation) -> cb.GenericResponse:
        requests = self.handler.requests
        handle = {pb.Submit: requests.on_submit, pb.Cancellation: requests.on_cancellation}.get(
            type(message), requests.on_call
        )
        return cb.GenericResponse.FromString(self.ask(handle, message))

    def report(self) -> None:
        self.send_statuses(self.node, run_times=[{"function": "f", "microseconds": 100}])
        self.turn()

    def finish_all(self) -> list[str]:
        """Let all calls run, and return the ids of the runs that this Ingress has sent."""
        while self.node.open or self.node.outcomes.has_news:
            for run in self.node.open:
                self.now += 100e-6
                self.node.succeed(run)
            self.report()
        return [run.id for run in self.runs]
