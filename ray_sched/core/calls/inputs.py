"""Calls that need the results of other calls, their *inputs*.

Such a call is HELD until all its inputs have results. It holds them until it ends, and gets their answers
with each run. It fails with the first input that fails, without an attempt.

| a large input | the call |
| --- | --- |
| cannot be fetched | waits until its machine has copied it to the store |
| is lost, and its call has `retries` left | waits until that call has run again |
| is lost otherwise | fails |
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from ray_sched.core.calls.blobs import Blob, Blobs, why_not_again
from ray_sched.core.calls.call import DONE, HELD, INPUTS, Call
from ray_sched.core.calls.table import FORGOTTEN, HOLD, REMAKE, CallTable
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

WAITS: Final = (INPUTS,)
LOST: Final = "its result was lost with its machine"
BLOCKED: Final = f"{LOST}; making it again needs the limit or the lock that this DAG has"
FREED: Final = "its result is needed to make a lost one again, but was removed"
UNKNOWN: Final = "its result is no longer known: it was lost when the group stopped, or has expired"
NOT_STORED: Final = "its result cannot be fetched from its machine, and the store does not take it"
NOT_READY: Final = answer_forms.of_blob(cb.BlobRef(name="?"))
"""No executor can fetch this, so the call comes back and waits."""


class InputError(NamedTuple):
    """Why a call cannot run."""

    text: str
    value: bytes


class Inputs:
    """`find` returns a call by its id. `release` takes a hold off calls."""

    def __init__(
        self,
        table: CallTable,
        blobs: Blobs,
        find: Callable[[str], Call | None],
        release: Callable[[Sequence[Call], float], None],
    ) -> None:
        self.due: deque[Call] = deque()
        """Calls that were held here, for `check`. With a queue, a long chain needs no recursion."""
        self.waiting: dict[Call, int] = {}
        """The calls that are held here, each with the number of things for which it waits."""
        self.bytes = 0
        """Of their arguments."""
        self.of: dict[Call, list[Call]] = {}
        """The inputs of each open call."""
        self.on_ended: Callable[[Sequence[Call]], None] = lambda calls: None
        """Gets the calls that have ended, while any call has inputs."""
        self._table = table
        self._blobs = blobs
        self._find = find
        self._release = release
        self._waiters: dict[Call | Blob, list[Call]] = {}
        self._sizes: dict[Call, int] = {}
        """What each call has added to `bytes`. Its arguments are gone when it has ended."""
        self._missed: dict[Call, int] = {}
        """How often each call could not fetch an input that the store had refused."""

    @property
    def is_used(self) -> bool:
        return bool(self.of or self._waiters)

    def take(self, call: Call) -> list[Call]:
        """Hold the inputs of an open call, and return those that are known."""
        if (inputs := self.of.get(call)) is None:
            inputs = self.of[call] = [each for id in call.inputs if (each := self._find(id)) is not None]
            for each in inputs:
                each.holds += 1
        return inputs

    def check(self, call: Call, whole: Call, now: float) -> bool | InputError:
        """Return whether a call has its inputs, or why it never will. If it has not, it is HELD.

        `whole` is the call itself, or the DAG call of which it is a step.
        """
        self.forget(call)
        inputs, missing, size = self.take(whole), list[Call](), 0
        if len(inputs) < len(whole.inputs):
            unknown = {*whole.inputs}.difference(each.id for each in inputs)
            return _error(min(unknown), "?", failure(UNKNOWN, cause=cb.RemoteError.RESULT_LOST), UNKNOWN)
        for each in inputs:
            if each.state == FORGOTTEN:  # a job that was refused after all, or has failed and runs again
                return _error(each.id, each.header.name, failure(each.detail[1]), each.detail[1])
            if each.state != DONE:
                missing += [each] * (not each.is_over)
            elif each.detail[0] != pb.Outcome.DONE:
                return _error(each.id, each.header.name, each.answer, each.detail[1])
            elif not answer_forms.is_blob(answer := each.answer):
                size += len(answer)
            elif reason := self.why_gone(each):
                value = failure(reason, cause=cb.RemoteError.RESULT_LOST)
                return _error(each.id, each.header.name, value, reason)
            elif (blob := self._blobs.of.get(each)) is None or blob.is_lost:
                missing.append(each)
        for each in missing if call is not whole else ():
            if _share_a_rule(each, whole):  # a running DAG keeps its limit and its lock
                value = failure(BLOCKED, cause=cb.RemoteError.RESULT_LOST)
                return _error(each.id, each.header.name, value, BLOCKED)
        for each in missing:
            self.make_again(each, now)
        call.input_bytes = size
        if missing:
            self._wait(call, missing, now)
        return not missing

    def why_gone(self, call: Call) -> str:
        """For a call that has ended with a blob: "" if that exists, or can be made again."""
        blob = self._blobs.of.get(call)
        if (blob is not None and not blob.is_lost) or not (reason := why_not_again(call)):
            return ""
        return f"{FREED if blob is None else LOST}; {reason}"

    def make_again(self, call: Call, now: float) -> None:
        if call.state == DONE:
            self._blobs.remove(call)
            self._table.transition([call], REMAKE, now, WAITS)
            self.take(call)
            self.due.append(call)

    def on_missed(self, call: Call, id: str, answer: bytes, now: float) -> InputError | None:
        """An executor could not fetch an input from where `answer` says. Hold the call, or return why it
        fails."""
        source = self._find(id)
        blob = None if source is None else self._blobs.of.get(source)
        if blob is not None:
            if blob.error and not blob.key:
                self._missed[call] = self._missed.get(call, 0) + 1
            if self._missed.get(call, 0) > 1:
                reason = f"{NOT_STORED}: {blob.error}"
                value = failure(reason, cause=cb.RemoteError.RESULT_LOST)
                return _error(id, blob.call.header.name, value, reason)
            key = answer_forms.blob_in(answer).key if answer_forms.is_blob(answer) else ""
            self._blobs.on_unreachable(blob, key, now)
        is_keeping = blob is not None and self._blobs.is_keeping(blob)
        self._wait(call, [blob] if blob and is_keeping else [], now)
        self.due += [call] * (not is_keeping)
        return None

    def _wait(self, call: Call, awaited: Sequence[Call | Blob], now: float) -> None:
        if call.state != HELD or call.detail != WAITS:
            self._table.transition([call], HOLD, now, WAITS)
        self.waiting[call] = len(awaited)
        self._sizes[call] = size = len(call.arguments)
        self.bytes += size
        for each in awaited:
            self._waiters.setdefault(each, []).append(call)

    def forget(self, call: Call) -> None:
        """A call no longer waits here."""
        if self.waiting.pop(call, None) is not None:
            self.bytes -= self._sizes.pop(call)

    def wake(self, awaited: Iterable[Call | Blob]) -> None:
        """Calls have ended, or blobs have `settled`."""
        for each in awaited:
            has_failed = isinstance(each, Call) and each.state == DONE and each.detail[0] != pb.Outcome.DONE
            for call in self._waiters.pop(each, ()):
                if self.waiting.get(call):
                    self.waiting[call] = 0 if has_failed else self.waiting[call] - 1
                    self.due += [call] * (not self.waiting[call])

    def on_over(self, calls: Sequence[Call], now: float) -> None:
        """Calls have ended, or have gone to original executors."""
        self.wake(calls)
        self.on_ended(calls)
        for call in calls:
            self.forget(call)
            self._missed.pop(call, None)
            if (inputs := self.of.pop(call, None)) is not None:
                self._release(inputs, now)

    # --- for the dispatcher ---

    def bytes_by_machine(self, call: Call) -> Counter[str]:
        """Return how much of a call's large inputs each machine has."""
        sizes = Counter[str]()
        for each in self.of.get(call, ()) if self._blobs.of else ():
            if (blob := self._blobs.of.get(each)) is not None:
                for ip in blob.machines:
                    sizes[ip] += blob.size
        return sizes

    def serialized(self, call: Call, ip: str, now: float) -> bytes:
        """Return what follows a call's arguments in a run for a machine."""
        answers = {}
        for each in self.of.get(call, ()):
            answers[each.id] = self.answer_of(each)
            if (blob := self._blobs.of.get(each)) is not None and not blob.is_lost:
                self._blobs.copy_to(blob, ip, now)
        return cb.Arguments(inputs=answers).SerializeToString()

    def answer_of(self, source: Call) -> bytes:
        """Return a call's result as an input, or where it is."""
        if source.state != DONE:
            return answer_forms.will_be_at(source.header.key_of(source.id)) if source.is_over else NOT_READY
        if (blob := self._blobs.of.get(source)) is not None:
            return self._blobs.answer(blob)
        has_failed = source.detail[0] != pb.Outcome.DONE  # when it was made again
        return NOT_READY if has_failed or answer_forms.is_blob(source.answer) else source.answer


def _share_a_rule(one: Call, other: Call) -> bool:
    a, b = one.header, other.header
    return bool((a.limit and a.limit == b.limit) or (a.lock and a.lock == b.lock))


def _error(id: str, name: str, answer: bytes, text: str) -> InputError:
    """Return the error of an input as that of a call that needs it. It names the first call that failed."""
    value = parse(cb.Value, answer if answer_forms.is_result(answer) else failure(text))
    if value.error.input_id:
        return InputError(text, answer)
    value.error.input_id, value.error.input_name, value.error.is_final = id, name, True
    return InputError(f"its input {id} has failed: {text}", value.SerializeToString(deterministic=True))
