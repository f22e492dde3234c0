"""What becomes of a call that has ended: who gets its answer, and what is stored.

A call stays in the table while it has a `Holder`. So its result is always in the table, in the store, or
where `blobs.py` says.

| the call has | its result is stored at | the caller is answered |
| --- | --- | --- |
| a store key for the result, or no address | that store key, or its id | after the write |
| an idempotency key, or `detached` | `ONCE` and its id | at once; if it is large, after the write |
| both | both places | after the writes |
| run for `LONG_CALL_S` | `RESULTS` and its id | at once |

The Ingress writes small results itself. A large one is written by its machine (`blobs.py`), and other
programs are answered after that write. Until then the attempt may still fail.

A later call may overwrite a store key that the caller has chosen. So a future gets its result itself.
Without a copy at `ONCE`, it takes a large one from that key only if the digest matches (`blobs/reader.py`).

The executor of a chain stores the result for a Cloudburst client itself. It may die before it reports that,
so the error of such a call never replaces a stored value.

A job's result needs no write if its size is at most `IN_ROW_BYTES`. It stays in the job's row, and the
embedded store reads it there (`kvs/store_file.py`).

A *row* is a job's record in SQLite. A *blob* is a large result that stays on the machine that has made it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import filterfalse
from operator import attrgetter
from typing import Final

from ray_sched.config import Config, SchedulerConfig
from ray_sched.core.calls.call import Call, Header, Holder, Result
from ray_sched.core.calls.destination import ONCE, RESULTS, SENT_WHOLE_BYTES
from ray_sched.core.calls.effects import Effects, Write
from ray_sched.core.calls.states import STORE, Ended, Forgotten, HandedOver
from ray_sched.core.calls.table import CallTable
from ray_sched.core.values.blobs import LINGER_S, Blobs, at_result_key_only
from ray_sched.core.values.callers import Callers, Recipient
from ray_sched.core.values.holds import Holds
from ray_sched.core.values.idempotency_keys import CallKeys
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms, blocks
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

CLAIM_S: Final = 60.0
"""Time that a client has to look up its futures, from its first message to a restarted Ingress."""
FUTURES_S: Final = 86_400.0
"""Time for which a silent client keeps its futures. It is long, because the client's computer may sleep."""
RESTORED_S: Final = 3600.0
"""Time that clients have after a restart to ask for results that they had not confirmed."""
NOT_KEPT: Final = failure("its result was sent to the client that made the call, and was not stored")
NOT_IN_STORE: Final = failure("its result is not in the store, which was full or did not answer")
"""Persisted rows are compared with these bytes (`kvs/store_file.py`), so the text must not change."""
IN_ROW_BYTES: Final = 2048
"""Lists of jobs read their rows, and the rows of other jobs copy their inputs. So this is small."""
STORE_AWAY_S: Final = 10.0
"""The store counts as away if no write has ended for this time."""

_id_of: Final = attrgetter("id")
_answer_of: Final = attrgetter("result.answer")
_has_kept_result: Final = attrgetter("result.is_kept")
_holders_of: Final = attrgetter("holders")


