"""What a scheduling decision costs under a backlog, in a small and a large group, without any I/O.

    python -m benchmarks.ingress.decision_scale

Each waiting call has a key of its own, which one node caches. Executors finish in random order. The figure is
the CPU time from an executor's report to its next run, including the calls that are deferred on the way.
"""

from __future__ import annotations

import gc
import random
import statistics
import sys
import time
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import header_of
from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.scheduling.policies import load_policy
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import CacheEvent, ThreadStatus

SIZES: Final = (100, 10_000), (1000, 100_000)
"""Executors and waiting calls."""
PER_NODE: Final = 4
RUN_S: Final = 0.1
ROUNDS: Final = 10
"""Together, the rounds run a fifth of the calls."""


class Backlog:
    def __init__(self, executors: int, calls: int) -> None:
        config = Config().replace(**{"scheduler.max_waiting_calls": calls})
        self._rng = random.Random(1)
        self._now = 1.0
        self._table = table = ExecutorTable(config, places_calls=True)
        self._owner = CallOwner(config, table, load_policy(config.policy), self._rng, 1, 1.6e9)
        self._addresses = [(f"10.0.0.{n // PER_NODE}", n % PER_NODE) for n in range(executors)]
        for address in self._addresses:
            table.on_status(Status(*address, takes_runs=True), self._now)
            self._owner.on_status(address, ThreadStatus(running=True, session=1), self._now)
        header = header_of(pb.CallHeader(name="f", caller="client", reply_to="client").SerializeToString())
        for key in map(str, range(calls)):
            event = CacheEvent(key=key, is_cached=True, fetch_us=200_000)
            table.cached_keys.on_events(self._rng.choice(self._addresses)[0], [event], self._now)
            arguments = cb.Arguments(values=[to_value(CloudburstReference(key))]).SerializeToString()
            self._owner.submit(header, [key], [arguments], self._now)

    def run(self, calls: int) -> float:
        """Let executors finish calls. Return the CPU time for each call that is sent, in seconds."""
        owner = self._owner
        sent, began = owner.sender.sent, time.process_time()
        for _ in range(calls):
            self._now += RUN_S / len(self._addresses)
            self._finish(self._rng.choice(self._addresses))
            while owner.send_waiting(self._now):
                pass
        return (time.process_time() - began) / (owner.sender.sent - sent)

    def _finish(self, address: Address) -> None:
        session = self._owner.sessions.by_address[address]
        runs = [*session.calls]
        report = pb.Report(number=session.own.reports.received + 1, runs=runs, values=[b""] * len(runs))
        status = ThreadStatus(running=True, session=1, last_run=session.sent, reports=[report])
        self._owner.on_runs(session, session.own, self._table.executors[address], status, self._now)


def main() -> None:
    gc.disable()  # as in the Ingress, while its table is large
    groups = {size: Backlog(*size) for size in SIZES}
    rounds = [
        [group.run(calls // ROUNDS // 5) for (_, calls), group in groups.items()] for _ in range(ROUNDS)
    ]
    medians = [*map(statistics.median, zip(*rounds, strict=True))]
    for (executors, calls), seconds in zip(SIZES, medians, strict=True):
        sys.stdout.write(f"{executors:5} executors, {calls:7} calls: {seconds * 1e6:6.1f} us\n")
    sys.stdout.write(f"ratio: {medians[1] / medians[0]:.2f}\n")


if __name__ == "__main__":
    main()
