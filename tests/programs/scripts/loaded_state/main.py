"""Programs that load something once in each process: main.py NAME SCALE. Each asserts the serial result."""

import functools
import os
import random
import sqlite3
import sys
import warnings
from collections import Counter
from pathlib import Path

import timing

import ray_sched

SCALE = float(sys.argv[2])
CALLS = int(40 * SCALE)
client = ray_sched.connect()
warnings.filterwarnings("ignore", "both the program and its calls change")
counts = Counter()


@functools.cache
def shard():
    return open(f"part-{os.getpid()}.csv", "w", buffering=1)


def export(split, row):
    print(split, row, file=shard())


def open_file():
    for split in "train", "test":
        list(client.map(functools.partial(export, split), range(int(100 * SCALE))))
    assert sum(len(each.read_text().splitlines()) for each in Path().glob("part-*.csv")) == 200 * SCALE


@timing.timed
def prepare():
    counts["prepared"] += 1


def each_after_prepare(function):
    futures = []
    for _ in range(CALLS):
        prepare()
        futures.append(client.submit(function))
    return [future.result() for future in futures]


@functools.cache
def generator():
    return random.Random(os.getpid())


@timing.timed
def draw():
    return generator().random()


def random_numbers():
    assert len(set(each_after_prepare(draw))) == CALLS


@functools.cache
def database():
    connection = sqlite3.connect(f"rows-{os.getpid()}.db")
    connection.execute("create table if not exists rows (number)")
    connection.executemany("insert into rows values (?)", [(each,) for each in range(100)])
    connection.commit()
    return connection


@timing.timed
def count_rows():
    return database().execute("select count(*) from rows").fetchone()[0]


def rows():
    assert set(each_after_prepare(count_rows)) == {100}


@functools.cache
def model():
    return os.getpid(), os.urandom(8), b"w" * 40_000_000


@functools.cache
def counted_model():
    counts["loads"] += 1
    return model.__wrapped__()


def assert_one_load_each(loads):
    assert len(set(loads)) == len(dict(loads))


def model_with_decorator():
    assert_one_load_each(each_after_prepare(timing.timed(lambda: model()[:2])))


def model_with_counter():
    assert_one_load_each(each_after_prepare(lambda: counted_model()[:2]))


def predict(threshold, item):
    pages = int(Path("/proc/self/statm").read_text().split()[1]) if model() else 0
    return model()[:2], pages * os.sysconf("SC_PAGESIZE") / 1e6


def thresholds():
    sizes_mb = {}
    for threshold in range(int(20 * SCALE)):
        for load, size_mb in client.map(functools.partial(predict, threshold), range(6)):
            sizes_mb.setdefault(load, []).append(size_mb)
    assert_one_load_each(sizes_mb)
    assert all(max(each) - min(each) < 20 for each in sizes_mb.values())


def count_above(frame):
    return len(frame.query("x >= @limit"))


def queries():
    import pandas

    global limit
    frames = [pandas.DataFrame({"x": range(100)})] * 6
    for timing.MINIMUM in 10, 50, 90:
        limit = timing.MINIMUM + 1
        assert set(client.map(timing.count, frames)) == {100 - timing.MINIMUM}
        assert set(client.map(timing.minimum, frames)) == {timing.MINIMUM}
        assert set(client.map(count_above, frames)) == {100 - limit}


globals()[sys.argv[1]]()
