"""Checks the guarantees of calls in simulated time, on the real code of the Ingress, executors and clients.

A seed chooses a small group, calls with any options, and faults. When the faults are over, all calls have to
end, and nothing of them may remain. `require` names each rule where it is checked. Half of the seeds also
have calls with inputs, and large results; three in eight have limits and locks. Half have some of the
`Features`: `kvs.path`, delays, steps of the clock, nested calls, batches, many streams, a fold, maps,
functions that wait for calls from outside, and linked files. Pauses and sizes are further features.

    python -m tests.faults.simulated FIRST_SEED SEEDS
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import logging
import math
import sys
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final
from unittest import mock

from ray_sched.client import streams
from ray_sched.client.calls import answer_reader, answer_stream, sender
from ray_sched.client.options import Options
from ray_sched.config import Config
from ray_sched.core import backoff, clock
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.programs import GONE_S
from ray_sched.core.jobs import ledger
from ray_sched.core.jobs.rows import SUCCEEDED, Row
from ray_sched.core.values.callers import KEPT_S
from ray_sched.core.values.results import NOT_IN_STORE
from ray_sched.ingress import handler, job_handler
from ray_sched.wire import calls_pb2 as pb
from tests.faults import simulated_arguments, simulated_clocks
from tests.faults import simulated_table as table
from tests.faults.simulated_clocks import Clocks
from tests.faults.simulated_executors import CloudburstExecutor, Executor
from tests.faults.simulated_ingress import SimulatedIngress
from tests.faults.simulated_jobs import Jobs
from tests.faults.simulated_limits import Limits
from tests.faults.simulated_maps import send_block
from tests.faults.simulated_pauses import PauseOperator
from tests.faults.simulated_pipelines import FOLD_PARTS, LATE_CALL_S, SMALL_BACKLOG, STAND_INS, Pipelines
from tests.faults.simulated_programs import OVERWRITTEN, CloudburstProgram, Program, check_answer
from tests.faults.simulated_sizes import with_size
from tests.faults.simulated_world import BATCHED, DAGS, Features, Work, World, require

CALLS: Final = 8
FAULTY_S: Final = 2.0
"""Calls and faults begin within this time."""
SETTLE_S: Final = 150.0
"""Longer than the time-outs of all faults together."""
_SETTINGS: Final = {
    "scheduler.executor_timeout_s": 3.0,
    "scheduler.silent_call_timeout_s": 15.0,
    "scheduler.failed_job_ttl_s": KEPT_S,
    "scheduler.unread_bytes": 0,
}
CONFIG: Final = Config().replace(**_SETTINGS)
SMALL_QUEUE: Final = CONFIG.replace(**{"scheduler.max_waiting_calls": 2})
PATIENT: Final = CONFIG.replace(**{"scheduler.executor_timeout_s": 12.0})
"""Here Ray's verdict comes long before the time-out."""
DURABLE: Final = {"kvs.path": "simulated.db"}
MACHINES: Final = (0, 1), (0, 1, 1), (0, 1, 2), (0, 1, 1, 2)
"""The machine of each executor, for pipelines. The first one stays."""
ERRORS: Final = ["KeyError", "ValueError"] * 3 + ["crash"]
SHORTER: Final = (
    (clock, "SETTLE_S", simulated_clocks.SETTLE_S),
    (handler, "SHELVED_S", 2.5),
    (ledger, "NEARLY_DUE_S", 1.0),
    (streams, "MAX_UNREAD_ITEMS", 4),
)
"""With `Features`, so that a short run reaches them."""


