"""A real `CallOwner` with executors that keep real sessions, and end their runs when a test says so."""

from __future__ import annotations

import itertools
import marshal
import random
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from ray_sched.config import Config
from ray_sched.core.calls.call import Header, header_of
from ray_sched.core.calls.effects import Effects, Write
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.executing.outcomes import Outcomes
from ray_sched.core.executing.requests import RunRequest
from ray_sched.core.owner.owner import CallOwner
from ray_sched.core.placement.executor import Address, Status
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.rules import LimitSettings
from ray_sched.core.policies import load_policy
from ray_sched.core.slices import finish
from ray_sched.serialization.values import error_in, failure, from_value, to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import ThreadStatus
from ray_sched.wire.message_types import ANSWERS, BLOB_ORDERS, CANCELLATION, RUN
from tests.core.checks import check_calls, check_table
from tests.dags import dag

CLIENT, ADDRESS = "client", "tcp://10.0.0.9:1"
CHAIN, DIAMOND, ON_GPU = "chain", "diamond", "on GPU"
DAGS = dag(CHAIN, "a->b->c"), dag(DIAMOND, "a->b->d", "a->c->d"), dag(ON_GPU, "g", gpu="g")
WAITING, RUNNING = pb.Cancellation.WAITING, pb.Cancellation.RUNNING
_sessions = itertools.count(1)


def header(name: str = "f", **fields: Any) -> Header:
    """Return a header of the client. `fields` are those of `CallHeader` and of `CallOptions`."""
    options = {key: fields.pop(key) for key in [*fields] if key in pb.CallOptions.DESCRIPTOR.fields_by_name}
    fields = {"caller": CLIENT, "reply_to": ADDRESS, **fields}
    return header_of(pb.CallHeader(name=name, options=options, **fields).SerializeToString())


def value(result: object) -> bytes:
    return to_value(result).SerializeToString()


def arguments(*given: object) -> cb.Arguments:
    return cb.Arguments(values=map(to_value, given))


def given(request: RunRequest) -> list[object]:
    return [*map(from_value, request.arguments().values)]


def error_of(answer: bytes) -> str:
    """Return the text of an error value."""
    error = error_in(cb.Value.FromString(answer))
    assert error is not None, answer
    return str(error)


class Node:
    """One of our executors."""

    def __init__(self, address: Address, functions: tuple[str, ...] = (), kind: str = "cpu") -> None:
        self.status = Status(*address, functions, kind=kind, takes_runs=True)
        self.journal: list[Any] = []
        self.orders: list[pb.BlobOrders] = []
        self.pid = 1
        self.outcomes = Outcomes(["ingress"], self.journal.append, _sessions.__next__, 0, 0.0)
        self.is_cut = False
        """Whether all messages from and to it get lost."""
        self.is_departing = False

    @property
    def open(self) -> list[RunRequest]:
        return [*self.outcomes.schedulers[0].open.values()]

    def receive(self, body: bytes, message_type: bytes, now: float) -> list[RunRequest]:
        if message_type == RUN:
            return self.outcomes.on_run(pb.Run.FromString(body), now)
        if message_type == CANCELLATION:
            self.outcomes.on_cancellation(pb.Cancellation.FromString(body))
        elif message_type == BLOB_ORDERS:
            self.orders.append(pb.BlobOrders.FromString(body))
        else:
            self.outcomes.on_credit(pb.Credit.FromString(body))
        return []

    def statuses(self, now: float, **load: Any) -> Iterator[ThreadStatus]:
        ip, tid = self.status.address
        for _, of_session in self.outcomes.take(now):
            status = ThreadStatus(
                ip=ip,
                tid=tid,
                running=True,
                pid=self.pid,
                origin=f"{ip}:{tid}",
                is_departing=self.is_departing,
                **{"open": len(self.open), **load},
            )
            status.MergeFromString(of_session)
            yield status

    def restart(self) -> None:
        """Begin a new process, which has the journal of this one."""
        records = [*self.outcomes.snapshot()]
        self.pid += 1
        self.outcomes = Outcomes(["ingress"], self.journal.append, _sessions.__next__, self.pid * 1000, 0.0)
        self.outcomes.recover(
            records, pb.Outcome(kind=pb.Outcome.MAY_RETRY, value=failure("died"), error="died")
        )


