"""Generates a script and a module whose variables depend on each other, and changes them: main.py SEED STEPS.

Each step makes calls. They must return what a pool returns that is forked at the time of the submit. What a
call leaves behind, such as a loaded table, does not change the results of later calls in that pool.
"""

import asyncio
import importlib
import logging.handlers
import multiprocessing
import os
import random
import sys
import time
import warnings
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import ray_sched

SEED, STEPS = map(int, sys.argv[1:])
ACTIONS = 5
chance = random.Random(SEED)

# In the templates, @ is the prefix of the script or the module. $ is the same, or in the script the module's.
START = """
import functools
@scale, @options = 1, {"offset": 0}
class @Box:
    value = 0
    def __init__(self, content=None): self.content = content
@gamma = @Box()
@mark, @marks, @getters = 0, [0], {}
@registry, @listed = {}, []
class @Base:
    def __init_subclass__(cls):
        @registry[cls.title] = cls
        @listed.append(cls)
    def name(self): return "base"
@done = set()
def @once(key, function):
    if key not in @done:
        function()
        @done.add(key)
"""
ONLY_IN_MODULE = """
import threading
class shop_Locked:
    def __init__(self): self.lock, self.table = threading.Lock(), None
    def get(self):
        with self.lock:
            self.table = self.table or [shop_scale, shop_options['offset']]
            return self.table
shop_locked, shop_plugins = shop_Locked(), []
"""
"""An object that cannot be sent, and a list that imports change."""
PLUGIN = """
import shop
shop.shop_plugins.append({0})
shop.shop_scale = 7
def act(v): return shop.shop_scale, shop.shop_plugins[:], shop.shop_act{0}(v)
"""
PICKER = "def shop_pick{0}(): return shop_act{0}"
DECLARED = "import ray_sched\n@ray_sched.function\ndef shop_task{0}(v, after=None): return shop_act{0}(v)"
HOLDERS = [
    ("@holder# = [$gamma]", "@holder#[0]"),
    ("@holder# = {'key': ($gamma,)}", "@holder#['key'][0]"),
    ("@holder# = @Box($gamma)", "@holder#.content"),
    ("@holder# = $gamma", "@holder#"),
    ("class @holder#: content = $gamma", "@holder#.content"),
    ("@holder# = (lambda box: lambda: box)($gamma)", "@holder#()"),
]
"""How a variable holds the shared object, and how code gets it from there."""
TARGETS = [
    ("@target# = {}", "$target#['key'] = VALUE", "$target#['key']"),
    ("class @target#: table = None", "$target#.table = VALUE", "$target#.table"),
    ("@target# = @Box()", "$target#.content = VALUE", "$target#.content"),
]
"""What a loader fills, how it does that, and how code reads it."""
LOADERS = [
    "def @load#():\n global @ready#\n if not @ready#:\n  FILL\n  @ready# = True\n return READ",
    "def @load#():\n if not $flags#:\n  FILL\n  $flags#.append(1)\n return READ",
    "def @fill#(): FILL\n@fill# = functools.cache(@fill#)\ndef @load#():\n @fill#()\n return READ",
    "def @load#():\n def fill(): FILL\n $once('@#', fill)\n return READ",
    "def @load#():\n if not hasattr(@Lazy#, 'loaded'):\n  FILL\n  @Lazy#.loaded = True\n return READ",
]


def filled(template, prefix, number="", other=None):
    return template.replace("@", prefix).replace("$", other or prefix).replace("#", str(number))


def any_prefix(prefix):
    return chance.choice(["own_", "own_", "shop.shop_"]) if prefix == "own_" else prefix


