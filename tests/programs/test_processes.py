"""Functions that start processes."""

from __future__ import annotations

import pytest

from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.slow

CONNECT = "import os, sys, time\nimport ray_sched\nclient = ray_sched.connect()\n"
WORK = """
class Square:
    def __init__(self, x):
        self.area = x * x

def work(x):
    return Square(x)

def areas(squares):
    return [square.area for square in squares if type(square) is Square]
"""


@pytest.mark.nightly
def test_every_pool_ends(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def pooled(n):
    from multiprocessing import Pool
    with Pool(2) as pool:
        return sum(pool.map(abs, range(n)))

futures = [client.submit(pooled, n) for n in range(40)]
print([future.result(timeout=100) for future in futures] == [n * (n - 1) // 2 for n in range(40)])
"""
    })  # fmt: skip
    assert program.run() == "True\n"


KINDS = {
    "Pool": """
    with multiprocessing.Pool(2) as pool:
        return areas(pool.map(work, range(4)))""",
    "ProcessPoolExecutor": """
    with concurrent.futures.ProcessPoolExecutor(2) as pool:
        return areas(pool.map(work, range(4)))""",
    "Process": """
    fork = multiprocessing.get_context("fork")
    queue = fork.Queue()
    def put(x):
        queue.put(work(x))
    processes = [fork.Process(target=put, args=(x,)) for x in range(4)]
    for process in processes:
        process.start()
    return sorted(areas(queue.get() for process in processes))""",
    "spawn": """
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        return areas(pool.map(work, range(4)))""",
    "joblib": """
    return areas(joblib.Parallel(n_jobs=2)(joblib.delayed(work)(x) for x in range(4)))""",
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.nightly
def test_processes_run_the_programs_functions(program: Program, kind: str) -> None:
    """They are defined in the program's `__main__`, or in a module of its own."""
    task = f"{WORK}\ndef task():\n    import concurrent.futures, multiprocessing, joblib{KINDS[kind]}\n"
    program.write({"tasks.py": task, "main.py": f"""{CONNECT}{task}
import tasks
print(client.submit(task).result(timeout=100), client.submit(tasks.task).result(timeout=100))
"""})  # fmt: skip
    assert program.run() == "[0, 1, 4, 9] [0, 1, 4, 9]\n"


def test_forked_processes_share_locks_and_large_data(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
import multiprocessing

def add(x):
    with lock:
        total.value += len(data) * x

def task():
    global data, lock, total
    data = bytes(20_000_000)
    fork = multiprocessing.get_context("fork")
    lock, total = fork.Lock(), fork.Value("q", 0)
    with fork.Pool(2) as pool:
        pool.map(add, range(5))
    return total.value

print(client.submit(task).result(timeout=100))
"""
    })  # fmt: skip
    assert program.run() == "200000000\n"


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.nightly
def test_each_start_method_gives_the_result_or_an_error(program: Program, method: str) -> None:
    program.copy(SCRIPTS / "processes/start_methods.py")
    refused, exit_code = ("ran", "ran") if method == "fork" else ("refused", 1)
    assert program.run(METHOD=method).splitlines() == [
        "changed [1, 2]", "changed after a fork [1, 2]", "large 2000000", "closure [0, 1, 2]",
        f"pool {refused}", f"process {exit_code}", f"after a fork {refused}",
    ]  # fmt: skip


SETTINGS = """
scale = offset = 0
class Item: pass
def scaled(x): return x * scale + offset
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
@pytest.mark.nightly
def test_the_tasks_of_a_pool_share_the_state_of_the_script(program: Program, method: str) -> None:
    program.copy(SCRIPTS / "processes/initializers.py")
    program.write({"settings.py": SETTINGS})
    assert program.run(METHOD=method).splitlines() == [
        "counted 20000000", "loads 1", "class_of_a_module True", "subclass 2", "by_name [True, True, True]",
        "changed_closure [10, 20]", "beside_an_unloadable_value False",
        "initialized_beside_odd_values [True, True]", "younger_than_its_pool 4",
        "closure_with_a_connection True", "beside_a_client (False, 1, -1)",
        "initialized [(True, 20, 1, 1, 107), (True, 40, 2, 1, 114), "
        "(True, 20, 1, 1, 107), (True, 40, 1, 1, 114)]",
    ]  # fmt: skip


@pytest.mark.nightly
def test_executor_restarts_while_a_process_of_the_last_function_runs(program: Program) -> None:
    program.copy(SCRIPTS / "processes/restart.py")
    assert program.run() == "died\nrestarted\nended\n"


@pytest.mark.nightly
def test_signals(program: Program) -> None:
    """Functions do not run in the main thread, but their processes do, and get signals as usual."""
    program.copy(SCRIPTS / "processes/signals.py")
    assert program.run() == "True\nTrue True\n"


@pytest.mark.nightly
def test_functions_leave_no_zombies(program: Program) -> None:
    program.copy(SCRIPTS / "processes/zombies.py")
    assert program.run() == "reaped\n"


@pytest.mark.nightly
def test_a_function_that_uses_ray_keeps_its_executor(program: Program) -> None:
    program.copy(SCRIPTS / "processes/with_ray.py")
    assert program.run() == "True\nTrue\nTypeError\nTrue\n"
