"""Generates a script and a module, and changes their variables between calls: main.py SEED STEPS.

Each call must return what the same function returns here, unless there was a warning.
"""

import enum  # noqa: F401 (the generated code uses it)
import importlib
import logging.handlers
import random
import sys
import warnings
from pathlib import Path

import dask

import ray_sched

SEED, STEPS = map(int, sys.argv[1:])
CLASSES = 4
chance = random.Random(SEED)


def reads(prefix):
    """Return an expression that reads some variables. Only the script can read those of both."""
    names = [f"{prefix}RATE", f"{prefix}TABLE['key']", f"{prefix}helper()", f"{prefix}Kind0.size"]
    names += [f"shop.{name.replace(prefix, 'shop_')}" for name in names if prefix == "own_"]
    return f"[{', '.join(chance.sample(names, 2))}]"


def class_source(prefix, number):
    bases = ["object", *[f"{prefix}Kind{each}" for each in range(number)]]
    base = chance.choice(bases + [f"shop.shop_Kind{each}" for each in range(CLASSES) if prefix == "own_"])
    inherited = "None" if base == "object" else "super().value()"
    has_attributes = base == "object" or not number or chance.random() < 0.5
    return f"""
class {prefix}Kind{number}({base}):
    {"size, tags = 1, []" if has_attributes else "pass"}
    def value(self): return {number}, self.size, [*self.tags], {reads(prefix)}, {inherited}
"""


def helper_source(prefix):
    return f"def {prefix}helper(): return {chance.randrange(100)} + {prefix}RATE\n"


def source(prefix):
    return f"""
import enum
{prefix}RATE, {prefix}TABLE = 1, {{"key": 1}}
{helper_source(prefix)}
{"".join(class_source(prefix, number) for number in range(CLASSES))}
class {prefix}Unit(enum.Enum):
    METER = 1, "m"
    METRE = 1, "m"
    INCH = 2, "in"
    def __init__(self, factor, symbol): self.factor, self.symbol = factor, symbol
    def describe(self): return self.symbol, [*type(self).__members__], {reads(prefix)}
def {prefix}read(): return {reads(prefix)}
def {prefix}evaluate(obj):
    if isinstance(obj, list): return {prefix}evaluate(obj[0])
    found = obj() if callable(obj) else obj.describe() if isinstance(obj, enum.Enum) else obj.value()
    return found, {reads(prefix)}
"""


Path("shop.py").write_text(source("shop_"))
shop = importlib.import_module("shop")
exec(source("own_"))


def with_other_rate(obj):
    global own_RATE
    before, own_RATE = own_RATE, -1
    try:
        return own_evaluate(obj)  # noqa: F821
    finally:
        own_RATE = before


def same(obj):
    return obj


def any_of(*names):
    """Return one of these variables of the script or the module."""
    variables, prefix = chance.choice([(globals(), "own_"), (vars(shop), "shop_")])
    return variables[prefix + chance.choice(names)]


def any_class():
    return any_of(*[f"Kind{number}" for number in range(CLASSES)])


def any_instance():
    return chance.choice([any_class()(), any_class()(), chance.choice([*any_of("Unit")])])


def change():
    number = chance.randrange(4)
    variables, prefix = chance.choice([(globals(), "own_"), (vars(shop), "shop_")])
    chance.choice(
        [
            lambda: variables.update({f"{prefix}RATE": number}),
            lambda: variables.update({f"{prefix}TABLE": {"key": number}}),
            lambda: any_of("TABLE").update(key=number),
            lambda: setattr(any_class(), "size", number),
            lambda: setattr(any_class(), "tags", [number]),
            lambda: any_class().tags.append(number),
            lambda: exec(helper_source("own_"), globals()),
            lambda: exec(class_source("own_", number), globals()),
        ]
    )()


client = ray_sched.connect(timeout_s=120)
remotes, held = {}, []


def any_value():
    """Return an object, and what stands for it in a call."""
    if chance.random() < 0.5:
        obj = chance.choice([any_instance(), any_instance(), any_of("read"), lambda: own_read()])  # noqa: F821, PLW0108
        return obj, obj
    if not held or chance.random() < 0.3:
        obj, cls = any_instance(), any_class()
        ways = [
            lambda: (obj, client.submit(same, obj)),
            lambda: (cls(), client.submit(cls)),
            lambda: (obj, client.share(obj, copy=chance.random() < 0.5)),
        ]
        held.append(chance.choice(ways)())
    obj, stand_in = chance.choice(held[-5:])
    return obj, chance.choice([stand_in, [stand_in], client.submit(same, stand_in)])


def call(way, function):
    """Make calls. Return their objects, and a function that waits for their results."""
    objects, given = zip(*[any_value() for _ in range(3)], strict=True)
    if way == "dask":
        objects = [any_instance() for _ in objects]
        tasks = [dask.delayed(function)(dask.delayed(same)(each)) for each in objects]
        results = dask.compute(*tasks, scheduler=client, optimize_graph=False)
    elif way == "map":
        results = client.map(
            function, chance.choice([given, iter(given)]), chunksize=chance.choice([None, 2])
        )
    else:
        if function not in remotes:
            remotes[function] = client.function(function)
        futures = [
            client.submit(function, each) if way == "submit" else remotes[function](each) for each in given
        ]
        results = (future.result() for future in futures)
    return objects, results


logging.getLogger("ray_sched").addHandler(hints := logging.handlers.BufferingHandler(STEPS))
warned = 0
for step in range(STEPS):
    hints.flush()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        way = chance.choice(["submit", "function", "map", "dask"])
        function = chance.choice([any_of("evaluate"), with_other_rate])
        objects, results = call(way, function)
        expected = [*map(function, objects)]
        change()  # the calls may not have started yet
        got = [*results]
    warned += bool(caught or hints.buffer)
    assert got == expected or caught or hints.buffer, (step, way, function, objects, got, expected)
print(f"{warned} of {STEPS} steps warned")
