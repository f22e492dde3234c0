"""A budget for the bytecode instructions of a call. It keeps features from making all calls slower.

If this test fails, let the new work happen once for each header, or only for the calls that need it: see
"Principles" in `docs/architecture.md`. The whole group is in this process, and no clock is read.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing
from unittest import mock

import pytest

import ray_sched
from ray_sched.client.transport import connection
from ray_sched.core.runs import load
from ray_sched.core.scheduling import health
from ray_sched.executor.io import io_thread
from ray_sched.executor.run import run_thread
from ray_sched.ingress import job_handler, loop, stalls
from tests.actors.in_process import group_with_executor
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S

MEASURED = {
    "call": {"client": 2328, "ingress": 3761, "executor": 3176},
    "chain": {"client": 2517, "ingress": 3908, "executor": 5620},
    "job": {"client": 4093, "ingress": 6223, "executor": 3443},
}
"""The instructions for one call, when calls come one after the other."""
HEADROOM = 1.03
PYTHON = (3, 14)
"""The Python of the locked environment. Other versions compile to other instructions."""
CALLS = 25
IDLE_S = 0.015
ROUNDS = 8
"""On an overloaded machine, a timer may run during every call of a round. New work shows in all rounds."""
AS_IF_FAST = [
    # Long calls take another way, and add reports.
    (load, "LONG_US", 1),
    (load, "REPORT_S", math.inf),
    (run_thread, "SHORT_S", math.inf),
    (health, "LEAST_SLOW_S", math.inf),
    # A timer with a period below the time of a counted call would run during each of them.
    (load, "REPEATS_S", (1.0, 1.0)),
    (io_thread, "BUSY_S", 1.0),
    (io_thread, "IDLE_POLL_S", 1.0),
    (loop, "SWEEP_S", 1.0),
    (loop, "POLL_S", 1.0),
    (job_handler, "LAZY_S", 1.0),
    (stalls, "PRECISION_S", 1.0),
    (connection, "PRECISION_S", 1.0),
    (connection, "STANDBY_SLEEP_S", 1.0),
]
"""Counting makes calls slow. With these constants, the counts do not depend on the machine's speed."""
THREADS = {"connection": "client", "ingress-loop": "ingress", "executor": "executor"}
"""The parts, by the start of their threads' names."""

pytestmark = [
    pytest.mark.filterwarnings("ignore:.*kvs-path"),
    pytest.mark.skipif(sys.version_info[:2] != PYTHON, reason="the budget is for another Python"),
]


class Instructions:
    """Counts the instructions that the threads of each part run."""

    def __init__(self):
        self.of = {part: Counter() for part in THREADS.values()}

    def in_new_thread(self, frame, event, argument):
        name = threading.current_thread().name
        part = next((part for start, part in THREADS.items() if name.startswith(start)), None)
        sys.settrace(part and self.tracer_for(part))

    def tracer_for(self, part):
        counts = self.of[part]

        def count(frame, event, argument):
            if event == "opcode":
                counts[frame.f_code] += 1
            return count

        def enter(frame, event, argument):
            frame.f_trace = count  # first, or the first run of a function is not counted
            frame.f_trace_opcodes = True
            frame.f_trace_lines = False
            return count

        return enter

    def during(self, call):
        """Return the instructions of each part, by function, from the start of a call until all is idle."""
        for counts in self.of.values():
            counts.clear()
        before = sys.gettrace()
        sys.settrace(self.tracer_for("client"))
        try:
            assert call(1).result(WAIT_S) in (2, 4)
        finally:
            sys.settrace(before)
        # Threads go on after the result. No event marks their end, so wait until nothing is added.
        last = None
        while (counted := {part: dict.copy(counts) for part, counts in self.of.items()}) != last:
            last = counted
            time.sleep(IDLE_S)
        return counted


def usual(counts):
    """Return the instructions that all calls run. That leaves out timers, even on a busy machine."""
    functions = {code for each in counts for code in each}
    return +Counter({code: min(each.get(code, 0) for each in counts) for code in functions})


@pytest.fixture(scope="module")
def counted(tmp_path_factory):
    """The counter, and a function for each row of the budget."""
    folder, instructions = tmp_path_factory.mktemp("group"), Instructions()
    with ExitStack() as stack:
        for module, name, value in AS_IF_FAST:
            stack.enter_context(mock.patch.object(module, name, value))
        threading.settrace(instructions.in_new_thread)
        stack.callback(threading.settrace, None)
        stack.enter_context(group_with_executor(HOST, folder))
        client = stack.enter_context(closing(ray_sched.connect(HOST)))
        one = client.function(lambda x: x + 1, name="one")
        chain = client.dag(lambda x: one(one(one(x))), name="chain")
        yield instructions, {"call": one, "chain": chain, "job": one.enqueue}


@pytest.mark.parametrize("what", MEASURED)
def test_a_call_runs_no_more_instructions_than_its_budget(counted, what):
    instructions, calls = counted
    for _ in range(ROUNDS):
        during = [instructions.during(calls[what]) for _ in range(CALLS)]
        counts = {part: usual([each[part] for each in during]) for part in MEASURED[what]}
        found = {part: counts[part].total() for part in counts}
        assert all(found.values()), "a part's threads have other names now"
        above = [part for part in found if found[part] > HEADROOM * MEASURED[what][part]]
        if not above:
            break
    print(found)
    assert not above, f"{found}, but the budget is {MEASURED[what]} and 3 %\n" + "\n".join(
        f"{part}: {count} {code.co_filename}:{code.co_firstlineno} {code.co_name}"
        for part in above
        for code, count in counts[part].most_common()
    )
