"""The Ingress for the simulation of faults: this file takes the place of its loop."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.calls import call
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.effects import Sends, Write
from ray_sched.core.calls.programs import Program
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.executors.executor import Address
from ray_sched.core.values.blobs import AWAY_S
from ray_sched.errors import RaySchedError
from ray_sched.ingress.request_ports import Peer
from ray_sched.ingress.startup import EXECUTORS
from ray_sched.wire import kinds
from ray_sched.wire.codec import Reply, refusal
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.faults import simulated_table as table
from tests.faults.simulated_executors import Executor
from tests.faults.simulated_journal import Journal, Killed, Rules
from tests.faults.simulated_limits import LIMITS
from tests.faults.simulated_world import (
    BATCH_SIZE,
    BATCHED,
    DAGS,
    DELAY_S,
    Act,
    Process,
    World,
    require,
)
from tests.world import files, ingress

PROMISED_S: Final = 5.0
"""From Ray's verdict or the time-out until the calls of an executor have an error or another attempt."""
SWEEP_S: Final = 0.05
_SETTINGS: Final = {BATCHED: FunctionSettings(BATCH_SIZE, 0.05)}


class SimulatedIngress(Process, ingress.HandlerHarness):
    """What the handler sends goes over the network, and its writes go to the store."""

    def __init__(self, world: World, config: Config) -> None:
        Process.__init__(self, world)
        ingress.HandlerHarness.__init__(self, config)
        self.journal = Journal(world)
        self.rules = Rules(world)
        self.unwritten = 0
        self.job_file: files.JobsInMemory = world.jobs.disk if world.jobs else files.JobsInMemory()
        self.files = files.in_memory(self.journal, self.job_file)
        self._known: list[Any] = []
        """The executors that the Policy knows."""
        self._refused: Peer | None = None
        """The network does not repeat this request. No socket repeats one, and a client that does so
        follows the last reply. Here it would follow the first, although the copy may be accepted."""
        world.ingress = self

    def start(self) -> None:
        super().start()
        world = self.world
        world.clocks.on_ingress_started()
        call._cached_header.cache_clear()  # a new process has checked no header
        self.build(world.rng, world)
        self.table.to_add[kinds.CPU] = ""  # executors start by themselves
        self.unwritten = 0
        self._wakes_at = self._sweeps_at = self._restored_at = math.inf
        self._heard_at: dict[Address, float] = {}
        self.staying: set[Executor] = set()
        """The executors whose latest status to this process did not say that they leave."""
        self._verdicts: dict[Address, tuple[int, float]] = {}
        self.after(world.rng.choice([DELAY_S, 0.3]), self._learn)
        self.every(self.config.constants.heartbeat_s, self._tick)

    def die(self) -> None:
        if self.is_up:
            world = self.world
            world.seen["the Ingress is killed"] += 1
            if EXECUTORS not in self.handler.startup.lacks:
                self._known = self.handler.table.statuses() if world.rng.random() < 0.8 else []
            self.kill()
            world.after(world.rng.choice([0.1, 0.5, 2.0]), self.start)

    def lose_files(self) -> None:
        """Its machine has failed, and the other actors with it."""
        self.journal.clear()
        self.files.programs.all().clear()
        self._known = []

    def stop_heartbeats(self) -> None:
        self.life += 1
        self._wakes_at = math.inf

    def turn(self, act: Act, *arguments: Any) -> None:
        handler, now = self.handler, self.world.now
        try:
            act(*arguments)
            handler.flush(now)
        except Killed:
            self.die()
            return
        if handler.startup.is_restored:
            unheld = table.without_holders(handler.owner)
            require(not unheld, "a call without holders is gone", unheld)
        if handler.owner.pacing.lines:
            self.world.seen["a producer waits for memory"] += 1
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
        self.learn(DAGS.values(), self._known, now, _SETTINGS)

    def _tick(self) -> None:
        now, timeout_s = self.world.now, self.config.scheduler.executor_timeout_s
        for id, run in table.runs(self.handler.owner).items():
            gone_at = max(self._heard_at.get(run.executor, 0.0), self._restored_at) + timeout_s
            life, judged_at = self._verdicts.get(run.executor, (-1, 0.0))
            is_judged = life == self.world.executors[run.executor].life
            if is_judged and self.rules.sent_at.get(id, now) < judged_at:
                gone_at = min(gone_at, max(judged_at, self._restored_at))
            require(now <= gone_at + PROMISED_S, "a call of an executor that is gone goes on", id)
        for machine in self.world.machines.values():
            heard_at = max(
                self._restored_at, *[self._heard_at.get(e.address, 0.0) for e in machine.executors]
            )
            is_silent = now - heard_at >= min(timeout_s, AWAY_S) and not machine.has_left
            # A machine keeps its results while its executors restart.
            machine.was_away |= is_silent and any(e.has_vanished or e.cut_until for e in machine.executors)
        self.world.clocks.on_read()
        self.handler.read_clock(now)
        self.handler.tick(now)

    # --- messages ---

    def on_status(self, executor: Executor, body: bytes) -> None:
        self._heard_at[executor.address] = self.world.now
        if ThreadStatus.FromString(body).is_departing:
            self.staying.discard(executor)
        else:
            self.staying.add(executor)
        self.handler.executors.on_status(body, self.world.now)

    def on_continuation(self, body: bytes) -> None:
        self.handler.startup.pushed_when_serving(self.handler.requests.on_continuation)(body, self.world.now)

    def on_request(self, method: str, body: bytes, peer: Peer) -> None:
        """`method` is one of `CallRequests` or `JobHandler`."""
        requests, jobs = self.handler.requests, self.handler.jobs
        handle = self.handler.startup.when_serving(
            self._submit
            if method == "on_submit"
            else getattr(requests if hasattr(requests, method) else jobs, method)
        )
        try:
            reply = handle(body, peer, self.world.now)
        except RaySchedError as error:
            reply = refusal(error)
        if reply is not None:
            self.reply(peer, reply if isinstance(reply, Reply) else Reply(reply))

    def _submit(self, body: bytes, peer: Peer, now: float) -> Any:
        if peer is self._refused:
            return None
        requests = self.handler.requests

        def on_refusals(*arguments: Any) -> None:
            self._refused = peer
            type(requests)._free_refused(requests, *arguments)

        requests._free_refused = on_refusals
        return requests.on_submit(body, peer, now)

    def on_verdict(self, executor: Executor, pid: int) -> None:
        """Ray reports the end of a process that it restarts, or with `pid` 0 that of the executor."""
        if self.is_up:
            known, will_restart = self.handler.table.executors.get(executor.address), bool(pid)
            # Only a successor knows which of several runs has started, so it has until the time-out.
            awaits_successor = will_restart and known is not None and len(known.runs) > 1
            if not executor.is_up and pid in (0, executor.pid) and not awaits_successor:
                self._verdicts[executor.address] = executor.life, self.world.now
            pid = pid or executor.pid
            self.turn(self.handler.executors.died, executor.address, will_restart, pid, self.world.now)

    # --- Outside ---

    def reply(self, peer: Peer, reply: Reply) -> None:
        self.handler.save()
        client: Any = peer[0]
        self.send(client, client.on_reply, peer[1][1], reply, port="replies", is_lossy=client.is_native)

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
        self.world.store.remove_future(key)

    def probe(self, address: Address) -> None:
        executor, now = self.world.executors[address], self.world.now
        is_cut_off = now < executor.cut_until != executor.frozen_until
        if is_cut_off or executor.has_vanished:
            return
        self.world.seen["a silent executor greets" if executor.is_up else "a machine refuses a probe"] += 1
        if executor.is_up:
            self._heard_at[address] = now
        self.after(
            DELAY_S, partial(self.handler.executors.on_probed, address, now, has_greeted=executor.is_up)
        )

    def check_programs(self, missing: Sequence[Program]) -> None:
        for program in missing:
            if not self.world.callers[program.address].is_up:
                self.after(DELAY_S, self.handler.programs.refused, program.id, self.world.now)

    def remove_all(self, keys: Sequence[str], then: Callable[[float], None]) -> None:
        for key in keys:
            self.remove(key)
        self.after(DELAY_S, lambda: then(self.world.now))

    # --- the sender ---

    def push(self, address: str, *parts: bytes) -> None:
        caller = self.world.callers[address]
        self.send(caller, caller.on_message, parts, is_lossy=caller.is_native)

    def send_typed(self, address: Address, body: bytes, message_type: bytes) -> None:
        executor = self.world.executors[address]
        self.send(executor, executor.on_message, body, message_type)

    def put_calls(self, sends: Sends) -> None:
        for to, port, body in sends:
            executor = self.world.executors[to.address]
            self.send(executor, executor.on_message, body, port, is_lossy=False)
