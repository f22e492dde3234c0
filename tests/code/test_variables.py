"""A call sees the values that the program had when it made the call, however its function refers to them."""

from __future__ import annotations

import os

import pytest

from tests.code.machine import MODULES, START, Machine
from tests.waiting import WAIT_S

pytestmark = pytest.mark.slow

WAYS = """
class Holder:
    def __init__(self, held): self.held = held
    def get(self): return self.held.scale
def entered():
    with settings.managed() as value: return value
def closure(module): return lambda: module.scale
handlers = {"a": [settings.scaled]}
ways = [
    (settings.Scaler().apply, 2), (settings.Scaler(), 2), (functools.partial(settings.scaled, 2),),
    (apply, settings.scaled, 2), (apply, settings.Scaler().apply, 2), (apply, lambda: settings.scale),
    (getattr, settings.Scaler(), "value"), (lambda: settings.Scaler().once,), (getattr, settings, "scale"),
    (lambda name: getattr(settings, name), "scale"), (settings.by_name, "scale"), (Holder(settings).get,),
    (lambda: "{0.scale}".format(settings),), (lambda: importlib.import_module("settings").scale,),
    (entered,), (settings.dispatched, 2), (closure(settings),), (lambda: handlers["a"][0](2),), (steps.late,),
]
for way in ways:
    for settings.scale in (10, 20, 10, 1):
        same(*way)
"""
PROGRAMS = {
    "every way to a variable": WAYS,
    "a cached method reads a variable": """
class Shop:
    @functools.cache
    def price(self): return settings.scale
for settings.scale in (10, 20):
    same(lambda: Shop().price())
""",
    "two functions use one module": "settings.scale, settings.offset = 10, 5\nsame(steps.outer, 2)",
    "an object that two variables contain, until one gets an equal one": """
import holders
one, other = lambda: holders.first[0] is holders.second[0], lambda: holders.first[0] is holders.third[0]
for change in "pass", "holders.second[0] = []", "holders.first = [[]]", "holders.third = holders.first":
    exec(change)
    same(one), same(other), same(lambda: (one(), other())), same(one)
""",
    "an object that a variable and a closure contain, until the variable gets an equal one": """
import closures
def shares():
    holders = closures.in_cell, closures.in_default, closures.in_cached, closures.in_class
    return [each() is closures.shared for each in holders]
same(shares)
closures.shared = []
same(shares)
""",
    "an attribute of a local class that a module's variable has": """
import closures
for type(closures.in_class).held in 1, 2:
    same(lambda: closures.in_class())
""",
    "a result that a call has left in a cache within a module's object": """
import lazy
for way in lambda: lazy.table["read"](), lambda: lazy.service.get():
    for lazy.size in 2, 3, 1:
        assert call(way) == call(way) == lazy.size
""",
    "an import in a call adds to an object that cannot be sent": """
import lazy
def names():
    import more_locks
    return [*lazy.locks]
for settings.scale in 2, 3:
    assert call(lambda: (settings.scale, names())) == (settings.scale, ["first", "second"])
""",
    "imports change another module's variables": """
import formats, with_csv, with_xml
formats.level = 7
read = formats.read
for function in lambda: (with_csv.run(), read()), read, lambda: (with_xml.run(), read()), read:
    same(function)
""",
    "an import changes a variable that only another function uses": """
import formats, with_csv
for function in formats.read, with_csv.run, formats.read:
    same(function)
""",
    "a cached function": """
for settings.scale in (10, 20):
    assert call(settings.cached, 2) == 2 * settings.scale
""",
    "cached methods": """
settings.one_object = settings.Cached()
for values in (2, 2, 1), (3, 2, 1), (3, 4, 1), (3, 4, 5):
    settings.Cached.rate, settings.Inherited.rate, settings.scale = values
    there = call(lambda: [settings.Cached.of_class(), settings.Cached.static(), settings.one_object.method()])
    assert there == [settings.Cached.rate * settings.scale] * 3
    assert call(lambda: settings.Inherited.of_class()) == settings.Inherited.rate * settings.scale
""",
    "an implementation for singledispatch": """
same(settings.dispatched, "a")
@settings.dispatched.register
def _(x: str): return x.upper()
same(settings.dispatched, "a"), same(settings.dispatched, 2)
""",
    "singledispatch in the script": """
@functools.singledispatch
def size(x): return 1 + size([])
size.register(list, lambda x: sum(map(size, x)))
same(size, [1, ["ab"]]), same(apply, size, [1, 2])
size.register(str, len)
same(size, [1, ["ab"]])
""",
    "a subclass after the program has imported another module": """
class Own(settings.Config): pass
class Deeper(Own): pass
def kinds(obj): return isinstance(obj, Deeper), isinstance(obj, Own), isinstance(obj, settings.Config)
same(kinds, Deeper())
import loading
same(kinds, Deeper())
""",
    "a cached property of the script's class": """
class Model:
    @functools.cached_property
    def weight(self): return 2
same(getattr, Model(), "weight")
""",
    "threads make the first calls": """
import sys
from concurrent.futures import ThreadPoolExecutor
from ray_sched.code.captured import Captured
sys.setswitchinterval(1e-6)
with ThreadPoolExecutor(8) as pool:
    assert all(each.variables for each in pool.map(Captured, [lambda: settings.scale] * 8))
""",
    "attributes of a module's class": """
for settings.Config.rate in (1, 2, 3, 1):
    same(settings.rate), same(settings.Special.get), same(getattr, settings.Config(), "rate")
settings.Special.rate = 7
same(settings.Special.get)
del settings.Special.rate
same(settings.Special.get)
""",
    "attributes of the script's class": """
class Config: rate = 0
def rate(): return Config.rate, hasattr(Config, "extra")
for Config.rate in (1, 2, 3, 1):
    same(rate)
Config.extra = True
same(rate)
del Config.extra
same(rate)
""",
    "a local class with the name of a module's class": """
def make():
    class Config: rate = 9
    Config.__module__ = "settings"
    return Config()
same(getattr, make(), "rate")
""",
    "sentinels": """
from settings import UNSET
OWN = object()
def own(x=OWN): return x is OWN
same(own), same(settings.is_unset), same(lambda: settings.is_unset(UNSET))
same(apply, lambda: settings.is_unset(UNSET)), same(apply, own), same(apply, settings.is_unset)
same(lambda x=UNSET: x is settings.UNSET)
""",
    "one object with several names": """
for name in "ab":
    settings.names.append(name)
    same(steps.shares), same(settings.listed), same(apply, steps.shares)
""",
    "patches and their end": """
from unittest import mock
for result in (5, 6):
    with mock.patch("steps.inner", lambda x: result), mock.patch("settings.Scaler.apply", lambda *_: result):
        same(steps.outer, 1), same(settings.Scaler().apply, 1), same(lambda: settings.Scaler().apply(1))
same(steps.outer, 1), same(lambda: settings.Scaler().apply(1))
""",
    "the state of a decorator": """
same(settings.one)
settings.one.adjust(3)
same(settings.one)
settings.one.extra = 4
same(settings.one)
""",
    "a constant becomes a list": """
same(settings.scaled, 2)
settings.scale = [1]
same(settings.scaled, 2)
settings.scale.append(2)
same(settings.scaled, 2)
""",
    "an original executor can read an argument": """
import subprocess, sys
from ray_sched.serialization import arrays, values
UNSET = object()
class Option:
    def scaled(self, x, default=UNSET): return settings.scaled(x) if default is UNSET else 0
arrays.in_arguments.set(True)
read = "import pickle, sys; sys.modules['ray_sched'] = None; assert pickle.load(sys.stdin.buffer)(2) == 2"
for argument in settings.scaled, Option().scaled, lambda x: Option().scaled(x, UNSET):
    body = values.to_value(argument, by_name=True).body
    subprocess.run([sys.executable, "-c", read], input=body, check=True)
""",
    "a deleted working directory": """
import os, tempfile
with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    same(os.getcwd)
same(settings.scaled, 2)
""",
    "modules keep the folder of their import": """
import os, pathlib, sys, tempfile
sys.path.insert(0, os.getcwd())
pathlib.Path("opened.py").write_text("import os\\nfolder = (each for each in [os.getcwd()] * 2)")
import opened
def read(): return next(opened.folder, "used up"), os.getcwd()
for _ in range(3):
    os.chdir(tempfile.mkdtemp(dir="."))
    same(read)
importlib.reload(opened)
same(read)
""",
    "a module changes the folder for its importer": """
import os, pathlib, sys
sys.path.insert(0, os.getcwd())
os.mkdir("inner")
pathlib.Path("enters.py").write_text("import os\\nos.chdir('inner')\\ndef one(): return 1")
pathlib.Path("relies.py").write_text("import enters, os\\nfolder = (each for each in [os.getcwd()])")
import relies, enters
same(enters.one), same(lambda: next(relies.folder))
""",
    "an edit of a variable that cannot be pickled": """
import os, pathlib, time, warnings
file = pathlib.Path("guarded.py")
file.write_text("import threading\\nlock = threading.Lock()\\nstate = [lock, 1]")
import guarded
file.write_text(file.read_text().replace("1", "22"))
os.utime(file, ns=(time.time_ns(),) * 2)  # the clock of files is coarse
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", UserWarning)
    same(lambda: guarded.lock.locked())
    assert not caught
    call(lambda: guarded.state[1])
    assert guarded.__file__ in str(caught.pop().message)
    importlib.reload(guarded)
    same(lambda: guarded.state[1])
    assert not caught
""",
    "unused variables stay at home": """
settings.offset = "a password"
same(lambda: settings.scale), same(settings.scaled, 1)
assert b"a password" not in sent()
""",
    "objects of installed packages": """
import views
from framework.conf import settings as framework
framework.secret = "a secret key"
assert call(views.secret) is call(lambda: framework.secret) is call(lambda: views.settings.secret) is None
assert b"a secret key" not in sent()
""",
}
MODELS = {
    "django": """
import django.conf, django.db.models as orm
django.conf.settings.configure()
django.setup()
class Item(orm.Model):
    size = orm.IntegerField(default=sizes.SMALL + 1)
    class Meta: app_label = "shop"
def default(): return Item().size
""",
    "sqlalchemy": """
from sqlalchemy import orm
class Base(orm.DeclarativeBase): pass
class Item(Base):
    __tablename__ = "items"
    size: orm.Mapped[int] = orm.mapped_column(primary_key=True, default=sizes.SMALL + 1)
def default(): return Item.size.default.arg
""",
}


