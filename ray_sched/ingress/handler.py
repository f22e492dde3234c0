"""Connects the `CallOwner` with the Ingress's journal, its senders, and the other actors.

This module has no socket and no thread: `IngressLoop` adds those.

Events only change the table and leave effects. `flush` ends each turn of the loop, in four stages:

| stage | what happens | why here |
| --- | --- | --- |
| decide | held calls go on, and waiting ones get executors | the events of the turn have freed capacity |
| record | the journal and the ledger get the table's changes | the next Ingress must know what was sent |
| send | answers and runs leave | somebody waits for them |
| follow up | commits, writes to the store, reports to the Policy | they would delay the messages |

Within a stage, the order does not matter. A part without work costs one test. `save` also comes before each
reply, so a restarted Ingress knows every call that it has accepted.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections.abc import Callable, Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.messages import CallsWaiting, ExecutorBusy, HandedOverResults, Known, Supply, to_add_of
from ray_sched.config import Config
from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.calls.holders import folder_of_program
from ray_sched.core.calls.programs import Program, Programs, is_program
from ray_sched.core.catalog.updates import Subscriber, Update, UpdateOutcome
from ray_sched.core.clock import SteadyClock
from ray_sched.core.cloudburst.cloudburst_messages import CALL
from ray_sched.core.executors.executor import Address
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.jobs.ledger import SHELVED_S
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.limits.limits import ALL_JOBS
from ray_sched.core.scheduling import release_switch
from ray_sched.core.scheduling.health import Outlier
from ray_sched.core.scheduling.policies import load_policy
from ray_sched.core.scheduling.scaling import Needed
from ray_sched.core.slices import SLICE, LongWork, Work
from ray_sched.core.stats.history import Ring
from ray_sched.errors import RaySchedError
from ray_sched.ingress import call_reports
from ray_sched.ingress.call_holds import CallHolds, HoldWriter
from ray_sched.ingress.call_requests import CallRequests
from ray_sched.ingress.dag_drain import DrainSearch
from ray_sched.ingress.executor_updates import ExecutorUpdates
from ray_sched.ingress.forwarding import Outlets
from ray_sched.ingress.job_file import JobFile
from ray_sched.ingress.job_handler import JobHandler, JobOutside
from ray_sched.ingress.journal_writer import JournalWriter
from ray_sched.ingress.request_ports import Peer, count_refusal
from ray_sched.ingress.startup import DAGS, EXECUTORS, RESTORING, SERVING, Startup
from ray_sched.ingress.store_journal import StoreJournal
from ray_sched.journal.record_file import PendingRecords
from ray_sched.journal.runtime_folder import SCRATCH_FILE
from ray_sched.kvs.key_watch import KeyWatch
from ray_sched.observe.logs import entry_logger, fields, policy_error_logger
from ray_sched.observe.timeline import Recorded
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import Reply

log = logging.getLogger(__name__)

READING_COST: Final = 5
"""Reading a record of the journal takes about as long as restoring this many calls."""
LEAVE_S: Final = 1.0
"""A member drains for at least this time, so that no request of a leaving client is in flight at its end."""
T = TypeVar("T")
_port_of: Final = itemgetter(1)


class Outside(JobOutside, HoldWriter, Protocol):
    """The operations that need sockets, threads or other actors."""

    key_watch: KeyWatch
    """Calls `owner.on_stored` when store keys exist."""

    def request_state(self, now: float) -> None:
        """Request the executors and DAGs that are not known, for `learn` and `learn_executors`."""

    def request_releases(self, called: Mapping[str, str]) -> None:
        """Ask the Scheduler to create releases for functions with `setup`. `called` has each one's kind."""

    def probe(self, address: Address) -> None:
        """Connect to a silent executor. If it greets or its machine refuses, call `executors.on_probed`."""

    def check_programs(self, missing: Sequence[Program]) -> None:
        """Call `programs.refused` for each of these programs whose address refuses connections."""

    def remove_abandoned_files(self) -> None:
        """Remove the large arguments that dead programs have left in this machine's shared memory."""


