"""Edits two generated modules at random. Each call must return the local result, or give a warning."""

import gc
import importlib
import inspect
import itertools
import os
import random
import sys
import time
from collections import Counter
from pathlib import Path

from executor_process import call, warned
from IPython.core.interactiveshell import InteractiveShell

from ray_sched.code import sources

STEPS_PER_SEED = 10
CALLS_PER_STEP = 3
LOWER = (Path(__file__).parent / "templates/lower.txt").read_text()
UPPER = (Path(__file__).parent / "templates/upper.txt").read_text()
CHOICES = {
    "number": (9, ["1", "2", "3", "5"]),
    "parameters": (
        8,
        ["x, a=1", "x, a=2", "x, a=1, b=19", "x, b=7, a=1", "x=4, a=1", "x, *, a=3", "x, a=RATE"],
    ),
    "body": (5, ["x + a", "x * a * RATE", "helper(x) - a", "sum(f(x) for f in TABLE.values())"]),
    "decorator": (
        3,
        ["", "@shifted", "@decorators.scaled(2)", "@decorators.scaled(3)", "@functools.lru_cache(0)"],
    ),
}
SLOTS = {f"{kind}{n}": texts for kind, (count, texts) in CHOICES.items() for n in range(count)} | {
    "builtin": ["", "def abs(x): return 11"],
    "base": ["Base", "Other"],
    "member": [
        "pass",
        "weight = 13",
        "def run(self, x): return 17",
        "def run(self, x): return super().run(-x)",
    ],
}
CALLS = """
import {lower} as lower, {upper} as upper
from {lower} import run
def apply(function, x): return function(x)
model = upper.Model()
def calls():
    return [(apply, upper.Model(), 3), (apply, upper.run, 3), (lower.run, 3), (run, 3),
            (lambda: upper.Model()(3),), (upper.Model.static, 3), (lower.Other().run, 3), (model, 3)]
"""
module_numbers = itertools.count()
# Reloaders and the bytecode cache compare whole seconds.
modification_times = itertools.count(int(time.time()) - 1_000_000, 2)


class Notebook:
    def __init__(self, shell, seed):
        self.shell, self.seed, self.random = shell, seed, random.Random(seed)
        self.slots = {slot: self.random.choice(texts) for slot, texts in SLOTS.items()}
        self.warned_of, self.names = set(), {}
        self.restart()

    def restart(self):
        """Import the present code under new names, which no reloader has seen."""
        self.close()
        self.names = {name: f"{name}{next(module_numbers)}" for name in ("lower", "upper")}
        self.write()
        self.run(CALLS.format(**self.names))

    def run(self, cell):
        self.shell.run_cell(cell).raise_error()

    def write(self):
        for name, template in zip(self.names.values(), (LOWER, UPPER), strict=True):
            file, text = Path(f"{name}.py"), template.format(**self.names, **self.slots)
            if not file.exists() or file.read_text() != text:
                file.write_text(text)
                os.utime(file, (next(modification_times),) * 2)
        importlib.invalidate_caches()

    def edit(self):
        for slot in self.random.sample([*SLOTS], self.random.randint(1, 2)):
            self.slots[slot] = self.random.choice([each for each in SLOTS[slot] if each != self.slots[slot]])
        self.write()

    def load(self, way):
        if way == "reload":
            for name in self.names.values():
                importlib.reload(sys.modules[name])
            self.run(CALLS.format(**self.names))
        elif way == "partial reload":
            importlib.reload(sys.modules[self.random.choice([*self.names.values()])])
        elif way == "autoreload" or self.random.random() < 0.7:  # a cell collects the files again
            self.run("pass")

    def check(self):
        """Compare some calls. Return whether there was a warning, and whether a result differed."""
        calls, differs = self.shell.user_ns["calls"](), False
        warned.clear()
        for function, *args in self.random.sample(calls, CALLS_PER_STEP):
            here, there = outcome(function, *args), outcome(call, function, *args)
            if any(f"{name}.py" in text for text in warned for name in self.names.values()):
                self.warned_of.add(sources.current().digest)  # it is not repeated for the same files
            if here != there and not (isinstance(here, Exception) and isinstance(there, Exception)):
                differs = True
                assert sources.current().digest in self.warned_of, (self.seed, function, args, here, there)
        return bool(warned), differs

    def close(self):
        for name in self.names.values():
            del sys.modules[name]
            os.remove(f"{name}.py")


def outcome(function, *args):
    try:
        return function(*args)
    except Exception as error:
        return error


def code_of(value):
    """Return the code that a function or class can run, without any help from ray_sched."""
    if inspect.isclass(value):
        return [(cls.__name__, codes_of(vars(cls))) for cls in value.__mro__[:-1]]
    if inspect.iscode(value):
        constants = [code_of(each) or each for each in value.co_consts]
        return value.co_code, value.co_names, value.co_varnames, constants
    if inspect.isfunction(value):
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        inner = [each if type(each) is int else code_of(each) for each in cells if not inspect.isclass(each)]
        return code_of(value.__code__), value.__defaults__, value.__kwdefaults__, inner
    inner = getattr(value, "fget", None) or getattr(value, "__wrapped__", None)
    return inner and (type(value), code_of(inner))


def codes_of(variables):
    return {name: code for name, value in variables.items() if (code := code_of(value))}


def state_after_reload(notebook):
    """Compare the program with a new import of its files: first the results, and then the code."""
    loaded = {name: sys.modules.pop(name) for name in notebook.names.values()}
    exec(CALLS.format(**notebook.names), fresh := {})
    sys.modules.update(loaded)
    both = fresh, notebook.shell.user_ns
    new, present = ([outcome(*each) for each in names["calls"]()] for names in both)
    if repr(new) != repr(present):
        return "stale results"
    new, present = (
        [codes_of(vars(names["lower"])), codes_of(vars(names["upper"])), code_of(type(names["model"]))]
        for names in both
    )
    return "successful" if new == present else "stale code"


def main(first_seed, steps):
    shell, counts = InteractiveShell.instance(), Counter()
    shell.run_cell("%load_ext autoreload")
    shell.find_line_magic("aimport")(", ".join(f"-{name}" for name in [*sys.modules]))  # for speed
    gc.freeze()  # autoreload searches all objects for the instances of each class
    for seed in range(first_seed, first_seed + steps // STEPS_PER_SEED):
        ways = ["autoreload"] if seed % 2 else ["reload", "reload", "partial reload", "neither", "neither"]
        shell.run_cell("%autoreload 2" if seed % 2 else "%autoreload 0")
        notebook = Notebook(shell, seed)
        for _ in range(STEPS_PER_SEED):
            notebook.edit()
            notebook.load(way := notebook.random.choice(ways))
            has_warning, differs = notebook.check()
            if way in ("reload", "autoreload"):
                way += f", {state_after_reload(notebook)}"
            counts.update({(way, "steps"): 1, (way, "warned"): has_warning, (way, "differed"): differs})
            if way.endswith("stale results") and notebook.random.random() < 0.8:
                notebook.restart()
        notebook.close()
    for way in sorted({way for way, _ in counts}):
        print(
            f"{way}:", ", ".join(f"{counts[way, each]:d} {each}" for each in ("steps", "warned", "differed"))
        )
    for way in "reload, successful", "autoreload, successful":
        assert counts[way, "warned"] <= 0.05 * counts[way, "steps"]
