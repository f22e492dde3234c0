"""What becomes of a call that has ended: who gets its answer, and what is stored.

A call stays in the table while it has a `Holder`. So its result is always in the table, in the store, or
where `blobs.py` says.

| the call has | its result is stored at | the caller is answered |
| --- | --- | --- |
| a key for the result, or no address | that key, or its id | after the write |
| the option `key` or `detached` | `ONCE` and its id | at once |
| run for `LONG_CALL_S` | `RESULTS` and its id | at once |
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.blobs import Blobs, HeldFutures
from ray_sched.core.calls.call import Call, Header, Holder, Result
from ray_sched.core.calls.callers import Callers, Recipient
from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.calls.effects import Effects, Write
from ray_sched.core.calls.holds import Holds
from ray_sched.core.calls.keys import CallKeys
from ray_sched.core.calls.states import STORE, Ended, Forgotten, HandedOver
from ray_sched.core.calls.table import CallTable
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

SENT_WHOLE_BYTES: Final = 1 << 16
"""A larger result that is stored for its caller is not sent, too: the caller reads it if it wants it."""
RESTORED_S: Final = 3600.0
"""Time that clients have after a restart to ask for results that they had not confirmed."""
UNCONFIRMED_S: Final = 5.0
"""Clients of 0.2 confirm nothing. A restarted Ingress repeats the answers that it sent within this time."""
NOT_KEPT: Final = failure("its result went to the program that made the call, and no copy is kept")


class Results:
    def __init__(
        self,
        config: Config,
        table: CallTable,
        effects: Effects,
        holds: Holds,
        blobs: Blobs,
        first_stream: int,
    ) -> None:
        self._table = table
        self._holds = holds
        self._blobs = blobs
        self._effects = effects
        self._keeps_copies = config.kvs.host == "embedded"  # an Anna would keep them for ever
        self.callers = Callers(effects, holds, config.scheduler.max_waiting_bytes, first_stream)
        self.keys = CallKeys(holds)
        self.futures = HeldFutures()
        self._watchers: dict[Call, dict[tuple[Recipient, str], None]] = {}
        """Further clients that wait for a call, each with its own name for it. They ask again after a
        restart."""
        self._unwritten: set[Call] = set()
        """Calls that are answered when their results are stored."""
        self._restored: deque[tuple[float, Sequence[Call]]] = deque()
        self._unconfirmed: deque[tuple[float, Sequence[Call]]] = deque()
        """Both hold calls until a time."""

    def deliver(self, calls: list[Call], now: float) -> None:
        """Deliver the results of calls with one header, which have just ended."""
        header = calls[0].header
        is_stored = header.is_stored or header.is_kept
        for call in calls:
            if is_stored or call.result.is_kept:
                self._store(call, now)
        if not header.is_stored:
            self._answer(header, calls, [call.answer for call in calls], now)
        self._holds.forget_unheld(calls, now)

    def deliver_sink(self, call: Call, result: Result, answer: bytes | None, now: float) -> None:
        """Deliver the result of a sink while others have none. The caller's future gets `answer`."""
        header = call.header
        if header.to.address:
            self._effects.to_callers.append((header.to.address, (result.answer,)))
        elif header.is_stored:
            write = _write_of(call, result)
            self._effects.writes.append(
                write._replace(call=None if answer is None else call, early_answer=answer)
            )
        elif answer is not None:
            self._answer_early(call, answer, now)

    def _answer_early(self, call: Call, answer: bytes, now: float) -> None:
        header = call.header
        if header.to.reply_to and not isinstance(call.state, Forgotten):
            self.callers.answer((header.caller, header.to.reply_to), [call.id], [answer], now)

    def add_blob(self, call: Call, inputs: Sequence[Call], now: float) -> None:
        """A call has ended with a large result. `deliver` follows."""
        self._blobs.add(call, inputs, now)
        if not self.callers.has_departed(call.header.caller):
            self.futures.add(call.header.caller, call, now)

    def depart(self, caller: str, now: float) -> None:
        """A client has ended."""
        self.callers.depart(caller, now)
        self._holds.release(self.futures.depart(caller), Holder.FUTURE, now)

    def release_futures(self, release: pb.Release, now: float) -> None:
        """A client no longer needs large results."""
        self._holds.release(self.futures.release(release), Holder.FUTURE, now)

    def refuse(self, header: Header, error: bytes) -> None:
        """Store the error of a call that was not accepted, and whose caller gets no reply."""
        self._effects.writes.append(Write(header.to.key, 0, error, False, None, _writer(header)))

    def hand_over(self, call: Call, now: float) -> None:
        """A call has gone to original executors, which store its result. Its callers have to look there."""
        header = call.header
        if header.to.reply_to or self._watchers:
            answer = answer_forms.will_be_at(header.key_of(call.id))
            if header.to.reply_to:
                self.callers.answer((header.caller, header.to.reply_to), [call.id], [answer], now, [call])
            for to, name in self._watchers.pop(call, ()):
                self.callers.answer(to, [name], [answer], now, [call])

    def watch(self, call: Call, to: Recipient, name: str, now: float, resumes: bool = False) -> None:
        """Send a client the result of a call as that of `name`: now, or when it is there. See `Lookup`."""
        is_own = resumes and to[0] == call.header.caller and name == call.id
        if is_own and call in self._blobs.of:
            self.futures.add(to[0], call, now)
        if call.has_ended and call not in self._unwritten:
            self.callers.answer(to, [name], [call.answer if is_own else _for_others(call)], now, [call])
        elif isinstance(call.state, HandedOver):
            answer = answer_forms.will_be_at(call.header.key_of(call.id))
            self.callers.answer(to, [name], [answer], now, [call])
        elif not is_own:
            self._watchers.setdefault(call, {})[to, name] = None

    def is_watched(self, call: Call) -> bool:
        return call in self._watchers

    def on_written(self, write: Write, error: str, now: float) -> None:
        """The store has taken a result, or has refused it for good. Then a job's row has it, if it is
        small."""
        call = write.call
        assert call is not None
        if write.early_answer is not None:
            if not error:
                self._answer_early(call, write.early_answer, now)
            return
        if not isinstance(call.state, Ended):  # it was refused after all
            self._unwritten.discard(call)
            return
        if call in self._unwritten:
            self._unwritten.remove(call)
            self._answer_after_write(call, write.key, error, now)
        if call.header.is_kept:  # an error stays at hand, for the call's row
            is_stored = not error and call.has_succeeded
            self._note_stored(call, answer_forms.stored_at(write.key) if is_stored else call.answer, now)
        elif not error and call.header.to.key and call.holders.keys() != {Holder.WRITE}:
            self._note_stored(call, call.answer, now)  # or a restart would undo later writes to that key
        self._holds.release([call], Holder.WRITE, now)

    def _answer_after_write(self, call: Call, key: str, error: str, now: float) -> None:
        header, result = call.header, call.result
        is_small = len(result.answer) <= SENT_WHOLE_BYTES
        fits_in_row = header.is_job and not header.to.key and is_small
        if error and not fits_in_row:
            lost = Result(failure(f"its result cannot be stored at the key {key!r}: {error}"))
            self._table.transition([call], STORE, now, Ended(pb.Outcome.FAILED, error), results=[lost])
        is_of_other_sink = bool(result.stored) and not result.lattice_type
        is_sent_whole = is_small or is_of_other_sink or bool(error)
        self._answer(header, [call], [call.answer if is_sent_whole else answer_forms.stored_at(key)], now)

    def _note_stored(self, call: Call, answer: bytes, now: float) -> None:
        self._table.transition([call], STORE, now, call.state, results=[Result(answer)])

    def expire(self, now: float) -> None:
        self.callers.expire(now)
        self.keys.expire(now)
        self._holds.release(self.futures.expire(now), Holder.FUTURE, now)
        self._blobs.tick(now)
        for held in self._restored, self._unconfirmed:
            while held and held[0][0] <= now:
                self._holds.release(held.popleft()[1], Holder.TIME, now)

    def keep(self, calls: Sequence[Call], now: float) -> None:
        """Hold calls for a restart, or for clients that look them up after one."""
        if calls:
            self._hold(self._restored, calls, now + RESTORED_S)

    def repeat_items(self, now: float) -> None:
        """Send the unread items of streams again after a restart, before any later item or result. Clients
        ignore those that they have."""
        for call, items in self._table.unread.items():
            if call.header.reply_to:
                to = call.header.caller, call.header.reply_to
                for _, progress in sorted(items.items()):
                    self.callers.progress(to, call.id, cb.Progress.FromString(progress), now)

    def restore(self, calls: list[Call], now: float) -> None:
        """Go on with the calls that an earlier process has ended."""
        self.keep([call for call in calls if call not in self._blobs.of], now)
        self.futures.restore([call for call in calls if call in self._blobs.of], now + RESTORED_S, now)
        for call in calls:
            header = call.header
            if call.latest_event == STORE:
                self._keep_key(call, now)
            elif header.is_stored or header.is_kept or call.result.is_kept:
                self._store(call, now)
            if not header.caller and header.to.reply_to and call not in self._unwritten:
                self._answer(header, [call], [call.answer], now)

    def _store(self, call: Call, now: float) -> None:
        header, result, writes = call.header, call.result, self._effects.writes
        if header.is_stored or header.is_kept:
            writes.append(_write_of(call, result))
            call.add_holder(Holder.WRITE)
            if header.is_stored:
                self._unwritten.add(call)
            if self._keep_key(call, now):
                link = answer_forms.stored_at(header.key_of(call.id))
                writes.append(Write(RESULTS + header.key, 0, link, True))
        elif self._keeps_copies and header.to.reply_to:
            writes.append(Write(RESULTS + call.id, 0, result.stored or result.answer, True, call))
            call.add_holder(Holder.WRITE)

    def _keep_key(self, call: Call, now: float) -> bool:
        """Return whether an ended call has a key that stays with it."""
        if not call.header.key:
            return False
        if call.outcome in (pb.Outcome.CANCELLED, pb.Outcome.NOT_RUN):
            self.keys.remove(call, now)
        self.keys.on_ended(call)
        return self.keys.has(call)

    def _answer(self, header: Header, calls: list[Call], values: list[bytes], now: float) -> None:
        to = header.to
        if to.address:
            self._effects.to_callers += [(to.address, (value,)) for value in values]
        elif to.reply_to:
            self.callers.answer((header.caller, to.reply_to), [call.id for call in calls], values, now, calls)
            if not header.caller:
                self._hold(self._unconfirmed, calls, now + UNCONFIRMED_S)
        for call in calls if self._watchers else ():
            for recipient, name in self._watchers.pop(call, ()):
                self.callers.answer(recipient, [name], [_for_others(call)], now, [call])

    def _hold(self, held: deque[tuple[float, Sequence[Call]]], calls: Sequence[Call], until: float) -> None:
        held.append((until, calls))
        for call in calls:
            call.add_holder(Holder.TIME)


def _write_of(call: Call, result: Result) -> Write:
    header = call.header
    key = header.key_of(call.id)
    expires = not header.to.key or key.startswith(ONCE)
    return Write(key, result.lattice_type, result.stored or result.answer, expires, call, _writer(header))


def _writer(header: Header) -> str:
    return header.to.writer if header.is_stored and header.to.causal else ""


def _for_others(call: Call) -> bytes:
    """Return the answer for other programs, which have neither the caller's modules nor its files."""
    result = call.result
    if result.stored and not result.lattice_type and not call.header.is_stored:
        return result.stored
    return NOT_KEPT if answer_forms.is_blob(call.answer) else call.answer
