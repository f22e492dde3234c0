"""A budget for the Python functions that a call enters. It keeps features from making all calls slower.

If this test fails, let the new work happen once for each header, or only for the calls that need it: see
"Principles" in `docs/architecture.md`. The whole group is in this process, and no clock is read.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from contextlib import ExitStack, closing
from unittest import mock

import pytest

import ray_sched
from ray_sched.core.runs import load
from ray_sched.ingress import loop
from tests.actors.in_process import group_with_executor
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S

BUDGET = {
    "call": {"client": 92, "ingress": 114, "executor": 114},
    "chain": {"client": 108, "ingress": 122, "executor": 200},
    "job": {"client": 182, "ingress": 345, "executor": 145},
}
"""The most functions for one call, when calls come one after the other."""
CALLS = 101
THREADS = {"connection": "client", "ingress-loop": "ingress", "executor": "executor"}
"""The parts, by the start of their threads' names."""

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


class Entries:
    """Counts the functions that the threads of each part enter."""

    def __init__(self):
        self.of = {part: Counter() for part in THREADS.values()}

    def in_new_thread(self, frame, event, argument):
        name = threading.current_thread().name
        part = next((part for start, part in THREADS.items() if name.startswith(start)), None)
        sys.setprofile(part and self.counter_for(part))

    def counter_for(self, part):
        entered = self.of[part]

        def count(frame, event, argument):
            if event == "call":
                entered[frame.f_code] += 1

        return count

    def during(self, call):
        """Return the entries of each part, by function, from the start of a call to its result."""
        for entered in self.of.values():
            entered.clear()
        sys.setprofile(self.counter_for("client"))
        try:
            assert call(1).result(WAIT_S) in (2, 4)
        finally:
            sys.setprofile(None)
        return {part: dict.copy(entered) for part, entered in self.of.items()}


def usual(counts):
    """Return the entries that nine in ten calls have. That leaves out timers, even on a busy machine."""
    functions = {code for each in counts for code in each}
    return +Counter({code: sorted(each.get(code, 0) for each in counts)[CALLS // 10] for code in functions})


@pytest.fixture(scope="module")
def counted(tmp_path_factory):
    """The entries, and a function for each row of the budget."""
    folder, entries = tmp_path_factory.mktemp("group"), Entries()
    with ExitStack() as stack:
        # Long functions take another way. These count as short, however slow the machine is.
        stack.enter_context(mock.patch.object(load, "LONG_US", 100))
        stack.enter_context(mock.patch.object(loop, "SWEEP_S", 1.0))
        threading.setprofile(entries.in_new_thread)
        stack.callback(threading.setprofile, None)
        stack.enter_context(group_with_executor(HOST, folder))
        client = stack.enter_context(closing(ray_sched.connect(HOST)))
        one = client.function(lambda x: x + 1, name="one")
        chain = client.dag(lambda x: one(one(one(x))), name="chain")
        yield entries, {"call": one, "chain": chain, "job": one.enqueue}


@pytest.mark.parametrize("what", BUDGET)
def test_a_call_enters_no_more_functions_than_its_budget(counted, what):
    entries, calls = counted
    during = [entries.during(calls[what]) for _ in range(CALLS)]
    entered = {part: usual([each[part] for each in during]) for part in BUDGET[what]}
    found = {part: entered[part].total() for part in entered}
    assert all(found.values()), "a part's threads have other names now"
    above = [part for part in found if found[part] > BUDGET[what][part]]
    assert not above, f"{found}, but the budget is {BUDGET[what]}\n" + "\n".join(
        f"{part}: {count} {code.co_filename}:{code.co_firstlineno} {code.co_name}"
        for part in above
        for code, count in entered[part].most_common()
    )
