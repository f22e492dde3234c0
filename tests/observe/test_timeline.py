"""Files in the Trace Event format."""

from __future__ import annotations

import itertools
import json
import random
from pathlib import Path

import pytest

from ray_sched.errors import ConfigError, InvalidArgumentError
from ray_sched.observe import timeline
from ray_sched.observe.timeline import Attempt, Recording

RUN = Recording(
    [
        Attempt("a", "load", "10.0.0.1:0", 10, 50, "failed", queued_us=10, inputs=[]),
        Attempt("b", 'say "🙂"', "10.0.0.2:0", 70, 5, "done", 60, 10, 2, 7, ["a"], priority=-1),
    ],
    {"10.0.0.1:0": 0, "10.0.0.1:1": 30, "10.0.0.2:0": 0},
    dropped=3,
    node_memory=8000,
)


def test_a_node_is_a_process_an_executor_a_thread_and_an_attempt_a_complete_event(tmp_path: Path) -> None:
    timeline.write(RUN, file := tmp_path / "run.json")
    events = json.loads(file.read_text())["traceEvents"]
    nodes = {e["pid"]: e["args"]["name"] for e in events if e["name"] == "process_name"}
    threads = {(e["pid"], e["tid"]): e["args"]["name"] for e in events if e["name"] == "thread_name"}
    assert [*threads.values()] == [*RUN.executors]
    assert [
        (e["name"], nodes[e["pid"]], threads[e["pid"], e["tid"]], e["ts"], e["dur"])
        for e in events
        if e["ph"] == "X"
    ] == [("load", "10.0.0.1", "10.0.0.1:0", 10, 50), ('say "🙂"', "10.0.0.2", "10.0.0.2:0", 70, 5)]
    assert timeline.read(str(file)) == RUN


def test_a_file_has_no_escaped_surrogates_because_perfetto_refuses_them_and_no_arguments() -> None:
    attempt = RUN.attempts[0]._replace(function="🙂 \udc80", arguments="'private'")
    text = timeline.as_file(RUN._replace(attempts=[attempt])).decode()
    assert '"🙂 ?"' in text and "\\u" not in text and "private" not in text


@pytest.mark.parametrize("seed", range(5))
def test_the_events_of_each_thread_nest_because_perfetto_drops_others(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    starts = [0, *rng.choices(range(50), k=99)]
    attempts = [
        Attempt(str(n), "f", f"10.0.0.1:{n % 2}", start, rng.randrange(9), "done", inputs=[])
        for n, start in enumerate(starts)
    ]
    run = Recording(attempts, {"10.0.0.1:0": 0, "10.0.0.1:1": 0})
    timeline.write(run, file := tmp_path / "run.json")
    events = [each for each in json.loads(file.read_text())["traceEvents"] if each["ph"] == "X"]
    for one, other in itertools.permutations(events, 2):
        if one["tid"] == other["tid"]:
            assert not one["ts"] < other["ts"] < one["ts"] + one["dur"] < other["ts"] + other["dur"]
    read = timeline.read(str(file))
    assert (sorted(read.attempts), read.executors) == (sorted(attempts), run.executors)


def test_a_file_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgumentError, match=r"no/run\.json: No such file"):
        timeline.write(RUN, tmp_path / "no/run.json")


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("traceEvents", "events", "'traceEvents' is missing"),
        ("]}", "", "Expecting"),
        ('"dur": 50', '"dur": -1', "run_us of call a must be a number >= 0, got -1"),
        ('"dur": 50', '"dur": NaN', "run_us of call a must be a number >= 0, got nan"),
        ('"id": "a"', '"id": 1', "id must be a string"),
    ],
)
def test_a_damaged_file_is_refused(tmp_path: Path, old: str, new: str, problem: str) -> None:
    timeline.write(RUN, file := tmp_path / "run.json")
    file.write_text(file.read_text().replace(old, new))
    with pytest.raises(ConfigError, match=f"is not a file of `ray-sched timeline`: {problem}"):
        timeline.read(str(file))