class HeldFutures:
    """For each client, the calls with blobs whose futures it has. These calls have the holder `FUTURE`.

    This is not in the journal: a client that sees a restart looks these calls up again. Until the time for
    that is over, the client counts as having the futures of all its calls with blobs.

    A blob is freed when no future and no pending call needs it.
    """

    def __init__(self) -> None:
        self._calls: dict[str, dict[str, Call]] = {}
        self._heard_at: dict[str, float] = {}
        self._after_goodbye: set[str] = set()
        self._unclaimed: dict[str, tuple[float, set[str]]] = {}
        """After a restart: the calls that each client has not looked up, and until when they stay."""

    def restore(self, calls: Iterable[Call], until: float, now: float) -> None:
        for call in calls:
            self.add(call.header.caller, call, now)
            self._unclaimed.setdefault(call.header.caller, (until, set()))[1].add(call.id)

    def add(self, caller: str, call: Call, now: float) -> None:
        calls = self._calls.setdefault(caller, {})
        self._heard_at.setdefault(caller, now)
        if caller in self._unclaimed:
            self._unclaimed[caller][1].discard(call.id)
        if call.id not in calls:
            calls[call.id] = call
            call.add_holder(Holder.FUTURE)

    def on_heard(self, caller: str, now: float) -> None:
        if caller in self._calls:
            self._heard_at[caller] = now
        if caller in self._unclaimed:
            until, ids = self._unclaimed[caller]
            self._unclaimed[caller] = min(until, now + CLAIM_S), ids

    def release(self, release: pb.Release) -> list[Call]:
        """Forget the futures that a client has dropped.

        Return the calls that must lose the holder `FUTURE`.
        """
        caller = release.caller
        calls = self._calls.get(caller, {})
        ids = calls.keys() - {*release.ids} if release.all_others else release.ids
        released = [calls.pop(id) for id in ids if id in calls]
        if not calls:
            self._forget(caller)
        elif release.all_others:
            self._after_goodbye.add(caller)
            self._unclaimed.pop(caller, None)
        return released

    def depart(self, caller: str) -> list[Call]:
        return [] if caller in self._after_goodbye else self._forget(caller)

    def expire(self, now: float) -> list[Call]:
        silent = [caller for caller, at in self._heard_at.items() if now - at >= FUTURES_S]
        released = [call for caller in silent for call in self._forget(caller)]
        for caller in [caller for caller, (until, _) in self._unclaimed.items() if now >= until]:
            released += self.release(pb.Release(caller=caller, ids=sorted(self._unclaimed.pop(caller)[1])))
        return released

    def _forget(self, caller: str) -> list[Call]:
        self._heard_at.pop(caller, None)
        self._after_goodbye.discard(caller)
        self._unclaimed.pop(caller, None)
        return [*self._calls.pop(caller, {}).values()]


