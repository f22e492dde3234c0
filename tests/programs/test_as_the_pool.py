"""Programs get what they get from the standard library's pool: see docs/semantics.md."""

from __future__ import annotations

import pytest

import ray_sched
from tests.programs.conftest import Program
from tests.waiting import eventually

START = """
import asyncio, concurrent.futures, functools, itertools, os, pathlib, sys, time
import ray_sched

client = ray_sched.connect(timeout_s=60)

def until(name):
    while not os.path.exists(name):
        time.sleep(0.01)

def save(folder, number):
    pathlib.Path(folder, str(number)).touch()
"""


def run(program: Program, code: str, before: str = "") -> list[str]:
    program.write({"main.py": before + START + code})
    return program.run().splitlines()


def test_the_arguments_of_a_call_are_one_pickle(program: Program) -> None:
    lines = run(program, """
import numpy

def step(w, state, *others):
    w[0] += 1
    return int(state["w"][0])

class Model:
    def __init__(self, w):
        self.w = w

    def step(self, w):
        return step(w, vars(self))

remote = client.function(step)
same = client.function(lambda x: x)

@client.dag
def graph(w, state):
    constant = [0]
    return same([remote(w, state), remote(w, state=state), remote(constant, {"w": constant})])

client.put("pool", 1)
others = client.submit(abs, 1), client.share(2), ray_sched.CloudburstReference("pool")
for w in ([0], [0] * 100_000, numpy.zeros(2), numpy.zeros(100_000)):
    state, model = {"w": w}, Model(w)
    futures = [
        client.submit(step, w, state, *others),
        client.submit(step, state=state, w=w),
        remote.options(key=f"{os.getpid()} {type(w)} {len(w)}")(w, state),
        client.submit(model.step, w),
    ]
    mapped = *client.map(step, [w] * 2, [state] * 2), *client.map(model.step, [w])
    print(*[future.result() for future in futures], *mapped, *graph(w, state).result(), int(w[0]))
""")  # fmt: skip
    assert lines == ["1 1 1 1 1 1 1 1 1 1 0"] * 4


def test_large_variables_travel_with_a_callable_that_is_sent_as_an_argument(program: Program) -> None:
    program.write({"tables.py": "table = []\ndef size(*_): return len(table)"})
    lines = run(program, """
import joblib, tables

tables.table, w = [0.5] * 10_000, [0]
print(client.submit(functools.partial(tables.size, w), w).result())
tables.table = [0.5] * 20_000
with client.joblib():
    print(joblib.Parallel()([joblib.delayed(tables.size)()] * 2))
""")  # fmt: skip
    assert lines == ["10000", "[20000, 20000]"]


def test_the_items_of_a_map_are_calls_of_their_own(program: Program) -> None:
    lines = run(program, """
def add(seen, x):
    seen.append(x)
    return len(seen)

print({*client.map(add, [[]] * 25, range(25))})

def fill(x):
    buffer = vars(sys).setdefault("buffer", [0])
    buffer[0] = x
    return buffer

print([*client.map(fill, range(1000))] == [[x] for x in range(1000)])

batch = [*range(1000)]
results = client.map(abs, batch)
batch.clear()
print(len([*results]))

def broken():
    yield from range(550)
    raise KeyError

got = []
try:
    got.extend(client.map(abs, broken()))
except KeyError:
    print(len(got))

scale = 1
results = client.map(lambda x: scale, range(12_000))
scale = 2
print(sum(results), sum(itertools.islice(client.map(abs, itertools.count(), buffersize=8), 100)))
""")  # fmt: skip
    assert lines == ["{1}", "True", "1000", "550", "12000 4950"]


def test_a_normal_end_runs_all_items_and_calls_that_wait_for_others(program: Program) -> None:
    run(program, """
ray_sched.client.mapping.MOST_AHEAD = 200
os.mkdir("saved")
here = os.path.abspath("saved")
client.map(save, [here] * 500, range(500))
client.map(save, itertools.repeat(here), iter(range(500, 1000)))
client.submit(save, here, client.submit(lambda: time.sleep(0.5)))
""")  # fmt: skip
    eventually(lambda: len([*(program.folder / "saved").iterdir()]) == 1001, "all calls have run")


@pytest.mark.parametrize("first", ["client.submit(abs, -1).result()", "1"])
def test_a_call_after_the_shutdown_of_the_interpreter_is_refused(program: Program, first: str) -> None:
    main = """
import atexit, ray_sched

@atexit.register
def last():
    try:
        client.submit(abs, -2)
    except RuntimeError as error:
        print(error)

client = ray_sched.connect()
"""
    program.write({"main.py": f"{main}print({first})"})
    assert program.run().startswith("1\ncannot schedule new futures after interpreter shutdown")


