"""The Ingress for the simulation of faults: the real `CallHandler`, with this file in the place of its loop.

Its journal is in memory. Each record is checked here, since it shows all that has happened to the calls.
"""

from __future__ import annotations

import marshal
import math
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.calls import table as events
from ray_sched.core.calls.blobs import AWAY_S
from ray_sched.core.calls.call import SENT, Call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.effects import Sends, Write
from ray_sched.core.calls.inputs import BLOCKED, NOT_STORED
from ray_sched.core.calls.programs import Program
from ray_sched.core.calls.sessions import ENDED, SILENT, SUCCESSOR_S
from ray_sched.core.calls.table import CallTable, Record
from ray_sched.core.catalog.updates import Update
from ray_sched.core.placement.executor import Address
from ray_sched.errors import RaySchedError
from ray_sched.ingress.handler import CallHandler, Files
from ray_sched.ingress.job_file import JobFile
from ray_sched.ingress.request_ports import Counts, Peer
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.codec import Reply, refusal
from tests.faults.simulated_executors import CRASHED, Executor
from tests.faults.simulated_limits import LIMITS
from tests.faults.simulated_machines import check_loss
from tests.faults.simulated_world import DAGS, DELAY_S, LATE_S, Act, Process, Work, World, require

PROMISED_S: Final = 5.0
"""From Ray's verdict or the time-out until the calls of an executor have an error or another attempt."""
SWEEP_S: Final = 0.05
_DAGS: Final = Update(1, 0, True, {name: dag.SerializeToString() for name, dag in DAGS.items()})


class _Killed(BaseException):
    """Ends the Ingress in the middle of a turn."""


class Journal:
    """As the real one. `table` is what a new process would restore from it."""

    is_complete, is_behind, size = True, False, 0

    def __init__(self, ingress: Ingress) -> None:
        self.snapshot: Callable[[], Iterable[Any]] = tuple
        self.table = CallTable(0)
        self.appended = 0
        self.kills: dict[int, bool] = {}
        """The records at which the Ingress is killed, and whether each is written before."""
        self._ingress = ingress
        self._records: list[bytes] = []

    def records(self) -> Iterable[Any]:
        return map(marshal.loads, self._records)

    def append(self, records: list[Record]) -> None:
        world = self._ingress.world
        self.appended += 1
        is_written = self.kills.get(self.appended)
        if is_written is False:
            raise _Killed
        self._records.append(marshal.dumps(records))
        self._replay(marshal.loads(self._records[-1]))
        self._compare()
        if world.rng.random() < 0.03:
            world.seen["the journal is replaced by a snapshot"] += 1
            self._take_snapshot()
        if is_written:
            raise _Killed

    def rewrite(self) -> None:
        self._take_snapshot()

    def _replay(self, records: list[Record]) -> None:
        for record in records:
            self._ingress.rules.check(record, self.table)
            self.table.restore([record])

    def _take_snapshot(self) -> None:
        self._records = [*map(marshal.dumps, self.snapshot())]
        self.table = CallTable(0)
        self.table.restore(record for records in self.records() for record in records)
        self._compare()

    def _compare(self) -> None:
        restored, before = _rows(self.table), _rows(self._ingress.handler.owner.table)
        require(restored == before, "a restored table equals the one before", restored, before)


def _rows(table: CallTable) -> list[tuple[Any, ...]]:
    return [
        (id, c.header.raw, c.arguments, c.came_at, c.state, c.detail, c.value, c.failures, c.marks, c.inputs)
        for id, c in table.calls.items()
    ]


