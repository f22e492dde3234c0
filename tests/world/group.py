"""A `World` whose files are in memory, for tests of the `CallOwner` and its ledger.

Silent executors stay in the table until a test removes them. `Head` has real files, and all of a heartbeat.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Mapping, Sequence
from typing import Any

from ray_sched.core.calls.call import Header
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.executors.executor import Status
from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.runs.requests import RunRequest
from ray_sched.serialization.values import failure
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.checks import check_calls, check_table
from tests.world import files
from tests.world.messages import ADDRESS, DAGS, WAITING, arguments, header
from tests.world.node import Node
from tests.world.world import World


class Group(World):
    """Most methods return the runs that they have caused. Executors are named by their thread numbers."""

    def __init__(self, executors: int = 0, *dags: cb.Dag, **settings: Any) -> None:
        super().__init__(1000.0, **{"policy.seed": 1, **settings})
        self.files = files.in_memory()
        self.limits: dict[str, LimitSettings] = {}
        self._dags = *DAGS, *dags
        self._numbers = itertools.count(1)
        self._start()
        self._learn()
        for tid in range(executors):
            self.join(tid)

    def _start(self) -> None:
        self.build(random.Random(next(self._numbers)), self)
        self.handler.on_supply({})  # no executor starts by itself
        for name, settings in self.limits.items():
            self.owner.rules.set_limit(name, settings)

    def _learn(self, settings: Mapping[str, FunctionSettings] | None = None) -> None:
        self.learn(self._dags, [(node.status, self.now) for node in self.nodes.values()], self.now, settings)

    def restart(self, *, from_snapshot: bool = False) -> list[RunRequest]:
        """Kill the Ingress, and begin with its journal."""
        if from_snapshot:
            self.files.journal.rewrite()
        self.files = files.in_memory(self.files.journal, self.files.jobs)
        self._start()
        self._learn()
        return self.flush() + [run for tid in self.nodes for run in self.report(tid)]

    def flush(self) -> list[RunRequest]:
        before = len(self.runs)
        self.turn()
        check_table(self.table)
        check_calls(self.owner)
        return self.runs[before:]

    def later(self, seconds: float) -> list[RunRequest]:
        """Let time pass, with a heartbeat and a status of each executor in each second."""
        until, runs = self.now + seconds, []
        while self.now < until:
            self.now = min(self.now + 1.0, until)
            self.owner.tick(self.now)
            self.handler.jobs.tick(self.now)
            runs += self.flush()
            for tid, node in self.nodes.items():
                node.outcomes.tick(self.now)
                runs += self.report(tid)
        return runs

    # --- clients ---

    def submit(
        self, shared: Header, *ids: str, given: bytes = b"", inputs: Sequence[Sequence[str]] = ()
    ) -> list[RunRequest]:
        """Raises the first refusal. `inputs` has those of each call."""
        ledger = self.handler.jobs.ledger
        if shared.is_kept:
            ledger.prepare(shared, ids, self.now)
        ledger.recall_ids(itertools.chain(*inputs), self.now)
        refusals = self.owner.submit(shared, [*ids], [given] * len(ids), self.now, b"", inputs)
        runs = self.flush()
        for _, error in refusals:
            raise error
        return runs

    def call(
        self,
        name: str = "f",
        id: str = "",
        *given: object,
        inputs: Sequence[Sequence[str]] = (),
        **fields: Any,
    ) -> list[RunRequest]:
        """Call a function or a DAG, whose first function gets the arguments."""
        message: Any = arguments(*given)
        if name in self.plans:
            message = cb.DagCall(function_args={self.plans[name].names[0]: message})
        shared = header(name, is_dag=name in self.plans, **fields)
        id = id or f"call {next(self._numbers)}"
        return self.submit(shared, id, given=message.SerializeToString(), inputs=inputs)

    def cancel(self, name: str, scope: pb.Cancellation.Scope = WAITING) -> bool:
        was_waiting = self.cancel_now(name, scope)
        self.flush()
        return was_waiting

    def confirm(self) -> None:
        """Confirm all answers."""
        last = self.messages[-1]
        receipt = pb.Receipt(received=last.number, seen=last.number)
        confirmation = pb.Confirmation(
            caller=last.caller, reply_to=ADDRESS, stream=last.stream, receipt=receipt
        )
        self.owner.results.callers.confirm(confirmation, self.now)
        self.flush()

    def commit(self) -> None:
        """Write the changed rows now, without the usual delay."""
        self.handler.jobs.after_commit(lambda error, now: None)
        self.flush()

    def store(self, error: str = "") -> dict[str, bytes]:
        """Let the store answer all writes, and commit the rows. Return the writes by key."""
        writes = self.answer_writes(lambda: error)
        self.commit()
        return {write.key: write.content for write in writes}

    # --- executors ---

    def join(self, tid: int, *functions: str, ip: str = "10.0.0.1", kind: str = "cpu") -> list[RunRequest]:
        self.nodes[tid] = Node((ip, tid), functions, kind)
        return self.report(tid)

    def cloudburst(self, tid: int, *functions: str, **fields: Any) -> None:
        """A Cloudburst executor reports."""
        self.table.on_status(Status("10.0.0.1", tid, functions, **fields), self.now)

    def report(self, tid: int, **load: Any) -> list[RunRequest]:
        node = self.nodes[tid]
        self.send_statuses(node, **load)
        return self.flush() + (self.report(tid, **load) if node.outcomes.has_news else [])

    def tid(self, run: RunRequest) -> int:
        return next(tid for tid, node in self.nodes.items() if node.outcomes.schedulers[0] is run.owner)

    def tids(self, runs: list[RunRequest]) -> list[int]:
        return [*map(self.tid, runs)]

    def finish(self, run: RunRequest | int, result: object = None) -> list[RunRequest]:
        """End a run, or the oldest one of an executor, with a result."""
        run = self.nodes[run].open[0] if isinstance(run, int) else run
        self.nodes[self.tid(run)].succeed(run, result)
        return self.report(self.tid(run))

    def end(
        self, run: RunRequest, kind: Any = pb.Outcome.MAY_RETRY, error: str = "it broke"
    ) -> list[RunRequest]:
        """End a run in another way."""
        self.nodes[self.tid(run)].outcomes.end(run, pb.Outcome(kind=kind, value=failure(error), error=error))
        return self.report(self.tid(run))
