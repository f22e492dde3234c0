"""The start of each generated program.

The test appends statements, and replaces the argument `state` of `show` with another way to read a variable.
"""

import functools

import tools  # noqa: F401 (for the appended statements)
from tools import Box, change, make, show  # noqa: F401


class Own:
    pass


def enclosing():
    def read():
        return held

    def write(value):
        nonlocal held
        held = value

    held = None
    return read, write


read_cell, write_cell = enclosing()
box = Box(None)
state = None


def default(value=None):
    return value


def work(a, b):
    change(a)
    return [show(state), show(a), show(b)]


class Worker:
    def __init__(self, own):
        self.own = own

    def __call__(self, a, b):
        change(self.own)
        return [work(a, b), show(self.own)]

    @classmethod
    def of_class(cls, a, b):
        return work(a, b)


def with_own(own, a, b):
    return Worker(own)(a, b)


@functools.cache
def cached():
    return show(state)


calls = []
