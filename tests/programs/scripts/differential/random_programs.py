"""Generates a script and a module whose variables depend on each other: main.py SEED STEPS serial|group.

Each step makes calls, and changes variables before they have ended. It prints their results, which must be
the same in a serial run. `tally.py` records what each process loads, and the rows that calls write.
"""

import asyncio
import functools
import importlib
import os
import random
import sys
import time
import warnings
from pathlib import Path

import ray_sched

SEED, STEPS = map(int, sys.argv[1:3])
IS_SERIAL = sys.argv[3] == "serial"
ACTIONS = 5
chance = random.Random(SEED)

# In the templates, @ is the prefix of the script or the module. $ is the same, or in the script the module's.
START = """
import functools, tally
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
STATE = """
@counts = {}
def @counted(function):
    def wrapper(*args):
        @counts[function.__name__] = @counts.get(function.__name__, 0) + 1
        return function(*args)
    return functools.wraps(function)(wrapper)
@memo = {}
def @remembered(key):
    if key not in @memo:
        @memo[key] = tally.load("@memo", key, @scale)
    return @memo[key]
@file = None
def @write():
    global @file
    if @file is None:
        @file = tally.open_rows("@file")
    print("row", file=@file)
def @open_shard(): return tally.open_rows("@shard", is_cached=True)
@open_shard = functools.cache(@open_shard)
"""
MODELS = [
    "def @build#(): return tally.load('@model#', SETTING, is_cached=True)\n"
    "@cache# = functools.cache(@build#)\n@model# = $counted(@cache#)",
    "def @build#(): return tally.load('@model#', SETTING)\n"
    "@model# = @cache# = functools.cache($counted(@build#))",
    "class @Model#:\n def load(cls): return tally.load('@model#', cls.setting(), is_cached=True)\n"
    " load = classmethod(functools.cache(load))\n setting = staticmethod(lambda: SETTING)\n"
    "@model# = lambda: @Model#.load()\n@cache# = @Model#.load.__func__",
]
"""Cached functions that read a setting, some with a decorator that counts."""
ONLY_IN_MODULE = """
import threading
class shop_Locked:
    def __init__(self): self.lock, self.table = threading.Lock(), None
    def get(self):
        with self.lock:
            self.table = self.table or tally.load('shop_locked')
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
        self.holders, self.flag_loaders, self.parts = [], [], [filled(START + STATE, prefix)]
        for number in range(3):
            self.add_holder(number)
            self.add_loader(number)
            self.add_model(number)
            self.parts.append(self.subclass(number))
        self.uses += [
            filled(each, prefix)
            for each in (
                "@remembered(3)",
                "@write()",
                "print('row', file=@open_shard())",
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
        self.uses += [
            f"{get} is {other}gamma",
            f"(setattr({other}gamma, 'value', 5), {get} is {other}gamma and {get}.value)",
        ]

    def add_model(self, number):
        setting = filled(chance.choice(["0", "@scale", "@options['offset']"]), any_prefix(self.prefix))
        source = filled(chance.choice(MODELS), self.prefix, number, any_prefix(self.prefix))
        name = filled("@model#", self.prefix, number)
        source = source.replace(f"'{name}'", repr(f"{name} {setting.removeprefix('shop.')}"))
        self.parts.append(source.replace("SETTING", setting))
        self.uses.append(filled("@model#()", self.prefix, number))

    def add_loader(self, number):
        prefix, other = self.prefix, any_prefix(self.prefix)
        target, loader = chance.choice(TARGETS), chance.choice(LOADERS)
        # The script has variables of its own in the module.
        tag = number if other == prefix else f"_of_script{number}"
        in_module = [filled(target[0], "shop_", tag), filled("@flags# = []", "shop_", tag)]
        of_target, of_flags = chance.choice([(other, prefix), (prefix, other), (other, other)])
        value = filled("tally.load('@table#')", prefix, tag)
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
        body = f"return tally.run(v, lambda: ({chance.randrange(100)}, {', '.join(uses)}))"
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
client = None if IS_SERIAL else ray_sched.connect(timeout_s=120)
SETTINGS = [prefix + name for prefix in ("own_", "shop_") for name in ("scale", "options['offset']")]
reasons = dict.fromkeys(["code", "memo", "table", *SETTINGS], 0)
"""How often there was a reason to load something again."""


def any_side():
    return chance.choice([(script, globals()), (module, vars(shop))])


def change():
    side, variables = any_side()
    number = chance.randrange(3)
    settings = [f"@scale, @memo = {number}, {{}}"] * 3
    settings += f"@options['offset'] = {number}", f"@options = {{'offset': {number}}}"
    sources = [*settings, "@gamma = @Box()", chance.choice(side.holders), *["@counted(abs)(1)"] * 4]
    sources += side.flag_loaders[:1] * (chance.random() < 0.2)
    if side is script and chance.random() < 0.3:
        sources += side.subclass(number), side.action(chance.randrange(ACTIONS))
    template = chance.choice(sources)
    source = filled(template, side.prefix)
    is_code = source.startswith(("class", "def"))
    if is_code and side is not script:  # the module's file has its classes
        return
    before = {**variables}
    values = {name: eval(name, variables) for name in reasons if name.startswith(side.prefix)}
    exec(source, variables)
    for name, value in values.items():
        reasons[name] += eval(name, variables) != value
    reasons["code"] += is_code
    reasons["memo"] += "memo" in source
    reasons["table"] += template in side.flag_loaders
    if template in settings and IS_SERIAL:  # executors do that by themselves
        for name, cache in [*globals().items(), *vars(shop).items()]:
            if "_cache" in name and name[-1].isdigit():
                cache.cache_clear()
    if is_code and not IS_SERIAL:  # the client sees it now, and not at some later step
        client.submit(
            len, [each for name, each in variables.items() if before.get(name) is not each]
        ).result()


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


def as_captured(function, assigns):
    """A nested call sees what its caller has assigned, and the caller does not see what that call assigns."""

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
    actor = any_of("Actor")
    obj = chance.choice([act, actor, actor(), actor().__call__, functools.partial(act), lambda v: act(v)])  # noqa: PLW0108
    if chance.random() < 0.6:
        return obj, obj
    if not held or chance.random() < 0.5:
        cls, pick = any_of("Actor"), vars(shop)[f"shop_pick{chance.randrange(ACTIONS)}"]
        ways = [
            (obj, lambda: client.submit(same, obj)),
            (cls(), lambda: client.submit(cls)),
            (pick(), lambda: client.submit(pick)),
            (obj, lambda: stored(obj)),
            (obj, lambda: client.share(obj)),
            (obj, lambda: client.share(obj, copy=False)),
        ]
        obj, make = chance.choice(ways)
        held.append((obj, obj if IS_SERIAL else make()))
    obj, stand_in = chance.choice(held[-4:])
    given = chance.choice([stand_in, [stand_in]])
    is_reference = isinstance(stand_in, ray_sched.CloudburstReference)  # in a list, it is not resolved
    return obj, stand_in if is_reference else given


def start(way, function, items):
    """Make the calls, and return an iterator over their results."""
    chunk_size, assigns = chance.choice([None, 2]), chance.random() < 0.5
    if IS_SERIAL:
        times = {"nested": 3, "captured": 2}.get(way, 1)
        return [[function(*item) for _ in range(times)].pop() for item in items]
    if way == "map":
        return client.map(function, *zip(*items, strict=True), chunksize=chunk_size)
    if way == "declared":  # the calls wait while the program changes its variables
        slow = client.submit(time.sleep, 0.05)
        futures = [vars(shop)[function.__name__](*item, slow) for item in items]
    elif way in ("function", "threads"):
        if (way, function) not in remotes:
            remotes[way, function] = client.function(function, threads=4 if way == "threads" else None)
        futures = [remotes[way, function](*item) for item in items]
    else:
        captured = functools.partial(as_captured, assigns=assigns)
        wrap = {"submit": same, "async": as_async, "nested": as_nested, "captured": captured}[way]
        futures = [client.submit(wrap(function), *item) for item in items]
    return (each.result() for each in futures)


def step():
    """Make calls twice, with changes before they have ended. Return what was called, and the results."""
    way = chance.choice(
        ["map", "map", "submit", "function", "threads", "async", "nested", "captured", "declared"]
    )
    act = any_of("act")
    functions = [
        use,
        use,
        with_own(act),
        act,
        with_cell(act),
        functools.partial(use, act),
        any_of("Actor")().__call__,
    ]
    function = chance.choice(functions)
    if way == "declared":
        function = vars(shop)[f"shop_task{chance.randrange(ACTIONS)}"].function
    name, started = getattr(function, "__name__", "partial"), []
    for _ in range(2):
        values = [any_value() for _ in range(3)] if name in ("use", "run") else []
        v = tuple(reasons.items())
        items = [(plain if IS_SERIAL else given, v) for plain, given in values] or [(v,)] * 3
        started.append(start(way, function, items))
        change()
    return way, name, [result for each in started for result in each]


# The results must be right in spite of these.
for expected in "both the program and its calls", "calls have stored something", ".* cannot be pickled":
    warnings.filterwarnings("ignore", expected)
for number in range(STEPS):
    print(number, *step(), flush=True)
