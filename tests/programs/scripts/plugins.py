"""The module of `whole_code.py`."""

import functools
import os
import uuid

import ray_sched

scale, products, ready = 1, {}, False
listed, is_filled = [], False


class Plugin:
    def __init_subclass__(cls, *, title):
        listed.append((title, cls))


def times(x):
    if x not in products:
        products[x] = x * scale
    return products[x]


def fill_once(target):
    global is_filled
    if not is_filled:
        target["tea"], is_filled = 3, True
    return target["tea"]


@ray_sched.function
def declared_scale(after=None):
    return scale


@functools.cache
def load():
    return os.getpid(), uuid.uuid4()
