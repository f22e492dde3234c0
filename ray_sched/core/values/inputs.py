"""Calls that need the results of other calls, their *inputs*.

Such a call is held until all its inputs have results. It keeps its inputs in the table until it ends, and
gets their answers with each run. It fails with the first input that fails, without an attempt.

| a large input | the call |
| --- | --- |
| cannot be fetched | waits until its machine has copied it to the store |
| is lost, and its call has `retries` left | waits until that call has run again |
| is lost otherwise | fails |

A large result is a *blob* (`blobs.py`). A *step* is the call of one function of a DAG.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.states import HOLD, REMAKE, Ended, Forgotten, NeedsInputs
from ray_sched.core.calls.table import CallTable
from ray_sched.core.values.blob_states import Blob
from ray_sched.core.values.blobs import LOST, Blobs, at_result_key_only, why_not_again
from ray_sched.core.values.holds import Holds
from ray_sched.errors import NoResourcesError
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import CallHeader, Outcome
from ray_sched.wire.codec import parse

WAITS: Final = NeedsInputs()
BLOCKED: Final = f"{LOST}; recomputing it needs the limit or the lock that this DAG holds"
DAG_HINT: Final = "a DAG with `retries` then runs again"
FREED: Final = "its result is needed to recompute a lost result, but was removed"
UNKNOWN: Final = "its result is no longer available: it was lost when the group stopped, or has expired"
NOT_STORED: Final = "its result cannot be fetched from its machine, and cannot be written to the store"
NOT_READY: Final = answer_forms.of_blob(cb.BlobRef(name="?"))
"""The answer for an input that has no result now. No executor can fetch it, so the call comes back and waits.
"""
STAND_IN: Final = CallHeader(name="input").SerializeToString()


def is_stand_in(call: Call) -> bool:
    """Return whether a record has only the result of a call that is no longer known."""
    return call.has_ended and call.header.raw == STAND_IN


class InputError(NamedTuple):
    """Why a call cannot run."""

    text: str
    value: bytes
    kind: int = Outcome.FAILED
    """MAY_RETRY if the call is a step, and another attempt at its DAG may succeed."""


class Inputs:
    def __init__(self, table: CallTable, blobs: Blobs, holds: Holds, *, has_ledger: bool = False) -> None:
        self.due: Final[deque[Call]] = deque()
        """Held calls that need another `check`. With this queue, a long chain needs no recursion."""
        self.waiting: Final[dict[Call, int]] = {}
        """The calls that are held here, each with the number of things for which it waits."""
        self.bytes = 0
        """The size of the waiting calls' arguments."""
        self.of: dict[Call, list[Call]] = {}
        """The inputs of each pending call."""
        self.ended: list[Call] = []
        """The inputs that have ended. The ledger empties the list."""
        self._table = table
        self._blobs = blobs
        self._holds = holds
        self._has_ledger = has_ledger
        self._waiters: dict[Call | Blob, list[Call]] = {}
        self._sizes: dict[Call, int] = {}
        """What each call has added to `bytes`. Its arguments are gone when it has ended."""
        self._steps_with_rules: dict[Call, None] = {}
        """Waiting steps of DAGs with a limit or a lock. They are checked whenever a call is made again."""
        self._missed: dict[Call, int] = {}
        """How often each call could not fetch an input that the store had refused."""

    @property
    def is_used(self) -> bool:
        return bool(self.of or self._waiters or self.waiting)

    @property
    def pending(self) -> tuple[Sized, ...]:
        """The collections that `take_due` empties."""
        return self.due, self._blobs.settled

    def take_due(self, most: int) -> Iterator[Call]:
        """Yield up to `most` calls for `check`. Some may no longer wait for inputs."""
        for _ in range(most):
            self.wake(self._blobs.settled)
            self._blobs.settled.clear()
            if not self.due:
                return
            yield self.due.popleft()

    def take(self, call: Call) -> list[Call]:
        """Hold the inputs of a pending call, and return those that are known."""
        if (inputs := self.of.get(call)) is None:
            known = self._table.calls
            inputs = self.of[call] = [known[id] for id in call.inputs if id in known]
            for each in inputs:
                each.add_holder(Holder.CALL)
                self._blobs.on_needed(each)
        return inputs

    def check(self, call: Call, whole: Call, now: float) -> bool | InputError:
        """Return whether a call has its inputs, or why it never will. Hold a call that has to wait for them.

        `whole` is the call itself, or the DAG call of which it is a step.
        """
        self.forget(call)
        inputs = self.take(call)
        if len(inputs) < len(call.inputs):
            unknown = {*call.inputs}.difference(each.id for each in inputs)
            return _lost(min(unknown), "?", UNKNOWN)
        if error := next(filter(None, map(self._error_of, inputs)), None):
            return error
        missing = [each for each in inputs if self._is_missing(each)]
        has_rules = call is not whole and whole.header.is_ruled  # a running DAG keeps its limit and its lock
        if has_rules and (blocked := self._first_with_rule_of(whole, missing)) is not None:
            return _lost_for_dag(blocked, BLOCKED)
        call.input_bytes = sum(len(each.answer) for each in inputs if not answer_forms.is_blob(each.answer))
        for each in missing:
            self.make_again(each, now)
        if awaited := missing or [*filter(_writes_result_key, inputs)]:
            self._wait(call, awaited, now)
            if has_rules:
                self._steps_with_rules[call] = None
        return not awaited

    def _first_with_rule_of(self, dag: Call, missing: list[Call]) -> Call | None:
        """Return a call that the `missing` inputs need, and that would wait for the DAG's limit or lock."""
        known, to_run, seen = self._table.calls, [*missing], {*missing}
        while to_run:
            if _share_a_rule(call := to_run.pop(), dag):
                return call
            sources = {known[id] for id in call.inputs if id in known} - seen
            seen |= sources
            to_run += sorted(filter(self._is_missing, sources), key=lambda each: each.id)
        return None

    def _error_of(self, source: Call) -> InputError | None:
        """Return why an input will never have a result."""
        name, state = source.header.name, source.state
        if isinstance(state, Forgotten):  # a job that was refused after all, or has failed and runs again
            ends = (each.state.error for each in source.history() if isinstance(each.state, Ended))
            reason = next(ends, UNKNOWN)
            return _error(source.id, name, failure(reason), reason)
        if isinstance(state, Ended) and not source.has_succeeded:
            return _error(source.id, name, source.answer, state.error)
        if source.header.is_step:  # only a further attempt at its DAG makes it again
            return _lost_for_dag(source, f"{LOST}; {DAG_HINT}") if self._is_missing(source) else None
        if answer_forms.is_blob(source.answer) and (reason := self.why_gone(source)):
            return _lost(source.id, name, reason)
        return None

    def _is_missing(self, source: Call) -> bool:
        """Return whether an input has no result yet, or its result must be made again."""
        if not answer_forms.is_blob(source.answer):
            return not source.is_over
        blob = self._blobs.of.get(source)
        return at_result_key_only(source) is None if blob is None else blob.is_lost

    def find(self, id: str) -> Call | None:
        """Return the call whose result a client asks for. A stand-in counts only while it has that result."""
        call = self._table.calls.get(id)
        if call is not None and is_stand_in(call) and answer_forms.is_blob(call.answer):
            return call if call in self._blobs.of else None
        return call

    def locate(self, id: str, unreachable: str, now: float) -> bytes:
        """Return the reply to a `Locate`. Raises NoResourcesError."""
        if (item := self._blobs.item_named(id)) is not None and not item.is_lost:
            return self._next_place(item, unreachable, now)
        call = self.find(id)
        if call is None:
            return failure(UNKNOWN, cause=cb.RemoteError.RESULT_LOST)
        blob = self._blobs.of.get(call)
        if not answer_forms.is_blob(call.answer) and (blob is None or blob.is_cached):
            return call.answer
        if blob is not None:  # a client looks there before it asks
            self._blobs.on_not_at_result_key(blob)
        if reason := self.why_gone(call):
            return failure(reason, cause=cb.RemoteError.RESULT_LOST)
        if blob is None or blob.is_lost:
            self.make_again(call, now)
            return b""
        return self._next_place(blob, unreachable, now)

    def _next_place(self, blob: Blob, unreachable: str, now: float) -> bytes:
        if unreachable != (blob.key or blob.name):  # the client has not tried the last place
            return self._blobs.answer(blob)
        if refusal := self._blobs.take_refusal(blob):
            raise NoResourcesError(f"{NOT_STORED}: {refusal}")
        self._blobs.on_unreachable(blob, unreachable, now)
        return b""

    def why_gone(self, call: Call) -> str:
        """Return why a call's blob is gone for good; "" if the blob exists, or can be made again."""
        blob = self._blobs.of.get(call)
        if (blob is not None and not blob.is_lost) or not (reason := why_not_again(call)):
            return ""
        return f"{FREED if blob is None else LOST}; {reason}"

    def make_again(self, call: Call, now: float) -> None:
        if call.has_ended:
            self._blobs.remove(call)
            self._table.transition([call], REMAKE, now, WAITS)
            self.take(call)
            self.due.append(call)
            self.due.extend(self._steps_with_rules)

    def on_missed(self, call: Call, id: str, answer: bytes, now: float) -> InputError | None:
        """Handle an input that an executor could not fetch from the place in `answer`.

        Hold the call and return None, or return why the call fails.
        """
        id = call.header.fields.input_ids.get(id, id)
        source = self._table.calls.get(id)
        blob = None if source is None else self._blobs.of.get(source)
        if blob is not None:
            if blob.error:
                self._missed[call] = self._missed.get(call, 0) + 1
            if self._missed.get(call, 0) > 1:
                return _lost(id, blob.call.header.name, f"{NOT_STORED}: {blob.error}")
            tried = answer_forms.blob_in(answer) if answer_forms.is_blob(answer) else cb.BlobRef()
            if tried.result_key:
                self._blobs.on_not_at_result_key(blob)
            self._blobs.on_unreachable(blob, tried.key, now)
        if blob is not None and blob.is_uploading:
            self._wait(call, [blob], now)
        else:
            self.hold(call, now)
            self.due.append(call)
        return None

    def hold(self, call: Call, now: float) -> None:
        """Let a call that is in no queue wait here, until it is put into `due`."""
        self._wait(call, [], now)

    def waiters_of(self, call: Call) -> Sequence[Call]:
        """Return the calls that wait for a pending call's result. Some may have ended meanwhile."""
        return self._waiters.get(call, ())

    def _wait(self, call: Call, awaited: Sequence[Call | Blob], now: float) -> None:
        if not isinstance(call.state, NeedsInputs):
            self._table.transition([call], HOLD, now, WAITS)
        self.waiting[call] = len(awaited)
        self._sizes[call] = size = len(call.arguments)
        self.bytes += size
        for each in awaited:
            self._waiters.setdefault(each, []).append(call)

    def forget(self, call: Call) -> None:
        """Remove a call from the waiting ones."""
        if self.waiting.pop(call, None) is not None:
            self.bytes -= self._sizes.pop(call)
            self._steps_with_rules.pop(call, None)

    def wake(self, awaited: Iterable[Call | Blob]) -> None:
        """Update the calls that wait for these ended calls or `settled` blobs. Put ready ones into `due`."""
        for each in awaited:
            has_failed = isinstance(each, Call) and each.has_ended and not each.has_succeeded
            for call in self._waiters.pop(each, ()):
                if self.waiting.get(call):
                    self.waiting[call] = 0 if has_failed else self.waiting[call] - 1
                    self.due.extend([call] * (not self.waiting[call]))

    def on_over(self, calls: Sequence[Call], now: float) -> None:
        """Handle calls that have ended or gone to Cloudburst executors: wake waiters, and release inputs."""
        self.wake(calls)
        for call in calls:
            if self._has_ledger and Holder.CALL in call.holders:
                self.ended.append(call)
            self.forget(call)
            self._missed.pop(call, None)
            if (inputs := self.of.pop(call, None)) is not None:
                self._holds.release(inputs, Holder.CALL, now)

    # --- for the dispatcher ---

    def large(self, call: Call) -> list[Blob]:
        """Return the large results among a call's inputs."""
        return [*filter(None, map(self._blobs.of.get, self.of.get(call, ())))]

    def stored_keys(self, call: Call) -> list[str]:
        """Return the store keys of the inputs that an executor has to read from the store."""
        answers = (each.answer for each in self.of.get(call, ()) if each not in self._blobs.of)
        return [*filter(None, map(answer_forms.stored_key, answers))]

    def serialized(self, call: Call, ip: str, now: float) -> bytes:
        """Return the serialized inputs that follow a call's arguments in a run on the machine `ip`."""
        answers = {}
        for each in self.of.get(call, ()):
            answers[each.id] = self.answer_of(each)
            if (blob := self._blobs.of.get(each)) is not None and not blob.is_lost:
                self._blobs.copy_to(blob, ip, now)
        if ids := call.header.fields.input_ids:
            answers = _by_name(answers, ids)
        return cb.Arguments(inputs=answers).SerializeToString()

    def answer_of(self, source: Call) -> bytes:
        """Return a call's result as an input, or where it is."""
        if not source.has_ended:
            return answer_forms.will_be_at(source.header.key_of(source.id)) if source.is_over else NOT_READY
        if (blob := self._blobs.of.get(source)) is not None:
            return self._blobs.answer(blob)
        has_failed = not source.has_succeeded  # when it was made again
        return NOT_READY if has_failed or answer_forms.is_blob(source.answer) else source.answer


