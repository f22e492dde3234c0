"""Tracks where the large results are, and who needs them.

A large result is a *blob*: it stays in the folder of the machine that has made it, and the call's answer only
says where it is. Machines that run calls with it get copies. The key-value store gets a copy if the last
machine leaves, or if somebody cannot fetch it. `blob_states.py` has the states of a blob.

A blob is removed when nothing holds its call: no future of its caller, and no pending call. A call with
`retries` keeps its arguments, and its inputs stay in the table without their blobs. So a lost blob can be
made again.

A result that is kept has a second blob, its *copy*, in the form that all programs read from the store. The
copy's only holder is a `Write`, which its machine carries out. From then on the store is the result's place,
and the blob is only a cache. Not so if the store has it only at a result key, which another call may
overwrite: that key is only the last place at which the blob's holders look (`blobs/reader.py`). After that
write, it is not made again.

A large item of a stream is a blob, too. It is removed when its caller has read it, or has dropped the stream.

Only the first machine and the store are in the journal. Executors list their machines' blobs now and then,
which repairs lost messages and shows a restarted Ingress where the copies are.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header, Holder
from ray_sched.core.calls.effects import Effects, Write
from ray_sched.core.calls.sessions import PROBE_S, ExecutorSession, Sessions
from ray_sched.core.calls.states import STORE
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import MAX_STALL_S
from ray_sched.core.values.blob_names import BLOBS, COPY, REVOKED, overwritten
from ray_sched.core.values.blob_states import (
    CACHE,
    CONFIRM,
    MISS,
    REFUSE,
    REMOVE,
    REPORT,
    TRANSITIONS,
    UPLOAD,
    WRITE,
    Blob,
    BlobState,
    Cached,
    Order,
    Removed,
    Uploaded,
    UploadFailed,
    Uploading,
    Writing,
)
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.message_types import BLOB_ORDERS

AWAY_S: Final = 5.0
"""A machine without executors counts as gone if it answers no probe for this time."""
RESTART_S: Final = 60.0
"""Time for which a machine without executors is probed. Perhaps nothing restarts them."""
MAX_ORIGINS: Final = 3
MAX_MAKERS: Final = 10_000
MAKERS_S: Final = 60.0
"""After this time without any blob, the Ingress forgets which functions make blobs."""
REPEAT_S: Final = 2.0
"""Time after which the order to copy a blob to the store is sent again."""
REFUSED_S: Final = 10.0
"""Time before the next attempt to copy a blob that the store has refused."""
LINGER_S: Final = 10.0
"""Time for which the blob of a stored result stays without a holder. A call that reads it often comes soon.
"""
LOST: Final = "its result was lost with its machine"


class Machine:
    """A machine with blobs. `timeout_s` is the time that its executors have for their first report.

    Blobs outlive the executors of their machine. A restart can take long on a busy machine, so time alone
    does not tell it from a failure. The Ingress therefore probes the port of an executor that may come back.
    A machine that runs answers the probe, if only by refusing the connection.
    """

    def __init__(self, ip: str, timeout_s: float, now: float) -> None:
        self.blobs: dict[Blob, None] = {}
        self.sessions: dict[ExecutorSession, bool] = {}
        """The machine's executors. The value is False for an executor that is leaving."""
        self.expected: set[Address] = {(ip, 0)}
        """The executors that may restart, and whose ports are probed.

        Thread 0 stands in until one reports.
        """
        self.gone_at = now + timeout_s
        """When the machine counts as gone, if it has no executors then."""
        self._probes_end_at = now + RESTART_S
        self._probed_at = -math.inf

    @property
    def stays(self) -> bool:
        return any(self.sessions.values())

    def on_executor(self, session: ExecutorSession, *, stays: bool) -> None:
        if not self.sessions:
            self.expected.clear()
        self.sessions[session] = stays
        self.expected.add(session.address)

    def on_executor_gone(self, session: ExecutorSession, now: float) -> None:
        has_reported = self.sessions.pop(session, None) is not None
        self.gone_at = now + AWAY_S if has_reported else max(self.gone_at, now + AWAY_S)
        self._probes_end_at = now + RESTART_S

    def on_alive(self, now: float) -> None:
        if self._is_awaited(now):
            self.gone_at = max(self.gone_at, now + AWAY_S)

    def take_probe(self, now: float) -> Address | None:
        """Return the executor to probe, if a probe is due."""
        if not self._is_awaited(now) or now < self._probed_at + PROBE_S:
            return None
        self._probed_at = now
        return min(self.expected)

    def _is_awaited(self, now: float) -> bool:
        may_restart = bool(self.expected) and now < self._probes_end_at
        return may_restart and not all(blob.key for blob in self.blobs)