@pytest.mark.parametrize("source", PROGRAMS.values(), ids=PROGRAMS)
def test_program(machine: Machine, source: str) -> None:
    assert machine.run(START + source) == ""


@pytest.mark.parametrize(
    "define",
    ["from loading import load", MODULES["loading.py"]],
    ids=["in a module", "in the script"],
)
def test_a_cache_lasts_for_one_run_of_a_program(machine: Machine, define: str) -> None:
    source = """
from executor_process import call
content = open("data.txt").read()
assert call(load) == content
open("data.txt", "w").write(content + "more")
assert call(load) == content
"""
    (machine.folder / "data.txt").write_text("old")
    for _ in range(2):
        machine.run(define + source)


def test_a_script_may_import_itself(machine: Machine) -> None:
    source = "class Box: size = 1\ndef unused():\n    import __main__\nsame(getattr, Box(), 'size')"
    (machine.folder / "script.py").write_text(START + source)
    machine.run("__file__ = 'script.py'; exec(open(__file__).read())")


def test_a_value_that_cannot_be_sent_gives_a_warning(machine: Machine) -> None:
    source = """
from ray_sched.code import variables
variables.MAX_BYTES = 1000
same(apply, settings.first)
settings.connection, settings.table = settings.lock, b"1" * 100_000
call(settings.connected), call(apply, settings.first), call(settings.first)
"""
    for _ in range(3):  # Python shows a warning once in a process, but each program needs it
        warnings = machine.run(START + source)
        assert warnings.count("settings:connection cannot be pickled") == 1
        assert warnings.count("settings:table is too large") == 1


