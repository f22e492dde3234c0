"""The record that the user's log handlers get when a job has failed for good."""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ray_sched.client.functions import plain
from ray_sched.core.runs.requests import RunRequest, run_header
from ray_sched.errors import TimeLimitError
from ray_sched.executor.run.failure_log import FailureLog
from ray_sched.observe.logs import logger_of_jobs
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench
from tests.waiting import WAIT_S, eventually

JOB = pb.CallOptions(detached=True)


@pytest.fixture
def records() -> Iterator[list[Any]]:
    handler, found, logger = logging.Handler(logging.ERROR), [], logger_of_jobs()
    handler.emit = found.append
    logger.addHandler(handler)
    yield found
    logger.removeHandler(handler)


def test_only_the_last_failure_of_a_job_has_a_record(bench: Bench, records: list[Any]) -> None:
    bench.register("fail", lambda library: {}["key"])
    bench.start()
    ingress = bench.ingress
    ingress.outcome(ingress.run("fail"))
    ingress.outcome(ingress.run("fail", options=pb.CallOptions(detached=True, retries=1)))
    assert not records
    for fields in (
        {"options": JOB},
        {"options": pb.CallOptions(detached=True, retries=1), "repetition": 1},
        {"options": pb.CallOptions(detached=True, retries=1, retry_on=["builtins:OSError"])},
        {"options": JOB, "step": pb.Step(dag="d")},
    ):
        ingress.outcome(run := ingress.run("fail", **fields))
        record = records.pop()
        assert record.getMessage() == f"Job id-{run} of fail failed" and not records
        assert (record.job_id, record.job_function, record.exc_info[0]) == (f"id-{run}", "fail", KeyError)
        assert "<lambda>" in [frame.name for frame in traceback.extract_tb(record.exc_info[2])]


def test_a_slow_handler_does_not_hold_up_async_calls(bench: Bench, records: list[Any]) -> None:
    async def invert(x: int) -> float:
        return 1 / x

    bench.register("invert", plain(invert))
    bench.start()
    with logger_of_jobs().handlers[-1].lock:
        for _ in range(2):
            bench.ingress.outcome(bench.ingress.run("invert", 0, options=JOB))
    eventually(lambda: [record.exc_info[0] for record in records] == [ZeroDivisionError] * 2)


def test_a_time_limit_is_logged_with_its_place_before_the_process_ends(
    bench: Bench, tmp_path: Path, records: list[Any]
) -> None:
    go, ended, at_end = tmp_path / "go", threading.Event(), []
    bench.register("hang", lambda library: eventually(go.exists))
    bench.start(on_stuck=lambda: (at_end.extend(records), ended.set()))
    go.touch()
    bench.ingress.result(bench.ingress.run("hang"))  # its first call loads it
    go.unlink()
    bench.ingress.run("hang", options=pb.CallOptions(detached=True, time_limit_ms=500))
    assert ended.wait(WAIT_S)
    go.touch()
    [record] = at_end
    assert record.exc_info[0] is TimeLimitError
    assert "eventually" in [frame.name for frame in traceback.extract_tb(record.exc_info[2])]


def test_sentry_gets_an_exception_even_if_a_framework_has_logged_it(
    records: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "sentry_sdk", sentry := Mock())
    request = RunRequest("id", run_header(b"", ("f",)), b"")
    request.logged_error = error = KeyError()
    FailureLog(contextlib.nullcontext()).add(request, error, may_block=True)
    tags = {"job_id": "id", "job_function": "f", "job_attempts": 1}
    sentry.capture_exception.assert_called_once_with(error, tags=tags)
    assert not records
