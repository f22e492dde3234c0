"""A function that may end the process does not run beside async calls."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from ray_sched.client.functions import plain
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench
from tests.waiting import eventually

LIMITED = pb.CallOptions(time_limit_ms=600_000)


@pytest.fixture
def waiting(bench: Bench, tmp_path: Path) -> int:
    """Return the run of an async call. It makes a call at the file `call`, and ends at the file `end`."""

    async def wait() -> None:
        (tmp_path / "started").touch()
        while not (tmp_path / "end").exists():
            if (tmp_path / "call").exists():
                nesting.depth_of_calls()
            await asyncio.sleep(0.005)

    bench.register("wait", plain(wait))
    bench.register("has_ended", lambda library: (tmp_path / "end").exists())
    bench.let_functions_be_late()
    bench.start()
    run = bench.ingress.run("wait")
    eventually((tmp_path / "started").exists)
    return run


@pytest.mark.parametrize("depth", [0, 2])
def test_a_call_with_a_time_limit_goes_back_until_async_calls_have_ended(
    bench: Bench, tmp_path: Path, waiting: int, depth: int
) -> None:
    ingress = bench.ingress
    assert ingress.result(ingress.run("has_ended", depth=depth)) is False
    assert ingress.outcome(ingress.run("has_ended", options=LIMITED, depth=depth)).kind == pb.Outcome.RETURNED
    bench.statuses(lambda status: status.least_depth == depth + 1)
    (tmp_path / "end").touch()
    assert ingress.result(waiting) is None
    assert ingress.result(ingress.run("has_ended", options=LIMITED, depth=depth)) is True


def test_a_nested_call_runs_as_soon_as_an_async_call_may_wait_for_it(
    bench: Bench, tmp_path: Path, waiting: int
) -> None:
    ingress = bench.ingress
    assert ingress.outcome(ingress.run("has_ended", options=LIMITED, depth=1)).kind == pb.Outcome.RETURNED
    (tmp_path / "call").touch()
    bench.statuses(lambda status: status.least_depth == 1)
    assert ingress.result(ingress.run("has_ended", options=LIMITED, depth=1)) is False
    assert ingress.outcome(ingress.run("has_ended", options=LIMITED)).kind == pb.Outcome.RETURNED
    (tmp_path / "end").touch()
    assert ingress.result(waiting) is None