def test_a_map_refuses_a_chunksize_below_one(group: str) -> None:
    with ray_sched.connect(group) as client, pytest.raises(ray_sched.InvalidArgumentError, match="chunksize"):
        client.map(abs, [1], chunksize=0)


def test_a_function_is_called_as_it_was_submitted(program: Program) -> None:
    lines = run(program, """
def noting(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return args, kwargs
    return wrapper

@noting
def work(x, large=False, last=0):
    pass

print(client.submit(work, 1, last=(2,), large=True).result())
print(client.submit(work, 1, only_for_the_decorator=2).result())
print(client.submit(dict, self=2, fn=3, library=4).result())

def in_loop():
    import sys
    loop = asyncio.get_event_loop() if sys.version_info < (3, 14) else asyncio.new_event_loop()
    try:
        return loop.run_until_complete(asyncio.sleep(0, 5))
    finally:
        loop.close()

print([client.submit(in_loop).result() for _ in range(5)])
""")  # fmt: skip
    assert lines == [
        "((1,), {'last': (2,), 'large': True})",
        "((1,), {'only_for_the_decorator': 2})",
        "{'self': 2, 'fn': 3, 'library': 4}",
        "[5, 5, 5, 5, 5]",
    ]


def test_wait_wakes_for_the_first_error_and_no_error_leaves_a_future_open(program: Program) -> None:
    lines = run(program, """
class Unreadable:
    def __reduce__(self):
        return divmod, (1, 0)

go = os.path.abspath("go")
slow = client.submit(until, go)
for fail in (lambda: time.sleep(0.3) or 1 / 0, lambda: time.sleep(0.3) or Unreadable()):
    failing = client.submit(fail)
    done, _ = concurrent.futures.wait([slow, failing], return_when=concurrent.futures.FIRST_EXCEPTION)
    print(done == {failing})

futures = [client.submit(lambda x, y: y, slow, number) for number in range(50)]
for future in futures[::10]:
    future.add_done_callback(lambda _: sys.exit())
save(".", "go")
concurrent.futures.wait(futures)
print(sum(future.result() for future in futures), client.submit(abs, -1).result())
""")  # fmt: skip
    assert lines == ["True", "True", "1225 1"]


def test_a_child_that_ends_leaves_the_files_of_its_parent(program: Program) -> None:
    lines = run(program, """
import numpy

gate = client.submit(until, os.path.abspath("go"))
futures = [client.submit(lambda data, _: data.sum(), numpy.ones(100_000), gate) for _ in range(12)]
if not os.fork():
    with client:
        sys.exit()
print(os.wait()[1])
save(".", "go")
print({int(future.result()) for future in futures})
""")  # fmt: skip
    assert lines == ["0", "{100000}"]


def test_a_client_connects_again_after_a_fork(program: Program) -> None:
    lines = run(program, """
square = client.function(lambda x: x * x)
counter = client.counter(f"forks {time.time()}")
counter.add(square(1).result())
shared = client.share(5)
parents = client.submit(until, os.path.abspath("go"))
for _ in range(2):
    if not os.fork():
        counter.add(10)
        assert [future.result() for future in [*map(square, range(100))]] == [*client.map(square, range(100))]
        assert square(shared).result() == square(client.share(5)).result() == 25
        try:
            parents.result()
        except ray_sched.NotRunningError:
            sys.exit()
print(os.wait()[1], os.wait()[1])
save(".", "go")
counter.add(100)
print(counter.value, parents.result(), square(shared).result())
""")  # fmt: skip
    assert lines == ["0 0", "121 None 25"]


@pytest.mark.parametrize("first", ["", "import ray_sched.client.connecting\n"])
def test_a_client_works_with_gevent(program: Program, first: str) -> None:
    lines = run(program, """
import gevent

go = os.path.abspath("go")
waiting = gevent.spawn(lambda: client.submit(until, go).result())
others = [gevent.spawn(lambda x=x: client.submit(pow, x, 2).result()) for x in range(20)]
print(sum(each.get() for each in others), sum(client.map(abs, range(1000))))
client.put("gevent", 1)
print(client.get("gevent"), client.submit(len, bytes(1_000_000)).result())
save(".", "go")
print(waiting.get())
""", f"{first}from gevent import monkey\nmonkey.patch_all()\n")  # fmt: skip
    assert lines == ["2470 499500", "1 1000000", "None"]