class Backlog:
    """Counts the results that are on their way to the store. The queue's limits apply to them, too."""

    def __init__(self, limits: SchedulerConfig) -> None:
        self._limits = limits
        self._count = 0
        self._bytes = 0
        self._moved_at = 0.0

    def add(self, write: Write, now: float) -> None:
        if not self._count:
            self._moved_at = now
        self._count += 1
        self._bytes += _size_of(write)

    def remove(self, write: Write, now: float) -> None:
        self._count -= 1
        self._bytes -= _size_of(write)
        self._moved_at = now

    def is_stuck(self, now: float) -> bool:
        """Return whether the store is away, and no further results may wait for it."""
        limits = self._limits
        is_full = self._count >= limits.max_waiting_calls or self._bytes >= limits.max_waiting_bytes
        return bool(self._count) and is_full and now - self._moved_at >= STORE_AWAY_S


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
        self._rows_keep_results = config.has_own_store and config.kvs.result_ttl_s > 0
        """Whether small results of jobs stay in their SQLite rows.

        Not with Anna, which cannot read rows, and not if results never expire, because all rows do.
        """
        self.callers = Callers(effects, holds, config.scheduler.max_waiting_bytes, first_stream)
        self.keys = CallKeys(holds)
        self.futures = HeldFutures()
        self.backlog = Backlog(config.scheduler)
        self.watching: set[tuple[Recipient, str]] = set()
        """The entries of `_watchers` for all calls, as one set."""
        self._watchers: dict[Call, dict[tuple[Recipient, str], None]] = {}
        """Further clients that wait for a call, each with its own name for it.

        They ask again after a restart.
        """
        self._unwritten: set[Call] = set()
        """Calls that will be answered once their results are stored."""
        self._half_written: dict[Call, str] = {}
        """For a result with two writes: the store key of the one that has succeeded."""
        self._restored: deque[tuple[float, Sequence[Call]]] = deque()
        self._lingering: deque[tuple[float, Sequence[Call]]] = deque()
        """These two queues hold calls until a given time."""

    def deliver(self, calls: list[Call], now: float) -> None:
        """Deliver the results of calls with one header, which have just ended."""
        header = calls[0].header
        is_stored = header.is_stored or header.is_kept
        for call in calls if is_stored else filter(_has_kept_result, calls):
            self._store(call, now)
        if ready := [*filterfalse(self._unwritten.__contains__, calls)] if is_stored else calls:
            self._answer(header, ready, now)
        if not all(map(_holders_of, calls)):
            self._holds.forget_unheld(calls, now)

    def deliver_sink(self, call: Call, result: Result, answer: bytes | None, now: float) -> None:
        """Deliver a sink's result while other sinks have none yet. The caller's future gets `answer`."""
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
        """Register the large result with which a call has ended. Call `deliver` afterwards."""
        self._blobs.add(call, inputs, now)
        if not call.header.is_stored and not call.is_provisional:
            self._add_future(call, now)

    def add_item(self, call: Call, progress: cb.Progress, now: float) -> None:
        """Keep an item of a stream until its caller has read it."""
        self._table.add_item(call, progress.number, progress.SerializeToString(), now)
        if progress.HasField("file") and not self.callers.has_departed(call.header.caller):
            self._blobs.add_item(call, progress, now)
            self.futures.add(call.header.caller, call, now)

    def _add_future(self, call: Call, now: float) -> None:
        if not self.callers.has_departed(call.header.caller):
            self.futures.add(call.header.caller, call, now)

    def depart(self, caller: str, now: float) -> None:
        """Release the answers and the futures of a client that has ended."""
        self.callers.depart(caller, now)
        self._drop_futures(self.futures.depart(caller), now)

    def release_futures(self, release: pb.Release, now: float) -> None:
        """Release the large results that a client no longer needs."""
        self._drop_futures(self.futures.release(release), now)

    def _drop_futures(self, calls: list[Call], now: float) -> None:
        for call in calls:
            self._blobs.remove_items(call, math.inf)
        self._holds.release(calls, Holder.FUTURE, now)

    def refuse(self, header: Header, error: bytes) -> None:
        """Store the error of a call that was not accepted, and whose caller gets no reply."""
        self._effects.writes.append(Write(header.to.key, 0, error, False, None, _writer(header)))

    def hand_over(self, call: Call, now: float) -> None:
        """Send the callers the store key at which Cloudburst executors will store a call's result."""
        header = call.header
        if header.to.reply_to or self._watchers:
            answer = answer_forms.will_be_at(header.key_of(call.id))
            if header.to.reply_to:
                self.callers.answer((header.caller, header.to.reply_to), [call.id], [answer], now, [call])
            for to, name in self._take_watchers(call):
                self.callers.answer(to, [name], [answer], now, [call])

    def watch(self, call: Call, to: Recipient, name: str, now: float, resumes: bool = False) -> None:
        """Send a client a call's result under the id `name`, now or when it is ready. See `Lookup`."""
        is_own = resumes and to[0] == call.header.caller and name == call.id
        if call.count > 1 and not is_own:  # an item of a block, which has ended
            position = blocks.place_of(name)[1] - blocks.place_of(call.id)[1]
            for answer in blocks.items_in(call.answer)[position : position + 1] if call.has_ended else ():
                self.callers.answer(to, [name], [answer], now, [call])
            return
        if is_own and call in self._blobs.items:
            self.futures.add(to[0], call, now)
        blob = self._blobs.of.get(call) if is_own and not _reads_store(call.header) else None
        is_pending = call in self._unwritten or (not is_own and call in self._blobs.copies)
        if blob is not None and not is_pending:
            self.futures.add(to[0], call, now)
            answer = self._blobs.answer(blob) if blob.is_cached else call.answer
            self.callers.answer(to, [name], [answer], now, [call])
        elif call.has_ended and not is_pending:
            self.callers.answer(to, [name], [call.answer if is_own else _for_others(call)], now, [call])
        elif isinstance(call.state, HandedOver):
            answer = answer_forms.will_be_at(call.header.key_of(call.id))
            self.callers.answer(to, [name], [answer], now, [call])
        elif not is_own:
            self._watchers.setdefault(call, {})[to, name] = None
            self.watching.add((to, name))

    def _take_watchers(self, call: Call) -> Iterable[tuple[Recipient, str]]:
        watchers = self._watchers.pop(call, {})
        self.watching.difference_update(watchers)
        return watchers

    def answer_unwritten(self, call: Call, now: float) -> None:
        """Answer an ended call that leaves the table, without waiting for the store."""
        if call in self._unwritten:
            self._unwritten.remove(call)
            self._answer(call.header, [call], now)

    def waits_for_store(self, call: Call) -> bool:
        """Return whether a call has ended, but its caller gets the result only after a write."""
        return call in self._unwritten

    def is_watched(self, call: Call) -> bool:
        return call in self._watchers

    def on_written(self, write: Write, error: str, now: float) -> None:
        """Handle the end of a write: the store has taken the result, or has refused it for good.

        A job's row takes a refused result, if the result is small.
        """
        call = write.call
        assert call is not None
        if write.early_answer is not None:
            if not error:
                self._answer_early(call, write.early_answer, now)
            return
        self.backlog.remove(write, now)
        if isinstance(call.state, Forgotten):  # it was refused after all
            self._unwritten.discard(call)
        elif is_current(write) and (error or self._completes(call, write)):
            self._on_result_written(call, write.key, error, now)
        if call.holders[Holder.WRITE] == 1:
            self._half_written.pop(call, None)
        self._holds.release([call], Holder.WRITE, now)
        if call.header.has_own_result:
            self._blobs.settled.append(call)

    def _completes(self, call: Call, write: Write) -> bool:
        """Note a successful write, and return whether the store has the result at all its keys."""
        if not write.own_key or answer_forms.is_blob(write.content):  # a machine reports both writes at once
            return True
        return self._half_written.setdefault(call, write.key) != write.key

    def _on_result_written(self, call: Call, key: str, error: str, now: float) -> None:
        if not error and call.header.is_kept:
            key = call.header.place_of(call.id)
        was_waiting, answer = call in self._unwritten, call.answer
        self._unwritten.discard(call)
        from_store = call.header.is_stored and (bool(error) or _reads_store(call.header))
        if from_store:
            self._answer_from_store(call, key, error, now)
        self._note_write(call, key, error, now)
        if was_waiting and not from_store:
            self._answer_with_blob(call, answer, now)
        self._answer_watchers(call, now)

    def _answer_from_store(self, call: Call, key: str, error: str, now: float) -> None:
        """Answer a caller that may read its result from the store. A refused write may fail the call."""
        if error and not _fits_in_row(call):
            lost = Result(failure(f"its result cannot be stored at the store key {key!r}: {error}"))
            self._table.transition([call], STORE, now, Ended(pb.Outcome.FAILED, error), results=[lost])
            self._blobs.remove(call)
        answer = call.answer if error or _is_sent_whole(call.result) else answer_forms.stored_at(key)
        self._answer_caller(call.header, [call], [answer], now)

    def _answer_with_blob(self, call: Call, answer: bytes, now: float) -> None:
        """Answer the caller after a write. It reads a large result from its machine, if that still has it."""
        if call in self._blobs.of:
            self._add_future(call, now)
        else:
            answer = call.answer
        self._answer_caller(call.header, [call], [answer], now)

    def _note_write(self, call: Call, key: str, error: str, now: float) -> None:
        """Note in the table where a result is from now on."""
        header, at_key = call.header, answer_forms.stored_at(key)
        is_large = answer_forms.is_blob(call.answer)
        if not error and call.has_succeeded and _moves_to_store(call):
            self._note_stored(call, Result(at_key), now)
            self._blobs.on_stored(call, now)
            if is_large and not _reads_store(header):
                self._hold(self._lingering, [call], now + LINGER_S)
        elif header.is_kept or (header.has_own_result and not error):  # for the call's row or its future
            self._note_stored(call, Result(self._blobs.lasting_answer(call)), now)
        elif is_large and not header.is_stored:  # the result of a long call, whose caller has the blob
            stored = b"" if error else at_key
            self._note_stored(call, Result(self._blobs.lasting_answer(call), True, 0, stored), now)
        elif not error and header.to.key and (header.lock or call.holders.keys() != {Holder.WRITE}):
            # This frees the lock. And a restart would write again, and undo later writes to that store key.
            self._note_stored(call, Result(call.answer), now)

    def _note_stored(self, call: Call, result: Result, now: float) -> None:
        self._table.transition([call], STORE, now, call.state, results=[result])

    def expire(self, now: float) -> None:
        self.callers.expire(now)
        self.keys.expire(now)
        self._drop_futures(self.futures.expire(now), now)
        self._blobs.tick(now)
        for held in self._restored, self._lingering:
            while held and held[0][0] <= now:
                self._holds.release(held.popleft()[1], Holder.TIME, now)

    def keep(self, calls: Sequence[Call], now: float) -> None:
        """Keep ended calls in the table for `RESTORED_S`, so that clients can find them after a restart."""
        if calls:
            self._hold(self._restored, calls, now + RESTORED_S)

    def repeat_items(self, now: float) -> None:
        """Send the unread items of streams again after a restart, before any later item or result. Clients
        ignore those that they already have.
        """
        for call, items in self._table.unread.items():
            to = call.header.caller, call.header.reply_to
            for _, raw in sorted(items.items()):
                progress = cb.Progress.FromString(raw)
                if progress.HasField("file"):
                    self._blobs.add_item(call, progress, now)
                if call.header.reply_to:
                    self.callers.progress(to, call.id, progress, now)
        self.futures.restore(self._blobs.items, now + RESTORED_S, now)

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

    def _store(self, call: Call, now: float) -> None:
        header, result = call.header, call.result
        if result.is_written:
            return
        if header.is_stored or header.is_kept:
            self._unwritten.discard(call)  # an earlier attempt may have had a large result
            if self._rows_keep_results and _stays_in_row(call):
                self._note_stored(call, result, now)
            else:
                write, place = _write_of(call, result), header.place_of(call.id)
                self._half_written.pop(call, None)
                self._write(call, write if write.key == place else write._replace(own_key=place), now)
                if header.is_stored or call.is_provisional:
                    self._unwritten.add(call)
            if self._keep_key(call, now):
                link = answer_forms.stored_at(header.place_of(call.id))
                self._effects.writes.append(Write(RESULTS + header.key, 0, link, True))
        elif self._keeps_copies and header.to.reply_to and not self.backlog.is_stuck(now):
            self._write(call, Write(RESULTS + call.id, 0, result.stored or result.answer, True, call), now)

    def _write(self, call: Call, write: Write, now: float) -> None:
        is_blob = answer_forms.is_blob(write.content)
        for each in [write] if is_blob else write.parts():
            call.add_holder(Holder.WRITE)
            self.backlog.add(each, now)
            if is_blob:
                self._blobs.write(each, now)
            else:
                self._effects.writes.append(each)

    def _keep_key(self, call: Call, now: float) -> bool:
        """Return whether an ended call keeps its idempotency key. Free the key if it does not."""
        if not call.header.key:
            return False
        if call.outcome in (pb.Outcome.CANCELLED, pb.Outcome.NOT_RUN):
            self.keys.remove(call, now)
        self.keys.on_ended(call)
        return self.keys.has(call)

    def _answer(self, header: Header, calls: list[Call], now: float) -> None:
        self._answer_caller(header, calls, [*map(_answer_of, calls)], now)
        if self._watchers:
            for call in filterfalse(self._blobs.copies.__contains__, calls):
                self._answer_watchers(call, now)

    def _answer_caller(self, header: Header, calls: list[Call], values: list[bytes], now: float) -> None:
        to = header.to
        if to.address:
            self._effects.to_callers += [(to.address, (value,)) for value in values]
        elif to.reply_to:
            self.callers.answer((header.caller, to.reply_to), map(_id_of, calls), values, now, calls)

    def _answer_watchers(self, call: Call, now: float) -> None:
        for recipient, name in self._take_watchers(call):
            self.callers.answer(recipient, [name], [_for_others(call)], now, [call])

    def _hold(self, held: deque[tuple[float, Sequence[Call]]], calls: Sequence[Call], until: float) -> None:
        held.append((until, calls))
        for call in calls:
            call.add_holder(Holder.TIME)


