"""A process serves one program: nothing leaks between programs, and a process costs only its own calls."""

from __future__ import annotations

import json
import os
import random
import signal
import time
from contextlib import ExitStack
from itertools import pairwise

import psutil
import pytest

import ray_sched
from ray_sched.cli import group_status
from ray_sched.config import Config
from ray_sched.errors import ExecutorDiedError
from ray_sched.executor.pool.processes import MOST_IDLE
from tests.addresses import module_address
from tests.commands import PATIENCE_S, Up, run
from tests.programs.conftest import CONNECT, PACKAGES, SCRIPTS, Program
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

ON_ALL = """
def on_all(function):
    '''Return the different results of calls that keep all three executors busy.'''
    def slowly():
        import time
        time.sleep(0.2)
        return function()
    return {*(future.result() for future in [client.submit(slowly) for _ in range(6)])}
"""


@pytest.fixture
def processes(group):
    """Returns the processes of all executors, as `ray-sched status` has them."""
    with group_status.attached(Config(host=group)) as attached:
        yield lambda: [each for e in group_status.of_group(attached)["executors"] for each in e["processes"]]


def output(program, text, **environment):
    program.write({"main.py": CONNECT + ON_ALL + text})
    return program.run(**environment).strip()


@pytest.mark.nightly
def test_the_options_of_packages_do_not_reach_the_next_program(program):
    look = """
def look():
    import mpmath, pandas, sklearn.preprocessing
    scaled = sklearn.preprocessing.StandardScaler().fit_transform([[1.0], [2.0]])
    return float(mpmath.mpf(1) / 3), str(pandas.Series(["a"]).dtype), type(scaled).__name__
"""
    change = """
def change():
    import mpmath, pandas, sklearn
    mpmath.mp.dps = 5
    pandas.set_option("future.infer_string", False)
    sklearn.set_config(transform_output="pandas")
    return look()
"""
    packages = {"PYTHONPATH": str(PACKAGES)}
    changed = output(program, f"{look}{change}print(*on_all(change))", **packages)
    assert changed.endswith("'object', 'DataFrame')") and changed.startswith("(0.33333349")
    assert (
        output(program, f"{look}print(*on_all(look))", **packages) == "(0.3333333333333333, 'str', 'ndarray')"
    )


def test_an_edited_script_does_not_see_what_its_removed_line_has_set(program):
    script = "import sys\ndef f():\n    {}\n    return sys.get_int_max_str_digits()\nprint(*on_all(f))"
    assert output(program, script.format("sys.set_int_max_str_digits(640)")) == "640"
    assert output(program, script.format("pass")) == "4300"


def test_a_process_starts_with_the_settings_of_its_program(program):
    script = """
import decimal
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
def rounded():
    return decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))
async def in_loop():
    return rounded()
nested = lambda: ray_sched.connect().submit(rounded).result()
calls = [*map(client.submit, (rounded, in_loop, nested)), client.function(rounded, threads=2)()]
print(*{call.result() for call in calls})
"""
    assert output(program, script) == "2.67"


@pytest.mark.parametrize("place", ["main.py:3", "tolerant.py:2"])
def test_settings_of_packages_at_the_top_get_one_warning_and_an_initializer_makes_them(program, place):
    setting = "from PIL import ImageFile\nImageFile.LOAD_TRUNCATED_IMAGES = True\n"
    rest = """
def look():
    from PIL import ImageFile
    return ImageFile.LOAD_TRUNCATED_IMAGES
def configure(value):
    global starts
    from PIL import ImageFile
    ImageFile.LOAD_TRUNCATED_IMAGES = value
    starts += 1
starts = 0
options = {"initializer": configure, "initargs": (True,)} if sys.argv[1:] else {}
with ray_sched.connect(**options) as client:
    print(*{client.submit(look).result() for _ in range(5)}, *{*client.map(lambda _: starts, range(50))})
"""
    top = setting if place.startswith("main") else "import tolerant\n"
    program.write({"main.py": f"import sys, ray_sched\n{top}{rest}", "tolerant.py": setting})
    with program.start() as process:
        _, errors = process.communicate(timeout=PATIENCE_S)
    assert errors.count("`initializer`") == 1 and f"configures at {place}," in errors
    with program.start("main.py", "with an initializer") as process:
        assert process.communicate(timeout=PATIENCE_S) == ("True 1\n", "")


