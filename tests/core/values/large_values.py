"""Calls with arguments in files, and results with a stored copy."""

from __future__ import annotations

from typing import Any

from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.blob_names import COPY, blob_name
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.group import Group
from tests.world.messages import ADDRESS, header
from tests.world.pipelines import SIZE, Pipelines, ip

DIGEST = b"digest"


def in_file(name: str, key: str = "") -> bytes:
    return cb.Arguments(values=[cb.Value(shared=name, blob=cb.BlobRef(key=key))]).SerializeToString()


def submit(group: Group, id: str, file: str = "", **fields: Any) -> None:
    """Make a call whose key and file are named as its id."""
    fields = {"key": id, "has_files": True, **fields}
    batch = pb.Batch(header=header(**fields).raw, ids=[id], arguments=[in_file(file or id)])
    group.ask(group.handler.requests.on_submit, pb.Submit(batches=[batch]))


class Keeping(Pipelines):
    def finish_kept(self, run: RunRequest) -> list[RunRequest]:
        """End a run with a blob and its copy."""
        tid = self.tid(run)
        name = self.names[run.id] = blob_name("ingress", run.owner.session, run.number)
        self.names[run.id + COPY] = name + COPY
        blob, copy = (cb.BlobRef(name=each, size=SIZE, machines=[ip(tid)]) for each in (name, name + COPY))
        if run.header.has_own_result and not run.header.is_kept:
            blob.result_key, blob.digest = run.header.to.key, DIGEST
        outcome = pb.Outcome(value=answer_forms.of_blob(blob), stored=answer_forms.of_blob(copy))
        self.nodes[tid].outcomes.end(run, outcome)
        return self.report(tid)

    def keep(self, id: str, **fields: Any) -> int:
        """Let a call end like that. Return its executor."""
        [run] = self.needs(id, **fields)
        self.finish_kept(run)
        return self.tid(run)

    def keys_ordered(self, tid: int) -> list[str]:
        return [write.key for orders in self.nodes[tid].orders for write in orders.writes]

    def ask_for(self, id: str) -> list[bytes]:
        """Let another program wait for a result. Return the list to which its answers are added."""
        self.owner.results.watch(self.calls[id], ("other", ADDRESS), f"other's {id}", self.now)
        self.flush()
        return self.answers[f"other's {id}"]
