"""Uses `copy=False` with classes of a module and of the script. The argument is the module's version."""

import contextlib
import io
import os
import sys
import time

import tables

import ray_sched


class Model:
    def __init__(self, load_s=0.0):
        self.weights = bytes(100_000)
        self.load_s = load_s

    def __setstate__(self, state):
        vars(self).update(state, load_id=os.urandom(8))
        until = time.thread_time() + self.load_s
        while time.thread_time() < until:
            pass


def load_of(model):
    assert isinstance(model, Model)
    return os.getpid(), model.load_id


def version_of(table):
    return isinstance(table, tables.Table) and table.version


client = ray_sched.connect()
version = int(sys.argv[1])
if version == 1:
    client.put("loaded table", tables.Table(padding=bytes(100_000)))
table = ray_sched.CloudburstReference("loaded table", copy=False)
assert set(client.map(version_of, [table] * 20)) == {version}

model = client.share(Model(), copy=False)
loads = {client.submit(load_of, model).result() for _ in range(10)}
of_map = {*client.map(lambda nested: load_of(nested["model"]), [{"model": model}] * 20)}
for each in loads, of_map:
    assert len(each) == len(dict(each)), "an executor loads it once for each function, with its classes"

model = client.share(tables.Table(padding=bytes(100_000)), copy=False)
loads = {client.submit(lambda table: (os.getpid(), id(table)), model).result() for _ in range(10)}
loads.update(client.map(lambda nested: (os.getpid(), id(nested["model"])), [{"model": model}] * 20))
assert len(loads) == len(dict(loads)), "functions share an object whose class is in a module"

if version == 2:
    slow = client.share(Model(load_s=1.0))
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        assert client.submit(load_of, slow).result() != client.submit(load_of, slow).result()
    assert printed.getvalue().count("pass copy=False") == 1, printed.getvalue()
