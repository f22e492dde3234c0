"""What a call has loaded stays in its process, and what the program changes arrives there."""

import pytest

from tests.code.machine import START, Machine

pytestmark = pytest.mark.slow

MODULES = {
    "timing.py": """
import functools
seconds = {}
def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        seconds[function.__name__] = seconds.get(function.__name__, 0) + 1
        return function(*args)
    return wrapper
""",
    "looking.py": """
import sys
MINIMUM, QUERY = 0, "x >= @MINIMUM"
def value_of(query): return sys._getframe(1).f_globals[query.partition("@")[2]]
def in_function(): return value_of("x >= @MINIMUM")
def in_constant(): return value_of(QUERY)
def by_name(): return MINIMUM
""",
}
LOADING = """
import os, threading, timing
def new(): return os.urandom(8)
def are_same(results): return len(set(results)) == 1
"""
WITHOUT_WARNING = {
    "a cache outlasts partials, lambdas and bound methods": """
load = functools.cache(new)
def predict(threshold): return load()
class Model:
    def __init__(self, threshold): self.threshold = threshold
    def predict(self): return load()
makers = lambda t: functools.partial(predict, t), lambda t: lambda: predict(t), lambda t: Model(t).predict
assert are_same(call(make(t)) for make in makers for t in range(3))
""",
    "a cache in a local function": """
def main():
    load = functools.cache(lambda: new())
    assert are_same(call(lambda: (load(), t))[0] for t in range(3))
main()
""",
    "lazy variables outlast the changes of others": """
model, memo = None, {}
class Lazy: model = None
def load(default={}):
    global model, created
    model, Lazy.model = model or new(), Lazy.model or new()
    if "key" not in memo: created = Lazy.added = load.added = memo["key"] = default["key"] = new()
    return model, Lazy.model, memo["key"], created, Lazy.added, load.added, default["key"]
results = []
for threshold in range(3):
    results.append(call(lambda: (load(), threshold))[0])
assert are_same(results)
""",
    "one function assigns a variable, and another reads it": """
model = None
def set_up():
    global model
    model = settings.table = "loaded"
call(set_up)
assert call(lambda: (model, settings.table)) == ("loaded", "loaded")
""",
    "a setting clears only the caches that read it": """
@functools.cache
def of_path(): return path, new()
@functools.cache
def of_nothing(): return new()
results = []
for path in "aabba":
    results.append(call(lambda: (*of_path(), of_nothing())))
assert [each[0] for each in results] == [*"aabba"]
assert [len({each[part] for each in results}) for part in (1, 2)] == [3, 1]
""",
    "a setting that another function has changed and changed back clears nothing": """
path = "a"
load = functools.cache(lambda: (path, new()))
first = call(lambda: load())
path = "b"
call(lambda: path)
path = "a"
assert call(lambda: load()) == first
""",
    "variables that were sent at different times share their objects": """
inner = {"list": []}
one, other, unsent = [inner["list"]], (inner["list"],), [inner["list"]]
del inner
call(lambda: one[0].append(1))
assert call(lambda: other[0]) == [1]
call(lambda: other[0].append(2))
assert call(lambda: (one[0], one[0] is other[0] is unsent[0])) == ([1, 2], True)
""",
    "a class keeps its state when the program patches it": """
class Model:
    weights = None
    def load(self):
        Model.weights = Model.weights or new()
        return Model.weights
first = call(Model().load)
Model.name, Model.__doc__ = lambda self: "patched", "new"
assert call(lambda: (Model().load(), Model().name(), Model.__doc__)) == (first, "patched", "new")
del Model.name
assert call(lambda: (Model().load(), hasattr(Model, "name"))) == (first, False)
""",
    "objects of a package with a hash of their own stay shared": """
from framework.conf import Parameter, Slotted
for kind in Parameter, Slotted:
    parameter = kind()
    problem = [parameter]
    call(lambda: len(problem))
    assert call(lambda: problem[0] is parameter)
""",
    "a decorator's memo": """
def remembering(function):
    memo = {}
    return functools.wraps(function)(lambda: memo.setdefault("key", function()))
@remembering
def load(): return new()
assert are_same([call(load), call(load), call(lambda: load())])
""",
    "a cache around a partial function or an installed one": """
of_partial, of_installed = functools.cache(functools.partial(os.urandom, 8)), functools.cache(os.urandom)
assert are_same(call(lambda: (of_partial(), of_installed(8), t))[:2] for t in range(3))
""",
    "a reload without an edit": """
import looking
def load():
    looking.MINIMUM = looking.MINIMUM or new()
    return looking.MINIMUM
first = call(load)
assert call(load) == first
importlib.reload(looking)
assert call(load) != first
""",
    "a deleted variable": """
sum = lambda items: "own"
same(lambda: sum([1]))
del sum
same(lambda: sum([1]))
""",
    "changed code starts a new namespace, but a def in a loop does not": """
cell = "model = None\\ndef load():\\n global model\\n model = model or new()\\n return model"
results = []
for _ in range(2):
    exec(cell)
    for threshold in range(2):
        def predict(): return load()
        results.append(call(predict))
assert results[0] == results[1] != results[2] == results[3]
""",
    "a module's cache outlasts the script's changed code, and a new import": """
call(settings.cached, 2)
for _ in range(2):
    exec("def predict(): return settings.cached.cache_info().currsize")
    assert call(predict) == 1
load = functools.cache(new)
first = call(lambda: load())
import looking
assert call(lambda: (load(), looking.MINIMUM)) == (first, 0)
""",
    "an argument that is also a variable arrives as it was sent": """
class Counter:
    count = 0
    def add(self):
        self.count += 1
        return self.count, self is counter
counter = Counter()
assert [call(Counter.add, counter) for _ in range(3)] == [(1, True)] * 3
""",
    "a value needs another variable when it is unpickled": """
class Unit:
    def __init__(self, factor): self.factor = factor
class Length:
    def __init__(self): self.size = 1
    def __setstate__(self, state): self.size = state["size"] * unit.factor
length, unit = Length(), Unit(2)
assert call(lambda: length.size) == 2
""",
    "a module's function names a variable in a string": """
import looking
for looking.MINIMUM in 10, 50, 90:
    same(looking.in_function), same(looking.by_name)
for looking.MINIMUM in 20, 60:
    same(looking.in_constant), same(looking.by_name)
""",
    "a script's function names a variable in a string": """
import looking
lock, secret = threading.Lock(), "a password"
def count():
    "The secret is in the docstring."
    return looking.value_of("x >= @limit"), "a lock cannot be sent"
for limit in 10, 50:
    same(count)
assert b"a password" not in sent()
""",
    "a word in a string clears no cache": """
load = functools.cache(lambda: ("part", new()))
results = []
for part in range(3):
    results.append(call(lambda: load()))
assert are_same(results)
""",
}
BOTH = "both the program and its calls change"
STORED = "calls have stored something in"
WITH_WARNING = {
    "a decorator counts the calls of the program and of the process": (
        """
tick, load = timing.timed(new), functools.cache(timing.timed(new))
assert are_same(call(timing.timed(lambda: load())) for _ in range(4) if tick())
""",
        f"{BOTH} timing:seconds",
    ),
    "a counter of the script": (
        """
count = 0
@functools.cache
def load():
    global count
    count += 10
    return new()
results = []
for count in range(4):
    results.append(call(lambda: load()))
assert are_same(results)
""",
        f"{BOTH} count",
    ),
    "a change of a container leaves the variable in it alone": (
        """
memo = {}
app = {"memo": memo, "threshold": 0}
call(lambda: app["threshold"])
first = call(lambda: memo.setdefault("key", new()))
app["threshold"] = 1
assert call(lambda: (app["threshold"], app["memo"]["key"])) == (1, first)
""",
        f"{BOTH} app",
    ),
    "a lazy variable was computed from a setting": (
        """
model = None
def load():
    global model
    model = model or path
    return model
for path in "abc":
    assert call(load) == "a"
""",
        f"{STORED} model, and the program has changed path",
    ),
    "a memo was computed from a setting": (
        """
memo = {}
for scale in 1, 2, 3:
    assert call(lambda: memo.setdefault("key", scale)) == 1
""",
        f"{STORED} memo, and the program has changed scale",
    ),
    "an object that cannot be pickled was filled from a setting": (
        """
import lazy
for lazy.size in 2, 3, 4:
    assert call(lambda: lazy.loader()) == 2
""",
        f"{STORED} lazy:loader, and the program has changed lazy:size",
    ),
}


def run(machine: Machine, source: str) -> list[str]:
    for name, text in MODULES.items():
        (machine.folder / name).write_text(text)
    return machine.run(START + LOADING + source).splitlines()


@pytest.mark.parametrize("source", WITHOUT_WARNING.values(), ids=WITHOUT_WARNING)
def test_a_call_has_the_state_of_a_serial_run(machine: Machine, source: str) -> None:
    assert run(machine, source) == []


@pytest.mark.parametrize(("source", "warning"), WITH_WARNING.values(), ids=WITH_WARNING)
def test_state_that_may_differ_from_a_serial_run_gives_one_warning(machine: Machine, source, warning) -> None:
    assert [line.startswith(warning) for line in run(machine, source)] == [True]
