"""The fake executors of one test, and the cleanup after it."""

from __future__ import annotations

import itertools
import uuid
from collections.abc import Iterator, Sequence
from typing import Any

from ray_sched.wire import ports
from tests.waiting import eventually

from . import messages as m
from .client import LegacyClient
from .executor import FakeExecutor
from .sockets import Pusher

_SENTINEL = "stage_sentinel"


class Stage:
    """Made for one test. `close` leaves the scheduler without DAGs, executors and pins of that test.

    All statuses go through one connection, so the scheduler receives them in order. `settle` uses this to
    wait until the scheduler has handled all of them: it adds a GPU executor, the sentinel, and creates a DAG
    that only the sentinel can hold.

    `addresses` must never return an IP address twice: messages for an executor that left could reach the next
    one at its address.
    """

    def __init__(
        self, scheduler_ip: str, addresses: Iterator[str], *, layout: ports.Layout = ports.CLASSIC
    ) -> None:
        self.scheduler_ip = scheduler_ip
        self.client = LegacyClient(scheduler_ip)
        self.pusher = Pusher()
        self._addresses = addresses
        self._layout = layout
        self._executors: list[FakeExecutor] = []
        self._dags: list[str] = []
        self._numbers = itertools.count()
        self._prefix = uuid.uuid4().hex[:8]

    def __enter__(self) -> Stage:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    def name(self, word: str) -> str:
        """Return a unique name."""
        return f"{word}_{self._prefix}_{next(self._numbers)}"

    def dag_name(self) -> str:
        """Return a unique name for a DAG, which is deleted after the test if it exists."""
        name = self.name("dag")
        self._dags.append(name)
        return name

    def node(self) -> str:
        """Return the IP address of another node."""
        return next(self._addresses)

    def executor(self, ip: str = "", tid: int = 0, **options: Any) -> FakeExecutor:
        """Return an executor that the scheduler does not know yet, on a new node if there is no `ip`."""
        executor = FakeExecutor(
            ip or self.node(), tid, self.scheduler_ip, self.pusher, layout=self._layout, **options
        )
        self._executors.append(executor)
        return executor

    def executors(self, count: int, **options: Any) -> list[FakeExecutor]:
        """Return executors on nodes of their own that the scheduler knows."""
        executors = [self.executor(**options) for _ in range(count)]
        for executor in executors:
            executor.report()
        self.settle()
        return executors

    def function(self, word: str = "function") -> str:
        """Register a function and return its name."""
        name = self.name(word)
        assert self.client.create_function(name, b"body of " + name.encode()).success
        return name

    def create_dag(
        self,
        functions: Sequence[str | m.Dag.FunctionReference],
        links: Sequence[tuple[str, str]] = (),
        colocated: Sequence[str] = (),
        *,
        name: str = "",
    ) -> str:
        """Create a DAG and return its name."""
        name = name or self.dag_name()
        reply = self.client.create_dag(name, functions, links, colocated)
        assert reply.success, reply
        return name

    def receivers(self, kind: str, **fields: Any) -> list[tuple[FakeExecutor, Any]]:
        """Return the messages with these fields so far, with the executors that got them."""
        return [
            (executor, message)
            for executor in self._executors
            for message in executor.received(kind)
            if all(getattr(message, name) == value for name, value in fields.items())
        ]

    def receiver(self, kind: str, **fields: Any) -> tuple[FakeExecutor, Any]:
        """Wait for the message with these fields; return it with the executor that got it."""
        eventually(lambda: self.receivers(kind, **fields), f"an executor gets a {kind} with {fields}")
        (found,) = self.receivers(kind, **fields)
        return found

    def settle(self) -> None:
        """Wait until the scheduler has handled all statuses so far."""
        assert self.client.create_function(_SENTINEL, b"never run").success
        function = m.Dag.FunctionReference(name=_SENTINEL, gpu=True)
        dag = self.dag_name()
        with FakeExecutor(
            self.node(), 0, self.scheduler_ip, self.pusher, layout=self._layout, gpu=True
        ) as sentinel:
            sentinel.report()
            eventually(lambda: self.client.create_dag(dag, [function]).success, "the sentinel is known")
            sentinel.wait_for("pin")
            assert self.client.delete_dag(dag).success
            # With a peer, the unpin waits while an executor is silent, because that may run the peer's calls.
            eventually(lambda: sentinel.received("unpin") or sentinel.report(), "the sentinel is unpinned")
            sentinel.report(running=False)

    def close(self) -> None:
        try:
            for dag in self._dags:
                reply = self.client.delete_dag(dag)
                assert reply.success or reply.error == m.NO_SUCH_DAG, reply
            for executor in self._executors:
                executor.report(running=False)
            if self._executors:
                self.settle()
        finally:
            for executor in self._executors:
                executor.close()
            self.client.close()
            self.pusher.close()