class Files(NamedTuple):
    journal: StoreJournal
    programs: PendingRecords[Program]
    jobs: JobFile
    """The file of jobs. It is opened later, when the store runs."""
    start_paused: Path
    """Exists from `up --paused` until the disk has that pause, so that no restart of the Ingress loses it."""

    @classmethod
    def open(cls, path_of: Callable[[str], Path], config: Config) -> Files:
        """Open the Ingress's files. Raises OSError."""
        jobs = JobFile(config.kvs.path or str(path_of(SCRATCH_FILE)), is_durable=bool(config.kvs.path))
        journal = StoreJournal(path_of("table"), jobs)
        return cls(journal, PendingRecords(path_of("programs"), Program), jobs, path_of("start-paused"))


class CallHandler:
    def __init__(
        self, config: Config, outside: Outside, outlets: Outlets, files: Files, rng: random.Random, now: float
    ) -> None:
        self._config = config
        self._outside = outside
        self._files = files
        self._out = outlets.executors
        self._events = outlets.policy
        self._counts = counts = outlets.counts
        self.table = ExecutorTable(config, places_calls=True)
        self.members: tuple[str, ...] = (config.address,)
        """The addresses of the live members, including this one. Any thread may replace it."""
        self._clients_left_at = -math.inf
        self._updates = Subscriber()
        self._registered_us = 0
        """When the last function was registered, in microseconds of Unix time."""
        self._reported: Needed = {}
        """How many executors the calls can use, as far as the Policy knows."""
        self._sent_before = 0
        self._supply: Supply = {}
        self._unserved_since: dict[str, float] = {}
        self.history = Ring(config.constants.remembered)
        """The history of the requests that were forwarded to the Scheduler."""
        self.history.report_to(entry_logger(log, logging.DEBUG))
        self.work = LongWork()
        self.startup = Startup(self, self.work, counts, self.answer, config.constants.table_timeout_s)
        self.programs = Programs(files.programs, now)
        self._outliers: set[Outlier] = set()
        self.outlier_gauges = {("", ""): 0}
        """The metric `outliers`, by its labels. The dictionary is replaced, so any thread may read it."""
        choices = random.Random(config.policy.seed or rng.getrandbits(64))
        self._clock = clock = SteadyClock(time.time() - now)
        self.owner = owner = CallOwner(
            config,
            self.table,
            load_policy(config.policy, policy_error_logger(log)),
            choices,
            rng.getrandbits(63),
            clock.offset_s,
            SHELVED_S,
        )
        self._dispatcher = owner.dispatcher
        self._dispatcher.processes.is_running = self.programs.is_connected
        self._functions = owner.known
        for kind in config.kinds if config.ray_address else config.executor.kinds:
            self.table.to_add[kind] = ""  # until the Policy reports the supply
        self._journal = JournalWriter(files.journal, owner.table, self.work, counts.warn)
        self.jobs = JobHandler(config, owner, files.jobs, self._journal, outside, outlets, self.work)
        self._ledger = self.jobs.ledger
        self.holds = CallHolds(config, owner, self.work, outside)
        self.requests = CallRequests(config, owner, self.jobs, self.programs, outside, counts)
        self.executors = ExecutorUpdates(config, self.table, owner, self.startup, outlets)
        self._effects = effects = owner.effects
        self._callers = owner.results.callers
        self._waiting = owner.dispatcher.waiting
        self._for_outside: Final = (
            effects.writes, effects.fallbacks, effects.probes, effects.closed, effects.removals,
            effects.watches,
        )  # fmt: skip
        self._pending: Final = (
            self.work.begun, *owner.pending, owner.table.changed, owner.table.with_files,
            owner.rules.limits.new_starts, owner.blobs.to_remove, effects.to_cloudburst, *self._for_outside,
        )  # fmt: skip
        """The work lists of all components.

        If all are empty and no call waits, there is nothing to decide.
        """

    @property
    def waiting_calls(self) -> int:
        """The number of calls that wait for an executor with capacity."""
        return self._waiting.count

    @property
    def is_due(self) -> object:
        """True if there is something to do soon, even if no messages come."""
        requests = self.requests
        return requests.accepted or requests.delayed or self.startup.deferred or self._waiting.count

    def due_at(self) -> float:
        """Return when `flush` has something to do."""
        if not (self._waiting.count or any(self._pending)):
            return self.jobs.due_at
        return -math.inf if self.work.begun else min(self.jobs.due_at, self.owner.due_at())

    # --- the end of a turn ---

    def flush(self, now: float) -> None:
        """Send the calls for which there is capacity, and carry out the effects of all events so far."""
        has_work = now >= self.jobs.due_at or self._waiting.count or any(self._pending) or self._out.has_work
        if has_work:
            self.work.go_on(now)
            if self.startup.phase is RESTORING:
                self.executors.flush(now)
                return
            self._decide(now)
        self._journal.save()
        self._send(now)
        if has_work:
            self._follow_up(now)
        if not self._reported and (self.owner.sender.sent != self._sent_before or self._waiting.count):
            self._report_needed(now)  # the next heartbeat would be later

    def _decide(self, now: float) -> None:
        """Make all changes of this turn, so that the journal gets them before any message leaves."""
        owner = self.owner
        owner.decide(now)
        if owner.table.changed or owner.rules.limits.new_starts or now >= self.jobs.due_at:
            self.jobs.note_changes(now)
        if owner.table.with_files:
            owner.given.follow_table(now)
        if owner.blobs.to_remove:
            owner.blobs.flush()

    def save(self) -> None:
        """Write the changes of the table to the journal, all or none."""
        if self.startup.phase is not RESTORING:
            self._journal.save()

    def before_replies(self) -> None:
        """Write the journal and send the new calls. A Cloudburst client polls for results after its reply."""
        if self.startup.phase is not RESTORING:
            self._journal.save()
            if self._effects.to_cloudburst:
                self._send_to_cloudburst(time.monotonic())
            elif self._effects.to_executors and not any(self._pending):  # else `flush` has to decide first
                self._send(time.monotonic())

    def _send(self, now: float) -> None:
        """Send the pending messages to callers and to native executors."""
        if self._callers.unsent:
            self._callers.flush(now)
        if to_callers := self._effects.to_callers:
            for address, parts in to_callers:
                self._out.push(address, *parts)
            to_callers.clear()
        if to_executors := self._effects.to_executors:
            for message in self.jobs.pass_gates(to_executors) if self._ledger.gates else to_executors:
                self._out.send_typed(*message)
            to_executors.clear()

    def _send_to_cloudburst(self, now: float) -> None:
        sends = self.owner.effects.to_cloudburst
        self._out.put_calls(sends)
        if CALL in map(_port_of, sends):
            for executor in [executor for executor, port, _ in sends if port == CALL]:
                self._events.add(ExecutorBusy(executor.address, now, executor.booked_for))
        sends.clear()

    def _follow_up(self, now: float) -> None:
        if self._effects.to_cloudburst:
            self._send_to_cloudburst(now)
        if self._out.has_work:
            self.executors.flush(now)
        if now >= self.jobs.due_at:
            self.jobs.flush(now)
        if any(self._for_outside):
            self._start_outside_work(now)
        if self._functions.lacks_release:
            self._request_releases()

    def _start_outside_work(self, now: float) -> None:
        """Carry out the effects on the store and on connections."""
        effects = self._effects
        self._outside.writer.write(_taken(effects.writes), _taken(effects.fallbacks))
        if effects.watches:
            self._outside.key_watch.watch(_taken(effects.watches))
        for executor in _taken(effects.probes):
            self._outside.probe(executor)
        for address in _taken(effects.closed):
            self._out.close_caller(address)
        for key in _taken(effects.removals):
            self._outside.writer.remove(key)

    # --- time ---

    def read_clock(self, now: float) -> None:
        """Follow the system's clock. Call this before each heartbeat."""
        has_stepped = self._clock.follow(time.time() - time.monotonic(), now)
        self.owner.sessions.unix_offset_s = self._clock.offset_s
        if has_stepped and self.startup.is_restored:
            log.warning("the system clock has changed: schedules and jobs use the new time")
            self.jobs.on_clock_step(now)

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        self.table.age(now)
        self.executors.remove_silent(now)
        self._events.drop_oldest()
        if self.startup.phase is not SERVING:
            self._outside.request_state(now)
            self.startup.advance(now)
            return
        self.owner.tick(now)
        self.jobs.tick(now)
        self.holds.tick(now)
        self._report_needed(now)
        self._note_unserved(now)
        self._note_outliers()
        self._request_releases()
        if missing := self.programs.missing(now):
            self._outside.check_programs(missing)
        for program in self.programs.dead(now):
            self.owner.results.depart(program, now)
            if not self.programs.has_said_goodbye(program):
                log.info(
                    "a client process has died, so its calls are cancelled", extra=fields(program=program)
                )
                self.work.start(self._end_program(program), now)
        for call in self.owner.given.take_abandoned(self.programs.is_running, now):
            self.owner.stop_awaiting_arguments(call, now)
        self._journal.tick(now)

    def _note_outliers(self) -> None:
        """Log new outliers, and update their metric. A gauge keeps its value until it is set to 0."""
        outliers = {*self.owner.dispatcher.health.outliers()}
        if outliers == self._outliers:
            return
        for each in sorted(outliers - self._outliers):
            log.warning("%s %s is an outlier: the function %s is %s there, but not elsewhere", *each)
        present = {(each.name, each.reason): 1 for each in outliers}
        self.outlier_gauges = dict.fromkeys(self.outlier_gauges, 0) | present
        self._outliers = outliers

    def _end_program(self, program: str) -> Work[None]:
        yield from self.requests.cancelling.of_program(program, pb.Cancellation.RUNNING)
        if not self.owner.given.kept_calls_need_files():
            self._outside.remove_abandoned_files()
        if not self.has_other_members:  # it may have lost only this member
            self.holds.drop([folder_of_program(program)])

    def sweep(self, now: float) -> None:
        """Do what is due several times between two heartbeats."""
        self.startup.refuse_expired(now)
        self.owner.stats.update_if_long()
        self.requests.send_acceptances()
        if self._reported and self._config.ray_address and self.owner.sender.sent == self._sent_before:
            self._report_needed(now, repeats=False)  # calls wait for nodes, or the last ones end
        self._sent_before = self.owner.sender.sent

    @property
    def has_other_members(self) -> bool:
        return bool(self._config.join) or len(self.members) > 1

    def drain(self, now: float, left_s: float = 0.0) -> int | None:
        """Begin or continue the drain. `left_s` is the rest of the grace period.

        Returns how many calls still run; None if the group only waits for its clients to leave.
        """
        while self.startup.phase is RESTORING:
            self.work.go_on(now)
        has_others = self.has_other_members
        if has_others and self._clients_left_at == -math.inf:
            self._clients_left_at = now + LEAVE_S
            self._callers.send_away()
        self.work.start(self.owner.drain(left_s, now, has_other_members=has_others), now)
        running = self.owner.shutdown.running() or self.jobs_copying(now)
        return None if not running and now < self._clients_left_at else running

    def jobs_copying(self, now: float) -> int:
        """Return how many jobs wait for the store to get a large input. They would fail after a stop."""
        return self._ledger.count_copying(now) if self.startup.is_restored else 0

    def stop(self, now: float) -> None:
        """End the remaining calls, and send their answers: see `CallOwner.stop`."""
        while self.startup.phase is RESTORING or self.owner.mode.queue_sweeps:
            self.work.go_on(now)
        self.jobs.take_back(now)
        self.owner.stop(now, has_other_members=self.has_other_members)
        self.flush(now)

    def _report_needed(self, now: float, *, repeats: bool = True) -> None:
        """Send the Policy how many executors the calls can use, for as long as there are calls."""
        needed = self._dispatcher.needed(self.owner.plans, now)
        self._sent_before = self.owner.sender.sent
        if needed != self._reported or (needed and repeats):
            self._events.add(CallsWaiting(needed), urgent=not self._reported)
            self._reported = needed

    def _note_unserved(self, now: float) -> None:
        kinds = {kind for _, _, kind in self._waiting.number if not self.table.reporting[kind].items}
        self._unserved_since = {kind: self._unserved_since.get(kind, now) for kind in kinds}

    def unserved_kinds(self, now: float) -> dict[str, float]:
        """Return the kinds that have waiting calls and no executor, and for how many seconds that is so."""
        return {kind: now - since for kind, since in self._unserved_since.items()}

    def _request_releases(self) -> None:
        """Tell the Scheduler which functions with `setup` have calls, but no release."""
        self._functions.lacks_release = False
        if called := release_switch.without_release(self._waiting):
            self._outside.request_releases(called)

    def on_supply(self, supply: Supply) -> None:
        """Note the Policy's report of how many executors there are, and whether further ones may start."""
        self._supply = supply
        self.table.to_add = to_add_of(supply)
        self.table.growth = {kind: each.growth for kind, each in supply.items()}

    # --- requests ---

    def on_program(self, id: str, address: str, name: str, connection: int, now: float) -> None:
        """Note that a program runs. It may have been taken for dead."""
        self.programs.reported(id, address, name, connection, now)
        self.owner.results.callers.admit(id)

    def on_goodbye(self, id: str, now: float) -> None:
        """Note that a program ends normally."""
        self.programs.said_goodbye(id)
        if is_program(id):
            self.holds.drop([folder_of_program(id)])
        self.owner.results.depart(id[: self._config.constants.max_name_bytes], now)

    def answer(self, peer: Peer, reply: Reply) -> None:
        """Send a delayed reply."""
        if reply.reason:
            count_refusal(self._counts, reply)
        self._outside.reply(peer, reply)

    # --- what other actors know ---

    def learn(self, update: Update, now: float) -> None:
        """Apply the Scheduler's changes of DAGs and functions."""
        outcome, plans = self._updates.take(update), self.owner.plans
        if outcome is UpdateOutcome.GAP:
            self.startup.on_update_lost()
            self._outside.request_state(now)
        if outcome is not UpdateOutcome.APPLIED:
            return
        self.owner.stats.update()
        self._dispatcher.targets.clear()
        if update.is_snapshot:
            plans.clear()
        plans.learn(update.dags, update.draining)
        for name in update.dags.keys() - plans.keys():
            self.owner.stats.arrivals.forget_dag(name)
        self.executors.store.identity = update.store_id
        has_other_apps = update.kinds != self._functions.kinds
        self._functions.learn(update.settings, update.kinds, update.versions)
        self._functions.learn_releases(update.releases, now)
        self.owner.deployed_options = update.options
        codes = self._functions.codes
        codes.update({name: max(at_us, codes.get(name, 0)) for name, at_us in update.functions.items()})
        self._functions.traits.update(update.traits)
        for pin in update.pins:
            self.table.pinned(pin.address, pin.function, now)
        if self.startup.is_restored:  # otherwise at the next heartbeat
            self.jobs.follow_releases(now)
        if has_other_apps and self.owner.rules.paused and self.startup.is_restored:
            self.owner.rules.wake_all()  # a function may have left a paused app, or joined one
            self.work.start(self.owner.apply_pauses(now), now)
        if update.is_snapshot:
            self.startup.on_learned(DAGS, now)

    def on_registered(self, function: str) -> None:
        """Let calls run the new code of a function. Each registration has a later time than the last one."""
        before_us = max(self._registered_us, self._functions.codes.get(function, 0))
        self._registered_us = max(time.time_ns() // 1000, before_us + 1)
        self._functions.codes[function] = self._registered_us
        self._dispatcher.targets.clear()

    def learn_executors(self, known: Known, now: float) -> None:
        """Start with the executors that the Policy knows."""
        executors, cached_keys = known
        # The Policy does not know when they reported last.
        self.table.restore([(status, now) for status, _ in executors])
        self.executors.set_cached_keys(cached_keys)
        self.startup.on_learned(EXECUTORS, now)

    # --- the calls of an earlier process: see `startup.Restorer` ---

    def open_files(self) -> None:
        self._files.jobs.open()

    def restore(self, now: float) -> Work[None]:
        owner = self.owner
        try:
            for records in self._files.journal.records():
                yield READING_COST
                for record in records:
                    owner.table.restore([record])
                    yield len(record[1])
        except Exception:  # otherwise each further process would fail here, too
            log.exception("the call journal is corrupt: calls after that point are lost")
        yield from self._ledger.reconcile(now)
        starts = self._ledger.restore_limits()
        if self._files.start_paused.exists():
            self._ledger.set_paused(ALL_JOBS, is_paused=True)
            self.jobs.after_commit(self._on_start_paused)
        yield from owner.restore(now)
        yield from self._ledger.restore(now)
        owner.restore_rules(starts, now)
        self.jobs.commit_restored_starts(now)
        yield len(owner.table.calls)
        self.jobs.schedules.restore()
        self.jobs.on_clock_step(self.work.now)
        yield len(owner.table.calls)
        yield from self._journal.begin()

    def _on_start_paused(self, error: RaySchedError | None, now: float) -> None:
        if error is None:
            self._files.start_paused.unlink(missing_ok=True)

    def on_restored(self, now: float) -> None:
        for address in self.owner.sessions.by_address:  # their statuses did not count meanwhile
            self.owner.sessions.on_alive(address, now)
        self.executors.on_restored(now)

    # --- reports ---

    @property
    def takes_calls(self) -> bool:
        """Whether load balancers should send requests here. A draining member leaves them to the others."""
        mode = self.owner.mode
        is_replaced = mode.is_joined and mode.drain.has_other_members
        return self.startup.phase is SERVING and mode.is_serving and not is_replaced

    def when_restored(self, report: Callable[[float], Work[T]]) -> Work[T]:
        """Make a report about calls, but not from a table that is half restored."""
        while self.startup.phase is RESTORING:
            yield SLICE
        return (yield from report(self.work.now))

    def status(self, now: float) -> dict[str, Any]:
        return {
            "dags": len(self.owner.plans),
            **call_reports.status(self.owner, now),
            **self.jobs.status(now),
            "maps": self.requests.maps.shown(now),
            "takes_calls": self.takes_calls,
            "program_names": dict(self.programs.names),
        }

    def drained_dags(self, dags: Sequence[DagId]) -> Work[dict[DagId, HandedOverResults]]:
        """Return which of these deleted DAGs have no pending calls: see `DrainSearch.run`."""
        dags = dags if self.startup.is_restored else ()
        has_peer = self.executors.has_peer(self.work.now)
        return DrainSearch(self._ledger, self.table, self.work, dags, has_peer=has_peer).run()

    def one_call(self, name: str, now: float) -> call_reports.CallReport | None:
        """Return the report of a call, also of a job that is only a row: see `call_reports.one_call`."""
        self._ledger.find(name, now)
        return call_reports.one_call(self.owner, name, now)

    def timeline(self, first: int, now: float) -> Recorded:
        return call_reports.timeline(self.owner, self.table, dict(self.programs.names), first, now)

    def why(self, name: str, now: float) -> Work[ActorTrace]:
        policy = self._config.policy.name
        self._ledger.find(name, now)
        return call_reports.trace(name, self.owner, self.history, policy, self.table, self._supply, now)


def _taken(items: list[T]) -> list[T]:
    """Empty a list, and return what it had."""
    taken, items[:] = items.copy(), ()
    return taken
