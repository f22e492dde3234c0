"""The log of sent calls survives the process, and keeps the latest ones."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.lost_calls import SentCall
from ray_sched.ingress.call_log import CallLog

FILE_BYTES = 4096


def call(number: int, *, at: float = 0.0, length: int = 3) -> SentCall:
    key = f"{number:0{length}d}"
    to = Destination(key, "", key, False, "base", False)
    return SentCall(at or float(number), (("10.0.0.1", number % 3),), to, bool(number % 2))


def fields(call: SentCall) -> tuple[object, ...]:
    return call.at, call.executors, tuple(call.to), call.continued


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "calls"


@pytest.mark.parametrize("together", [True, False])
def test_a_killed_process_leaves_its_calls_to_the_next_one(path: Path, together: bool) -> None:
    log, calls = CallLog(path, FILE_BYTES), [call(number) for number in range(15)]
    if together:
        log.add_all([fields(each) for each in calls])
    else:
        for each in calls:
            log.add(fields(each))
    assert list(CallLog(path, FILE_BYTES).snapshot()) == calls


def test_after_a_death_only_the_latest_calls_of_that_executor_are_read(path: Path) -> None:
    log, calls = CallLog(path, 2**20), [call(number) for number in range(1, 12_000)]
    for each in calls:
        if each.at == 9000:
            log = CallLog(path, 2**20)  # a new process continues
        log.add(fields(each))
    for after in (5000.0, 8999.0, 9500.0, 11_998.0, 11_999.0):
        found = set(log.snapshot(after, {("10.0.0.1", 2)}))
        wanted = {each for each in calls if each.at > after and each.executors == (("10.0.0.1", 2),)}
        assert wanted <= found
        assert {each.executors for each in found} <= {(("10.0.0.1", 2),)}
        assert after < 9000 or len(found) < len(wanted) + 100


def test_the_log_keeps_at_least_half_of_what_fits_and_always_the_latest(path: Path) -> None:
    rng, calls = random.Random(3), list[SentCall]()
    log = CallLog(path, 2 * FILE_BYTES)
    for number in range(1000):
        if number % 100 == 99:
            log = CallLog(path, 2 * FILE_BYTES)  # a new process continues
        calls.append(call(number, length=rng.randrange(3, 200)))
        log.add(fields(calls[-1]))
        found = sorted(log.snapshot())
        assert found == calls[-len(found) :]
        assert len(found) >= min(number, 5)
    assert sum(file.stat().st_size for file in path.parent.iterdir()) == 2 * FILE_BYTES


def test_calls_that_do_not_fit_together_are_logged_one_by_one_and_too_large_ones_ignored(path: Path) -> None:
    log = CallLog(path, FILE_BYTES)
    calls = [*(call(number) for number in range(50)), call(50, length=5000), call(51)]
    log.add_all([fields(each) for each in calls])
    found = sorted(each.to.key for each in log.snapshot())
    assert 10 < len(found) < 50
    assert found == [f"{number:03d}" for number in range(50 - len(found) + 1, 50)] + ["051"]


def test_calls_from_before_the_machines_last_start_are_dropped(path: Path) -> None:
    CallLog(path, FILE_BYTES).add(fields(call(1, at=5000.0)))
    log = CallLog(path, FILE_BYTES, now=20.0)
    assert list(log.snapshot()) == []
    log.add(fields(call(2, at=21.0)))
    assert list(CallLog(path, FILE_BYTES, now=30.0).snapshot()) == [call(2, at=21.0)]


def test_calls_that_another_version_logged_are_read(path: Path) -> None:
    log = CallLog(path, FILE_BYTES)
    at, executors, to, continued = fields(call(1))
    assert isinstance(to, tuple)
    log.add((at, executors, to[:-1], continued))
    log.add((at, executors, (*to, "a field of later versions"), continued, "another one"))
    assert list(CallLog(path, FILE_BYTES).snapshot()) == [call(1)] * 2


def test_closing_deletes_the_file(path: Path) -> None:
    log = CallLog(path, FILE_BYTES)
    log.close()
    log.close()
    assert not list(path.parent.iterdir())
