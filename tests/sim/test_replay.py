"""`ray-sched sim --trace` with a recorded timeline."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from ray_sched.cli.main import main
from ray_sched.observe import timeline
from ray_sched.observe.timeline import Attempt, Recording
from ray_sched.sim import replay

EXECUTORS = ("10.0.0.1:0", "10.0.0.1:1")


def call(id: str, made_s: float, start_s: float, run_s: float = 1, **fields: Any) -> Attempt:
    times = {"start_us": start_s, "run_us": run_s, "queued_us": start_s - made_s}
    fields |= {name: round(seconds * 1e6) for name, seconds in times.items()}
    return Attempt(id, "f", EXECUTORS[0], **{"outcome": "done", **fields})


def burst(count: int, made_s: float = 0, **fields: Any) -> list[Attempt]:
    """Return calls of a second that were made at once, and ran on two executors."""
    return [call(f"{made_s}-{n}", made_s, made_s + n // 2, **fields) for n in range(count)]


def sim(folder: Path, calls: list[Attempt], *options: str) -> Result:
    replay.recording_at.cache_clear()
    timeline.write(Recording(calls, dict.fromkeys(EXECUTORS, 0), 0, 10**11), file := folder / "run.json")
    return CliRunner().invoke(main, ["sim", "--trace", str(file), "--policy", "locality", *options])


def nested(outer_s: float, *inner: Attempt, **fields: Any) -> list[Attempt]:
    """Return a call that starts at once, and the calls that it makes."""
    outer = call("outer", 0, 0, outer_s, **{"has_waited": True, **fields})
    return [outer, *(each._replace(depth=1, made_on=outer.executor) for each in inner)]


CASES = {
    "a map": (burst(8), 4, 2),
    "inputs": ([call("a", 0, 0), call("b", 0, 1, inputs=["a"]), call("c", 0, 2, inputs=["a", "b"])], 3, 3),
    "a DAG as input": ([call("d/1/0/-1", 0, 0, dag_call="d"), call("b", 0, 1, inputs=["d"])], 2, 2),
    "the program works for 3 s between two maps": (burst(4) + burst(4, 5), 7, 5),
    "the program keeps two calls pending": (
        [call(str(n), max(0, n - 1), max(0, n - 1), 2 - (not n)) for n in range(5)],
        5,
        5,
    ),
    "calls come by the clock": (
        [call(str(n), n / 4, n // 2 * 0.9 + n % 2 / 4, 0.9) for n in range(6)],
        2.95,
        2.15,
    ),
    "a retry": ([call("a", 0, 0, outcome="failed"), call("a", 0, 1)], 2, 2),
    "CPUs": (burst(4, num_cpus=2), 4, 2),
    "memory": (burst(4, memory=6 * 10**10), 4, 2),
    "async calls": ([call(str(n), 0, 0, overlaps=True) for n in range(20)], 1, 1),
    "a function waits for its calls": (nested(4, *burst(8)), 4, 2),
    "an async function waits for its calls": (nested(4, *burst(8), has_waited=False, overlaps=True), 4, 2),
    "a function works before, between and after": (nested(7, *burst(4, 1), *burst(4, 4)), 7, 5),
    "a function does not wait for its calls": (nested(0.5, *burst(4, 0.5), has_waited=False), 2.5, 1.5),
    "a call needs the result of a waiting one": (
        [*nested(4, *burst(8)), call("b", 0, 4, inputs=["outer"])],
        5,
        3,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_makespan_on_the_recorded_executors_and_on_twice_as_many(tmp_path: Path, case: str) -> None:
    calls, *expected = CASES[case]
    result = sim(tmp_path, calls, "--vary", "executors=2,4", "--csv", str(tmp_path / "sim.csv"))
    assert result.exit_code == 0, result.output
    rows = [*csv.DictReader((tmp_path / "sim.csv").read_text().splitlines())]
    assert [float(row["makespan_s"]) for row in rows] == pytest.approx(expected, abs=0.05)
    assert {int(row["completed"]) for row in rows} == {len({each.id for each in calls})}


def test_the_recorded_cluster_is_the_default(tmp_path: Path) -> None:
    title, _, _, row = sim(tmp_path, burst(8)).output.splitlines()
    assert title.endswith("run.json: 8 calls took 4.00 s on 2 executors.")
    assert row.split() == ["locality", "8", "4.00", "100.0", "%"]
    assert sim(tmp_path, burst(8), "--executors", "8").output.split()[-3] == "1.00"


@pytest.mark.parametrize(
    ("size", "advice"), [({"num_cpus": 2}, "--executors"), ({"memory": 10**12}, "--node-memory-gb")]
)
def test_a_call_that_fits_no_node_is_not_left_out(tmp_path: Path, size: dict, advice: str) -> None:
    result = sim(tmp_path, [call("a-1", 0, 0, **size)], "--executors", "1")
    assert result.exit_code and f"raise {advice}" in result.output


def test_what_cannot_be_replayed_is_refused(tmp_path: Path) -> None:
    assert "run.json has no attempts" in sim(tmp_path, []).output
    assert "is replayed with --mode local" in sim(tmp_path, burst(1), "--mode", "cluster").output
    assert "is not a file of `ray-sched timeline`" in sim(tmp_path, burst(1, priority=2**40)).output


def test_replaced_executors_do_not_enlarge_the_recorded_cluster(tmp_path: Path) -> None:
    calls = [
        call("replaced", 0, 0)._replace(executor="10.0.0.1:7"),
        call("beside", 0, 0, 3, overlaps=True),
        call("later", 0, 0, 3),
    ]
    run = Recording(calls, {EXECUTORS[0]: 0, EXECUTORS[1]: 2_000_000})
    timeline.write(run, file := tmp_path / "run.json")
    assert replay.heading(str(file)).startswith(f"{file}: 3 calls took 3.00 s on 2 executors.")
