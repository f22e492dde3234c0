"""Jobs in the simulation of faults: what the disk has to have, delays, a schedule, and the head's failure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from google.protobuf.message import Message

from ray_sched.client.options import Options
from ray_sched.core.calls.call import header_of
from ray_sched.core.jobs.rows import RUNNING, Row
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2, message_types
from tests.faults.simulated_disk import Disk
from tests.faults.simulated_programs import Program, arguments_of
from tests.faults.simulated_world import Work, World, require

EVERY_S: Final = 2
"""Of the schedule."""
RECOVERS_S: Final = 60.0
"""Longer than any job of the schedule is open."""


class Jobs:
    """For a group with `kvs.path`."""

    def __init__(self, world: World) -> None:
        self.disk = Disk(world)
        self.operator = Program(world, 3)
        """It cancels, retries and schedules jobs."""
        self._world = world
        self._starts = Counter[tuple[str, str]]()
        """By id and function."""
        self._cancelled: set[str] = set()
        self._retried: set[str] = set()
        self._scheduled: Work | None = None
        self._times: list[float] = []
        """Those of the schedule's jobs."""
        self._requests = 0

    @property
    def is_settled(self) -> bool:
        ledger = self._world.ingress.handler.jobs.ledger
        is_writing = self.disk.is_busy or ledger.has_changes
        return not (is_writing or self._requests) and self.operator.is_settled

    # --- what the operator does ---

    def _ask(self, message: Message, message_type: bytes, then: Callable[[bytes], None]) -> None:
        """Repeat a request until it succeeds."""

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            self._requests -= 1
            if isinstance(reply, RaySchedError) or reply[1]:
                self._requests += 1
                self.operator.after(0.5, send)
            else:
                then(reply[0])

        def send() -> None:
            self.operator.send_request(0, [message.SerializeToString(), message_type], "", 4.0, on_reply)

        self._requests += 1
        send()

    def _ids_of(self, work: Work) -> list[str]:
        return [id for id, each in self._world.ingress.rules.works.items() if each is work]

    def cancel(self, work: Work) -> None:
        def on_reply(reply: bytes) -> None:
            if cb.GenericResponse.FromString(reply).success:
                self._world.seen["a waiting job is cancelled"] += 1
                self._cancelled.add(id)
                row = self.disk.synced.get(id)
                require(row is None or row.ended_at, "a cancel is on the disk when its method returns", id)

        for id in self._ids_of(work)[:1]:
            if id in self.disk.synced:
                work.may_be_cancelled = True
                self._ask(pb.Cancellation(ids=[id]), message_types.CANCELLATION, on_reply)

    def retry(self, work: Work) -> None:
        for id in self._ids_of(work)[:1]:
            self._retried.add(id)
            work.is_retried = True
            self._ask(jobs_pb2.Retry(ids=[id]), message_types.RETRY, lambda reply: None)

    def schedule(self) -> None:
        def on_reply(reply: bytes) -> None:
            is_there = any(row.name == work.token for row in self.disk.schedules())
            require(is_there, "a schedule is on the disk when its method returns")
            self._scheduled = work

        work = self._world.new_work("f", Options(detached=True), self._world.rng.choice([0.02, 1.0, 3.0]))
        work.is_scheduled = True
        message = jobs_pb2.Schedule(name=work.token, cron=f"*/{EVERY_S} * * * * *")
        message.header = pb.CallHeader(name="f").SerializeToString()
        message.arguments = arguments_of(work, False).SerializeToString()
        self._ask(message, message_types.SCHEDULE, on_reply)

    def end_schedule(self) -> None:
        """The faults are over."""
        world, until = self._world, self._world.now + RECOVERS_S
        while self._requests and world.now < until:
            world.run(world.now + 1)
        if self._scheduled is None:
            return
        self._times.clear()
        while not any(abs(at - world.time()) <= 2 * EVERY_S for at in self._times):
            require(world.now < until, "a schedule goes on", self.disk.schedules(), world.time())
            world.run(world.now + 1)
        self._ask(jobs_pb2.Unschedule(name=self._scheduled.token), message_types.UNSCHEDULE, lambda _: None)

    # --- faults ---

    def strike(self) -> None:
        world, disk = self._world, self.disk
        until = world.now + world.rng.choice([0.1, 0.5, 2.5])
        match world.rng.randrange(7):
            case 0:
                disk.full_until = until
            case 1:
                disk.broken_until = until
            case 2:
                disk.slow_until = until
            case 3:
                self.restart_group(keeps_journal=True)
            case 4:
                disk.slow_until = until
                world.after(world.rng.random(), self.restart_group)
            case _:
                self.restart_group()

    def on_synced(self, rows: list[Row]) -> None:
        """A job with inputs is open only for a moment, which a fault at a random time would miss."""
        world = self._world
        self._check_locks()
        has_inputs = any(row.inputs and not row.ended_at for row in rows)
        if has_inputs and world.seen["the head's machine fails"] < 3 and world.rng.random() < 0.3:
            world.after(0.0, self.restart_group)

    def restart_group(self, *, keeps_journal: bool = False) -> None:
        """All processes are killed, or the head's machine fails. Then `up` starts the group again."""
        world = self._world
        world.seen["all processes are killed" if keeps_journal else "the head's machine fails"] += 1
        world.ingress.die()
        for executor in world.executors.values():
            executor.die(keeps_file=keeps_journal)
        if not keeps_journal:
            world.was_head_lost = True
            self.disk.lose_power()
            world.ingress.lose_files()
            world.ingress.rules.on_journal_lost(self.disk.synced)

    # --- checks ---

    def on_accepted(self, id: str, work: Work, is_known: bool) -> bool:
        """Return whether a call may be accepted with an id that `is_known`."""
        rules, was_retried = self._world.ingress.rules, id in self._retried and is_known
        if work.is_scheduled:
            self._world.seen["a schedule makes a job"] += 1
            self._times.append(float(id.rpartition("-")[2]))
            others = [each for each in self._ids_of(work) if each not in rules.ended and each != id]
            require(not others, "a schedule has one open job", id, others)
        if was_retried:
            self._world.seen["a failed job runs again"] += 1
            require(work.has_failed, "only a failed job is run again", work)
        work.renewals += was_retried or work.is_scheduled
        if self._has_expired(id) and not was_retried:  # the group knows nothing of the earlier job
            del self.disk.synced[id]
            self._cancelled.discard(id)
        if was_retried or self._world.clocks.may_have_expired_rows:
            self._starts = Counter({each: n for each, n in self._starts.items() if each[0] != id})
        return was_retried or (self.disk.has_failed and id not in self.disk.synced)

    def _check_locks(self) -> None:
        """After the head's failure, the earlier of two such jobs would run after the later one."""
        running = [row for row in self.disk.synced.values() if row.state == RUNNING]
        locks = {row.id: lock for row in running if (lock := header_of(row.header).lock)}
        require(len({*locks.values()}) == len(locks), "the disk has one running job for each lock", locks)

    def _has_expired(self, id: str) -> bool:
        row = self.disk.synced.get(id)
        return row is not None and 0 < row.expires_at <= self._world.clocks.latest_unix_s

    def on_enqueued(self, id: str) -> None:
        self._world.seen["enqueue returns"] += 1
        row = self.disk.synced.get(id)
        require(row is not None, "a job is on the disk when enqueue returns", id)

    def on_sent(self, id: str) -> None:
        require(id not in self._cancelled, "a cancelled job does not start", id)

    def on_begun(self, request: RunRequest, work: Work) -> None:
        if work.is_kept and request.is_first and request.id not in self._retried:
            self._starts[request.id, request.function] += 1
            starts, row = self._starts[request.id, request.function], self.disk.synced.get(request.id)
            is_synced = row is not None and (row.attempts >= starts or row.ended_at)
            require(is_synced, "the start of an attempt is on the disk first", request.id, row)
            require(
                starts <= 1 + work.options.retries, "no call runs more often than its options allow", work
            )

    def find_all(self) -> None:
        """All calls have ended, and their ends are synced."""
        world = self._world
        kept = {id: work for id, work in world.ingress.rules.works.items() if work.is_kept}
        for id, work in kept.items():
            row: Any = self.disk.synced.get(id)
            is_gone = row is None and (self.disk.has_failed or world.clocks.may_have_expired_rows)
            require(is_gone or (row and row.ended_at), "the end of a job is on the disk", id, row, work)
        if world.rng.random() < 0.5:
            self.restart_group()
        for work in dict.fromkeys(kept.values()):
            self.operator.after(0.0, self.operator.find, work)
        world.run(world.now + 0.1)
