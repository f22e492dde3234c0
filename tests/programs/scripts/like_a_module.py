"""The functions and classes of a script work like those of a module. A notebook runs the same cells."""

# %% the start
import asyncio
import collections
import dataclasses
import enum
import functools
import itertools
import logging.handlers
import threading
import typing
import warnings
from unittest import mock

import dask
import numpy as np
import plugins
import pydantic
import tuning

import ray_sched

client = ray_sched.connect(timeout_s=120)


def apply(function, *args):
    return function(*args)


# %% a function and its arguments have the same global variables
beta = 0.1


def model():
    return 10 * beta


class Model:
    def __call__(self):
        return 10 * beta


def run(model, value):
    global beta
    beta = value
    return model()


for each in model, Model(), lambda: 10 * beta, functools.partial(model):
    assert [*client.map(run, [each] * 3, [1, 2, 3])] == [10, 20, 30]
    assert client.submit(run, each, 4).result() == client.function(run)(each, value=4).result() == 40
assert client.submit(lambda function: function is model, model).result()


# %% a future does not overwrite its class
class Config:
    threshold = 1


class Fitted:
    def limit(self):
        return Config.threshold


def fit():
    return Fitted(), Config()


def score(fitted):
    return fitted[0].limit(), fitted[1].threshold


fitted, shared = client.submit(fit), client.share(fit(), copy=False)
for Config.threshold in 2, 5, 8:
    for each in fitted, shared:
        assert client.submit(score, each).result() == (Config.threshold,) * 2
        assert client.submit(lambda _: Config.threshold, each).result() == Config.threshold


# %% the methods of futures, Dask inputs and shared values see the program's variables
def above(counter):
    return counter.above()


for tuning.THRESHOLD, expected in (1, 8), (7, 2):
    future = client.submit(tuning.Counter) if expected == 8 else future  # noqa: F821
    for each in future, client.share(tuning.Counter()):
        assert [*client.map(above, [each] * 6)] == [expected] * 6
        assert client.submit(lambda inner: above(inner[0]), [each]).result() == expected
    made = dask.delayed(tuning.Counter)()
    tasks = [dask.delayed(above)(made) for _ in range(6)]
    assert dask.compute(*tasks, scheduler=client, optimize_graph=False) == (expected,) * 6

# %% client.function notices a change in a small object
prices, weights = {"tea": 1}, np.zeros(3)
price = client.function(lambda: (prices["tea"], weights[0]))
for prices["tea"], weights[0] in (1, 0), (2, 0), (2, 3):
    assert price().result() == (prices["tea"], weights[0])


# %% an equal object replaces the one that calls have modified
def count(_):
    params["runs"] += 1
    tuning.params["runs"] += 1
    return params["runs"], tuning.params["runs"]


for _ in range(5):  # more than there are executors
    params, tuning.params = {"runs": 0}, {"runs": 0}
    assert client.submit(count, 0).result() == (1, 1)

# %% two classes may have the same name
Row = collections.namedtuple("Row", "name price")


def parse(header):
    return collections.namedtuple("Row", header)(*header)


row = client.submit(parse, ["price", "name"]).result()
assert (row.name, row.price) == ("name", "price") and type(row) is not Row
assert client.submit(apply, lambda x: x, row).result()._fields == ("price", "name")
rows = [Row("tea", 1), row, parse(["a"])]
assert [*map(type, client.map(lambda x: x, rows))] == [*map(type, rows)]


# %% classes arrive whole
class Planet(enum.Enum):
    EARTH = (6.0, 6.4)
    HOME = (6.0, 6.4)

    def __init__(self, mass, radius):
        self.mass, self.radius = mass, radius


class Base:
    size = 1


class Form(Base):
    zip = 2
    size = 1
    age = 3


class Size(typing.NamedTuple):
    width: int
    height: int = 2


def describe(planet):
    before, Base.size = Base.size, 5
    names, size = [name for name in vars(Form) if name[0] != "_"], Form.size
    Base.size = before
    return planet.radius, [*Planet.__members__], Planet["HOME"] is planet, names, size


assert client.submit(describe, Planet.HOME).result() == describe(Planet.HOME)
assert client.submit(lambda size: size._replace(width=3), Size(1)).result() == Size(3)
assert client.function(describe).enqueue(Planet.HOME).result() == describe(Planet.HOME)

# %% a change in an object that cannot be pickled gets a warning
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", UserWarning)
    assert client.submit(lambda: tuning.settings.scale).result() == 1 and not caught
    tuning.settings.scale = 10
    client.submit(lambda: tuning.settings.scale).result()
    client.submit(threading.get_ident).result()
    assert any("tuning:settings" in str(each.message) for each in caught)

# %% a sentinel in an argument keeps its identity
UNSET = object()


@dataclasses.dataclass
class Option:
    value: object = UNSET

    def is_set(self):
        return self.value is not UNSET


assert [*client.map(Option.is_set, [Option(), Option(1)])] == [False, True]
is_default = client.function(lambda option: isinstance(option, Option) and not option.is_set())
assert is_default(Option()).result()


# %% each item gets its own copy of a repeated object
def grow(table, number):
    table[0] += 1
    return int(table[0]), number


def grow_inner(table, number):
    return grow(table["inner"], number)


numbers, expected = range(40), [(1, number) for number in range(40)]
for each in [*range(5000)], dict.fromkeys(range(5000), 0), np.zeros(1000), np.zeros(100_000):
    assert [*client.map(grow, [each] * 40, numbers, chunksize=10)] == expected
    assert [*client.map(lambda pair: grow(*pair), [(each, number) for number in numbers])] == expected
    assert [
        *client.map(grow_inner, itertools.repeat({"inner": each, "option": Option(1)}), numbers)
    ] == expected
    assert all(client.map(lambda one, other: one is other[0], [each] * 40, [[each] for _ in numbers]))
    each[0] = 5
    assert {first for first, _ in client.map(grow, [each] * 40, numbers)} == {6}
