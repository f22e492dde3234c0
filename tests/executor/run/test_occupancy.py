"""Which calls share an executor's process. The executor is a real process, and the Ingress is simulated."""

from __future__ import annotations

import io
import json
import pickle
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ray_sched.code import sources
from ray_sched.core.catalog.registry import RUN
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench, failure
from tests.waiting import eventually

pytestmark = pytest.mark.slow

LIMITED = pb.CallOptions(time_limit_ms=600_000)
EXECUTOR = """
import pickle, sys, threading
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.executor.run import occupancy
occupancy.BOUND_S = 0.5
ExecutorServer(pickle.load(sys.stdin.buffer), 0, owns_process=True).start()
threading.Event().wait()
"""


class Process:
    """An executor, and the versions `a` and `b` of a program. Their functions are those of `occupants.py`."""

    def __init__(self, bench: Bench, folder: Path, process: subprocess.Popen[bytes]) -> None:
        self.bench, self.ingress, self.folder, self.process = bench, bench.ingress, folder, process

    def register(self, program, function, scale=1) -> str:
        folder = self.folder / program
        folder.mkdir(exist_ok=True)
        archive, manifest = io.BytesIO(), sources.Manifest(str(folder), {"occupants": "/"}, [], "")
        with zipfile.ZipFile(archive, "w") as files:
            files.writestr(zipfile.ZipInfo(sources.MANIFEST), json.dumps(manifest._asdict()))
            files.writestr(
                zipfile.ZipInfo("occupants.py"), Path(__file__).with_name("occupants.py").read_text()
            )
        named = f"coccupants\n{function}\n.".encode()
        value = cb.Value(named=named, sources=archive.getvalue())
        value.variables.add(name="occupants:scale", value=pickle.dumps(scale))
        value.variables.add(name=RUN, value=b"run")
        self.bench.kvs.put_bytes(
            f"funcs/{(name := f'{program} {function} {scale}')}", value.SerializeToString()
        )
        return name

    def run(self, program: str, function: str = "seen", *, registered: Any = None, **fields: Any) -> int:
        return self.ingress.run(self.register(program, function, **registered or {}), **fields)

    def occupy(self, function: str, **fields: Any) -> int:
        """Start a call of `a` that lasts until `end`."""
        run = self.run("a", function, **fields)
        eventually((self.folder / "started").exists)
        if function == "waits":
            self.bench.statuses(lambda status: status.least_depth == 1)
        return run

    def end(self, run: int) -> Any:
        (self.folder / "end").touch()
        return self.ingress.result(run)

    def is_refused(self, run: int) -> bool:
        return self.ingress.outcome(run).is_refused


@pytest.fixture
def executor(bench: Bench, tmp_path: Path) -> Iterator[Process]:
    with subprocess.Popen([sys.executable, "-c", EXECUTOR], stdin=subprocess.PIPE) as process:
        process.stdin.write(pickle.dumps(bench.config))
        process.stdin.close()
        try:
            bench.statuses(lambda status: status.running)
            yield Process(bench, tmp_path, process)
        finally:
            process.kill()


@pytest.mark.parametrize("occupant", ["task", "waits"])
def test_other_versions_and_time_limits_are_refused_until_the_process_is_empty(
    executor: Process, occupant: str
) -> None:
    ingress, first = executor.ingress, executor.occupy(occupant)
    assert executor.is_refused(executor.run("b", depth=1))
    assert executor.is_refused(executor.run("a", depth=1, options=LIMITED))
    assert ingress.result(executor.run("a", depth=1)) == ("a", 1)
    assert ingress.result(executor.run("a", "async_seen", depth=1, options=LIMITED)) == ("a", 1)
    chain = {executor.register("a", "counts"): (), executor.register("b", "counts"): ()}
    assert executor.is_refused(ingress.chain(chain, depth=1)) and not (executor.folder / "counted").exists()

    other_value = {"scale": 2}
    assert executor.is_refused(executor.run("a", "async_seen", registered=other_value, depth=1))
    changed = executor.run("a", registered=other_value, depth=1)
    assert executor.is_refused(changed) if occupant == "task" else ingress.result(changed) == ("a", 2)
    assert executor.end(first) == ("a", 1)
    assert ingress.result(executor.run("b", options=LIMITED)) == ("b", 1)


def test_a_call_with_a_time_limit_shares_its_process_with_its_nested_calls(executor: Process) -> None:
    first = executor.occupy("waits", options=LIMITED)
    assert executor.ingress.result(executor.run("a", depth=1, options=LIMITED)) == ("a", 1)
    assert executor.end(first) == ("a", 1)


def test_a_call_of_a_cloudburst_scheduler_waits_for_the_async_calls_of_another_version(
    executor: Process,
) -> None:
    bench, first = executor.bench, executor.occupy("task")
    key = bench.call(executor.register("b", "seen"))
    bench.statuses(lambda status: status.least_depth == 1)
    assert executor.end(first) == ("a", 1) and bench.result(key) == ("b", 1)


@pytest.mark.parametrize("occupant", ["task", "waits"])
def test_a_nested_call_of_a_cloudburst_scheduler_does_not_wait_for_ever(
    executor: Process, occupant: str
) -> None:
    bench, first = executor.bench, executor.occupy(occupant)
    call = cb.FunctionCall(name=executor.register("b", "seen"), response_key="nested", depth=1)
    bench.push(bench.config.ports.call, call.SerializeToString())
    result = bench.result("nested")
    assert result == ("b", 1) if occupant == "waits" else "add executors" in failure(result)[0]
    assert executor.end(first) == ("a", 1)