def why_not_again(call: Call) -> str:
    """Return why a call that has ended with a blob cannot run again; "" if it can."""
    header = call.header
    if header.to.key and call.latest_event == STORE:
        return overwritten(header.to.key)
    if not header.retries:
        return "set `retries` to have lost results recomputed"
    if header.is_kept and call.latest_event == STORE:
        return "it was not written to the store"
    if call.marks or call.failures + header.fields.repetition >= header.retries:
        return "it has no `retries` left"
    return ""


def at_result_key_only(call: Call) -> cb.BlobRef | None:
    """Return a reference to a large result that names no place but its result key; None if it has none."""
    if not answer_forms.is_blob(call.answer) or not (ref := answer_forms.blob_in(call.answer)).result_key:
        return None
    return cb.BlobRef(name=ref.name, size=ref.size, result_key=ref.result_key, digest=ref.digest)


def _has_reader(call: Call) -> bool:
    """Return whether a call or a future still needs this call's blob.

    The program that made a job may have ended long ago. So a job's future counts only if the program has
    confirmed the answer.
    """
    holders = call.holders
    is_doubtful = call.header.is_job and Holder.CALLER in holders
    return Holder.CALL in holders or (Holder.FUTURE in holders and not is_doubtful)


def _was_just_refused(blob: Blob, now: float) -> bool:
    state = blob.state
    return isinstance(state, UploadFailed) and bool(state.error) and now - state.at < REFUSED_S


def _executor_for_order(sessions: Collection[ExecutorSession]) -> ExecutorSession:
    """Choose the executor that uploads a blob: the least busy one that is not leaving.

    If all are leaving, choose the one that has reported last.
    """
    if staying := [each for each in sessions if not each.is_departing]:
        return min(staying, key=lambda each: len(each.calls))
    return max(sessions, key=lambda each: each.reported_at)


class Written(NamedTuple):
    """How the write of a copy has ended."""

    write: Write
    error: str = ""
    is_lost: bool = False
    """True if the copy is gone, and the store does not have the result."""


