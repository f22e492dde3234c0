"""Functions that end the executor's process, or that it must be ended for."""

from __future__ import annotations

import os
import pickle
import re
import resource
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from ray_sched.errors import ExecutionError, ExecutorDiedError
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.executor.process import memory_guard
from ray_sched.executor.process.previous_process import STATE_MEMORY
from ray_sched.runtime.remote_errors import error_of
from ray_sched.serialization.values import to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from tests.executor.bench import Bench, both_ways, chain, failure, schedule_of
from tests.executor.played_ingress import arguments_of
from tests.waiting import WAIT_S, eventually

PROGRAM = """
import pickle, sys, threading
from ray_sched.core.runs import load, run_queue
from ray_sched.executor.executor_server import ExecutorServer
load.LATE_S = run_queue.OVERDUE_US = float('inf')  # as on a `Bench`
config, owns_process = pickle.load(sys.stdin.buffer)
ExecutorServer(config, 0, owns_process=owns_process).start()
threading.Event().wait()
"""
ENDED = ("ERROR: the executor exited while running this call", cb.EXECUTION_ERROR)


class Hanging:
    """Its pickle takes a while to load, as an import may."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds

    def __reduce__(self) -> tuple[object, ...]:
        return time.sleep, (self.seconds,)


@contextmanager
def program(bench: Bench, owns_process: bool = False, **changes: object) -> Iterator[subprocess.Popen[bytes]]:
    """Start an executor in a process of its own, and wait for its first status."""
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(pickle.dumps((bench.config.replace(**changes), owns_process)))
        process.stdin.close()
        try:
            bench.statuses(lambda status: status.pid == process.pid and status.running)
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_a_pin_is_refused_if_loading_hangs(bench: Bench) -> None:
    stuck = threading.Event()
    bench.register("hang", Hanging(3.0))
    config = bench.config.replace(**{"executor.load_timeout_s": 0.3})
    bench.start(config=config, on_stuck=stuck.set)
    answer = bench.pin("hang")
    assert (answer.success, answer.error) == (False, cb.EXECUTION_ERROR)
    assert stuck.wait(WAIT_S)


@pytest.mark.slow
def test_the_next_process_answers_unfinished_calls(bench: Bench) -> None:
    def end(library):  # type: ignore[no-untyped-def]
        os._exit(3)

    bench.register("end", end)
    bench.register("incr", lambda library, number: number + 1)
    with program(bench) as process:
        assert bench.pin("incr").success
        assert bench.result(bench.call("incr", 1)) == 2
        dag, places = chain("other", "incr"), {"other": 1, "incr": 0}
        bench.schedule(schedule_of(dag, "incr", "waits", bench.ip, places), 0)
        at_address = schedule_of(
            dag, "incr", "direct", bench.ip, places, response_address=bench.answer_address
        )
        bench.schedule(at_address, 0)
        # Earlier messages of the same connection have arrived once this call is answered.
        fence = schedule_of(chain("incr"), "incr", "fence", bench.ip, places, (1,))
        bench.schedule(fence, 0)
        bench.trigger(cb.DagTrigger(id="fence", target_function="incr", source="BEGIN"), 0)
        assert bench.result("fence") == 2
        last = cb.FunctionCall(name="end", response_key="last")
        bench.push(ports.CLASSIC.call, last.SerializeToString())
        assert process.wait(WAIT_S) == 3
    bench.scheduler.clear()
    executor = bench.start()
    assert failure(bench.result("last")) == failure(bench.result("waits")) == ENDED
    assert failure(bench.answers()[0]) == ENDED
    assert executor.status()["recovered"] == 3
    # The first status says that the previous process has ended.
    assert [(s.running, list(s.functions)) for s in bench.statuses(count=2)] == [(False, []), (True, [])]
    assert bench.result("fence") == 2


@pytest.mark.slow
def test_the_next_process_says_what_happened_to_each_call(bench: Bench) -> None:
    journals, ingress = Path(bench.config.executor.runtime_dir), bench.ingress
    bench.register("end", lambda library, ends: os._exit(3) if ends else "done")
    with program(bench) as process:
        done, greedy, behind = ingress.send(
            pb.CallHeader(name="end"), [*map(arguments_of, (False, True, True))]
        )
        assert process.wait(WAIT_S) == 3
    session = ingress.sessions[0]
    (journal,) = journals.glob("*.journal")
    journal.with_suffix(memory_guard.SUFFIX).write_text("1 2\nmemory ran out")
    with program(bench, owns_process=True):
        assert ingress.result(done) == "done"
        assert failure(ingress.result(greedy)) == (f"ERROR: memory ran out{STATE_MEMORY}", cb.EXECUTION_ERROR)
        assert cb.Value.FromString(ingress.outcome(greedy).value).error.cause == cb.RemoteError.OUT_OF_MEMORY
        assert [ingress.outcome(run).kind for run in (greedy, behind)] == [
            pb.Outcome.FAILED,
            pb.Outcome.RETURNED,
        ]
        assert ingress.sessions[0] == session
        assert ingress.result(ingress.run("end", False)) == "done"


@pytest.mark.slow
def test_calls_behind_a_function_that_does_not_load_are_returned(bench: Bench) -> None:
    bench.register("hang", Hanging(WAIT_S))
    with program(bench, **{"executor.load_timeout_s": 0.3}) as process:
        runs = bench.ingress.send(pb.CallHeader(name="hang"), [cb.Arguments()] * 2)
        assert process.wait(WAIT_S) == 1
    bench.start()
    assert [bench.ingress.outcome(run).kind for run in runs] == [pb.Outcome.MAY_RETRY, pb.Outcome.RETURNED]


@pytest.mark.parametrize(
    ("bench", "crash", "signal"),
    [("original", "ctypes.string_at(0)", "SIGSEGV"), ("ingress", "os.abort()", "SIGABRT")],
    indirect=["bench"],
)
@pytest.mark.slow
def test_the_error_of_a_crash_has_the_signal_and_the_stack(bench: Bench, crash: str, signal: str) -> None:
    def end(library):  # type: ignore[no-untyped-def]
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        exec(compile(f"import ctypes, os\n{crash}", "/prüfung.py", "exec"))

    bench.register("end", end)
    with program(bench, owns_process=True) as process:
        key = bench.call("end")
        assert process.wait(WAIT_S) < 0
    with program(bench, owns_process=True):
        text, _ = failure(bench.result(key))
        value = cb.Value.FromString(bench.lattice(key).value)
    error = error_of(value, ExecutionError(text), "function 'end'", "")
    assert type(error) is ExecutorDiedError and f"{ENDED[0]}: {signal}" in str(error)
    frames = re.findall(r'File "(.*)", line \d+, in (.*)', str(error.__cause__))
    assert frames[:2] == [(__file__, "end"), ("/prüfung.py", "<module>")]


def test_an_unfinished_branch_does_not_overwrite_the_result(bench: Bench) -> None:
    executor = bench.start()
    dag = chain("slow", "fast")
    dag.functions[1].type = cb.MULTIEXEC
    for call_id in ("answered", "open"):
        bench.schedule(schedule_of(dag, "slow", call_id, bench.ip, {"slow": 0, "fast": 1}), 0)
    bench.kvs.put_bytes("answered", to_value("first").SerializeToString())
    eventually(lambda: executor.status()["waiting"] == 2, "both schedules have arrived")
    executor.stop()
    assert bench.result("answered") == "first"
    assert failure(bench.result("open")) == ENDED


@both_ways
def test_a_stop_frees_the_ports_while_a_function_runs(bench: Bench, tmp_path: Path) -> None:
    go = tmp_path / "go"

    def wait(library):  # type: ignore[no-untyped-def]
        library.put("started", True)
        eventually(go.exists)

    bench.register("wait", wait)
    first = bench.start()
    key = bench.call("wait")
    bench.result("started")
    first.stop(timeout_s=0.1)
    bench.start()
    assert failure(bench.result(key)) == ENDED
    go.touch()


# pytest's hook for threads counts SystemExit, which Python's passes over, as an error.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_thread_that_a_function_starts_may_exit(bench: Bench) -> None:
    def start(library):  # type: ignore[no-untyped-def]
        thread = threading.Thread(target=sys.exit, args=(4,))
        thread.start()
        thread.join()
        return "on"

    bench.register("start", start)
    bench.start()
    assert bench.result(bench.call("start")) == "on"


def test_a_call_that_arrives_during_the_start_is_not_one_of_the_previous_process(bench: Bench) -> None:
    bench.register("increment", lambda _, x: x + 1)
    executor = ExecutorServer(bench.config, 0)
    executor.open()
    bench.executors.append(executor)
    key = bench.call("increment", 1)
    eventually(executor.parts.unfinished.all, "the I/O thread receives the call")
    threading.Thread(target=executor.run_in_this_thread, daemon=True).start()
    assert bench.result(key) == 2
    assert executor.counts()["recovered"] == 0
