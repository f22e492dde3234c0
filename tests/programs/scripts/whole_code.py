"""A call never sees a state that the program has not had. A notebook runs the same cells."""

# %% the start
import enum
import functools
import os
import time
import warnings

import plugins

import ray_sched

client = ray_sched.connect(timeout_s=120)
ITEMS = [1, 2, 3, 4] * 3


def apply(function, *args):
    return function(*args)


# %% two variables hold one object
class Parameter:
    value = 0


class Problem:
    def __init__(self, parameter):
        self.parameter = parameter

    def solve(self):
        return self.parameter.value


gamma = Parameter()
lasso, ridge = Problem(gamma), Problem(gamma)


def fit_lasso(value):
    gamma.value = value
    return lasso.solve()


def fit_ridge(value):
    gamma.value = value
    return ridge.solve()


for fit in fit_lasso, fit_ridge, fit_lasso:
    assert [*client.map(apply, [fit] * 12, ITEMS)] == ITEMS
    assert [*client.map(apply, [fit_lasso, fit_ridge] * 6, ITEMS)] == ITEMS


# %% a flag says that a class attribute is loaded
class Rates:
    table = None


ready = False


def rate():
    global ready
    if not ready:
        Rates.table, ready = {"tea": 3}, True
    return Rates.table["tea"]


def price(count):
    return count * rate()


def double(count):
    return 2 * count * rate()


for function, factor in (price, 3), (double, 6), (price, 3):
    assert [*client.map(function, ITEMS)] == [factor * each for each in ITEMS]


# %% a cached function sets a class attribute
class Config:
    scale = 1


@functools.cache
def load():
    Config.scale = 10


def first(_):
    load()
    return Config.scale


def second(_):
    load()
    return Config.scale


for function in first, second, first:
    assert {*client.map(function, ITEMS)} == {10}

# %% a base class fills a registry
registry = {}


class Model:
    def __init_subclass__(cls):
        registry[cls.title] = cls

    def name(self):
        return "base"


class Tree(Model):
    title = "tree"

    def name(self):
        return "tree"


def rebuild(model):
    return registry["tree"]().name(), registry["tree"] is type(model)


assert {*client.map(rebuild, [Tree()] * 12)} == {client.submit(rebuild, Tree()).result()} == {("tree", True)}
assert registry == {"tree": Tree}


# %% a base class of a module lists its subclasses
class Csv(plugins.Plugin, title="csv"):
    def read(self):
        return "rows"


def read_all(plugin):
    return [(title, cls().read(), isinstance(plugin, cls)) for title, cls in plugins.listed]


for _ in range(2):
    assert [*client.map(read_all, [Csv()] * 12)] == [[("csv", "rows", True)]] * 12
    assert client.submit(lambda: len(plugins.listed)).result() == 1


# %% an object keeps its class after that is defined again
class Shape:
    def name(self):
        return "old"


old = Shape()


class Shape:
    def name(self):
        return "new"


def both(shape):
    return shape, Shape()


for results in client.submit(both, old).result(), *client.map(both, [old] * 12):
    assert [*map(type, results)] == [type(old), Shape]
assert client.submit(lambda pair: [each.name() for each in pair], client.submit(both, old)).result() == [
    "old",
    "new",
]


# %% calls in threads keep their own variables
class Scaled:
    def value(self):
        return scale


def slowly():
    time.sleep(0.2)
    return scale, Scaled().value()


in_threads, futures = client.function(slowly, threads=8), []
for scale in range(6):  # noqa: B007
    futures.append(in_threads())
assert [each.result() for each in futures] == [(each, each) for each in range(6)]

# %% a module keeps results that depend on its variable, until the program replaces them
for plugins.scale in 1, 2, 3, 1:
    plugins.products = {}
    assert {client.submit(plugins.times, 10).result() for _ in range(6)} == {10 * plugins.scale}

# %% a flag in a module says that a variable of the script is loaded
table = {}


def look_up(_):
    if not plugins.ready:
        table["tea"], plugins.ready = 3, True
    return table["tea"] + offset