class Blobs:
    def __init__(self, config: Config, table: CallTable, sessions: Sessions, effects: Effects) -> None:
        self.of: dict[Call, Blob] = {}
        self.items: dict[Call, dict[int, Blob]] = {}
        """The unread large items of each stream, by number."""
        self.machines: dict[str, Machine] = {}
        self.settled: Final[list[Blob | Call]] = []
        """The blobs whose upload has ended, and the calls whose write of a result key has.

        That may be without success. `Inputs` empties the list.
        """
        self.copies: dict[Call, Blob] = {}
        """The blobs in the state `Writing`."""
        self.written: Final[deque[Written]] = deque()
        """The writes of copies that have ended. The owner passes them on to `Results`."""
        self._table = table
        self._sessions = sessions
        self._effects = effects
        self._executor_timeout_s = config.scheduler.executor_timeout_s
        """The time that executors have to report after a restart."""
        self._result_ttl_s = config.kvs.result_ttl_s
        is_limited = config.has_own_store and not config.kvs.path
        self._store_bytes = config.kvs.max_bytes if is_limited else math.inf
        """A copy waits for space in the store, unless it is larger than this."""
        self._by_name: dict[str, Blob] = {}
        self._orders: dict[Blob, Order] = {}
        """The blobs in the states `Uploading` and `Writing`."""
        self._lingering: deque[tuple[float, Blob]] = deque()
        """The blobs of stored results, each with the time at which to check its holders."""
        self.to_remove: Final = defaultdict[str, list[str]](list)
        self._made_from: dict[Call, Sequence[Call]] = {}
        self._made_into = Counter[Call]()
        self._makers: set[str] = set()
        """The functions that have made blobs lately, whatever their code was."""
        self._had_blobs_at = -math.inf
        self._checked_at = math.inf

    # --- the life of a blob ---

    def add(self, call: Call, inputs: Sequence[Call], now: float) -> None:
        """Register the blob with which a call has ended. It replaces an earlier blob of that call."""
        self.remove(call)
        ref = answer_forms.blob_in(call.answer)
        self.of[call] = self._register(call, ref, now)
        if len(self._makers) >= MAX_MAKERS:
            self._makers.clear()
        self._makers.add(call.header.name.partition(GENERATED_MARK)[0])
        self._had_blobs_at = now
        if inputs and not why_not_again(call) and call not in self._made_from:
            self._made_from[call] = inputs
            self._made_into.update(inputs)

    def add_item(self, call: Call, progress: cb.Progress, now: float) -> None:
        """Register the blob of a stream's item."""
        if progress.number not in (items := self.items.setdefault(call, {})):
            items[progress.number] = self._register(call, progress.file, now)

    def _register(self, call: Call, ref: cb.BlobRef, now: float) -> Blob:
        blob = self._by_name[ref.name] = Blob(call, ref)
        for ip in ref.machines:
            self.copy_to(blob, ip, now)
            if self.machines[ip].sessions and not self.machines[ip].stays:
                self.keep(blob, now)
        return blob

    def item_named(self, name: str) -> Blob | None:
        blob = self._by_name.get(name)
        return blob if blob is not None and blob.call in self.items else None

    def remove_items(self, call: Call, read: float) -> None:
        """Remove the items of a stream whose numbers are below `read`."""
        items = self.items.pop(call, {})
        for number in [number for number in items if number < read]:
            self._remove(items.pop(number))
        if items:
            self.items[call] = items

    def on_needed(self, call: Call) -> None:
        """Note that a call has become an input. If its blob was freed, its result key may still have it."""
        if call not in self.of and (ref := at_result_key_only(call)) is not None:
            self.of[call] = self._by_name[ref.name] = Blob(call, ref)

    def has_made_one(self, header: Header) -> bool:
        """Return whether a call with this function or DAG has had a large result lately."""
        return bool(self._makers) and header.name.partition(GENERATED_MARK)[0] in self._makers

    def copy_to(self, blob: Blob, ip: str, now: float) -> None:
        blob.machines[ip] = self._machine(ip, now).blobs[blob] = None

    def remove(self, call: Call) -> None:
        if (blob := self.of.pop(call, None)) is not None:
            self._remove(blob)
        if call in self.copies:
            self._end_write(self.copies[call], "its result was removed")

    def _remove(self, blob: Blob) -> None:
        self._by_name.pop(blob.name, None)
        for ip in blob.machines:
            del self.machines[ip].blobs[blob]
            self.to_remove[ip].append(blob.name)
        blob.machines = {}
        if blob.may_be_in_store:
            self._effects.removals.append(BLOBS + blob.name)
        self._transition(blob, REMOVE, Removed())

    def _transition(self, blob: Blob, event: str, state: BlobState) -> None:
        """Change a blob's state, and with it the collections that find blobs by their states."""
        assert blob.allows(event) and isinstance(state, TRANSITIONS[event].after), (blob.state, event, state)
        before, blob.state = blob.state, state
        self._orders.pop(blob, None)
        if isinstance(before, Uploading):
            self.settled.append(blob)
        elif isinstance(before, Writing):
            del self.copies[blob.call]
        if isinstance(state, (Uploading, Writing)):
            self._orders[blob] = state.order
        if isinstance(state, Writing):
            self.copies[blob.call] = blob

    def free(self, calls: list[Call]) -> list[Call]:
        """Remove the blobs of ended calls that nothing holds. Return the calls that may leave the table."""
        if not self.of and not self._made_from:
            return calls
        unused: dict[Call, None] = {}
        while calls:
            self.remove(call := calls.pop())
            if call in self._made_into:
                continue
            unused[call] = None
            for each in self._made_from.pop(call, ()):
                self._made_into[each] -= 1
                if not self._made_into[each]:
                    del self._made_into[each]
                    if each.is_over and not each.holders:
                        calls.append(each)
        return [*reversed(unused)]

    def answer(self, blob: Blob) -> bytes:
        """Return an answer that says where a blob is now."""
        servers = [[*self.machines[ip].sessions] for ip in blob.machines]
        turns = [each[turn] for turn in range(MAX_ORIGINS) for each in servers if turn < len(each)]
        origins = [session.origin for session in turns[:MAX_ORIGINS]]
        ref = blob.ref()
        ref.machines.extend(blob.machines)
        ref.origins.extend(origins)
        return answer_forms.of_blob(ref)

    # --- results that are kept ---

    def write(self, write: Write, now: float) -> None:
        """Let a machine carry out a write whose content names a copy. The outcome will be in `written`."""
        assert write.call is not None
        ref = answer_forms.blob_in(write.content)
        copy = self._by_name[ref.name] = Blob(write.call, ref)
        for ip in ref.machines:
            self.copy_to(copy, ip, now)
        self._transition(copy, WRITE, Writing(Order(), write, ref.key))
        if (size := copy.size * len(write.parts())) > self._store_bytes:
            self._end_write(copy, f"its {size} bytes exceed the whole store: raise kvs.max_bytes")
        else:
            self._ask(copy, now)

    def _end_write(self, copy: Blob, error: str, *, is_lost: bool = False) -> None:
        assert isinstance(copy.state, Writing)
        self.written.append(Written(copy.state.write, error, is_lost))
        self._remove(copy)

    def on_stored(self, call: Call, now: float) -> None:
        """Note that a call's answer is now a store key. Its blob stays for `LINGER_S`."""
        if (blob := self.of.get(call)) is None:
            return
        self._transition(blob, CACHE, Cached(blob.key, blob.may_be_in_store))
        self._lingering.append((now + LINGER_S, blob))
        if blob.is_lost:
            self.remove(call)

    def _expire(self, now: float) -> None:
        """Remove the blobs of stored results that no reader waits for. Their calls stay much longer."""
        while self._lingering and self._lingering[0][0] <= now:
            _, blob = self._lingering.popleft()
            if self.of.get(blob.call) is not blob:
                continue
            if _has_reader(blob.call):
                self._lingering.append((now + LINGER_S, blob))
            else:
                self.remove(blob.call)

    # --- blobs in the store ---

    def keep(self, blob: Blob, now: float) -> None:
        """Let a machine copy a blob to the store.

        The blob is added to `settled` when the copying has ended.
        """
        if blob.machines and blob.allows(UPLOAD):
            self._transition(blob, UPLOAD, Uploading(Order(), blob.error))
            self._ask(blob, now)

    def lasting_answer(self, call: Call) -> bytes:
        """Return a call's answer for the journal. It has the blob's store key, if the store has the blob."""
        blob = self.of.get(call)
        if blob is None or not blob.key:
            return call.answer
        ref = blob.ref()
        if answer_forms.is_blob(call.answer):
            ref.arguments = answer_forms.blob_in(call.answer).arguments
        return answer_forms.of_blob(ref)

    def on_not_at_result_key(self, blob: Blob) -> None:
        """Note that a reader has not found a result at its result key."""
        blob.result_key = ""

    def on_unreachable(self, blob: Blob, key: str, now: float) -> None:
        """Handle a blob that a reader could not fetch.

        `key` is the store key that the reader tried, if any.
        """
        if blob.is_cached:
            self.remove(blob.call)
            return
        if key and key == blob.key:
            self._transition(blob, MISS, UploadFailed())
        self.keep(blob, now)

    def take_refusal(self, blob: Blob) -> str:
        """Return why a blob's upload has failed, or "". The next request then tries again."""
        if not blob.allows(REPORT):
            return ""
        error = blob.error
        self._transition(blob, REPORT, UploadFailed())
        return error

    def _ask(self, blob: Blob, now: float) -> None:
        """Order an executor to write a blob to the store.

        A repeated order goes to the same executor if possible, because only that one knows what it has begun.
        """
        ips = self.machines if blob.key else blob.machines  # every machine can read it from the store
        sessions = next(filter(None, (self.machines[ip].sessions for ip in ips)), None)
        if sessions is None:
            return
        order = self._orders[blob]
        if order.executor is None or order.executor not in sessions:
            order.executor = _executor_for_order(sessions)
        order.sent_at = now
        if not isinstance(blob.state, Writing):
            self._order(order.executor, pb.BlobOrders(keep=[blob.name]))
            return
        writes = [
            pb.BlobWrite(
                blob=blob.ref(),
                key=each.key,
                lattice_type=each.lattice_type,
                ttl_s=each.ttl_s(self._result_ttl_s),
            )
            for each in blob.state.write.parts()
        ]
        self._order(order.executor, pb.BlobOrders(writes=writes))

    def _on_kept(self, ip: str, kept: pb.KeptBlob, now: float) -> None:
        blob = self._by_name.get(kept.name)
        if blob is None:
            if not (kept.is_missing or kept.error or kept.name.endswith(COPY)):
                self._effects.removals.append(BLOBS + kept.name)
        elif isinstance(blob.state, Writing):
            self._end_write(blob, LOST if kept.is_missing else kept.error, is_lost=kept.is_missing)
        elif kept.is_missing:
            self._lose(blob, ip)
            if blob.is_uploading:
                self._ask(blob, now)
        elif kept.error:
            if blob.allows(REFUSE):
                self._transition(blob, REFUSE, UploadFailed(kept.error, now))
        elif blob.is_cached:
            self._transition(blob, CACHE, Cached(BLOBS + blob.name, may_be_in_store=True))
        elif blob.allows(CONFIRM):
            self._transition(blob, CONFIRM, Uploaded(BLOBS + blob.name))
            self._record_key(blob, now)

    def _record_key(self, blob: Blob, now: float) -> None:
        """Record a blob's store key in the table, with a STORE event.

        STORE also means that the call's write has ended. So if a write is in flight, its end makes the
        record.
        """
        call = blob.call
        if call.has_ended and Holder.WRITE not in call.holders and call not in self.items:
            result = replace(call.result, answer=self.lasting_answer(call))
            self._table.transition([call], STORE, now, call.state, results=[result])

    def _lose(self, blob: Blob, ip: str) -> None:
        if ip in blob.machines:
            del blob.machines[ip], self.machines[ip].blobs[blob]
        if blob.machines:
            return
        match blob.state:
            case _ if blob.is_cached:
                self.remove(blob.call)
            case Uploading(order, error):
                self._transition(blob, MISS, UploadFailed(error, order.sent_at))
            case Writing(key=""):
                self._effects.writes.append(Write(REVOKED + blob.name, 0, b"1", True))
                self._end_write(blob, LOST, is_lost=True)

    # --- machines ---

    def on_executor(self, session: ExecutorSession, stays: bool, now: float) -> None:
        """Note that an executor has a new blob server, or is leaving.

        If no executor stays on the machine, the blobs that only this machine has are copied to the store.
        """
        machine = self._machine(session.address[0], now)
        machine.on_executor(session, stays=stays)
        for blob in [] if machine.stays else self._only_on(machine):
            self.keep(blob, now)

    def on_executor_gone(self, session: ExecutorSession, now: float) -> None:
        if (machine := self.machines.get(session.address[0])) is not None:
            machine.on_executor_gone(session, now)

    def on_no_restart(self, address: Address) -> None:
        """Note that an executor has ended, and that Ray does not restart it on its machine."""
        if (machine := self.machines.get(address[0])) is not None:
            machine.expected.discard(address)

    def on_machine_alive(self, ip: str, now: float) -> None:
        """Note that a machine has answered a probe."""
        if (machine := self.machines.get(ip)) is not None:
            machine.on_alive(now)

    def on_listed(self, ip: str, names: Sequence[str], kept: Iterable[pb.KeptBlob], now: float) -> None:
        """Process an executor's list of the blobs on its machine."""
        for each in kept:
            self._on_kept(ip, each, now)
        there = self._sessions_on(ip) if names else []
        running = {f"{each.id:x}-{run:x}" for each in there for run in each.open_runs()}
        for name in names:
            if (blob := self._by_name.get(name)) is not None:
                self.copy_to(blob, ip, now)
            elif name.partition(".")[0].partition("-")[2] not in running:
                self.to_remove[ip].append(name)

    def try_retire(self, session: ExecutorSession, needed: Iterable[Call], now: float) -> bool:
        """Mark an idle executor as leaving, or prepare that and return False.

        The last executor of a machine stays while only this machine has a result of the `needed` calls. It
        also stays until the store has the machine's other blobs. This method starts to copy them.
        """
        machine = self._machine(session.address[0], now)
        if any(self._orders[copy].executor is session for copy in self.copies.values()):
            return False
        is_last = not any(stays for other, stays in machine.sessions.items() if other is not session)
        if is_last and (blobs := self._only_on(machine)):
            if {blob.call for blob in blobs}.isdisjoint(needed):
                for blob in blobs:
                    if not _was_just_refused(blob, now):
                        self.keep(blob, now)
            return False
        if session in machine.sessions:
            machine.on_executor(session, stays=False)
        return True

    def would_lose(self, ip: str) -> bool:
        """Return whether a machine has the only copy of a blob, and no executor that is known to stay."""
        machine = self.machines.get(ip)
        return machine is not None and not machine.stays and bool(self._only_on(machine))

    def _only_on(self, machine: Machine) -> list[Blob]:
        """Return the blobs that would be lost with a machine.

        Another machine counts only if it has made the blob, because a fetched copy may be incomplete.
        """
        return [
            blob
            for blob in machine.blobs
            if not (blob.key or blob.is_cached)
            and ((first := self.machines[next(iter(blob.machines))]) is machine or not first.stays)
        ]

    def _machine(self, ip: str, now: float) -> Machine:
        if ip not in self.machines:
            self.machines[ip] = Machine(ip, self._executor_timeout_s, now)
        return self.machines[ip]

    def _sessions_on(self, ip: str) -> list[ExecutorSession]:
        """Return a machine's executors, including those that have not reported since a restart."""
        return [each for each in self._sessions.by_address.values() if each.address[0] == ip]

    def tick(self, now: float) -> None:
        self._expire(now)
        if self.of:
            self._had_blobs_at = now
        elif now - self._had_blobs_at >= MAKERS_S:
            self._makers.clear()
        self._check_machines(now)
        for blob in [blob for blob, order in self._orders.items() if now - order.sent_at >= REPEAT_S]:
            self._ask(blob, now)

    def _check_machines(self, now: float) -> None:
        """Probe the machines without executors, and give up those that are gone."""
        stall_s, self._checked_at = now - self._checked_at, now
        for ip, machine in [*self.machines.items()]:
            if machine.sessions or self._sessions_on(ip):
                continue
            if stall_s > MAX_STALL_S:  # this process was suspended or busy, and has sent no probes
                machine.on_alive(now)
            if now >= machine.gone_at:
                for blob in [*machine.blobs]:
                    self._lose(blob, ip)
                del self.machines[ip]
            elif (address := machine.take_probe(now)) is not None:
                self._effects.probes.append(address)

    def flush(self) -> None:
        """Send each machine the names of the blobs to remove."""
        while self.to_remove:
            ip, names = self.to_remove.popitem()
            if (machine := self.machines.get(ip)) is not None and machine.sessions:
                self._order(
                    max(machine.sessions, key=lambda each: each.alive_at), pb.BlobOrders(remove=names)
                )

    def _order(self, session: ExecutorSession, orders: pb.BlobOrders) -> None:
        orders.session = session.id
        self._effects.to_executors.append((session.address, orders.SerializeToString(), BLOB_ORDERS))

    def sizes(self) -> Iterator[tuple[str, int, int]]:
        """Yield how many blobs each machine has, and their bytes; "" is the store."""
        stored = [blob for blob in self.of.values() if blob.key]
        for place, blobs in (*((ip, each.blobs) for ip, each in self.machines.items()), ("", stored)):
            if blobs:
                yield place, len(blobs), sum(blob.size for blob in blobs)