class Simulation:
    """`kill_at` is a record of the journal at which the Ingress is killed, and whether it is written."""

    def __init__(self, seed: int, kill_at: tuple[int, bool] | None, features: Features) -> None:
        self.world = world = World(seed, features)
        self.rng = rng = world.rng
        self.features = features
        world.clocks = Clocks(world)
        world.jobs = Jobs(world) if features.is_durable else None
        config = rng.choice([CONFIG] * 6 + [PATIENT] * 3 + [SMALL_QUEUE])
        if features.has_erratic_policy:
            config = config.replace(**{"policy.name": "tests.policies:Erratic"})
        self.ingress = SimulatedIngress(world, config.replace(**DURABLE) if features.is_durable else config)
        has_pipelines = seed % 4 < 2
        machines = rng.choice(MACHINES) if has_pipelines else range(rng.randint(1, 3))
        if features.has_sizes:
            machines = [0, 0, *machines]
        self.executors = [Executor(world, number, rng.random() < 0.5) for number in machines]
        world.has_cloudburst = rng.random() < (0.1 if has_pipelines else 0.25) and not any(features)
        self.cloudburst_executors = [CloudburstExecutor(world, 9)] if world.has_cloudburst else []
        self.programs = [Program(world, number) for number in (1, 2)]
        self.cloudburst_program = CloudburstProgram(world)
        self.pipelines = Pipelines(world, self.executors, self.programs) if has_pipelines else None
        world.pipelines = self.pipelines
        self._last_planned = world.now + FAULTY_S
        world.limits = Limits(world) if seed % 8 in (1, 5, 6) else None
        self._kill_at = kill_at

    def run(self) -> None:
        """Raises ViolationError."""
        world = self.world
        with self._simulated_modules():
            for process in (self.ingress, *self.executors, *self.cloudburst_executors):
                process.start()
            self._plan()
            world.fault_rate = self.rng.choice([0.0, 0.02, 0.08])
            world.run(world.now + 2 * FAULTY_S)
            world.fault_rate = 0.0
            world.run(self._last_planned)
            if world.jobs:
                world.jobs.end_schedule()
            self._settle()
            if self.pipelines is not None:
                self.pipelines.read_all()
                self._settle()
                self.pipelines.check_freed()
                simulated_arguments.check_files_freed(world, self.programs)
            if world.limits:
                world.limits.check_free()
            self._check_store()
            if world.jobs:
                world.jobs.find_all()
                self._settle()
            running = [each.id for each in self.programs if each.is_up]
            self._check_leaks()
            simulated_arguments.check_freed(world, running)

    def _plan(self) -> None:
        world, rng = self.world, self.rng
        if self.features.has_pauses:
            world.pauses = PauseOperator(world, FAULTY_S)
        if self.features.has_clock_steps:
            self._last_planned = max(self._last_planned, world.clocks.plan_steps(FAULTY_S))
        if self.features.has_fold and self.pipelines is not None:
            self._plan_fold(self.pipelines)
        for _ in range(3 * self.features.has_maps):
            self._plan_map()
        while len(world.works) < CALLS:
            self._plan_calls()
        if self.pipelines is not None:
            self._last_planned = max(self._last_planned, world.now + self.pipelines.plan_futures())
            for _ in range(rng.randint(1, 2)):
                world.after(rng.uniform(0.5, 2.0) * FAULTY_S, self.pipelines.strike)
            if rng.random() < 0.2:
                world.after(rng.uniform(FAULTY_S, LATE_CALL_S), self.ingress.die)
            self._last_planned = max(self._last_planned, world.now + LATE_CALL_S)
        for _ in range(rng.randint(0, 3) if self.pipelines or world.jobs else rng.randint(1, 5)):
            self._plan_fault(world.now + rng.random() * FAULTY_S)
        if self.features.has_many_streams:
            world.after(rng.uniform(0.5, 1.0) * FAULTY_S, self._kill_behind_answers)
        if self.features.has_keyed_files and rng.random() < 0.7:
            self.programs[0].after(rng.uniform(0.5, 1.0) * FAULTY_S, self.programs[0].die)
        if world.jobs:
            for _ in range(rng.randint(1, 3)):
                world.after(rng.random() * rng.choice([1, 1, 2]) * FAULTY_S, world.jobs.strike)
            if rng.random() < 0.4:
                world.jobs.operator.after(rng.random(), world.jobs.schedule)
            self._last_planned = max(self._last_planned, world.now + 2 * FAULTY_S + 1)
        self.ingress.journal.kills.update([self._kill_at] if self._kill_at else [])

    @contextlib.contextmanager
    def _simulated_modules(self) -> Iterator[None]:
        with contextlib.ExitStack() as patches:
            for module, name, stand_in in (
                *((each, "time", self.world) for each in (handler, sender, answer_stream, answer_reader)),
                *((each, "random", self.rng) for each in (sender, answer_reader)),
                *simulated_arguments.STAND_INS,
                *(STAND_INS if self.pipelines else ()),
                *SMALL_BACKLOG,
                *(SHORTER if any(self.features) else ()),
                *[
                    (backoff, name, getattr(backoff, name)._replace(first_s=2.0))
                    for name in ("CALL_BACKOFF", "JOB_BACKOFF")
                    if self.features.has_delays
                ],
                *([(job_handler, "DiskThread", self.world.jobs.disk.new_thread)] if self.world.jobs else ()),
            ):
                patches.enter_context(mock.patch.object(module, name, stand_in))
            logging.disable(logging.WARNING)
            patches.enter_context(mock.patch.object(job_handler.log_of_failures, "disabled", True))
            patches.callback(logging.disable, logging.NOTSET)
            yield

    # --- calls ---

    def _plan_calls(self) -> None:
        """Plan a call, or several with the same header, and what programs do with them later."""
        rng, is_cloudburst = self.rng, self.rng.random() < 0.15
        program, other = (
            self.programs if self.pipelines and rng.random() < 0.5 else rng.sample(self.programs, 2)
        )
        at_s, first = rng.random() * FAULTY_S, self._new_work(is_cloudburst)
        works = [first]
        share = 0.6 if first.name == BATCHED else 0.3
        while not (first.options.key or first.result_key) and rng.random() < share:
            works.append(self._new_work(is_cloudburst, like=first))
        for work in works:
            if is_cloudburst:
                self.cloudburst_program.after(at_s, self.cloudburst_program.call, work)
                continue
            if self.pipelines is not None:  # with Cloudburst programs, a client waits for the inputs itself
                at_s = self.pipelines.plan(work, program, at_s, not self.cloudburst_executors)
                self._last_planned = max(self._last_planned, self.world.now + at_s + FAULTY_S)
            program.after(at_s, program.call, work)
            if work.options.key:
                self._plan_same_key(work, program, other, at_s)
            if (work.options.key or work.options.detached) and not work.result_key and rng.random() < 0.5:
                other.after(self._later(at_s), other.find, work)
            if self.world.jobs and work.options.detached:
                self._plan_operator(work, at_s)
            if rng.random() < 0.15:
                scopes = [pb.Cancellation.WAITING, pb.Cancellation.RUNNING]
                scope = pb.Cancellation.STREAM if work.is_stream else rng.choice(scopes)
                program.after(at_s + rng.choice([0.0, 0.01, 0.3]), program.cancel, work, scope)

    def _plan_map(self) -> None:
        rng, name = self.rng, BATCHED if self.features.has_batches and self.rng.random() < 0.3 else "f"
        options = Options(retries=rng.choice([0, 0, 1, 2]), time_limit_s=rng.choice([None, None, 5.0]))
        if self.world.limits and rng.random() < 0.3:
            options = dataclasses.replace(options, **self.world.limits.options())
        options = with_size(self.world, options)
        large_share = rng.choice([0.1, 0.5, 1.0]) if self.pipelines else 0.0
        works = [
            self.world.new_work(
                name, options, run_s=rng.choice([0.0001] * 12 + [0.002, 0.2]), bad_function=name,
                failures=rng.choice([0] * 15 + [1, 3]) if name == "f" else 0,
                failure="hang" if options.time_limit_s else rng.choice(ERRORS),
                is_large=rng.random() < large_share,
            )
            for _ in range(rng.choice([2, 3, 7, 16, 40]))
        ]  # fmt: skip
        for work in [each for each in works if each.failures and each.failure == "hang"][1:]:
            work.failure = "ValueError"  # on one executor, many hanging items alone would outlast `SETTLE_S`
        scope = rng.choice([pb.Cancellation.WAITING, pb.Cancellation.RUNNING])
        cancel = rng.choice([0.0, 0.01, 0.3]), rng.choice([-1, rng.randrange(len(works))]), scope
        program, chunk_size = rng.choice(self.programs), rng.choice([0, 0, 0, 1, 2, 5, 1000])
        at_s = rng.random() * FAULTY_S
        program.after(at_s, send_block, program, works, chunk_size, cancel if rng.random() < 0.25 else None)

    def _plan_fold(self, pipelines: Pipelines) -> None:
        parts, steps = ([self._new_work(False, name="f") for _ in range(FOLD_PARTS)] for _ in range(2))
        pipelines.plan_fold(self.programs[0], parts, steps, self.rng.random())
        for work in self.rng.sample(parts + steps, self.rng.choice([0, 0, 1])):
            self.programs[0].after(
                1 + self.rng.random(), self.programs[0].cancel, work, pb.Cancellation.WAITING
            )

    def _plan_same_key(self, work: Work, program: Program, other: Program, at_s: float) -> None:
        program.after(again_s := self._later(at_s), program.call, work)
        if self.pipelines is not None:
            self.pipelines.plan_again(work, program, again_s)
        if not work.inputs:  # only the first program has their futures
            other.after(self._later(at_s), other.call, work)

    def _plan_operator(self, work: Work, at_s: float) -> None:
        jobs = self.world.jobs
        if self.rng.random() < 0.25:
            jobs.operator.after(self._later(at_s), jobs.cancel, work)
        elif work.failures and not self.pipelines:
            jobs.operator.after(self.rng.uniform(at_s, 2 * FAULTY_S), jobs.retry, work)

    def _later(self, at_s: float) -> float:
        return at_s + self.rng.choice([0.001, 0.3, FAULTY_S]) * self.rng.random()

    def _new_work(self, is_cloudburst: bool, like: Work | None = None, name: str = "") -> Work:
        rng, token = self.rng, self.world.next_token
        features = self.features

        def sometimes(share: float) -> bool:
            return rng.random() < share and not is_cloudburst

        name = name or rng.choice(["f", "f", "f", "f", "chain", "diamond", "fork", "race", "pinned"])
        if features.has_batches and sometimes(0.5):
            name = BATCHED
        elif (
            features.has_many_streams or features.has_nested_calls or features.has_outside_waits
        ) and sometimes(0.5):
            name = "f"
        continuation = rng.choice(["", "", "next chain", "next diamond"]) if name in DAGS else ""
        options = Options(
            retries=rng.randint(1, 2) if sometimes(0.6) else 0,
            retry_on=(KeyError,) if sometimes(0.3) else (Exception,),
            time_limit_s=5.0 if sometimes(0.1) else None,
            priority=rng.randint(-1, 1) if sometimes(0.3) else 0,
            key=token if sometimes(0.5 if features.has_keyed_files else 0.2) else None,
            detached=sometimes(0.5 if features.is_durable or features.has_outside_waits else 0.2),
        )
        if self.world.limits and not (is_cloudburst or continuation):
            delay_s = 0.5 if not self.pipelines and sometimes(0.2) else None
            options = dataclasses.replace(options, delay_s=delay_s, **self.world.limits.options())
        if features.has_delays and not options.lock and sometimes(0.4):
            options = dataclasses.replace(
                options, **{"delay_s": None, **self.world.clocks.options()}, detached=True
            )
        if options.delay_s:
            options = dataclasses.replace(options, detached=True)
        if not is_cloudburst:
            options = with_size(self.world, options)
        is_plain = not (options.key or options.detached)
        result_key = f"result of {token}" if not options.key and rng.random() < 0.2 else ""
        is_stream = (
            name == "f"
            and is_plain
            and not result_key
            and sometimes(0.9 if features.has_many_streams else 0.3)
        )
        has_files = not (result_key or continuation) and sometimes(0.7 if features.has_keyed_files else 0.3)
        if like is not None:
            name, continuation, options, result_key = like.name, like.continuation, like.options, ""
            is_stream, has_files = like.is_stream, like.has_files
        functions = [f.name for each in (name, continuation) if each in DAGS for f in DAGS[each].functions]
        work = self.world.new_work(
            name, options, continuation=continuation,
            run_s=rng.choice([0.0001, 0.0001, 0.02, 0.2, 0.2, 1.0 if name == "f" else 0.02]),
            bad_function=rng.choice(functions or [name]),
            failures=rng.choice([0] * (12 if self.pipelines else 3) + [1, 1, 3]),
            failure="hang" if options.time_limit_s else rng.choice(ERRORS),
            invalid=rng.choice(["", "g", "h", "gh"]) if name == "race" else "",
            is_stream=is_stream, has_files=has_files, result_key=result_key,
        )  # fmt: skip
        if name == BATCHED and options.time_limit_s:  # the whole batch would fail
            work.failures = 0
        if features.has_many_streams and is_stream:
            work.run_s = 1.0
        if features.has_nested_calls and name == "f" and not is_stream and sometimes(0.6):
            work.levels = rng.randint(1, 2)
        if features.has_outside_waits and name == "f" and not is_stream and sometimes(0.6):
            work.levels, work.waits_outside = 1, True
        work.is_enqueued = features.is_durable and options.detached and not self.pipelines and sometimes(0.6)
        return work

    # --- faults ---

    def _plan_fault(self, at: float) -> None:
        world, rng, ingress = self.world, self.rng, self.ingress
        executor, program = rng.choice(self.executors), rng.choice(self.programs)
        lasts_s = rng.choice([0.5, 2.0, 6.0])
        match rng.randrange(18 if self.cloudburst_executors else 15):
            case 0 | 1:
                world.at(at, ingress.die)
            case 2 | 3 | 4:
                ingress.journal.kills[rng.randint(1, 40)] = rng.random() < 0.5
            case 5:
                world.at(at, executor.die)
            case 6:
                world.at(at, lambda: executor.die(keeps_file=False))
            case 7 if executor not in self.executors[: 1 + self.features.has_sizes]:
                world.at(at, executor.vanish)
                if rng.random() < 0.7:
                    world.at(
                        at + rng.random(), lambda: ingress.on_verdict(executor, rng.choice([0, executor.pid]))
                    )
            case 8 | 9:
                world.at(at, self._cut_off, executor, lasts_s, rng.random() < 0.3)
            case 10:
                world.at(at, self._freeze, executor, lasts_s)
            case 11:
                world.at(at, rng.choice([executor, program]).break_connections)
            case 12:
                world.at(at, setattr, world.store, "down_until", at + lasts_s)
            case 13:
                program.after(at - world.now, program.leave if rng.random() < 0.7 else program.die)
            case 14 if rng.random() < 0.15:
                program.after(at - world.now, self._take_for_dead, program)
            case 14:
                world.at(at, setattr, program, "cut_until", at + lasts_s)
            case 15 | 16 | 17:
                world.at(at, self.cloudburst_executors[0].vanish)

    def _cut_off(self, executor: Executor, lasts_s: float, is_judged: bool) -> None:
        """A partition that heals. Ray may declare the machine dead meanwhile."""
        executor.cut_off(lasts_s)
        if is_judged:
            self.world.after(lasts_s / 2, self.ingress.on_verdict, executor, 0)
        if self.rng.random() < 0.5:
            self.world.at(executor.cut_until - 0.01, executor.break_connections)

    def _kill_behind_answers(self) -> None:
        """Kill the Ingress while its messages to a program wait."""
        self.rng.choice(self.programs).cut_until = self.world.now + 1.0
        self.world.after(self.rng.random(), self.ingress.die)

    def _freeze(self, executor: Executor, lasts_s: float) -> None:
        if executor.cut_until <= self.world.now:
            executor.cut_until = executor.frozen_until = self.world.now + lasts_s

    def _take_for_dead(self, program: Program) -> None:
        """The program's connection is closed, and it comes back too late."""
        program.cut_until = self.world.now + GONE_S + 2
        program.close_connection()
        for work in self.world.works.values():
            work.may_be_cancelled |= not work.is_kept

    # --- the end ---

    def _unsettled(self) -> Iterator[object]:
        ingress = self.ingress
        processes = *self.programs, self.cloudburst_program, *self.executors, *self.cloudburst_executors
        yield from (each for each in processes if not each.is_settled)
        yield from (each for each in (self.world.jobs, self.world.pauses) if each and not each.is_settled)
        if not ingress.is_up or not ingress.handler.startup.serving.is_set() or ingress.unwritten:
            yield ingress
        yield from table.being_stored(ingress.handler.owner)
        yield from (link for link in self.world.links.values() if link.messages)
        in_table = dict(table.open_calls(ingress.handler.owner))
        for id, state in in_table.items():
            yield id, state, ingress.rules.works.get(id.partition("/")[0])
        for id, work in ingress.rules.works.items():
            if not (id in ingress.rules.ended or id in in_table or work.was_handed_over):
                yield id, "it is shelved, or lost", work
        yield from ingress.job_file.shelved(math.inf, 1)  # a job whose sync has failed may come back

    def _settle(self) -> None:
        world, until = self.world, self.world.now + SETTLE_S
        while (unsettled := next(self._unsettled(), None)) is not None:
            open_calls = [f.work for each in self.programs for f in each.futures if not f.is_done]
            require(world.now < until, "every accepted call ends", unsettled, open_calls)
            world.run(world.now + 0.5 + self.rng.random())
        self.ingress.journal.kills.clear()

    def _check_store(self) -> None:
        values, rules = self.world.store.values, self.ingress.rules
        for key, work in self.cloudburst_program.accepted.items():
            if not work.is_lost:
                check_answer(work, values[key])
        for id, work in rules.works.items():
            has_come_back = work.is_lost and work.renewals  # such as a refused job whose sync has failed
            if work.is_overwritten and not (work.is_retried or has_come_back):
                require(values[work.result_key] == OVERWRITTEN, "a result is not stored again later", work)
            if id in rules.ended and not work.was_handed_over:
                key = ONCE + id if work.is_kept else "" if work.is_overwritten else work.result_key
                row = self._row_of(id)
                if row and row.answer and row.state == SUCCEEDED and row.answer != NOT_IN_STORE:
                    check_answer(work, row.answer)
                if key and not (row and row.answer):
                    require(key in values, "a kept result is in the store", work)
                    check_answer(work, values[key])

    def _row_of(self, id: str) -> Row | None:
        if self.world.jobs:
            return self.world.jobs.disk.synced.get(id)
        if self.world.clocks.may_have_expired_rows:  # as for the store's values, the write counts
            return self.ingress.job_file.committed.get(id)
        return next(iter(self.ingress.job_file.by_ids([id])), None)

    def _check_leaks(self) -> None:
        """End all other processes, and let the longest times for which anything is kept go by."""
        world, ingress = self.world, self.ingress
        for program in [each for each in world.callers.values() if each.is_up]:
            program.die(says_goodbye=True)
        for executor in (*self.executors, *self.cloudburst_executors):
            executor.vanish()
        while ingress.unwritten:  # a goodbye may end calls, and the next line would drop their writes
            world.run(world.now + 0.01)
        ingress.stop_heartbeats()
        for _ in range(3):
            world.run(world.now + KEPT_S + 1)
            ingress.turn(ingress.handler.tick, world.now)
        world.run(world.now + 1)
        may_be_refused = world.jobs and world.jobs.disk.has_failed
        accepted = [id for id, work in ingress.rules.works.items() if not (work.is_kept and may_be_refused)]
        left = table.leaks(ingress.handler, accepted)
        require(not left, "nothing leaks", left)
        rows = [id for id in ingress.job_file.ids() if id in ingress.rules.ended]
        require(not rows, "the rows of jobs expire", rows)


