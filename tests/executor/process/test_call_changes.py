"""A call's changes to the environment and the working directory reach no other call."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ray_sched.runtime import nesting
from ray_sched.runtime.served import with_settings
from tests.executor.bench import Bench, chain
from tests.waiting import eventually

pytestmark = pytest.mark.parametrize("bench", ["ingress"], indirect=True)
EXECUTOR = """
import pickle, sys, threading
from ray_sched.executor.executor_server import ExecutorServer
ExecutorServer(pickle.load(sys.stdin.buffer), 0, owns_process=True).start()
threading.Event().wait()
"""
FIRST = "home", "green", "oat"


def view(*_: object) -> tuple[str, str | None, str | None]:
    return Path.cwd().name, os.environ.get("TEA"), os.environ.get("MILK")


def move(library: object = None, name: str = "sub") -> None:
    os.chdir(name)
    os.environ["TEA"] = name
    os.environ.pop("MILK", None)


def wait(library: object, folder: str, gate: Path) -> object:
    if folder:
        move(name=folder)
    with nesting.waiting():
        gate.touch()
        eventually(lambda: not gate.exists())
    return view()


def load(library: object) -> None:
    __import__("moving")


@pytest.fixture(autouse=True)
def executor(bench: Bench, tmp_path: Path) -> Iterator[None]:
    for name in ("sub/sub", "other"):
        (tmp_path / "home" / name).mkdir(parents=True)
    (tmp_path / "moving.py").write_text(f"from {__name__} import move\nmove()")
    for function in (view, move, wait, load):
        bench.register(function.__name__, function)
    path = os.pathsep.join([str(Path(__file__).parents[3]), str(tmp_path)])
    env = os.environ | {"TEA": "green", "MILK": "oat", "PYTHONPATH": path}
    command = [sys.executable, "-c", EXECUTOR]
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=tmp_path / "home", env=env) as process:
        try:
            assert process.stdin is not None
            process.stdin.write(pickle.dumps(bench.config))
            process.stdin.flush()
            bench.statuses(lambda status: status.running)
            yield
        finally:
            process.kill()


def test_later_nested_and_waiting_calls_see_only_their_own_changes(bench: Bench, tmp_path: Path) -> None:
    assert bench.result(bench.call("move")) is None
    assert bench.result(bench.call("view")) == FIRST
    assert bench.result(bench.call_dag(chain("move", "view"), {"move": 0, "view": 0}, "sub")) == FIRST
    for own, seen in ("", FIRST), ("other", ("other", "other", None)):
        waiting = bench.call("wait", own, gate := tmp_path / "gate")
        eventually(gate.exists)
        assert bench.ingress.result(bench.ingress.run("view", depth=1)) == FIRST
        assert bench.ingress.result(bench.ingress.run("move", depth=1)) is None
        gate.unlink()
        assert bench.result(waiting) == seen
        assert bench.result(bench.call("view")) == FIRST


@pytest.mark.parametrize("function", ["load", "with_setup"])
def test_the_changes_of_an_import_or_a_setup_stay(bench: Bench, function: str) -> None:
    bench.register("with_setup", with_settings(view, setup=move))
    bench.result(bench.call(function))
    assert bench.result(bench.call("view")) == ("sub", "sub", None)
