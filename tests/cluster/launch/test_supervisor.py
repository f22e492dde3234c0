"""The supervisor of a group: when Ray does not start in time, when functions print much, and its signals."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from signal import SIGTERM

import pytest

from ray_sched.cluster.launch import ray_cluster, supervisor
from ray_sched.cluster.launch.supervisor import FORWARDED, STOP_NOW
from ray_sched.config import Config
from ray_sched.errors import NotRunningError
from ray_sched.ray_access import processes, ray_environment, running_groups
from ray_sched.ray_access.running_groups import RunningGroup


def test_ray_is_started_once_more_after_the_processes_of_the_first_try_have_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    done: list[str] = []

    def start(folder: str, show_logs: bool) -> str:
        done.append("start")
        if len(done) == 1:
            raise NotRunningError("Ray did not start: The current node timed out during startup.")
        return "LOCALHOST:1"

    monkeypatch.setattr(ray_cluster, "start_local_cluster", start)
    monkeypatch.setattr(processes, "end", lambda mark, grace_s: done.append(f"end {mark}"))
    monkeypatch.setattr(running_groups, "set_ray_address", lambda entry, address: done.append(address))
    entry = RunningGroup("127.0.5.82", "one", "", 1, 1)
    address = supervisor._start_ray(Config(), entry, ExitStack(), supervisor._Signals(entry))
    assert address == "LOCALHOST:1"
    assert done == ["start", f"end {entry.mark}", "start", "LOCALHOST:1"]


@pytest.mark.parametrize(
    ("numbers", "apart_s", "kills"),
    [
        ([SIGTERM, FORWARDED], 0.1, False),
        ([FORWARDED, SIGTERM], 0.1, False),
        ([SIGTERM, STOP_NOW, STOP_NOW], 5, False),
        ([SIGTERM, FORWARDED], 5, True),
        ([SIGTERM, SIGTERM], 0.1, True),
        ([FORWARDED, FORWARDED], 0.1, True),
        ([SIGTERM, FORWARDED, FORWARDED], 0.1, True),
    ],
)
def test_a_signal_to_all_processes_counts_once(
    monkeypatch: pytest.MonkeyPatch, numbers: list[int], apart_s: float, kills: bool
) -> None:
    signals, now, killed = supervisor._Signals(RunningGroup("127.0.5.82", "one", "", 1, 1)), 0.0, []
    signals.interrupt = False
    monkeypatch.setattr(signals, "_kill_everything", lambda: killed.append(True))
    monkeypatch.setattr(time, "monotonic", lambda: now)
    for number in numbers:
        signals._on_signal(number, None)
        now += apart_s
    assert (signals.received, signals.is_urgent, bool(killed)) == (True, STOP_NOW in numbers, kills)


def test_a_new_start_appends_to_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    program = tmp_path / "supervisor"
    program.write_text("#!/bin/sh\necho started; cat >/dev/null\n")
    program.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(program))
    for _ in range(2):
        process, events = supervisor.spawn(Config(), 0.0)
        with events:
            process.communicate()
    assert running_groups.log_file(Config().host).read_text() == "started\n" * 2


def test_ray_passes_on_similar_lines_of_different_processes() -> None:
    program = """
from ray._private.ray_logging import stdout_deduplicator as lines
print(sum(len(batch["lines"]) for n in range(30) for batch in lines.deduplicate(
    {"lines": [f"charged order {n}"], "pid": n, "ip": "a"})))
"""
    env = ray_environment.for_own_cluster({})
    assert subprocess.check_output([sys.executable, "-c", program], env=env) == b"30\n"


def test_a_large_log_is_emptied_and_its_last_part_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "MAX_LOG_BYTES", 10)
    log, older = tmp_path / "HOST.log", tmp_path / "HOST.log.1"
    with log.open("ab", buffering=0) as writer:
        for text in (b"a" * 11, b"b" * 11, b"c" * 10):
            writer.write(text)
            supervisor._limit_log(log)
    assert (older.read_bytes(), log.read_bytes()) == (b"b" * 11, b"c" * 10)