def is_current(write: Write) -> bool:
    """Return whether a write still has its call's result. A lost result may have been made again since."""
    call = write.call
    if call is None or not call.has_ended:
        return False
    is_own_answer = write.key == write.own_key and write.content == call.answer
    return is_own_answer or write.content == (call.result.stored or call.answer)


def _size_of(write: Write) -> int:
    content = write.content
    return answer_forms.blob_in(content).size if answer_forms.is_blob(content) else len(content)


def _reads_store(header: Header) -> bool:
    """Return whether a caller reads large results from the store."""
    return header.is_stored and not header.has_own_result


def _moves_to_store(call: Call) -> bool:
    """Return whether a result that was written is read from the store from then on."""
    header, is_blob = call.header, answer_forms.is_blob(call.answer)
    if header.has_own_result:
        return header.is_kept and (is_blob or len(call.answer) > SENT_WHOLE_BYTES)  # too large for its row
    return header.is_kept or (header.is_stored and is_blob)


def _is_sent_whole(result: Result) -> bool:
    if answer_forms.is_blob(result.answer):
        return False
    is_of_other_sink = bool(result.stored) and not result.lattice_type
    return is_of_other_sink or len(result.answer) <= SENT_WHOLE_BYTES


def _stays_in_row(call: Call) -> bool:
    """Return whether a job's result can stay in its row: small, no lattice, and with no chosen store key."""
    header, result = call.header, call.result
    if not (header.is_job and Holder.ROW in call.holders and call.has_succeeded):
        return False
    if header.to.key or result.stored or _writer(header):
        return False
    return len(result.answer) <= IN_ROW_BYTES and answer_forms.is_result(result.answer)