def _writes_result_key(source: Call) -> bool:
    """Return whether an input's result key is not written yet. Calls behind it may read that key."""
    return source.header.has_own_result and Holder.WRITE in source.holders


def _by_name(answers: dict[str, bytes], ids: Mapping[str, str]) -> dict[str, bytes]:
    """Return the answers by the names that the arguments use for them. Answers of steps keep their ids."""
    named = {*ids.values()}
    of_steps = {id: answer for id, answer in answers.items() if id not in named}
    return of_steps | {name: answers[id] for name, id in ids.items() if id in answers}


def _share_a_rule(one: Call, other: Call) -> bool:
    a, b = one.header, other.header
    return bool((a.limit and a.limit == b.limit) or (a.lock and a.lock == b.lock))


def _lost(id: str, name: str, reason: str) -> InputError:
    return _error(id, name, failure(reason, cause=cb.RemoteError.RESULT_LOST), reason)


def _lost_for_dag(source: Call, reason: str) -> InputError:
    return _lost(source.id, source.header.name, reason)._replace(kind=Outcome.MAY_RETRY)


def _error(id: str, name: str, answer: bytes, text: str) -> InputError:
    """Return the error of an input as that of a call that needs it. It names the first call that failed."""
    value = parse(cb.Value, answer if answer_forms.is_result(answer) else failure(text))
    if value.error.input_id:
        return InputError(text, answer)
    value.error.ClearField("arguments")  # these two are about the job that has failed first
    value.error.ClearField("prints")
    value.error.input_id, value.error.input_name, value.error.is_final = id, name, True
    return InputError(f"its input {id} has failed: {text}", value.SerializeToString(deterministic=True))
