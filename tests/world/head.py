"""A `World` with real files and one executor, for tests of jobs. Its store answers by itself."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ray_sched.core.jobs.rows import Commit
from ray_sched.core.runs.retry_rule import encode_backoff
from ray_sched.core.values.results import IN_ROW_BYTES
from ray_sched.errors import KvsError, RaySchedError
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms, jobs_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.message_types import ANSWERS, LEAVE
from tests.core.checks import check_calls
from tests.world.messages import ADDRESS, DAGS, arguments, header
from tests.world.node import Node
from tests.world.world import World, config_with

HOUR, DAY = 3600.0, 86_400.0
PROGRAM = "0123456789abcdex"
FOR_STORE = bytes(IN_ROW_BYTES + 1)
"""A result that does not stay in its row."""


class Head(World):
    def __init__(self, folder: Path) -> None:
        super().__init__(2000.0)
        self.store_error = ""
        self.is_store_stuck = self.is_disk_full = False
        self.before_commit: Callable[[Commit], None] = lambda changes: None
        self.nodes[0] = Node(("10.0.0.1", 0))
        self._runtime, self._path = folder / "runtime", folder / "store.db"

    def up(self, *, is_durable: bool = True, **settings: Any) -> Head:
        self.config = config_with({"kvs.path": str(self._path) * is_durable, **settings})
        return self._start()

    def _start(self) -> Head:
        self._runtime.mkdir(exist_ok=True)
        self.open(self._runtime)
        commit = self.files.jobs.commit

        def checked_commit(changes: Commit) -> None:
            self.before_commit(changes)
            if self.is_disk_full:
                raise KvsError("the disk is full")
            commit(changes)

        self.files.jobs.commit = checked_commit  # type: ignore[method-assign]
        self.build(random.Random(1), self)
        self.learn(DAGS, [], self.now)
        self.settle()
        return self

    # --- failures ---

    def restart_ingress(self) -> None:
        self.close()
        self._start()

    def lose_power(self, seconds: float = 0.0, *, keeps_journal: bool = False) -> None:
        """The monotonic clock and the executor begin anew."""
        self.close()
        if not keeps_journal:
            shutil.rmtree(self._runtime)
        unix_s, self.now = self.unix_s + seconds, 10.0
        self.unix_s = unix_s
        self.nodes = {tid: Node(node.status.address) for tid, node in self.nodes.items()}
        self._start()

    def down_and_up(self) -> None:
        self.handler.stop(self.now)
        self._answer_writes()
        assert self.handler.jobs.close(self.now)
        self.lose_power()

    # --- time ---

    def turn(self) -> None:
        """Go on while a commit is due. Long work does not end at once, so that tests can count its slices."""
        self.handler.flush(self.now)
        while self.handler.due_at() <= self.now and self.handler.jobs.due_at <= self.now:
            self.handler.flush(self.now)
        check_calls(self.owner)

    def settle(self) -> None:
        """Let the executor report, the store answer, and the commits happen."""
        for _ in range(4):
            for node in self.nodes.values():
                self.send_statuses(node)
            self.turn()
            self._answer_writes()
            self.turn()
            self.now += 0.011

    def later(self, seconds: float) -> None:
        self.now += seconds
        for node in self.nodes.values():
            node.outcomes.tick(self.now)
            self.settle()
        self.read_clock()
        self.handler.tick(self.now)
        self.settle()

    # --- around the handler ---

    def push(self, address: str, *parts: bytes) -> None:
        assert parts[0] in (ANSWERS, LEAVE)
        super().push(address, *parts)

    def _answer_writes(self) -> None:
        if not self.is_store_stuck:
            self.answer_writes(lambda: self.store_error)

    # --- a client ---

    def submit(self, *ids: str, name: str = "f", inputs: Sequence[str] = (), **fields: Any) -> str:
        """Make jobs, unless `detached` is False. Each has its id as its argument. Returns `response_id`."""
        is_dag = any(dag.name == name for dag in DAGS)
        given: list[Any] = [
            cb.DagCall(function_args={"a": arguments(id)}) if is_dag else arguments(id) for id in ids
        ]
        batch = pb.Batch(
            header=header(
                name, is_dag=is_dag, **{"detached": True, "caller": "", "reply_to": "", **fields}
            ).raw,
            ids=ids,
            arguments=[each.SerializeToString() for each in given],
            inputs=[pb.InputIds(ids=inputs)] * len(ids) * bool(inputs),
        )
        reply = cb.GenericResponse.FromString(
            self.ask(self.handler.requests.on_submit, pb.Submit(batches=[batch]))
        )
        for reason in reply.reasons:
            raise RaySchedError(reason)
        return reply.response_id

    def jobs(self, **wanted: Any) -> dict[str, jobs_pb2.Job]:
        page = jobs_pb2.JobPage.FromString(self.ask(self.handler.jobs.on_list, jobs_pb2.ListJobs(**wanted)))
        return {job.id: job for job in page.jobs}

    def states(self) -> dict[str, tuple[str, int]]:
        return {id: (job.state, job.attempts) for id, job in self.jobs().items()}

    def watch(self, name: str) -> str:
        """Ask for a result, and return the state of its call."""
        self.answers.pop(name, None)
        lookup = pb.Lookup(names=[name], caller="watcher", reply_to=ADDRESS)
        return pb.CallStates.FromString(self.ask(self.handler.requests.on_lookup, lookup)).states.get(
            name, ""
        )

    def result(self, name: str) -> bytes:
        self.watch(name)
        key = answer_forms.stored_key(answer := self.answers[name][-1])
        return self.stored[key] if key else answer

    def cancel(self, name: str) -> bool:
        reply = self.ask(self.handler.requests.on_cancellation, pb.Cancellation(ids=[name]))
        return cb.GenericResponse.FromString(reply).success

    def retry(self, *ids: str) -> jobs_pb2.Retried:
        return jobs_pb2.Retried.FromString(self.ask(self.handler.jobs.on_retry, jobs_pb2.Retry(ids=ids)))

    # --- the executor ---

    @property
    def node(self) -> Node:
        return self.nodes[0]

    @property
    def running(self) -> list[str]:
        return [run.id for node in self.nodes.values() for run in node.open]

    def finish(self, result: object = None) -> str:
        """End the oldest run, and return its id."""
        run = self.node.open[0]
        self.node.succeed(run, result)
        self.settle()
        return run.id

    def finish_all(self) -> list[str]:
        return [*iter(lambda: self.finish() if self.running else None, None)]

    def fail(self, after_s: float | None = None) -> None:
        error = failure("ValueError: no", traceback="line 17")
        error += b"" if after_s is None else encode_backoff(after_s)
        outcome = pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=error, error="ValueError: no")
        self.node.outcomes.end(self.node.open[0], outcome)
        self.settle()