def test_the_variables_and_hooks_of_an_initializer_last_as_long_as_its_process(program):
    program.copy(SCRIPTS / "isolation" / "initialized")
    program.run()
    eventually((program.folder / "hook").exists)


def test_the_pins_of_an_unnamed_dag_do_not_keep_the_processes_of_an_ended_program(program):
    script = """
import os
pid = client.function(lambda _: os.getpid())
print(client.dag(lambda x: pid(pid(x)))(1).result())
"""
    pid = int(output(program, script))
    eventually(lambda: not is_alive(pid))


def test_a_pin_that_crashes_each_new_process_is_given_up(program):
    model = """
import os
with open("imports", "a") as imports:
    imports.write("x")
if os.path.exists("broken"):
    os._exit(1)
def crash(library):
    open("broken", "w").close()
    os._exit(1)
"""
    script = """
import os, time, model
client.register(model.crash, "crash")
client.register_dag("crashes", ["crash"])
print(type(client.call_dag("crashes").exception()).__name__)
time.sleep(3)
client.delete_dag("crashes")
print(os.path.getsize("imports"))
"""
    program.write({"model.py": model})
    error, imports = output(program, script).split()
    assert error == "ExecutorDiedError" and int(imports) < 15


def test_a_forced_cancellation_ends_a_function_that_holds_the_gil(program):
    script = """
import os, pathlib, time
def hold():
    pathlib.Path("started").touch()
    sum(range(10**15))
held = client.function(hold, lock="gil")()
while not os.path.exists("started"):
    time.sleep(0.01)
held.cancel(force=True)
print(client.function(abs, lock="gil")(-1).result())
"""
    assert output(program, script) == "1"


def test_a_function_handles_signals_and_cleans_up_after_its_time_limit(program):
    program.copy(SCRIPTS / "isolation" / "signals.py")
    assert program.run().split() == ["True", "TimeLimitError"]
    eventually(
        lambda: all((program.folder / name).exists() for name in ("finally", "hook", "finally of a wait"))
    )


def test_an_executor_runs_one_function_at_a_time_whichever_programs_call(program):
    """The calls seem short at first, so they are sent ahead. Then each takes long."""
    script = """
import json, sys, time
def work(seconds):
    began = time.monotonic()
    time.sleep(seconds)
    return ray_sched.library().executor_tid, began, time.monotonic()
[*client.map(work, [0] * 100)]
print(json.dumps([future.result() for future in [client.submit(work, 0.1) for _ in range(15)]]))
"""
    program.write({"main.py": CONNECT + script})
    with ExitStack() as stack:
        running = [stack.enter_context(program.start("main.py", str(number))) for number in range(3)]
        spans = sorted(
            span for each in running for span in json.loads(each.communicate(timeout=PATIENCE_S)[0])
        )
    assert len(spans) == 45
    assert all(a[0] != b[0] or a[2] <= b[1] for a, b in pairwise(spans))


def test_status_shows_the_processes_of_a_program_until_it_has_ended(program, group, processes):
    program.write(
        {
            "main.py": CONNECT
            + "import os, time\nprint(client.submit(os.getpid).result(), flush=True)\ntime.sleep(600)"
        }
    )
    with program.start() as running:
        try:
            pid = int(running.stdout.readline())
            [row] = [
                line for line in run("status", "--host", group).stdout.splitlines() if f" {pid} " in line
            ]
            assert "main.py" in row and row.endswith("MB")
        finally:
            running.kill()
    eventually(lambda: pid not in [each["pid"] for each in processes()] and not psutil.pid_exists(pid))