for offset in range(3):
    assert {*client.map(look_up, ITEMS)} == {3 + offset}


def look_up(_):  # changed code gets a new table, so it needs a new flag
    if not plugins.ready:
        table["tea"], plugins.ready = 4, True
    return table["tea"]


assert {*client.map(look_up, ITEMS)} == {4}

# %% a function of a module remembers that it has filled a variable of the script
rates = {}
for factor in 1, 2, 1:
    assert {*client.map(lambda _: factor * plugins.fill_once(rates), ITEMS)} == {3 * factor}  # noqa: B023
    assert {*client.map(lambda _: -plugins.fill_once(rates), ITEMS)} == {-3}


# %% calls that overlap keep that flag and their table together
def fill_later():
    time.sleep(1)
    return factor * plugins.fill_once(rates)


in_threads, futures = client.function(fill_later, threads=8), []
for factor in range(6):  # noqa: B007
    futures.append(in_threads())
assert [each.result() for each in futures] == [3 * each for each in range(6)]


# %% a nested call has its own flag and its own table
def fill_after_call():
    return client.submit(lambda: plugins.fill_once(fees)).result() and plugins.fill_once(fees)


fees = {}
plugins.is_filled = None  # a change, so that executors forget that they have filled `rates`
assert [client.submit(fill_after_call).result() for _ in range(6)] == [3] * 6


# %% a nested call changes nothing for its caller
def change(value):
    plugins.scale = plugins.products["key"] = value


def is_unchanged(value):
    before = plugins.scale, {**plugins.products}
    client.submit(change, value).result()
    return before == (plugins.scale, plugins.products)


assert all(client.submit(is_unchanged, value).result() for value in range(5, 11))
depths = []


@client.function
def descend(depth):
    before = [*depths]
    if depth:
        assert descend(depth - 1).result()
    is_same = depths == before
    depths.append(depth)
    return is_same


assert descend(4).result()


# %% a captured remote function has its code, and sees what its caller has assigned
@client.function
def scales():
    return scale, plugins.scale


def with_scales(value):
    global scale
    scale = plugins.scale = value
    return {scales().result(), scales.function(), (plugins.declared_scale().result(),) * 2}


assert [*client.map(with_scales, range(10, 16))] == [{(each, each)} for each in range(10, 16)]

# %% a function that is called by its name cannot see that, so there is a warning
by_name = client.function(lambda: scale, name="whole_code.scale")


def before_named():
    global scale
    scale = 0
    return by_name().result()


with warnings.catch_warnings(record=True) as caught:
    client.submit(before_named).result()
assert ["assigns 'scale'" in str(each.message) for each in caught] == [True]
with warnings.catch_warnings(record=True) as caught:
    gated = client.function(lambda _: scale, name="whole_code.gated")
    waiting = gated(client.submit(time.sleep, 3))
    scale += 1
    assert gated(None).result() == scale
assert waiting.result() == scale - 1 or "calls that still wait" in str(caught[0].message)

# %% waiting calls of a module's remote function keep their variables
futures, slow = [], client.submit(time.sleep, 1)
for plugins.scale in 2, 3, 4:
    futures.append(plugins.declared_scale(slow))
assert [each.result() for each in futures] == [2, 3, 4]
plugins.scale = 1


# %% a closure in a global container shares a nonlocal variable with the function
def make_setter():
    value = 0
    getters["value"] = lambda: value

    def set_and_get(new):
        nonlocal value
        value = new
        return getters["value"]()

    return set_and_get


getters = {}
assert [*client.map(make_setter(), ITEMS)] == ITEMS

# %% the check for changes never stops
stock = dict.fromkeys(range(5000), 0)
in_stock = client.function(lambda: stock[0])
assert {in_stock().result() for _ in range(12)} == {0}
stock[0] = 1
assert in_stock().result() == 1


# %% a change that is undone does not bring back what calls have changed
def take():
    return stock.pop(1, None)


