"""The real `CallHandler` with a real file of jobs, a played clock, and an executor that a test drives."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from google.protobuf.message import Message

from ray_sched.config import Config
from ray_sched.core.calls.effects import Write
from ray_sched.core.calls.results import IN_ROW_BYTES
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executing.requests import RunRequest
from ray_sched.core.jobs.rows import Commit
from ray_sched.core.owner.attempts import naming_pause
from ray_sched.errors import KvsError, RaySchedError
from ray_sched.ingress import handler
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.request_ports import Counts
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms, jobs_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import Reply
from ray_sched.wire.message_types import ANSWERS, BLOB_ORDERS
from tests.core.checks import check_calls
from tests.core.group import ADDRESS, DAGS, Node, arguments, header, value
from tests.ingress.handlers import PEER, Ignore

START = 1_800_000_000.0
"""Friday, 2027-01-15, 08:00 UTC."""
HOUR, DAY = 3600.0, 86_400.0
PROGRAM = "0123456789abcdex"
FOR_STORE = bytes(IN_ROW_BYTES + 1)
"""A result that does not stay in its row."""


class Head(Ignore):
    def __init__(self, folder: Path) -> None:
        self.unix_s, self.now = START, 2000.0
        self.runs: list[RunRequest] = []
        self.answers: dict[str, bytes] = {}
        self.store: dict[str, bytes] = {}
        self.store_error = ""
        self.is_store_stuck = self.is_disk_full = False
        self.before_commit: Callable[[Commit], None] = lambda changes: None
        self.replies: list[Reply] = []
        self.node: Node | None = Node(("10.0.0.1", 0))
        self._runtime, self._path = folder / "runtime", folder / "store.db"

    def up(self, *, is_durable: bool = True, **settings: Any) -> Head:
        self._config = Config().replace(**{"kvs.path": str(self._path) * is_durable}, **settings)
        return self._start()

    def _start(self) -> Head:
        self._runtime.mkdir(exist_ok=True)
        self._writes: list[Write] = []
        self.files, me = Files.open(self._runtime.joinpath, self._config), self
        commit = self.files.jobs.commit

        def checked_commit(changes: Commit) -> None:
            self.before_commit(changes)
            if self.is_disk_full:
                raise KvsError("the disk is full")
            commit(changes)

        self.files.jobs.commit = checked_commit  # type: ignore[method-assign]
        with mock.patch.object(handler, "time", self):
            rng = random.Random(1)
            self.handler = CallHandler(self._config, me, self.files, me, me, Counts(), rng, self.now)
        self.owner, self.calls = self.handler.owner, self.handler.owner.table.calls
        self.handler.learn(Update(1, 0, True, {d.name: d.SerializeToString() for d in DAGS}), self.now)
        self.handler.learn_executors(([], {}), self.now)
        self.settle()
        return self

    # --- failures ---

    def close(self) -> None:
        self.files.jobs.close()
        self.files.journal.close(keep=True)
        self.files.programs.close()

    def restart_ingress(self) -> None:
        self.close()
        self._start()

    def lose_power(self, seconds: float = 0.0, *, keeps_journal: bool = False) -> None:
        """The monotonic clock and the executor begin anew."""
        self.close()
        if not keeps_journal:
            shutil.rmtree(self._runtime)
        self.unix_s, self.now = self.unix_s + seconds, 10.0
        self.node = self.node and Node(("10.0.0.1", 0))
        self._start()

    def down_and_up(self) -> None:
        self.handler.stop(self.now)
        self._answer_writes()
        assert self.handler.jobs.close(self.now)
        self.lose_power()

    # --- time ---

    def time(self) -> float:
        return self.unix_s

    def monotonic(self) -> float:
        return self.now

    def turn(self) -> None:
        self.handler.flush(self.now)
        while self.handler.due_at() <= self.now and self.handler.jobs.due_at <= self.now:
            self.handler.flush(self.now)
        check_calls(self.owner)

    def settle(self) -> None:
        """Let the executor report, the store answer, and the commits happen."""
        for _ in range(4):
            for status in self.node.statuses(self.now) if self.node else ():
                self.handler.executors.on_status(status.SerializeToString(), self.now)
            self.turn()
            self._answer_writes()
            self.turn()
            self.now, self.unix_s = self.now + 0.011, self.unix_s + 0.011

    def later(self, seconds: float) -> None:
        self.now, self.unix_s = self.now + seconds, self.unix_s + seconds
        if self.node:
            self.node.outcomes.tick(self.now)
            self.settle()
        with mock.patch.object(handler, "time", self):
            self.handler.read_clock(self.now)
        self.handler.tick(self.now)
        self.settle()

    # --- around the handler ---

    def send_typed(self, address: object, body: bytes, message_type: bytes) -> None:
        if self.node and message_type != BLOB_ORDERS:
            self.runs += self.node.receive(body, message_type, self.now)

    def push(self, address: str, *parts: bytes) -> None:
        assert parts[0] == ANSWERS
        answers = pb.Answers.FromString(parts[1])
        self.answers.update(zip(answers.ids, answers.values, strict=True))

    def write(self, writes: Sequence[Write], fallbacks: object) -> None:
        self._writes += writes

    def _answer_writes(self) -> None:
        while self._writes and not self.is_store_stuck:
            write = self._writes.pop(0)
            if not self.store_error:
                self.store[write.key] = write.content
            if write.call is not None:
                self.owner.results.on_written(write, self.store_error, self.now)

    def remove_results(self, keys: Sequence[str], then: Callable[[float], None]) -> None:
        for key in keys:
            self.store.pop(key, None)
        then(self.now)

    def reply(self, peer: object, reply: Reply) -> None:
        self.replies.append(reply)

    # --- a client ---

    def ask(self, handle: Any, message: Message) -> bytes:
        """Return the reply to a request. Raises its refusal."""
        self.replies.clear()
        reply = handle(message.SerializeToString(), PEER, self.now)
        self.settle()
        (reply,) = self.replies if reply is None else [Reply(reply)]
        if reply.reason:
            raise RaySchedError(reply.reason)
        return reply.body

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
        key = answer_forms.stored_key(answer := self.answers[name])
        return self.store[key] if key else answer

    def cancel(self, name: str) -> bool:
        reply = self.ask(self.handler.requests.on_cancellation, pb.Cancellation(ids=[name]))
        return cb.GenericResponse.FromString(reply).success

    def retry(self, *ids: str) -> jobs_pb2.Retried:
        return jobs_pb2.Retried.FromString(self.ask(self.handler.jobs.on_retry, jobs_pb2.Retry(ids=ids)))

    # --- the executor ---

    @property
    def running(self) -> list[str]:
        return [run.id for run in self.node.open] if self.node else []

    def finish(self, result: object = None) -> str:
        """End the oldest run, and return its id."""
        assert self.node
        run = self.node.open[0]
        self.node.outcomes.succeed(
            run, arguments(result).SerializeToString() if run.header.has_next else value(result)
        )
        self.settle()
        return run.id

    def finish_all(self) -> list[str]:
        return [*iter(lambda: self.finish() if self.running else None, None)]

    def fail(self, after_s: float | None = None) -> None:
        assert self.node
        error = failure("ValueError: no", traceback="line 17")
        error += b"" if after_s is None else naming_pause(after_s)
        outcome = pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=error, error="ValueError: no")
        self.node.outcomes.end(self.node.open[0], outcome)
        self.settle()