def test_a_dead_fork_server_costs_no_call_and_a_dead_actor_leaves_no_process(program, group):
    def hold(path):
        import re
        import subprocess

        child = subprocess.Popen(["sleep", "600"])
        actor = ray_sched.library().executor_tid
        path.with_suffix(".new").write_text(f"{os.getpid()} {child.pid} {actor}")
        path.with_suffix(".new").rename(path)
        re.match("(a*)*b", "a" * 100)  # it holds the GIL

    started = program.folder / "started"
    with ray_sched.connect(group, env={"PURPOSE": "kills"}) as client:
        held = client.submit(hold, started)
        eventually(started.exists)
        pid, child, tid = map(int, started.read_text().split())
        psutil.Process(pid).parent().kill()
        assert output(program, "print(client.submit(abs, -1).result())") == "1" and not held.done()

        actors = json.loads(run("status", "--json", "--host", group).stdout)["actors"].values()
        [actor] = [each["pid"] for each in actors if each.get("tid") == tid]
        os.kill(actor, signal.SIGKILL)
        assert isinstance(held.exception(WAIT_S), ExecutorDiedError)
        eventually(lambda: not (is_alive(pid) or is_alive(child)))


def is_alive(pid):
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def vandals(program, seeds, steps, *, at_once):
    """Return the output of `scripts/isolation/vandal.py` for each seed."""
    program.copy(SCRIPTS / "isolation" / "vandal.py")
    if not at_once:
        return [program.run("main.py", str(seed), str(steps)) for seed in seeds]
    with ExitStack() as stack:
        running = [stack.enter_context(program.start("main.py", str(seed), str(steps))) for seed in seeds]
        return [each.communicate(timeout=PATIENCE_S)[0] for each in running]


def test_programs_that_change_their_processes_see_only_their_own_changes(program):
    for seeds, at_once in ([1, 2], False), ([3, 4, 5], True):
        for seed, printed in zip(seeds, vandals(program, seeds, 12, at_once=at_once), strict=True):
            results = [result for line in printed.splitlines() for result in json.loads(line)[1]]
            untouched = [[], 30 + seed]
            assert len(results) >= 12 and all(each in (untouched, [untouched] * 2) for each in results)


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", [1, 2])
def test_each_program_gets_the_results_that_it_gets_alone_in_a_new_group(
    program, tmp_path, monkeypatch, seed
):
    choices, host = random.Random(seed), module_address(f"{__name__}.alone")
    seeds = choices.sample(range(100), choices.randint(2, 5))
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    alone = []
    for each in seeds:
        assert Up("--host", host, "--temporary", "--detach").wait() == 0
        try:
            alone += vandals(Program(tmp_path / "alone", host), [each], 40, at_once=False)
        finally:
            run("down", "--now", "--host", host)
    assert vandals(program, seeds, 40, at_once=False) == alone == vandals(program, seeds, 40, at_once=True)


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("rounds", "at_once"), [(1000, 1), (2, 50)])
def test_many_programs_leave_few_processes(group, processes, rounds, at_once):
    """A client with variables of its own counts as a program, and starts sooner than an interpreter."""
    most, looked_at = 0, 0.0
    for number in range(rounds):
        with ExitStack() as stack:
            names = [f"{number}.{each}" for each in range(at_once)]
            clients = [stack.enter_context(ray_sched.connect(group, env={"PROGRAM": name})) for name in names]
            futures = [client.submit(os.getenv, "PROGRAM") for client in clients]
            assert [future.result(WAIT_S) for future in futures] == names
            if time.monotonic() - looked_at > 1:
                most, looked_at = max(most, len(processes())), time.monotonic()
    assert most <= 3 * 2 * MOST_IDLE
    before = len(processes())
    eventually(lambda: len(processes()) <= min(before, 3 * 4))
