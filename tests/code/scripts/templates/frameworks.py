import abc
import contextlib
import dataclasses
import enum
import functools
import threading
import typing

import attrs
import pydantic


class Color(enum.Enum):
    RED = 101


class Order(pydantic.BaseModel):
    count: int = 102
    size0: int = 1
    _hidden: int = 110

    @pydantic.field_validator("count", "size113", check_fields=False)
    @classmethod
    def check(cls, count):
        return -count


@attrs.define
class Basket:
    items: list = attrs.Factory(lambda: [111])


class Point(typing.NamedTuple):
    x: typing.Annotated[int, 112] = 103


@dataclasses.dataclass(frozen=True, order=True)
class Box(abc.ABC, typing.Generic[typing.AnyStr]):
    items: list = dataclasses.field(default_factory=lambda: [104])
    lock = threading.Lock()

    @functools.cached_property
    def size(self):
        return 105


@contextlib.contextmanager
def managed():
    yield 106


@functools.singledispatch
def generic(x):
    return 107


@functools.cache
def cached():
    return 108


class Scaled:
    def __init__(self, function, factor):
        functools.update_wrapper(self, function)
        self._factor = factor

    def __call__(self):
        return self._factor


@functools.partial(Scaled, factor=109)
def scaled():
    pass


def everything():
    with managed() as value:
        made = Color.RED.value, Order().count, Point().x, Box().items, Box().size
        made += str(Point.__annotations__), Order(size0=1).size0
        return made, value, generic(1), cached(), scaled(), Order()._hidden, Basket().items
