"""A function that may end the process does not run beside async calls."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from ray_sched.client.functions import plain
from ray_sched.executor.run import generators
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
                (tmp_path / "called").touch()
            await asyncio.sleep(0.005)

    bench.register("wait", plain(wait))
    bench.register("has_ended", lambda library: (tmp_path / "end").exists())
    bench.let_functions_be_late()
    bench.start()
    run = bench.ingress.run("wait")
    eventually((tmp_path / "started").exists)
    return run


def result_of_limited(bench: Bench, name: str, depth: int = 0) -> object:
    """Send a call with a time limit until it does not come back, as an Ingress does."""
    ingress, runs = bench.ingress, []

    def has_run() -> bool:
        runs.append(ingress.run(name, options=LIMITED, depth=depth))
        return ingress.outcome(runs[-1]).kind != pb.Outcome.RETURNED

    eventually(has_run)
    return ingress.result(runs[-1])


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
    eventually((tmp_path / "called").exists)
    assert result_of_limited(bench, "has_ended", depth=1) is False
    assert ingress.outcome(ingress.run("has_ended", options=LIMITED)).kind == pb.Outcome.RETURNED
    (tmp_path / "end").touch()
    assert ingress.result(waiting) is None


def test_the_reader_of_a_paused_generator_may_wait_for_a_call_with_a_time_limit(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless():
        while True:
            yield 1

    monkeypatch.setattr(generators, "STALLED_S", 0.0)
    monkeypatch.setattr(generators, "MAX_UNREAD_ITEMS", 1)
    bench.register("endless", plain(endless))
    bench.register("quick", lambda library: 7)
    bench.start()
    stream = bench.ingress.run("endless", stream=True)
    eventually(lambda: bench.ingress.progress[stream])
    assert result_of_limited(bench, "quick") == 7 and stream not in bench.ingress.outcomes
    bench.ingress.cancel(stream)
    eventually(lambda: not bench.executors[0]._parts.async_calls.all)