for stock[0] in [1, 2] * 6:
    assert client.submit(take).result() == 0

# %% functions share the cache of a module, whatever the script changes
loads = set()
for offset in range(6):
    loads.add(client.submit(lambda: (plugins.load(), offset)).result()[0])  # noqa: B023
    loads.add(client.submit(apply, plugins.load).result())
assert len(loads) == len(dict(loads))


# %% the functions of a DAG and a job have the definitions of their arguments
def with_scale(obj, value):
    global scale
    scale = value
    return obj.value()


remote = client.function(with_scale)
make, check = client.function(lambda: Scaled()), client.function(lambda obj: type(obj) is Scaled)  # noqa: PLW0108
assert client.dag(lambda obj: remote(obj, 7))(Scaled()).result() == remote.enqueue(Scaled(), 7).result() == 7
assert client.dag(lambda: check(make()))().result()

# %% code that finds definitions without naming them gets a warning
with warnings.catch_warnings(record=True) as caught:
    assert client.submit(lambda: len(Model.__subclasses__())).result() == 1
    client.submit(lambda: globals().get("offset")).result()
assert ["globals()" in str(each.message) for each in caught] == [True]


class Square(Shape):
    pass


with warnings.catch_warnings(record=True) as caught:
    client.submit(lambda: len(Shape.__subclasses__())).result()
assert ["may lack Square" in str(each.message) for each in caught] == [True]


class Rule:
    pass


def rules():
    return [each.__name__ for each in Rule.__subclasses__()]


for _ in range(2):  # the first pickle of a class adds an attribute, which looks like a change
    assert client.submit(rules).result() == []


class Later(Rule):
    pass


with warnings.catch_warnings(record=True) as caught:
    client.submit(rules).result()
assert ["may lack Later" in str(each.message) for each in caught] == [True]


# %% a method reads a global variable behind any descriptor
class Computed:
    def __init__(self, method):
        self.method, self.times = method, 1

    def __get__(self, instance, owner):
        return self.method(owner) * self.times


class Shop:
    @functools.cache  # noqa: B019
    def price(self):
        return price

    @classmethod
    @functools.lru_cache(maxsize=2)
    def fee(cls):
        return fee

    @Computed
    def tax(cls):
        return tax


price = fee = tax = 1
bill = client.function(lambda: (Shop().price(), Shop.fee(), Shop.tax))
assert bill().result() == (1, 1, 1)
price = 2
assert bill().result() == (2, 1, 1)
fee = 3
assert bill().result() == (2, 3, 1)
tax = 4
assert bill().result() == (2, 3, 4)
vars(Shop)["tax"].times = 10
assert bill().result() == (2, 3, 40)


# %% the program changes a part of a definition
class Plan(enum.Enum):
    PRO = {"price": 1}  # noqa: RUF012


class Table:
    __tablename__ = "old"


def described(*, size=1):
    """old"""
    return size, described.__doc__, Plan.PRO.value["price"], Table.__tablename__


for change in (
    lambda: None,
    lambda: described.__kwdefaults__.update(size=2),
    lambda: setattr(described, "__doc__", "new"),
    lambda: Plan.PRO.value.update(price=2),
    lambda: setattr(Table, "__tablename__", "new"),
):
    for _ in range(2):  # the first pickle of a class adds an attribute, which looks like a change
        client.submit(described).result()
    change()
    assert client.submit(described).result() == described()

# %% a sweep frees its earlier versions
samples, settings = [each / 2 for each in range(800_000)], {"number": 0}


def memory_mb():
    with open("/proc/self/statm") as file:
        return os.getpid(), int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE") / 1e6


def measure():
    return samples[2] + settings["number"], memory_mb()


on_one, sizes = client.function(measure, affinity="sweep"), {}
for settings["number"] in range(60):
    result, (pid, size) = on_one().result()
    assert result == 1 + settings["number"]
    sizes.setdefault(pid, []).append(size)
assert all(max(each) - each[0] < 100 for each in sizes.values()), sizes
