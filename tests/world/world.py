"""A `HandlerHarness` with played executors, store and clock. Nothing happens until a test says so."""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

from google.protobuf.message import Message

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.effects import Effects, Sends, Write
from ray_sched.core.executors.executor import Address
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.slices import finish
from ray_sched.errors import RaySchedError
from ray_sched.ingress import handler
from ray_sched.ingress.cancellation import Reached
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import Reply
from ray_sched.wire.message_types import ANSWERS
from tests.core.tables import ON_EVERY_MACHINE
from tests.world.ingress import HandlerHarness
from tests.world.messages import PEER, error_of
from tests.world.node import Node

START = 1_800_000_000.0
"""Friday, 2027-01-15, 08:00 UTC."""


def config_with(settings: dict[str, Any]) -> Config:
    return Config().replace(**(settings if "ray_address" in settings else ON_EVERY_MACHINE | settings))


class World(HandlerHarness):
    def __init__(self, now: float, **settings: Any) -> None:
        super().__init__(config_with(settings))
        self.now, self.unix_s = now, START
        self.nodes: dict[int, Node] = {}
        """By their thread numbers."""
        self.runs: list[RunRequest] = []
        self.replies: list[Reply] = []
        self.messages: list[pb.Answers] = []
        self.answers = defaultdict[str, list[bytes]](list)
        """By id; or by address, for results without an id."""
        self.writes: list[Write] = []
        """Those that the store has not answered."""
        self.stored: dict[str, bytes] = {}
        self.effects = Effects()
        """All messages, fallbacks, removals and probes so far."""

    def build(self, rng: random.Random, clock: Any) -> None:
        self.writes.clear()  # they have ended with their process
        super().build(rng, clock)

    # --- time ---

    @property
    def unix_s(self) -> float:
        """The system's clock. It moves with `now`, and makes a step when it is set."""
        return self.now + self._unix_offset_s

    @unix_s.setter
    def unix_s(self, unix_s: float) -> None:
        self._unix_offset_s = unix_s - self.now

    def time(self) -> float:
        return self.unix_s

    def monotonic(self) -> float:
        return self.now

    def read_clock(self) -> None:
        with mock.patch.object(handler, "time", self):
            self.handler.read_clock(self.now)

    def turn(self) -> None:
        """Let the handler work until nothing is due."""
        self.handler.flush(self.now)
        while self.handler.due_at() <= self.now:
            self.handler.flush(self.now)

    def settle(self) -> None:
        """Do what follows a request."""
        self.turn()

    # --- executors ---

    def send_typed(self, address: Address, body: bytes, message_type: bytes) -> None:
        self.effects.to_executors.append((address, body, message_type))
        node = self.nodes.get(address[1])
        if node is not None and not node.is_cut:
            self.runs += node.receive(body, message_type, self.now)

    def put_calls(self, sends: Sends) -> None:
        self.effects.to_cloudburst += sends

    def watch(self, keys: Sequence[str]) -> None:
        self.effects.watches += keys

    def probe(self, address: Address) -> None:
        self.effects.probes.append(address)

    def send_statuses(self, node: Node, **load: Any) -> None:
        for status in node.statuses(self.now, **load):
            if not node.is_cut:
                self.handler.executors.on_status(status.SerializeToString(), self.now)

    # --- clients ---

    def ask(self, handle: Any, message: Message) -> bytes:
        """Return the reply to a request. Raises its refusal."""
        self.replies.clear()
        reply = handle(message.SerializeToString(), PEER, self.now)
        self.settle()
        (reply,) = self.replies if reply is None else [Reply(reply)]
        if reply.reason:
            raise RaySchedError(reply.reason)
        return reply.body

    def cancel_now(self, name: str, scope: pb.Cancellation.Scope = pb.Cancellation.WAITING) -> bool:
        """Cancel a call as a request does, without a turn. Return whether it was waiting."""
        self.handler.work.now = self.now
        return Reached.WAITING in finish(self.handler.requests.cancelling.of_names([name], scope))

    def reply(self, peer: object, reply: Reply) -> None:
        self.replies.append(reply)

    def push(self, address: str, *parts: bytes) -> None:
        self.effects.to_callers.append((address, parts))
        if parts[0] == ANSWERS:
            self.messages.append(message := pb.Answers.FromString(parts[1]))
            for id, answer in zip(message.ids, message.values, strict=True):
                self.answers[id].append(answer)
        else:
            self.answers[parts[0].decode() if len(parts) == 2 else address].append(parts[-1])

    def error(self, id: str) -> str:
        """Return the error that is the only answer to a call."""
        (answer,) = self.answers[id]
        return error_of(answer)

    # --- the store ---

    def write(self, writes: Sequence[Write], fallbacks: Sequence[tuple[Destination, bytes]]) -> None:
        self.writes += writes
        self.effects.fallbacks += fallbacks

    def remove(self, key: str) -> None:
        self.effects.removals.append(key)
        self.stored.pop(key, None)

    def remove_all(self, keys: Sequence[str], then: Callable[[float], None]) -> None:
        for key in keys:
            self.stored.pop(key, None)
        then(self.now)

    def answer_writes(self, error: Callable[[], str] = str) -> list[Write]:
        """Let the store answer all writes, and return them. It refuses one if `error` returns a text."""
        writes, self.writes = self.writes, []
        for write in writes:
            if not (reason := error()):
                self.stored[write.key] = write.content
            if write.call is not None:
                self.owner.results.on_written(write, reason, self.now)
        return writes
