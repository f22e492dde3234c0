"""What a worker has loaded stays loaded, as in a pool. `tests/code/test_mirror.py` has the rules."""

from __future__ import annotations

import pytest

from tests.programs.conftest import CONNECT, PACKAGES, SCRIPTS, Program

pytestmark = pytest.mark.slow

PROGRAMS = "open_file", "random_numbers", "rows", "model_with_decorator", "model_with_counter", "thresholds"
OTHER_SCALES = [pytest.param(each, marks=pytest.mark.nightly) for each in ("0.1", "10")]
NESTED = """
import os
model, rows = None, []
def load():
    global model
    model = model or os.urandom(8)
    return os.getpid(), model
def inner():
    rows.append(1)
    return load()
def outer():
    return {client.submit(inner).result() for _ in range(6)}, len(rows)
results = [client.submit(outer).result() for _ in range(6)]
loads = {load for each, _ in results for load in each}
print(len(loads) == len(dict(loads)), {count for _, count in results})
"""
WITH_OPEN_FILE = """
log = None
class Reader:
    def read(self):
        global log
        log = log or open("log.txt", "a")
        return self
def outer(): return client.submit(Reader().read().read).result()
print(*[type(client.submit(each).result()) is Reader for each in (Reader().read, outer)])
"""
CHANGED_BY_BOTH = """
scale, items = 1, []
def inner(_=None):
    global scale
    scale *= 2
    items.append(1)
    return scale, len(items)
def outer():
    global scale
    scale, items[:] = 10, [0]
    return {client.submit(inner).result(), *client.map(inner, range(20))}
print({each for _ in range(6) for each in client.submit(outer).result()})
"""
INITIALIZED = """
import functools, os
options = {"name": "small", "threshold": 0}
@functools.cache
def weights(): return os.getpid()
def warm_up(): weights(), options["name"]
def predict(): return options["threshold"], weights.cache_info().currsize
with ray_sched.connect(initializer=warm_up) as initialized:
    print(*[initialized.submit(predict).result() for options["threshold"] in (1, 2)])
"""
IN_ONE_PROCESS = """
import asyncio, os
async def slowly():
    await asyncio.sleep(0.5)
    return number, os.getpid()
remote, futures = client.function(slowly, affinity="one"), []
for number in range(20):
    futures.append(remote())
numbers, processes = zip(*[each.result() for each in futures])
print(numbers == tuple(range(20)), len(set(processes)) <= 3)
"""


@pytest.mark.parametrize("scale", ["1", *OTHER_SCALES])
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_process_loads_once(program: Program, name: str, scale: str) -> None:
    program.copy(SCRIPTS / "loaded_state")
    program.run("main.py", name, scale)


def test_a_query_of_pandas_finds_its_variable(program: Program) -> None:
    program.copy(SCRIPTS / "loaded_state")
    program.run("main.py", "queries", "1", PYTHONPATH=str(PACKAGES))


@pytest.mark.parametrize(
    ("source", "shown"),
    [
        pytest.param(NESTED, "True {0}", id="nested calls load once and leave their callers alone"),
        pytest.param(WITH_OPEN_FILE, "True True", id="an open file does not fail results and nested calls"),
        pytest.param(CHANGED_BY_BOTH, "{(20, 2)}", id="each nested call gets what its caller has changed"),
        pytest.param(INITIALIZED, "(1, 1) (2, 1)", id="an initializer fills a cache and freezes no setting"),
        pytest.param(IN_ONE_PROCESS, "True True", id="calls that only read overlap with other values"),
    ],
)
def test_program(program: Program, source: str, shown: str) -> None:
    program.write({"main.py": CONNECT + source})
    assert program.run().strip() == shown