class Rules:
    """Checks each transition in the journal against what has really happened in the world."""

    def __init__(self, world: World) -> None:
        self.works: dict[str, Work] = {}
        """By the ids of the accepted calls."""
        self.ended: set[str] = set()
        self.sent_at: dict[str, float] = {}
        self.given_up: set[tuple[int, int]] = set()
        """The sessions and numbers of the runs whose executors have counted as gone."""
        self._world = world

    def check(self, record: Record, table: CallTable) -> None:
        """`table` is the one before the record."""
        event, ids, now, detail, values = record
        self._world.seen[event] += 1
        for position, id in enumerate(ids):
            if event == events.ADD and values[position]:  # steps have no arguments
                require(id not in self.works, "a call is accepted once", id)
                self.works[id] = self._world.work_in(values[position])
                if self._world.limits:
                    self._world.limits.on_accepted(id, now)
            elif event == events.SEND:
                self.sent_at[id] = now
            elif event == events.HAND_OVER:
                self.works[id].was_handed_over = True
            elif event == events.CANCEL and id in self.works:
                self.works[id].keys_freed += bool(self.works[id].options.key)
            elif event == events.REMAKE:
                self.ended.remove(id)
                self.works[id].was_made_again = True
                check_loss(self.works[id], self._world)
            elif event == events.RETRY:
                self._check_loss(table.calls[id], detail[2])
            elif event == events.END and values is None:  # it is refused
                self.works.pop(id, None)
            elif event == events.END:
                self._check_loss(table.calls[id], detail[1])
                if id in self.works:
                    value = values[position]
                    self._check_end(table.calls[id], *detail, value if isinstance(value, bytes) else value[0])

    def _check_loss(self, call: Call, error: str) -> None:
        if call.state == SENT and error in (ENDED, SILENT):
            self._world.seen["an executor is silent" if error == SILENT else "an executor is gone"] += 1
            self.given_up.add((call.detail[1], call.value))
            executor = self._world.executors[call.detail[0][0]]
            is_well = executor.is_up and executor.session == call.detail[1]
            was_well = executor.troubled_until + SUCCESSOR_S + LATE_S + 1 < self.sent_at[call.id]
            require(not (is_well and was_well), "no call of a healthy executor is given up", call.id)

    def _check_end(self, call: Call, kind: int, error: str, answer: bytes) -> None:
        work = self.works[call.id]
        require(call.id not in self.ended, "a call ends once", call.id)
        self.ended.add(call.id)
        work.endings.append(answer)
        work.has_failed |= kind != pb.Outcome.DONE
        if kind == pb.Outcome.DONE:
            require(work.is_right(self._world.result_in(answer)), "a result is right", work, answer)
        elif (remote := cb.Value.FromString(answer).error).input_id:
            source = self.works[remote.input_id]
            self._world.seen["a call fails with its input"] += 1
            require(work.needs(source), "an error names an input of its call", work, source)
            if remote.cause != cb.RemoteError.RESULT_LOST:
                require(source.has_failed, "an error names the call that has caused it", work, source)
            elif NOT_STORED in error:
                require(self._world.store.had_faults, "an error has a cause", work, error)
            else:
                check_loss(source, self._world)
                is_blocked = BLOCKED in error and (source.options.limit or source.options.lock)
                has_reason = "retries" in error or source.has_files or is_blocked
                require(has_reason, "a lost result is made again", source, error)
        elif kind == pb.Outcome.FAILED:
            is_loss = error in (ENDED, SILENT, CRASHED) or (len(work.invalid) == 2 and "counts" in error)
            require(is_loss or (work.failures and error == work.failure), "an error has a cause", work, error)
            may_retry = is_loss or error == "KeyError" or work.options.retry_on == (Exception,)
            is_last = call.failures + call.header.fields.repetition >= call.header.options.retries
            require(is_last or call.marks or not may_retry, "a call gets all its retries", work, error)
        else:
            work.keys_freed += bool(work.options.key)
            has_cause = work.may_be_cancelled if kind == pb.Outcome.CANCELLED else work.has_files
            require(
                has_cause, "only a call that is cancelled or has lost its files does not run", work, error
            )


class ProgramFile(dict[int, Program]):
    def add(self, number: int, record: Program) -> None:
        self[number] = record

    def remove(self, number: int) -> None:
        self.pop(number, None)

    def all(self) -> dict[int, Program]:
        return self


class _Connection(sqlite3.Connection):
    def transaction(self) -> _Connection:
        self.execute("BEGIN")
        return self

    def __del__(self) -> None:
        self.close()


class JobsInMemory(JobFile):
    def __init__(self) -> None:
        super().__init__("", is_durable=False)
        self._connection: Any = sqlite3.connect(
            ":memory:", isolation_level=None, factory=_Connection, check_same_thread=False
        )

    def _connect(self) -> Any:
        self._connections[2:] = []  # each process opens it again
        return self._connection


