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
        pytest.param(IN_ONE_PROCESS, "True True", id="calls that only read overlap with other values"),
    ],
)
def test_program(program: Program, source: str, shown: str) -> None:
    program.write({"main.py": CONNECT + source})
    assert program.run().strip() == shown
