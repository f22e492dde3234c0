"""Ordinary definitions that cloudpickle alone rebuilds wrongly. A notebook runs the same cells."""

# %% the start
import dataclasses
import datetime
import enum
import sys
import typing
from dataclasses import field
from math import pow

import ray_sched

client = ray_sched.connect(timeout_s=120)


def check(function, *args):
    there, here = client.submit(function, *args).result(), function(*args)
    assert there == here and [*client.map(function, *[[each] for each in args])] in ([here], []), (
        there,
        here,
    )


# %% the data of an enum's member differs from its value
class Level(int, enum.Enum):
    def __new__(cls, value, number):
        member = int.__new__(cls, number)
        member._value_ = value
        return member

    LOW = 1, 10
    LEAST = 1, 10
    HIGH = 2, 50


class Code(bytes, enum.Enum):
    def __new__(cls, value, unit):
        member = bytes.__new__(cls, [value])
        member._value_, member.unit = value, unit
        return member

    PX = 3, "km"


class Labelled(enum.IntEnum):
    def __new__(cls, value, label):
        member = int.__new__(cls, value)
        member._value_, member.label = value, label
        return member


class Status(Labelled):
    OPEN = 1, "open"


class Access(enum.Flag):
    def __init__(self, value):
        self.bits = bin(value)

    READ = 1
    WRITE = 2


assert client.submit(lambda level: level * 2, Level.LOW).result() == 20
check(lambda level: (level * 2, level.value, Level(2) * 2, Level.LEAST is level, level), Level.LOW)
check(lambda code: (bytes(code), code.value, code.unit, code), Code.PX)
check(lambda status: (status + 1, status.label, Status(1).name, status), Status.OPEN)
check(lambda access: (access.bits, access | Access.WRITE), Access.READ)


# %% an enum that cannot be rebuilt is refused
class Day(datetime.date, enum.Enum):
    def __new__(cls, value, year):
        member = datetime.date.__new__(cls, year, 1, 1)
        member._value_ = value
        return member

    FIRST = 1, 2020


try:
    client.submit(lambda day: day.year, Day.FIRST)
    raise AssertionError("there was no error")
except ray_sched.InvalidArgumentError as error:
    assert "Day cannot be rebuilt: move it into a module" in str(error)


# %% only the body of a class reads a global variable
def with_class():
    @dataclasses.dataclass
    class Basket:
        items: list = field(default_factory=list)
        size = pow(2, 3)

    return Basket().items, repr(Basket.size)


check(with_class)

# %% annotations
P = typing.ParamSpec("P")


class Named(typing.TypedDict):
    name: str


class Person(Named, total=False):
    age: int


def timed(function: typing.Callable[P, int], *args: P.args, **keywords: P.kwargs) -> Person:
    return Person(name=str(function(*args))), sorted(Person.__required_keys__), [*Person.__annotations__]


check(timed, abs, -1)
if sys.version_info >= (3, 12):
    exec("""
type Number = int | float
type Tree = list[Tree] | Number
type Pair[T] = tuple[T, T]
class Box[T, *Ts, **Q]:
    def get(self, item: T) -> Pair[T]: return item, item
def aliased(tree: Tree, pair: Pair[int]) -> Number:
    return str(Tree.__value__), str(Pair.__value__), Box[int, str, ...]().get(1)
check(aliased, [], (1, 2))
""")


# %% a named tuple
class Size(typing.NamedTuple):
    width: int
    height: int = 2

    def area(self):
        return self.width * self.height


check(lambda size: (size.area(), size._replace(width=3), Size(4), Size._field_defaults, repr(size)), Size(1))
assert type(client.submit(Size, 1).result()) is Size


# %% a metaclass of the script does not run again
class Counting(type):
    count = 0

    def __init__(cls, name, bases, body):
        Counting.count += 1
        cls.size = len(body["fields"])


class Form(metaclass=Counting):
    fields = "name", "age"


check(lambda form: (form.size, Counting.count), Form())