def simulate(
    seed: int, kill_at: tuple[int, bool] | None = None, features: Features | None = None
) -> Simulation:
    """Run a seed, usually with its own features. Raises AssertionError, which says how to repeat it."""
    simulation = Simulation(seed, kill_at, Features.of(seed) if features is None else features)
    try:
        simulation.run()
    except Exception as error:
        is_usual = kill_at is None and features is None
        again = (
            f"python -m tests.faults.simulated {seed} 1" if is_usual else f"simulate{seed, kill_at, features}"
        )
        raise AssertionError(f"at {simulation.world.now:.3f} s: {error!r}; again with: {again}") from error
    simulation.ingress.job_file.discard()
    return simulation


def main(first: int, count: int) -> int:
    """Run the seeds, print each complaint, and return the exit status."""
    seen: Counter[str] = Counter()
    complaints = 0
    gc.freeze()
    gc.disable()  # a run is one large cycle, so one collection after it is enough
    for done, seed in enumerate(range(first, first + count), 1):
        try:
            seen.update(simulate(seed).world.seen)
        except AssertionError as error:
            complaints += 1
            print(f"seed {seed} {error}", flush=True)
        gc.collect()
        if done % 250 == 0 or done == count:
            cost_ms = 1000 * time.process_time() / done
            print(
                f"seeds {first} to {seed}: {complaints} complaints, {cost_ms:.0f} ms of CPU each", flush=True
            )
    for what, number in seen.most_common():
        print(f"{number:9} {what}")
    return min(complaints, 1)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