def test_slow_checks_of_an_arguments_variable_give_one_hint(machine: Machine) -> None:
    source = """
import logging.handlers
from ray_sched.code import captured
captured.CHECKS_BEFORE_HINT, settings.table = 2, bytearray(900_000)
captured.log.addHandler(hints := logging.handlers.BufferingHandler(10))
for _ in range(4):
    same(apply, settings.first)
assert [hint.args for hint in hints.buffer] == [("the variable 'table'",)]
"""
    assert machine.run(START + source) == ""


def test_random_edits_give_the_programs_result_or_a_warning(machine: Machine) -> None:
    """For a longer run: EDIT_STEPS=2000 pytest -s --timeout 0 -k random_edits."""
    pytest.importorskip("IPython")
    steps, seed = int(os.environ.get("EDIT_STEPS", "40")), int(os.environ.get("EDIT_SEED", "0"))
    machine.run(f"import random_edits\nrandom_edits.main({seed}, {steps})", timeout_s=steps * WAIT_S)


@pytest.mark.parametrize("case", ["unchanged", "changed"])
def test_the_definitions_of_frameworks_are_verified(machine: Machine, case: str) -> None:
    machine.run(f"import edited_definitions\nedited_definitions.{case}()")


@pytest.mark.parametrize("orm", MODELS)
def test_a_model_counts_as_changed_with_its_file_and_its_imports(machine: Machine, orm: str) -> None:
    pytest.importorskip(orm)
    (package := machine.folder / f"{orm}_shop").mkdir()
    files = {"__init__": "", "views": "", "sizes": "SMALL = 1", "models": "from . import sizes" + MODELS[orm]}
    for name, text in files.items():
        (package / f"{name}.py").write_text(text)
    source = (
        f"from {package.name} import models, sizes, views"
        + """
import importlib, pathlib, warnings
from executor_process import call
from ray_sched.code.function_code import build_function
for module, expected in (views, []), (sizes, [sizes]), (models, [models, sizes]):
    file = pathlib.Path(module.__file__)
    file.write_text(file.read_text().replace("1", "2") + "#")
    importlib.reload(views)
    with warnings.catch_warnings(record=True) as warned:
        build_function(lambda library: models.default(), "default")
    assert [str(each.message).split()[0] for each in warned] == [each.__file__ for each in expected]
    if not expected:
        assert call(models.default) == 2
"""
    )
    assert machine.run(source) == ""
