"""A DAG's chain gives the script's objects from one function to the next, as plain calls do."""

import dataclasses
import enum
import itertools
import os
import tempfile
import threading

import ray_sched


class Color(enum.Enum):
    RED = 1


@dataclasses.dataclass(frozen=True)
class Point:
    x: int


def helper():
    pass


def derived(_):
    class Derived(Point):
        pass

    return Derived(1)


def forward(value):
    return value


async def forward_later(value):
    return value


def wrap(value):
    return {"value": [value]}


def unwrap(wrapped):
    return wrapped["value"][0]


def are_equal(first, second):
    return first == second


# A function that makes a value, and one that checks it.
VALUES = [
    (lambda _: Color.RED, lambda value: value is Color.RED),
    (lambda _: Point(1), lambda value: value == Point(1)),
    (lambda _: helper, lambda value: value is helper),
    (derived, lambda value: isinstance(value, Point)),
]
BETWEEN = [[], [forward], [forward_later], [wrap, unwrap], [forward, wrap, unwrap]]

client = ray_sched.connect()


def chain(*functions):
    remote = [client.function(each) for each in functions]

    def body(value):
        for each in remote:
            value = each(value)
        return value

    return body


for (number, (make, check)), between in itertools.product(enumerate(VALUES), BETWEEN):
    assert client.dag(chain(make, *between, check))(0).result(), (number, between)
    assert client.dag(chain(forward, *between, check))(make(0)).result(), (number, between)

# The last function has the class only from its argument.
compare, made = client.function(are_equal), chain(lambda _: Point(1), forward)
assert client.dag(lambda other: compare(made(0), other))(Point(1)).result()

# Within a chain, a value need not be picklable.
with_lock = chain(lambda _: [Point(2), threading.Lock()], forward, lambda both: both[0].x)
assert client.dag(with_lock)(0).result() == 2


class Work:
    def __init__(self):
        self.folder = tempfile.TemporaryDirectory()


# Functions that do not have the class get the object itself. The folder ends with it.
with_folder = chain(lambda _: Work(), forward, lambda work: os.path.isdir(work.folder.name))
assert client.dag(with_folder)(0).result()
print("all")
