"""Checks the details of errors: odd text, a library's exception class, a DAG's argument, a crash."""

import ctypes
import os
import resource

import numpy
import pydantic

import ray_sched

client = ray_sched.connect()


class Order(pydantic.BaseModel):
    count: int


def odd(_):
    raise ValueError(os.fsdecode(b"file\xff"))


def crash():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


for error in (client.submit(odd, 1).exception(), *client.map(odd, range(50), errors="return")):
    assert isinstance(error, ValueError) and error.args == ("file\udcff",), error
error = client.submit(lambda: Order(count="many")).exception()
assert isinstance(error, pydantic.ValidationError) and isinstance(error, ray_sched.ExecutionError), error
assert error.errors()[0]["loc"] == ("count",)

assert client.submit(lambda array: array.fill(1), numpy.frombuffer(bytes(800_000))).result() is None

add = client.function(lambda x, y: x + y)
dag = client.dag(lambda x, y=None: add(x, 1) if y is None else add(x, y))
assert dag(1, 2).result() == 3
assert "the argument y is None" in str(dag(1).exception())

error = client.submit(crash).exception()
assert isinstance(error, ray_sched.ExecutorDiedError) and "SIGSEGV" in str(error), error
line = crash.__code__.co_firstlineno + 2
assert f'File "{__file__}", line {line}, in crash' in str(error.__cause__), error.__cause__
