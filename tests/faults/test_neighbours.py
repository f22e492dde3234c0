"""Programs that take much do not harm others. `benchmarks/groups/neighbours.py` compares the latencies."""

from __future__ import annotations

import os

import pytest

import ray_sched
from tests.commands import Foreground
from tests.faults.neighbours import HOST, call_for, limited_group, neighbours
from tests.faults.processes import actors_of
from tests.faults.workload import History, check, working

MEMORY = (5 if os.environ.get("SECONDS") else 3) * 2**30
SECONDS = float(os.environ.get("SECONDS") or 24) / 3

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    pytest.mark.timeout(3 * SECONDS + 300),
]


def others(group: Foreground) -> set[int]:
    """Return the processes of all actors but the executors."""
    return {process.pid for process in actors_of(group) if "Executor" not in process.name()}


def test_programs_that_take_much_do_not_harm_others() -> None:
    with limited_group(MEMORY) as group:
        history, before = History(), others(group)
        with ray_sched.connect(HOST) as client:
            with working(client, history), neighbours():
                call_for(client, SECONDS)
            check(client, history)
        failed = [(call.what, call.future.exception()) for call in history.calls if call.outcome == "error"]
        assert failed == []
        assert others(group) == before
        ingress = next(process.pid for process in actors_of(group) if "Ingress" in process.name())
        assert os.getsid(ingress) == ingress, "it has its own share of the cores"
