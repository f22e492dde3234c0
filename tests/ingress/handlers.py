"""A real `CallHandler` with real files, whose messages go to lists."""

from __future__ import annotations

import random
import weakref
from pathlib import Path
from typing import Any

from ray_sched.config import Config
from ray_sched.core.catalog.updates import Update
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.request_ports import Counts
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import Reply
from tests.core.group import DAGS, Node, value

CONFIG = Config()
PEER: Any = None, [b"client", b""], False


class Ignore:
    """Does nothing, whatever method is called."""

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **kwargs: []


class Ingress(Ignore):
    """Stands in for all that is around the handler. Its executor runs `f` in 100 us."""

    def __init__(self, folder: Path, node: Node | None = None, **settings: Any) -> None:
        self.now, self.node, self.counts = 2000.0, node or Node(("10.0.0.1", 0)), Counts()
        self.runs: list[Any] = []
        self.pushed: list[tuple[bytes, ...]] = []
        self.writes: list[Any] = []
        self.fallbacks: list[Any] = []
        self.events: list[Any] = []
        self.replies: list[bytes] = []
        config, me = CONFIG.replace(**settings), self
        self.files = Files.open(folder.joinpath, config)
        weakref.finalize(self, self.files.jobs.close)
        self.handler = CallHandler(config, me, self.files, me, me, self.counts, random.Random(), self.now)

    def begin(self) -> Ingress:
        self.handler.learn(
            Update(1, 0, True, {each.name: each.SerializeToString() for each in DAGS}), self.now
        )
        self.handler.learn_executors(([(self.node.status, self.now)], {}), self.now)
        for _ in range(2):
            self.report()
        return self

    def send_typed(self, address: object, body: bytes, message_type: bytes) -> None:
        self.runs += self.node.receive(body, message_type, self.now)

    def push(self, address: str, *parts: bytes) -> None:
        self.pushed.append(parts)

    def write(self, writes: list[Any], fallbacks: list[Any]) -> None:
        self.writes += writes
        self.fallbacks += fallbacks

    def add(self, event: object, *, urgent: bool = False) -> None:
        self.events.append(event)

    def reply(self, peer: object, reply: Reply) -> None:
        self.replies.append(reply.body)

    def request(self, message: cb.FunctionCall | pb.Submit) -> cb.GenericResponse:
        requests = self.handler.requests
        handle = requests.on_submit if isinstance(message, pb.Submit) else requests.on_call
        reply = handle(message.SerializeToString(), PEER, self.now)
        self.handler.flush(self.now)
        reply = self.replies.pop() if reply is None else reply
        assert isinstance(reply, bytes)
        return cb.GenericResponse.FromString(reply)

    def report(self) -> None:
        for status in self.node.statuses(self.now, run_times=[{"function": "f", "microseconds": 100}]):
            self.handler.executors.on_status(status.SerializeToString(), self.now)
        self.handler.flush(self.now)

    def finish_all(self) -> list[str]:
        """Let all calls run, and return the ids of the runs that this Ingress has sent."""
        while self.node.open or self.node.outcomes.has_news:
            for run in self.node.open:
                self.node.outcomes.succeed(run, value(None))
            self.report()
        return [run.id for run in self.runs]
