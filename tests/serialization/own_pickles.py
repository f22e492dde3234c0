"""A program that compares its own pickles before and after it uses ray_sched. It runs beside `prices.py`."""

import dataclasses
import functools
import pathlib
import random

import cloudpickle
import prices


@functools.cache
def cached():
    return 1


OBJECTS = [prices, prices.net, lambda: 1, cached, dataclasses.MISSING, random.random, pathlib.PurePath("a")]
cloudpickle.dumps(OBJECTS)  # the first pickle of a class or function may add attributes to it
before = [*map(cloudpickle.dumps, OBJECTS)]

from ray_sched.code.function_code import build_function  # noqa: E402
from ray_sched.serialization import pickling  # noqa: E402

build_function(prices.net, "net")
assert b"with its code" in pickling.dumps(prices.net, 4)
pickling.executors_python = "3.99"

for obj, pickled in zip(OBJECTS, before, strict=True):
    assert cloudpickle.dumps(obj) == pickled, obj
assert not cloudpickle.list_registry_pickle_by_value()
