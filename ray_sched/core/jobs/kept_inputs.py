"""Persists a job's inputs in its SQLite row: the ids of the calls that it depends on, and their results.

A small result is in the row itself. A large one is copied to the store, which keeps it for the job.
Without `kvs.path` it is copied only if the job fails, so that the job can be run again. An input is held
until the job's last commit, so that the journal has it while the row may lack it.

When the row is loaded, a call that is no longer known gets a stand-in that has only its result. The job goes
on waiting for other jobs, but fails if it was waiting for an ordinary call, because that call is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from ray_sched.core.calls.call import Call, Holder, Result, header_of
from ray_sched.core.calls.states import SUCCEEDED
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.values.inputs import STAND_IN
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb


class KeptInputs:
    """Collects the results of each job's inputs, for its row. `recall` is `Ledger.recall_input`."""

    def __init__(self, owner: CallOwner, recall: Callable[[str, bool, float], Call | None]) -> None:
        self._recall = recall
        self._owner = owner
        self._answers: dict[Call, dict[str, bytes]] = {}
        """The results of each job's inputs, by their ids. A result that is not there yet is empty."""
        self._awaiting: dict[str, dict[Call, None]] = {}
        """The open jobs that lack the result of each call, by its id."""
        self._polled: dict[Call, None] = {}
        """The jobs that wait for the store to get a large input. No event announces that."""
        self.due: dict[Call, None] = {}
        """The jobs that `grown` has to check."""
        self._held: dict[Call, dict[Call, None]] = {}
        """The inputs that each job holds here."""
        self.copying: set[Call] = set()
        """The jobs with a large input that may still reach the store."""

    def note_ends(self) -> None:
        """Add the jobs whose inputs have ended to `due`."""
        ended = self._owner.inputs.ended
        for call in ended:
            self.due.update(self._awaiting.pop(call.id, {}))
        ended.clear()

    def update(self, job: Call, now: float) -> bool:
        """Note a job's new input results. Return whether there are any, or the copying has ended."""
        answers = self._answers.get(job) or self._answers.setdefault(job, dict.fromkeys(job.inputs, b""))
        missing, has_grown = [id for id, answer in answers.items() if not answer], False
        was_copying = job in self.copying
        self._stop_waiting(job)
        is_polled = False
        for id in missing:
            source = self._owner.table.calls.get(id)
            if source is not None and source.has_succeeded:
                answers[id] = self._lasting(source)
                has_grown |= bool(answers[id])
                self._hold(job, source)
                self._copy(job, source, now)
                is_polled |= self._owner.mode.is_durable and not answers[id] and not job.has_ended
            if not answers[id] and not job.has_ended:
                self._awaiting.setdefault(id, {})[job] = None
        if is_polled or job in self.copying:
            self._polled[job] = None
        return has_grown or (was_copying and job not in self.copying)

    def _stop_waiting(self, job: Call) -> None:
        self.copying.discard(job)
        self._polled.pop(job, None)
        self.due.pop(job, None)
        for id in self._answers.get(job, ()):
            if (jobs := self._awaiting.get(id)) is not None:
                jobs.pop(job, None)
                if not jobs:
                    del self._awaiting[id]

    def _hold(self, job: Call, source: Call) -> None:
        if source not in self._held.setdefault(job, {}):
            self._held[job][source] = None
            source.add_holder(Holder.JOB)

    def _copy(self, job: Call, source: Call, now: float) -> None:
        """Begin the copy of a large input, if that is due."""
        if (blob := self._owner.blobs.of.get(source)) is None or blob.is_cached:
            return
        has_failed = job.has_ended and job.outcome not in (pb.Outcome.DONE, pb.Outcome.CANCELLED)
        is_due = has_failed or (not job.has_ended and self._owner.mode.is_durable)
        if is_due and blob.machines and not (blob.key or blob.error):
            if not (source.header.is_kept and Holder.WRITE in source.holders):  # that write is enough
                self._owner.blobs.keep(blob, now)
            self.copying.add(job)

    def poll(self) -> None:
        """Add the jobs whose large inputs are being copied to the store to `due`."""
        self.due.update(self._polled)

    def grown(self, now: float, most: int | None = None) -> list[Call]:
        """Check up to `most` of the `due` jobs, and return those whose rows have to be written again."""
        return [job for job in [*islice(self.due, most)] if self.update(job, now)]

    def _lasting(self, source: Call) -> bytes:
        """Return an input's result in a form that survives node failure; empty until a blob is stored."""
        answer = source.answer
        if answer_forms.is_blob(answer):
            if (blob := self._owner.blobs.of.get(source)) is None or not blob.key:
                return b""
            return answer_forms.of_blob(cb.BlobRef(name=blob.name, size=blob.size, key=blob.key))
        return answer

    def keys_of(self, job: Call) -> list[str]:
        """Return the store keys at which a job's row expects its inputs."""
        return [*filter(None, map(_key_in, self._answers[job].values()))] if job in self._answers else []

    def refusal(self, job: Call) -> str:
        """Return why the store has refused a large input of a job; "" if it has refused none."""
        blobs = filter(None, map(self._owner.blobs.of.get, self._held.get(job, ())))
        return next((blob.error for blob in blobs if blob.error), "")

    def serialized(self, job: Call) -> bytes:
        return cb.Arguments(inputs=self._answers[job]).SerializeToString() if job in self._answers else b""

    def forget(self, job: Call, now: float) -> None:
        self._owner.holds.release(self._held.pop(job, ()), Holder.JOB, now)
        self._stop_waiting(job)
        self._answers.pop(job, None)

    def resume(self, job: Call, serialized: bytes) -> None:
        """Keep the results in the row of a job from the journal. The table may no longer have them."""
        answers = cb.Arguments.FromString(serialized).inputs
        self._answers[job] = {id: answers.get(id, b"") for id in job.inputs}

    def can_complete(self, serialized: bytes) -> bool:
        """Return whether the table has a large result that a row lacks. Its copy was interrupted."""
        known, answers = self._owner.table.calls, cb.Arguments.FromString(serialized).inputs
        return any(
            answer_forms.is_blob(known[id].answer) for id in answers if id in known and not answers[id]
        )

    def restore(self, job: Call, serialized: bytes, now: float) -> None:
        """Give a job the inputs of its row."""
        if not serialized:
            return
        owner, answers = self._owner, {**cb.Arguments.FromString(serialized).inputs}
        for id, answer in answers.items():
            is_known = self._recall(id, not answer, now) is not None
            if answer and not is_known:
                source = Call(id, header_of(STAND_IN), b"", now)
                owner.table.load_ended(source, 0, SUCCEEDED, Result(answer), now, now)
                if answer_forms.is_blob(answer):
                    owner.blobs.add(source, (), now)
        self._answers[job] = answers
        owner.table.set_inputs([job], [tuple(sorted(answers))], now)
        owner.inputs.take(job)


def _key_in(answer: bytes) -> str:
    if answer_forms.is_blob(answer):
        return answer_forms.blob_in(answer).key
    return answer_forms.stored_key(answer) or ""
