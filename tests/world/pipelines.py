"""A `Group` with calls that have inputs, and with large results. Executor `n` is on machine `ip(n)`."""

from __future__ import annotations

from typing import Any

from ray_sched.core.executors.cached_keys import FIRST_BYTES_PER_S
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.blob_names import blob_name
from ray_sched.core.values.blobs import AWAY_S
from ray_sched.wire import answer_forms, kinds
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.messages import CLIENT

SIZE = int(FIRST_BYTES_PER_S)


def ip(tid: int) -> str:
    return f"10.0.1.{tid}"


def inputs_of(run: RunRequest) -> dict[str, bytes]:
    given = run.arguments()
    return dict(run.dag_inputs() if run.header.is_dag else given.inputs)


class Pipelines(Group):
    def __init__(self, machines: int = 1, **settings: Any) -> None:
        super().__init__(0, **settings)
        self.names: dict[str, str] = {}
        """Of the latest blob of each call."""
        self.table.to_add[kinds.CPU] = ""  # executors start by themselves
        for tid in range(machines):
            self.join(tid, ip=ip(tid))

    def needs(self, id: str, *inputs: str, name: str = "f", **fields: Any) -> list[RunRequest]:
        """Make a call with inputs. Raises its refusal."""
        return self.call(name, id, id, inputs=[inputs], **fields)

    def finish_large(self, run: RunRequest, size: int = SIZE) -> list[RunRequest]:
        node = self.nodes[tid := self.tid(run)]
        name = self.names[run.id] = blob_name("ingress", run.owner.session, run.number)
        ref = cb.BlobRef(name=name, size=size, machines=[node.status.address[0]])
        node.outcomes.end(run, pb.Outcome(value=answer_forms.of_blob(ref)))
        return self.report(tid)

    def make(self, id: str, *inputs: str, size: int = SIZE, **fields: Any) -> int:
        """Let a call end with a large result, and its client confirm that. Return the executor."""
        [run] = self.needs(id, *inputs, **fields)
        self.finish_large(run, size)
        self.confirm()
        return self.tid(run)

    def miss(self, run: RunRequest, id: str) -> list[RunRequest]:
        """End a run, because it cannot fetch an input."""
        outcome = pb.Outcome(kind=pb.Outcome.NO_INPUT, error=id, value=inputs_of(run)[id])
        self.nodes[self.tid(run)].outcomes.end(run, outcome)
        return self.report(self.tid(run))

    def kept(self, tid: int, id: str, **fields: Any) -> list[RunRequest]:
        return self.report(tid, kept=[pb.KeptBlob(name=self.names[id], **fields)])

    def release(self, *ids: str, all_others: bool = False) -> None:
        results = self.owner.results
        release = pb.Release(caller=CLIENT, ids=ids, all_others=all_others)
        results.release_futures(release, self.now)
        self.flush()

    def lose(self, tid: int) -> list[RunRequest]:
        """Cut a machine off until it counts as gone."""
        self.nodes[tid].is_cut = True
        self.table.remove(self.nodes[tid].status.address)
        return self.later(self.config.scheduler.executor_timeout_s + AWAY_S + 2)

    def locate(self, id: str, unreachable: str = "") -> cb.Value:
        answer = self.owner.inputs.locate(id, unreachable, self.now)
        self.flush()
        return cb.Value.FromString(answer)

    def retire(self, tid: int) -> bool:
        needed = [each for inputs in self.owner.inputs.of.values() for each in inputs]
        session = self.owner.sessions.by_address[self.nodes[tid].status.address]
        may_leave = self.owner.blobs.try_retire(session, needed, self.now)
        self.flush()
        return may_leave

    def ordered(self, tid: int, what: str) -> list[str]:
        """Return the calls whose blobs an executor was told to "keep" or "remove"."""
        ids = {name: id for id, name in self.names.items()}
        return [ids.get(name, name) for orders in self.nodes[tid].orders for name in getattr(orders, what)]

    def cause(self, id: str) -> tuple[int, str]:
        """Return the cause of a call's latest error, and the input that it names."""
        error = cb.Value.FromString(self.answers[id][-1]).error
        return error.cause, error.input_id
