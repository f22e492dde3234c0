"""A played executor. It keeps a real session, and ends its runs when a test says so."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.runs.outcomes import Outcomes
from ray_sched.core.runs.requests import RunRequest
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds
from ray_sched.wire.internal_pb2 import CPU, GPU, ThreadStatus
from ray_sched.wire.message_types import BLOB_ORDERS, CANCELLATION, RECALL, RUN
from ray_sched.wire.versions import PROTOCOL
from tests.world.messages import arguments, value

MEMORY_BYTES = 16 * 10**9
_sessions = itertools.count(1)


class Node:
    """A native executor."""

    def __init__(self, address: Address, functions: tuple[str, ...] = (), kind: str = "cpu") -> None:
        self.status = Status(*address, functions, kind=kind, takes_runs=True)
        self.journal: list[Any] = []
        self.orders: list[pb.BlobOrders] = []
        self.pid = 1
        self.outcomes = Outcomes(["ingress"], self.journal.append, _sessions.__next__, 0, 0.0)
        self.is_cut = False
        """Whether all messages from and to it get lost."""
        self.is_departing = False

    @property
    def open(self) -> list[RunRequest]:
        return [*self.outcomes.schedulers[0].open.values()]

    def receive(self, body: bytes, message_type: bytes, now: float) -> list[RunRequest]:
        if message_type == RUN:
            return self.outcomes.on_run(pb.Run.FromString(body), now)
        if message_type == CANCELLATION:
            self.outcomes.on_cancellation(pb.Cancellation.FromString(body))
        elif message_type == RECALL:
            self.outcomes.on_recall(pb.Recall.FromString(body))
        elif message_type == BLOB_ORDERS:
            self.orders.append(pb.BlobOrders.FromString(body))
        else:
            self.outcomes.on_credit(pb.Credit.FromString(body))
        return []

    def statuses(self, now: float, **load: Any) -> Iterator[ThreadStatus]:
        ip, tid = self.status.address
        for _, of_session in self.outcomes.take(now):
            status = ThreadStatus(
                protocol=PROTOCOL,
                ip=ip,
                tid=tid,
                running=True,
                functions=self.status.functions,
                kind="" if self.status.kind in kinds.BUILT_IN else self.status.kind,
                type=GPU if self.status.kind == kinds.GPU else CPU,
                pid=self.pid,
                memory_bytes=MEMORY_BYTES,
                origin=f"{ip}:{tid}",
                is_departing=self.is_departing,
                **{"open": len(self.open), **load},
            )
            status.MergeFromString(of_session)
            yield status

    def succeed(self, run: RunRequest, result: object = None) -> None:
        answer = arguments(result).SerializeToString() if run.header.has_next else value(result)
        self.outcomes.succeed(run, answer)

    def restart(self) -> None:
        """Begin a new process, which has the journal of this one."""
        records = [*self.outcomes.snapshot()]
        self.pid += 1
        self.outcomes = Outcomes(["ingress"], self.journal.append, _sessions.__next__, self.pid * 1000, 0.0)
        self.outcomes.recover(
            records, pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=failure("died"), error="died")
        )