def _fits_in_row(call: Call) -> bool:
    """Return whether a row can take a result that the store has refused."""
    is_small = len(call.answer) <= SENT_WHOLE_BYTES and not answer_forms.is_blob(call.answer)
    return call.header.is_job and not call.header.to.key and is_small


def _write_of(call: Call, result: Result) -> Write:
    header = call.header
    key = header.key_of(call.id)
    expires = not header.to.key or key.startswith(ONCE)
    yields = header.executor_may_store and call.has_ended and not call.has_succeeded
    content = result.stored or result.answer
    return Write(key, result.lattice_type, content, expires, call, _writer(header), yields=yields)


def _writer(header: Header) -> str:
    return header.to.writer if header.is_stored and header.to.causal else ""


def _for_others(call: Call) -> bytes:
    """Return the answer for other programs, which have neither the caller's modules nor its files."""
    result = call.result
    is_plain = not (result.lattice_type or answer_forms.is_blob(result.stored))
    if result.stored and is_plain and not call.header.is_stored:
        return result.stored
    if not answer_forms.is_blob(call.answer):
        return call.answer
    if call.latest_event == STORE and (ref := at_result_key_only(call)) is not None:
        return answer_forms.of_blob(ref)
    return NOT_IN_STORE if call.header.is_kept else NOT_KEPT