class Side:
    """The source of the script or of the module."""

    def __init__(self, prefix):
        self.prefix, self.uses = prefix, [f"{prefix}scale", f"{prefix}options['offset']"]
        self.holders, self.flag_loaders, self.parts = [], [], [filled(START, prefix)]
        for number in range(3):
            self.add_holder(number)
            self.add_loader(number)
            self.parts.append(self.subclass(number))
        self.parts.append(filled("@memo = {}", prefix))
        self.uses += [
            filled(each, prefix)
            for each in (
                "@memo.setdefault(v, v * @scale)",
                "sorted((key, cls().name()) for key, cls in @registry.items())",
                "[(cls().name(), issubclass(cls, @Base)) for cls in @listed]",
                "@registry.get(@Kind0.title) is @Kind0",
            )
        ]
        if prefix == "shop_":
            self.parts.append(ONLY_IN_MODULE)
            self.uses += "shop_locked.get()", "shop_plugins[:]"
        self.parts += map(self.action, range(ACTIONS))

    def add_holder(self, number):
        other = any_prefix(self.prefix)
        define, get = (filled(each, self.prefix, number, other) for each in chance.choice(HOLDERS))
        self.holders.append(define)
        self.parts.append(define)
        self.uses += [f"{get} is {other}gamma", f"(setattr({other}gamma, 'value', v), {get}.value)"]

    def add_loader(self, number):
        prefix, other = self.prefix, any_prefix(self.prefix)
        target, loader = chance.choice(TARGETS), chance.choice(LOADERS)
        # The script has variables of its own in the module.
        tag = number if other == prefix else f"_of_script{number}"
        in_module = [filled(target[0], "shop_", tag), filled("@flags# = []", "shop_", tag)]
        of_target, of_flags = chance.choice([(other, prefix), (prefix, other), (other, other)])
        value = filled("[@scale, @options['offset']]", any_prefix(prefix))
        fill, read = (filled(each, prefix, tag, of_target).replace("VALUE", value) for each in target[1:])
        own = filled(f"{target[0]}\n@ready#, @flags# = False, []\nclass @Lazy#: pass", prefix, tag)
        self.parts += own, filled(loader, prefix, tag, of_flags).replace("FILL", fill).replace("READ", read)
        if other != prefix:
            module.parts += in_module
        self.uses += [filled("@load#()", prefix, tag)] * 2
        if "cache" not in loader:  # the contents of a cache are not sent
            self.flag_loaders.append(filled("@load#()", prefix, tag))

    def subclass(self, number):
        text = chance.randrange(100)
        template = f"class @Kind#($Base):\n title = '@kind#'\n def name(self): return {text}, @scale"
        return filled(template, self.prefix, number, any_prefix(self.prefix))

    def action(self, number):
        """Return a function and a class that use some variables."""
        uses = chance.sample(self.uses, chance.randint(1, 3))
        if self.prefix == "own_" and chance.random() < 0.4:
            uses.append(f"shop.shop_act{chance.randrange(ACTIONS)}(v)")
        body = f"return {chance.randrange(100)}, {', '.join(uses)}"
        return filled(
            f"def @act#(v): {body}\nclass @Actor#:\n def __call__(self, v): {body}", self.prefix, number
        )


module = Side("shop_")
script = Side("own_")
module.parts += [each.format(number) for each in (DECLARED, PICKER) for number in range(ACTIONS)]
Path("shop.py").write_text("\n".join(module.parts))
shop = importlib.import_module("shop")
plugins = []
for number in range(ACTIONS):
    Path(f"plugin{number}.py").write_text(PLUGIN.format(number))
    plugins.append(importlib.import_module(f"plugin{number}"))
exec("\n".join(script.parts))
client = ray_sched.connect(timeout_s=120)


def any_side():
    return chance.choice([(script, globals()), (module, vars(shop))])


def change():
    side, variables = any_side()
    number = chance.randrange(3)
    sources = [f"@scale = {number}"] * 3 + [f"@options['offset'] = {number}", "@memo = {}", "pass", "pass"]
    sources += [f"@options = {{'offset': {number}}}", "@gamma = @Box()", chance.choice(side.holders)]
    sources += side.flag_loaders[:1] * (chance.random() < 0.2)
    if side is script:
        sources += side.subclass(number), side.action(chance.randrange(ACTIONS))
    source = filled(chance.choice(sources), side.prefix)
    if side is script or not source.startswith("class"):  # the module's file has its classes
        exec(source, variables)


def same(obj):
    return obj


def use(obj, v):
    """Run what a call has got: a function, a class or an instance, perhaps in a list."""
    obj = obj[0] if isinstance(obj, list) else obj
    return (obj() if isinstance(obj, type) else obj)(v)


def with_own(first):
    """Return a function that has an action of its own, beside that of its argument."""

    def run(obj, v):
        time.sleep(0.001)  # so that calls in threads overlap
        return first(v), use(obj, v), first(v)

    return run


def with_cell(first):
    """Return a function with a `nonlocal` variable that a closure in a global container has, too."""
    value = None
    own_getters["value"] = lambda: value  # noqa: F821

    def set_and_get(v):
        nonlocal value
        value = first(v)
        return own_getters["value"]()  # noqa: F821

    return set_and_get


def marks():
    return own_mark, shop.shop_mark, shop.shop_marks[0]


def set_marks(value):
    global own_mark
    own_mark = shop.shop_mark = shop.shop_marks[0] = value


def as_captured(function):
    """A nested call sees what its caller has assigned, and the caller does not see what that call assigns."""
    assigns = chance.random() < 0.5

    @client.function
    def inner(*args):
        seen = marks()
        set_marks(time.monotonic())
        return seen, function(*args)

    def run(*args):
        if assigns:
            set_marks(time.monotonic())
        before = marks()
        seen, result = inner(*args).result()
        is_right = marks() == before and (seen == before or not assigns)
        return result if is_right and inner.function(*args)[1] == result else (before, seen, marks())

    return run


