"""What a call costs from its request's bytes to the messages for its executors, without any I/O.

    python -m benchmarks.ingress.decisions

prints microseconds a call, the least of many short runs of all kinds in turns.
"""

from __future__ import annotations

import random
import sys
import timeit
from typing import Final

from benchmarks.ingress import payloads
from ray_sched.config import Config, PolicyConfig
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.cloudburst.cloudburst_messages import CloudburstCall, split
from ray_sched.core.executors.executor import Status
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.scheduling.policies import load_policy
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import accepted, parse
from ray_sched.wire.internal_pb2 import ThreadStatus

LENGTHS: Final = (1, 3, 10)
NAMES: Final = [f"f{number}" for number in range(max(LENGTHS))]
EXECUTORS: Final = 3
CALLS: Final = 200
RUNS: Final = 60


def group(is_native: bool) -> CallOwner:
    """Return an owner whose executors have capacity for all calls of a run."""
    config = Config(policy=PolicyConfig(max_recent_calls=0))
    table = ExecutorTable(config, places_calls=True)
    owner = CallOwner(config, table, load_policy(config.policy), random.Random(1), 1, 1.6e9)
    for tid in range(EXECUTORS):
        table.on_status(Status("10.0.0.1", tid, tuple(NAMES), takes_runs=is_native), 1.0)
        if is_native:
            owner.on_status(("10.0.0.1", tid), ThreadStatus(running=True, session=1), 1.0)
    for length in LENGTHS:
        owner.plans[f"{length}"] = plan_of(payloads.chain_of(f"{length}", NAMES[:length]))
    for name in NAMES:
        table.set_run_time(name, 1)
    return owner


def measure(message: CloudburstCall, is_native: bool) -> float:
    """Return the seconds for `CALLS` calls."""
    owner, body, kind = group(is_native), message.SerializeToString(), type(message)

    def call() -> bytes:
        id = owner.new_id()
        header, arguments = split(parse(kind, body), body)
        owner.submit(header, [id], [arguments], 1.0)
        return accepted(id)

    seconds = timeit.timeit(call, number=CALLS)
    if (sent := owner.sender.sent + owner.handover.sent) != CALLS:
        raise RuntimeError(f"only {sent} of {CALLS} calls were sent")
    return seconds


def main() -> None:
    kinds: dict[str, tuple[CloudburstCall, bool]] = {"one-shot": (cb.FunctionCall(name="f0"), True)}
    for length in LENGTHS:
        kinds[f"chain of {length}"] = cb.DagCall(name=f"{length}"), True
        kinds[f"chain of {length}, original"] = cb.DagCall(name=f"{length}"), False
    runs = [{name: measure(*kind) for name, kind in kinds.items()} for _ in range(RUNS)]
    for name in kinds:
        sys.stdout.write(f"{name:22} {min(run[name] for run in runs) / CALLS * 1e6:6.2f} us\n")


if __name__ == "__main__":
    main()
