"""Runs that an executor does not start: behind a long function, and when it departs or stops."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import message_types, ports
from tests.executor.bench import Bench
from tests.waiting import WAIT_S, eventually


@pytest.fixture
def go(bench: Bench, tmp_path: Path) -> Path:
    """The function `hold` returns when this file exists."""
    go = tmp_path / "go"
    bench.register("hold", lambda library: eventually(go.exists))
    bench.register("one", lambda library: 1)
    return go


def journals(bench: Bench) -> list[Path]:
    return [*Path(bench.config.executor.runtime_dir).glob("*.outcomes")]


def test_runs_behind_a_long_function_are_returned_and_those_before_it_are_reported(
    bench: Bench, go: Path
) -> None:
    bench.let_functions_be_late()
    executor, ingress = bench.start(), bench.ingress
    before, held, behind = (ingress.run(name) for name in ("one", "hold", "one"))
    assert ingress.result(before) == 1
    assert ingress.outcome(behind).kind == pb.Outcome.RETURNED
    bench.statuses(lambda status: status.is_late)
    cloudburst = bench.call("one")
    assert ingress.outcome(ingress.run("one")).kind == pb.Outcome.RETURNED
    bench.scheduler.clear()
    go.touch()
    assert (ingress.result(held), bench.result(cloudburst)) == (None, 1)
    bench.statuses(lambda status: not status.is_late and not status.open)
    assert [run.function for run in executor.runs_after(0)] == ["one", "hold", "one"]


def test_tasks_that_start_together_free_the_executor_when_they_wait(bench: Bench, go: Path) -> None:
    async def wait(library: object) -> None:
        while not go.exists():
            await asyncio.sleep(0.01)

    bench.register("wait", wait)
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 10 * WAIT_S}))
    runs = bench.ingress.send(pb.CallHeader(name="wait"), [cb.Arguments()] * 5)
    bench.statuses(lambda status: status.last_run == runs[-1] and not status.open)
    go.touch()
    assert [*map(bench.ingress.result, runs)] == [None] * 5


def test_a_heartbeat_finds_a_lost_run_while_a_function_runs(bench: Bench, go: Path) -> None:
    bench.start()
    ingress = bench.ingress
    held, lost = ingress.run("hold"), ingress.skip()
    ingress.heartbeat()
    assert ingress.outcome(lost).kind == pb.Outcome.RETURNED
    go.touch()
    assert ingress.result(held) is None


def test_a_run_that_the_ingress_has_given_up_is_stopped(bench: Bench, go: Path) -> None:
    ended, begun = threading.Event(), go.with_name("begun")
    bench.register("begin and hold", lambda library: (begun.touch(), eventually(go.exists)))
    bench.start(on_stuck=ended.set)
    held = bench.ingress.run("begin and hold")
    eventually(begun.exists)  # a run that is still being loaded is cancelled without ending the process
    bench.ingress.heartbeat(oldest=held + 1)
    assert ended.wait(WAIT_S)
    go.touch()


def test_an_executor_departs_when_its_outcomes_are_confirmed(
    bench: Bench, go: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.executor.run.run_thread.RECEIPT_S", 2 * WAIT_S)
    departed, ingress = threading.Event(), bench.ingress
    ingress.confirms = False
    executor = bench.start(on_departed=departed.set)
    held = ingress.run("hold")
    eventually(lambda: executor.status()["doing"])
    on_its_way = ingress.skip()
    executor.depart(is_last=True)
    go.touch()
    assert ingress.result(held) is None
    assert ingress.outcome(on_its_way).kind == pb.Outcome.RETURNED
    bench.statuses(lambda status: status.wants_receipt and not status.running)
    ingress.run("one")
    assert not departed.is_set()
    ingress.heartbeat()
    assert departed.wait(WAIT_S)
    executor.stop()
    assert [run.function for run in executor.runs_after(0)] == ["hold"]
    assert not journals(bench)


def test_an_executor_departs_without_a_receipt_and_leaves_its_outcomes_to_the_next_one(
    bench: Bench, go: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ray_sched.executor.run.run_thread.RECEIPT_S", 0.0)
    departed, ingress = threading.Event(), bench.ingress
    ingress.confirms = False
    executor = bench.start(on_departed=departed.set)
    run = ingress.run("one")
    assert ingress.result(run) == 1
    executor.depart(is_last=True)
    assert departed.wait(WAIT_S)
    executor.stop()
    del ingress.outcomes[run]
    bench.start()
    assert ingress.result(run) == ingress.result(ingress.run("one")) == 1


def test_a_stop_fails_the_run_that_has_started_and_returns_the_others(bench: Bench, go: Path) -> None:
    executor, ingress = bench.start(), bench.ingress
    runs = [*ingress.send(pb.CallHeader(name="hold"), [cb.Arguments()] * 2), ingress.skip()]
    eventually(lambda: executor.status()["doing"])
    executor.stop(timeout_s=0.1)
    kinds = [ingress.outcome(run).kind for run in runs]
    assert kinds == [pb.Outcome.MAY_RETRY, pb.Outcome.RETURNED, pb.Outcome.RETURNED]
    assert cb.Value.FromString(ingress.outcome(runs[0]).value).error.cause == cb.RemoteError.EXECUTOR_DIED
    go.touch()


def test_a_second_close_leaves_the_file_for_the_next_process(bench: Bench, go: Path) -> None:
    """`stop` closes if the run thread takes too long, which may be about to close, too."""
    executor = bench.start()
    bench.push(ports.CLASSIC.call, cb.FunctionCall(name="hold", response_key="key").SerializeToString())
    eventually(lambda: executor.status()["doing"])
    executor.stop(timeout_s=0.1)
    executor.parts.close()
    go.touch()
    following = bench.start()
    assert following.status()["recovered"] == 1


def test_a_recalled_run_never_starts_and_a_started_one_is_reported(
    bench: Bench, go: Path, tmp_path: Path
) -> None:
    began, ran = tmp_path / "began", tmp_path / "ran"
    bench.register("begin", lambda library: began.touch() or eventually(go.exists))
    bench.register("touch", lambda library: ran.touch())
    bench.start()
    ingress = bench.ingress
    running, queued = ingress.run("begin"), ingress.run("touch")
    eventually(began.exists)
    ingress.push(pb.Recall(session=ingress.sessions[0], runs=[running, queued]), message_types.RECALL)
    ingress.until(lambda: any(each.is_start for each in ingress.progress[running]))
    assert ingress.outcome(queued).kind == pb.Outcome.RETURNED
    go.touch()
    assert ingress.result(ingress.run("one")) == 1
    assert ingress.outcome(running).kind == pb.Outcome.DONE and not ran.exists()