def as_async(function):
    async def run(*args):
        await asyncio.sleep(0.001)
        return function(*args)

    return run


def as_nested(function):
    def run(*args):
        results = function(*args), client.submit(function, *args).result(), function(*args)
        return results[0] if results.count(results[0]) == len(results) else results

    return run


held, remotes = [], {}


def any_of(name):
    if name == "act" and chance.random() < 0.1:
        return chance.choice(plugins).act
    side, variables = any_side()
    return variables[f"{side.prefix}{name}{chance.randrange(ACTIONS)}"]


def stored(obj):
    client.put(key := f"{os.getpid()}-{len(held)}", obj)
    return ray_sched.CloudburstReference(key)


def any_value():
    """Return an object, and what stands for it in a call."""
    act = any_of("act")
    obj = chance.choice([act, any_of("Actor"), any_of("Actor")(), lambda v: act(v)])  # noqa: PLW0108
    if chance.random() < 0.6:
        return obj, obj
    if not held or chance.random() < 0.5:
        cls, pick = any_of("Actor"), vars(shop)[f"shop_pick{chance.randrange(ACTIONS)}"]
        ways = [
            lambda: (obj, client.submit(same, obj)),
            lambda: (cls(), client.submit(cls)),
            lambda: (pick(), client.submit(pick)),
            lambda: (obj, stored(obj)),
            lambda: (obj, client.share(obj, copy=chance.random() < 0.5)),
        ]
        held.append(chance.choice(ways)())
    obj, stand_in = chance.choice(held[-4:])
    is_reference = isinstance(stand_in, ray_sched.CloudburstReference)  # in a list, it is not resolved
    return obj, stand_in if is_reference else chance.choice([stand_in, [stand_in]])


def run_forked():
    function, items = forked
    return [function(*item) for item in items]


def in_forked_pool(function, items):
    """The worker inherits the calls, because the pool cannot pickle closures and former classes."""
    global forked
    forked = function, items
    with warnings.catch_warnings(), ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        warnings.simplefilter("ignore", DeprecationWarning)  # the client has threads
        return pool.submit(run_forked).result()


def start(way, function, items):
    """Make the calls, and return an iterator over their results."""
    if way == "map":
        return client.map(function, *zip(*items, strict=True), chunksize=chance.choice([None, 2]))
    if way == "declared":  # the calls wait while the program changes its variables
        slow = client.submit(time.sleep, 0.05)
        futures = [vars(shop)[function.__name__](*item, slow) for item in items]
    elif way in ("function", "threads"):
        if (way, function) not in remotes:
            remotes[way, function] = client.function(function, threads=4 if way == "threads" else None)
        futures = [remotes[way, function](*item) for item in items]
    else:
        wrap = {"submit": same, "async": as_async, "nested": as_nested, "captured": as_captured}[way]
        futures = [client.submit(wrap(function), *item) for item in items]
    return (each.result() for each in futures)


def step():
    """Make calls twice, with changes before they have ended. Return the results and the expected ones."""
    way = chance.choice(
        ["map", "map", "submit", "function", "threads", "async", "nested", "captured", "declared"]
    )
    if way in ("nested", "captured"):  # the caller may have filled that object; the results must be right
        warnings.filterwarnings("ignore", "the program's value of shop:shop_locked cannot be pickled")
    functions, v = [use, use, with_own(any_of("act")), any_of("act"), with_cell(any_of("act"))], 5
    function = chance.choice(functions)
    if way == "declared":
        function = vars(shop)[f"shop_task{chance.randrange(ACTIONS)}"].function
    started, expected = [], []
    for _ in range(2):
        values = [any_value() for _ in range(3)] if function.__name__ in ("use", "run") else []
        plain, given = ([(pair[place], v) for pair in values] or [(v,)] * 3 for place in (0, 1))
        expected += in_forked_pool(function, plain)
        started.append(start(way, function, given))
        change()
    return (way, function), [result for each in started for result in each], expected


logging.getLogger("ray_sched").addHandler(hints := logging.handlers.BufferingHandler(STEPS))
counts = Counter()
for number in range(STEPS):
    hints.flush()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", UserWarning)
        try:
            what, got, expected = step()
            outcome = "warned" if caught or hints.buffer else "right" if got == expected else "wrong"
            details = what, [pair for pair in zip(got, expected, strict=True) if pair[0] != pair[1]][:1]
        except ray_sched.RaySchedError as error:
            outcome, details = "failed", (repr(error), str(error.__cause__)[-1500:])
    counts[outcome] += 1
    if outcome != "right":
        print(
            f"seed {SEED}, step {number} {outcome}:",
            *details,
            *[e.message for e in caught[:1]],
            file=sys.stderr,
        )
print(*[f"{counts[each]} {each}" for each in ("right", "wrong", "warned", "failed")], sep=", ")
