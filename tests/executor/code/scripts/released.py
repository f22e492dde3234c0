"""A deployed module that records the order of its setup, its contexts and its calls."""

import contextlib
import functools

import ray_sched

notes = []


@contextlib.contextmanager
def noting(name):
    notes.append(f"{name}(")
    yield
    notes.append(")")


of_app = functools.partial(noting, "app")


@ray_sched.function(around=functools.partial(noting, "own"))
def inner():
    notes.append("inner")


@ray_sched.function
def outer():
    inner.function()


@ray_sched.function(batch_size=8, setup=lambda: notes.append("setup"))
def double(numbers):
    notes.append("batch")
    return [2 * number for number in numbers]