class Ingress(Process):
    """It is also the handler's `Outside` and its sender."""

    handler: CallHandler

    def __init__(self, world: World, config: Config) -> None:
        super().__init__(world)
        self.config = config
        self.journal = Journal(self)
        self.rules = Rules(world)
        self.unwritten = 0
        self._programs, self._jobs = ProgramFile(), JobsInMemory()
        self._known: list[Any] = []
        """The executors that the Policy knows."""
        world.ingress = self

    def start(self) -> None:
        super().start()
        world = self.world
        stand_ins: Any = self, self.journal, self._programs, SimpleNamespace(add=_ignore, drop_oldest=_ignore)
        itself, journal, programs, forwarding = stand_ins
        self.handler = CallHandler(
            self.config,
            self,
            Files(journal, programs, {}, self._jobs),
            itself,
            forwarding,
            Counts(),
            world.rng,
            world.now,
        )
        self.handler.owner.dispatcher.to_add[kinds.CPU] = ""  # executors start by themselves
        self.unwritten = 0
        self._wakes_at = self._sweeps_at = self._restored_at = math.inf
        self._heard_at: dict[Address, float] = {}
        self._verdicts: dict[Address, tuple[int, float]] = {}
        self.after(world.rng.choice([DELAY_S, 0.3]), self._learn)
        self.every(self.config.constants.heartbeat_s, self._tick)

    def die(self) -> None:
        if self.is_up:
            world = self.world
            world.seen["the Ingress is killed"] += 1
            if self.handler.knows_executors:
                self._known = self.handler.executors.statuses() if world.rng.random() < 0.8 else []
            self.kill()
            world.after(world.rng.choice([0.1, 0.5, 2.0]), self.start)

    def turn(self, act: Act, *arguments: Any) -> None:
        handler, now = self.handler, self.world.now
        try:
            act(*arguments)
            handler.flush(now)
        except _Killed:
            self.die()
            return
        if (due_at := max(handler.due_at(), now + 1e-6)) < self._wakes_at:
            self._wakes_at = due_at
            self.after(due_at - now, self._wake)
        if handler.requests.accepted and self._sweeps_at == math.inf:
            self._sweeps_at = now + SWEEP_S
            self.after(SWEEP_S, self._sweep)

    def _wake(self) -> None:
        self._wakes_at = math.inf

    def _sweep(self) -> None:
        self._sweeps_at = math.inf
        self.handler.sweep(self.world.now)

    def _learn(self) -> None:
        self._restored_at = now = self.world.now
        for name in LIMITS if self.world.limits else ():
            self.handler.jobs.ledger.set_limit(name, LIMITS[name])
        self.handler.learn(_DAGS, now)
        self.handler.learn_executors((self._known, {}), now)

    def _tick(self) -> None:
        now, timeout_s = self.world.now, self.config.scheduler.executor_timeout_s
        for call in self.handler.owner.table.calls.values():
            if call.state == SENT and call.detail[1]:
                executor = self.world.executors[address := call.detail[0][0]]
                gone_at = max(self._heard_at.get(address, 0.0), self._restored_at) + timeout_s
                life, judged_at = self._verdicts.get(address, (-1, 0.0))
                if life == executor.life and self.rules.sent_at.get(call.id, now) < judged_at:
                    gone_at = min(gone_at, max(judged_at, self._restored_at))
                require(now <= gone_at + PROMISED_S, "a call of an executor that is gone goes on", call.id)
        for machine in self.world.machines.values():
            heard_at = max(
                self._restored_at, *[self._heard_at.get(e.address, 0.0) for e in machine.executors]
            )
            machine.was_away |= now - heard_at >= min(timeout_s, AWAY_S) and not machine.has_left
        self.handler.tick(now)

    # --- messages ---

    def on_status(self, executor: Executor, body: bytes) -> None:
        self._heard_at[executor.address] = self.world.now
        self.handler.executors.on_status(body, self.world.now)

    def on_continuation(self, body: bytes) -> None:
        self.handler.pushed_when_synced(self.handler.requests.on_continuation)(body, self.world.now)

    def on_request(self, method: str, body: bytes, peer: Peer) -> None:
        """`method` is one of `CallRequests`."""
        handle = self.handler.when_synced(getattr(self.handler.requests, method))
        try:
            reply = handle(body, peer, self.world.now)
        except RaySchedError as error:
            reply = refusal(error)
        if reply is not None:
            self.reply(peer, reply if isinstance(reply, Reply) else Reply(reply))

    def on_verdict(self, executor: Executor, pid: int) -> None:
        """Ray reports the end of a process that it restarts, or with `pid` 0 that of the executor."""
        if self.is_up:
            known, will_restart = self.handler.table.executors.get(executor.address), bool(pid)
            # Only a successor knows which of several runs has started, so it has until the time-out.
            awaits_successor = will_restart and known is not None and len(known.runs) > 1
            if not executor.is_up and pid in (0, executor.pid) and not awaits_successor:
                self._verdicts[executor.address] = executor.life, self.world.now
            self.turn(self.handler.executors.died, executor.address, will_restart, pid, self.world.now)

    # --- Outside ---

    def reply(self, peer: Peer, reply: Reply) -> None:
        self.handler.save()
        client: Any = peer[0]
        self.send(client, client.on_reply, peer[1][1], reply, port="replies", is_lossy=client.is_ours)

    def request_state(self, now: float) -> None:
        """`start` has planned the answer."""

    def write(self, writes: Sequence[Write], fallbacks: Sequence[tuple[Destination, bytes]]) -> None:
        if writes or fallbacks:
            self.unwritten += 1
            self._write([*writes], [*fallbacks])

    def _write(self, writes: list[Write], fallbacks: list[tuple[Destination, bytes]]) -> None:
        store, now = self.world.store, self.world.now
        if store.down_until > now:
            self.world.seen["a write waits for the store"] += 1
            self.after(store.down_until - now + DELAY_S, self._write, writes, fallbacks)
            return
        for write in writes:
            store.put(write.key, write.content)
        for to, error in fallbacks:
            store.put(to.key, store.values.get(to.key, error))
        self.after(DELAY_S, self._on_written, writes)

    def _on_written(self, writes: list[Write]) -> None:
        self.unwritten -= 1
        for write in writes:
            if write.call is not None:
                self.handler.owner.results.on_written(write, "", self.world.now)

    def remove(self, key: str) -> None:
        self.world.store.values.pop(key, None)

    def probe(self, address: Address) -> None:
        executor, now = self.world.executors[address], self.world.now
        if executor.is_up and (executor.cut_until <= now or executor.cut_until == executor.frozen_until):
            self.world.seen["a silent executor greets"] += 1
            self._heard_at[address] = now
            self.after(DELAY_S, self.handler.owner.sessions.on_alive, address, now)

    def check_programs(self, missing: Sequence[Program]) -> None:
        for program in missing:
            if not self.world.callers[program.address].is_up:
                self.after(DELAY_S, self.handler.programs.refused, program.id, self.world.now)

    def keep_dags(self, names: Sequence[str]) -> None:
        pass

    def remove_results(self, keys: Sequence[str], then: Callable[[float], None]) -> None:
        then(self.world.now)

    def remove_shared(self, program: str) -> None:
        """No program shares values."""

    # --- the sender ---

    def push(self, address: str, *parts: bytes) -> None:
        caller = self.world.callers[address]
        self.send(caller, caller.on_message, parts, is_lossy=caller.is_ours)

    def send_typed(self, address: Address, body: bytes, message_type: bytes) -> None:
        executor = self.world.executors[address]
        self.send(executor, executor.on_message, body, message_type)

    def put_calls(self, sends: Sends) -> None:
        for to, port, body in sends:
            executor = self.world.executors[to.address]
            self.send(executor, executor.on_message, body, port, is_lossy=False)

    def flush(self, now: float) -> list[Any]:
        return []

    def give_up(self, address: Address, linger_ms: int = 0) -> None:
        """Messages that are on their way may still arrive."""

    def close_caller(self, address: str) -> None:
        """The same."""


def _ignore(*arguments: object, **keywords: object) -> None:
    pass