shared_part = {"inner": [0], "filler": [*range(3000)]}
assert all(
    client.map(lambda one, other: one["inner"] is other, [shared_part] * 40, [shared_part["inner"]] * 40)
)


def changing(table):
    for table[0] in range(40):
        yield {"table": table}


assert [*client.map(lambda item: item["table"][0], changing(dict.fromkeys(range(3000), 0)))] == [*range(40)]


# %% a module's cache outlives the changes of the script
class Counted:
    instances = 0

    def __init__(self):
        Counted.instances += 1

    def seen(self):
        return self.instances, step


def predict(item):
    return plugins.load(), item.seen(), options


loads = set()
for step in range(20):
    options = {"step": step % 3}
    loaded, seen, got = client.submit(predict, Counted()).result()
    assert (seen, got) == ((step + 1, step), options)
    loads.add(loaded)
assert len(loads) == len({pid for pid, _ in loads})


# %% an assignment undoes what a call has assigned, even if the value was there before
def overwrite():
    global mode
    before, mode = mode, "overwritten"
    return before


for mode in "ababab" * 3:
    assert client.submit(apply, overwrite).result() == mode
for mode in "ababab" * 3:
    assert client.submit(lambda function: function() if mode else "", overwrite).result() == mode  # noqa: B023


# %% the arguments of overlapping calls keep their own values
async def later(function):
    await asyncio.sleep(0.05)
    return function()


futures = []
for position in range(12):
    futures.append(client.submit(later, lambda: position))  # noqa: B023
assert [each.result() for each in futures] == [*range(12)]
in_batches = client.function(lambda functions: [each() for each in functions], batch_size=6, batch_wait_s=0.2)
futures = []
for position in range(12):
    futures.append(in_batches(lambda: position))  # noqa: B023
assert [each.result() for each in futures] == [*range(12)]

# %% a sentinel keeps its identity in futures, shared values and results
for each in client.submit(Option), client.share(Option()):
    assert not client.submit(Option.is_set, each).result()
assert client.submit(Option).result().value is UNSET


# %% an argument keeps an object that it has in common with a variable
class Node:
    def is_root(self):
        return self is ROOT


ROOT = Node()
assert [*client.map(lambda node: node.is_root(), [ROOT, Node()] * 10)] == [True, False] * 10


# %% a closure in a future sees the program's variables
def make_scaler(offset):
    return lambda x: x * factor + offset


factor = 1
scaler = client.submit(make_scaler, 1)
for factor in 2, 3:
    assert client.submit(apply, scaler, 10).result() == 10 * factor + 1


# %% the definitions of a chain of futures do not pile up
future = client.submit(parse, ["a"])
for _ in range(50):
    future = client.submit(lambda earlier, new: new, future, parse(["b"]))
assert future.result()._fields == ("b",) and len(future.code) < 20


# %% a nested call has one script, too
def nested():
    return [*client.map(run, [Model()] * 3, [1, 2, 3])]


assert client.submit(nested).result() == [10, 20, 30]


# %% a nested call does not undo what its caller has changed in a module
def tuned():
    tuning.THRESHOLD, tuning.params["runs"] = 3, 7
    inner = [client.submit(lambda: (tuning.THRESHOLD, tuning.params["runs"])).result() for _ in range(6)]
    return {*inner, (tuning.THRESHOLD, tuning.params["runs"])}


assert [*client.map(lambda _: tuned(), range(3))] == [{(3, 7)}] * 3
tuning.THRESHOLD, tuning.params = 6, {"runs": 1}


# %% patches of properties and special methods are sent
def described():
    return tuning.Item().price, str(tuning.Item())


patched_price = property(lambda self: beta)
for _ in range(2):
    assert client.submit(described).result() == (1, "old")
    with mock.patch.multiple(tuning.Item, price=patched_price, __str__=lambda self: "new"):
        for beta in 2, 3:
            assert client.submit(described).result() == (beta, "new")


# %% the members of an enum have their present attributes
class Tariff(enum.Enum):
    BASIC = 1


def prices():
    return Tariff.BASIC.price, tuning.Plan.BASIC.price


for price in 2, 3, 1:
    Tariff.BASIC.price = tuning.Plan.BASIC.price = price
    assert client.submit(prices).result() == (price, price)
    assert client.submit(lambda member: member.price, Tariff.BASIC).result() == price

# %% a function that is registered with a module has the present variables
tuning.show.register(int, lambda value: beta)
for beta in 1, 2, 3:
    assert client.submit(tuning.show, 0).result() == beta

# %% a NewType, and a model with a forward reference
UserId = typing.NewType("UserId", int)


class Basket(pydantic.BaseModel):
    user: UserId
    line: "Line"


class Line(pydantic.BaseModel):
    count: int


assert client.submit(lambda: Basket(user=UserId(1), line={"count": "2"})).result().line == Line(count=2)

# %% a change in a large variable is always noticed, and a hint says that this is slow
large = [0] * 100_000


class Reader:
    def first(self):
        return large[0]


logging.getLogger("ray_sched").addHandler(hints := logging.handlers.BufferingHandler(100))
read, read_first = client.function(lambda: large[0]), client.function(lambda reader: reader.first())
for large[0] in range(3):
    assert read().result() == large[0]
for large[0] in range(15):
    assert read_first(Reader()).result() == large[0]
for large[0] in range(15):
    assert read().result() == large[0]
assert ["'large'" in each.getMessage() for each in hints.buffer] == [True]