class Group:
    """Most methods return the runs that they have caused. Executors are named by their thread numbers."""

    def __init__(self, executors: int = 0, *dags: cb.Dag, **settings: Any) -> None:
        self.config = Config().replace(**settings)
        self.plans = {each.name: plan_of(each) for each in (*DAGS, *dags)}
        self.now = 1000.0
        self.limits: dict[str, LimitSettings] = {}
        self.nodes: dict[int, Node] = {}
        self.runs: list[RunRequest] = []
        self.journal: list[bytes] = []
        self.messages: list[pb.Answers] = []
        self.answers = defaultdict[str, list[bytes]](list)
        """By id; or by address, for results without an id."""
        self.writes: list[Write] = []
        """Those that the store has not answered."""
        self.effects = Effects()
        """All others."""
        self._numbers = itertools.count(1)
        self._start()
        for tid in range(executors):
            self.join(tid)

    def _start(self) -> None:
        self.table = ExecutorTable(self.config, places_calls=True)
        policy, nonce = load_policy(self.config.policy), next(self._numbers) << 40
        self.owner = CallOwner(self.config, self.table, policy, random.Random(1), nonce, 1.6e9)
        self.dispatcher, self.calls = self.owner.dispatcher, self.owner.table.calls
        self.dispatcher.plans.update(self.plans)
        self.plans = self.dispatcher.plans
        for name, settings in self.limits.items():
            self.owner.rules.set_limit(name, settings)

    def restart(self, *, from_snapshot: bool = False) -> list[RunRequest]:
        """Kill the Ingress, and begin with its journal."""
        if from_snapshot:
            self.journal = [*map(marshal.dumps, self.owner.table.snapshot())]
        self._start()
        self.writes.clear()
        self.owner.table.restore(map(marshal.loads, self.journal))
        for node in self.nodes.values():
            self.table.on_status(node.status, self.now)
        finish(self.owner.restore(self.now))
        self.owner.restore_rules((), self.now)
        return self.flush() + [run for tid in self.nodes for run in self.report(tid)]

    def flush(self) -> list[RunRequest]:
        owner, effects, runs = self.owner, self.owner.effects, []
        while owner.due_at() <= self.now:
            owner.release_due(self.now)
        while owner.send_waiting(self.now):
            pass
        owner.results.callers.flush(self.now)
        owner.blobs.flush()
        self.journal += map(marshal.dumps, owner.table.records)
        owner.table.records.clear()
        for (_, tid), body, message_type in effects.to_executors:
            if not self.nodes[tid].is_cut:
                runs += self.nodes[tid].receive(body, message_type, self.now)
        for address, parts in effects.to_callers:
            if parts[0] == ANSWERS:
                self.messages.append(message := pb.Answers.FromString(parts[1]))
                for id, answer in zip(message.ids, message.values, strict=True):
                    self.answers[id].append(answer)
            else:
                self.answers[parts[0].decode() if len(parts) == 2 else address].append(parts[-1])
        self.writes += effects.writes
        for name in effects.__slots__:
            getattr(self.effects, name).extend(getattr(effects, name))
            getattr(effects, name).clear()
        self.runs += runs
        check_table(self.table)
        check_calls(owner)
        return runs

    def later(self, seconds: float) -> list[RunRequest]:
        """Let time pass, with a heartbeat and a status of each executor in each second."""
        until, runs = self.now + seconds, []
        while self.now < until:
            self.now = min(self.now + 1.0, until)
            self.owner.tick(self.now)
            runs += self.flush()
            for tid, node in self.nodes.items():
                node.outcomes.tick(self.now)
                runs += self.report(tid)
        return runs

    # --- clients ---

    def submit(self, shared: Header, *ids: str, given: bytes = b"") -> list[RunRequest]:
        """Raises the first refusal."""
        refusals = self.owner.submit(shared, [*ids], [given] * len(ids), self.now)
        runs = self.flush()
        for _, error in refusals:
            raise error
        return runs

    def call(self, name: str = "f", id: str = "", *given: object, **fields: Any) -> list[RunRequest]:
        """Call a function or a DAG, whose first function gets the arguments."""
        message: Any = arguments(*given)
        if name in self.plans:
            message = cb.DagCall(function_args={self.plans[name].names[0]: message})
        shared = header(name, is_dag=name in self.plans, **fields)
        return self.submit(shared, id or f"call {next(self._numbers)}", given=message.SerializeToString())

    def cancel(self, name: str, scope: pb.Cancellation.Scope = WAITING) -> bool:
        was_waiting = self.owner.cancel(name, scope, self.now)
        self.flush()
        return was_waiting

    def confirm(self) -> None:
        """Confirm all answers."""
        last = self.messages[-1]
        receipt = pb.Receipt(received=last.number, seen=last.number)
        confirmation = pb.Confirmation(
            caller=last.caller, reply_to=ADDRESS, stream=last.stream, receipt=receipt
        )
        self.owner.results.callers.confirm(confirmation, self.now)
        self.flush()

    def store(self, error: str = "") -> dict[str, bytes]:
        """Let the store answer all writes, and return them by key."""
        writes, self.writes = self.writes, []
        for write in writes:
            if write.call is not None:
                self.owner.results.on_written(write, error, self.now)
        self.flush()
        return {write.key: write.content for write in writes}

    def error(self, id: str) -> str:
        """Return the error that is the only answer to a call."""
        (answer,) = self.answers[id]
        return error_of(answer)

    # --- executors ---

    def join(self, tid: int, *functions: str, ip: str = "10.0.0.1", kind: str = "cpu") -> list[RunRequest]:
        self.nodes[tid] = Node((ip, tid), functions, kind)
        return self.report(tid)

    def original(self, tid: int, *functions: str, **fields: Any) -> None:
        """An original executor reports."""
        self.table.on_status(Status("10.0.0.1", tid, functions, **fields), self.now)

    def report(self, tid: int, **load: Any) -> list[RunRequest]:
        node = self.nodes[tid]
        for status in node.statuses(self.now, **load):
            if not node.is_cut:
                self.table.on_status(node.status, self.now)
                self.owner.on_status(node.status.address, status, self.now)
        return self.flush() + (self.report(tid, **load) if node.outcomes.has_news else [])

    def tid(self, run: RunRequest) -> int:
        return next(tid for tid, node in self.nodes.items() if node.outcomes.schedulers[0] is run.owner)

    def tids(self, runs: list[RunRequest]) -> list[int]:
        return [*map(self.tid, runs)]

    def finish(self, run: RunRequest | int, result: object = None) -> list[RunRequest]:
        """End a run, or the oldest one of an executor, with a result."""
        run = self.nodes[run].open[0] if isinstance(run, int) else run
        answer = arguments(result).SerializeToString() if run.header.has_next else value(result)
        self.nodes[self.tid(run)].outcomes.succeed(run, answer)
        return self.report(self.tid(run))

    def end(
        self, run: RunRequest, kind: Any = pb.Outcome.MAY_RETRY, error: str = "it broke"
    ) -> list[RunRequest]:
        """End a run in another way."""
        self.nodes[self.tid(run)].outcomes.end(run, pb.Outcome(kind=kind, value=failure(error), error=error))
        return self.report(self.tid(run))


def ids(runs: list[RunRequest]) -> list[str]:
    return [run.id for run in runs]


def functions(runs: list[RunRequest]) -> list[str]:
    return [run.function for run in runs]
