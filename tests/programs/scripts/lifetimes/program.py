"""A generated program: `python program.py SEED STEPS`. It drops each handle while its calls still wait.

Before each call, it writes a checksum to `expected/`. The call writes that of its inputs to `got/`.
"""

import gc
import itertools
import random
import sys
import time
from pathlib import Path

import edited
import numpy as np

import ray_sched

seed, steps = map(int, sys.argv[1:])
chance = random.Random(seed)
client = ray_sched.connect()
numbers = itertools.count()
FOLDER = str(Path.cwd())
TABLE = np.zeros(1)


def array():
    return np.full(chance.choice([10_000, 150_000, 400_000]), chance.randrange(10**9))


def expect(*values):
    name = f"{seed}-{next(numbers)}"
    Path("expected", name).write_text(edited.checksum(*values))
    return name


def report(name, *values):
    Path(FOLDER, "got", name).write_text(edited.checksum(*values))


def with_table(name, *values):
    report(name, TABLE, *values)


def from_list(name, values):
    report(name, *values)


def items(name, value):
    report(name, value)
    yield from (value + step for step in range(3))


def call(function, *args):
    """Make a plain call or a job."""
    remote = client.function(function)
    if chance.random() < 0.6:
        return remote(*args)
    return remote.options(delay_s=chance.choice([0, 4, 9])).enqueue(*args)


def variable():
    global TABLE
    TABLE = array()
    call(with_table, expect(TABLE))


def module_variable():
    edited.WEIGHTS = array()
    call(lambda name: report(name, edited.weights()), expect(edited.WEIGHTS))


def closure():
    value = array()
    call(lambda name: report(name, value), expect(value))


def shared():
    value = array()
    handle = client.share(value, copy=chance.random() < 0.5)
    call(report, expect(value), handle)
    call(from_list, expect(value, 1), [handle, 1])


def shared_in_closure():
    value = array()
    handle = client.share(value)
    call(lambda name: report(name, handle), expect(value))


def shared_in_shared():
    value = array()
    call(from_list, expect(value), client.share([client.share(value)]))


def future():
    value = array()
    source = client.submit(np.copy, value)
    if chance.random() < 0.5:
        source.exception()
    call(report, expect(value), source)


def stream():
    value = array()
    got = list(client.function(items).stream(expect(value), client.share(value)))
    assert [edited.checksum(each) for each in got] == [edited.checksum(value + step) for step in range(3)]


def mapped():
    common = [chance.random() for _ in range(1000)]
    names = [expect(common) for _ in range(40)]
    client.map(report, names, [common] * len(names))


def named():
    value = array()
    handle = client.share(value)
    client.function(lambda name: report(name, handle), name="named")
    del value
    named.checksum = edited.checksum(client.submit(np.copy, handle).result())


def by_name():
    if hasattr(named, "checksum"):
        Path("expected", name := f"{seed}-{next(numbers)}").write_text(named.checksum)
        client.function("named")(name).result()


def busy():
    for _ in range(2):
        client.submit(time.sleep, 4)


def pause():
    gc.collect()
    time.sleep(chance.choice([0, 1, 4]))


busy()
STEPS = [variable, variable, module_variable, closure, shared, shared_in_closure, shared_in_shared, future]
STEPS += [stream, mapped, named, by_name, busy, pause]
for step in chance.choices(STEPS, k=steps):
    step()
if hasattr(named, "checksum"):
    client.remove("named")
busy()
for _ in range(4):
    variable()
if chance.random() < 0.5:
    client.shutdown()
