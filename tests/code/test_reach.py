"""A call sees the variables that it reaches through shared closures, late imports and its own module."""

import pytest

from tests.code.machine import START, Machine

PAIR = """
def pair():
    n = 0
    def put(v):
        nonlocal n
        n = v
    def get(): return n
    return put, get
"""
MODULES = {
    "pairs.py": PAIR,
    "conf.py": "import sys\nV = 1\nunused = 0\ndef own(): return sys.modules[__name__].V",
    "reader.py": "import conf\ndef get(): return conf.V",
    "starred.py": "from conf import *",
    "lazy/__init__.py": "",
    "lazy/outer.py": "from . import inner\ndef get(): return inner.get()",
    "lazy/inner.py": "def get():\n    from conf import V\n    return V",
    "broken.py": "def (",
}
PROGRAMS = {
    "global closures share a variable": """
import pairs
for make in pair, pairs.pair:
    put, get = make()
    same(lambda: (put(4), get(), put(0)))
    same(apply, lambda both: (both[0](5), both[1]()), make())
pairs.put, pairs.get = pairs.pair()
same(lambda: (pairs.put(6), pairs.get()))
""",
    "each call starts with the variable that its closures share": """
def main():
    total = 0
    def add(x):
        nonlocal total
        total += x
    def work():
        add(2), add(4)
        return total
    assert [call(work), call(work)] == [6, 6]
main()
""",
    "the function shares a variable with code that stays loaded": """
def make():
    n = 0
    class Setter:
        @staticmethod
        def put(v):
            nonlocal n
            n = v
    def work(v):
        nonlocal n
        n = v
        return get()
    return work, lambda: n, lambda v: (Setter.put(v), n)
work, get, with_class = make()
same(work, 3), same(with_class, 4)
""",
    "closures in a loop": """
from executor_process import _session
from ray_sched.client.uploads.closures import Closures
def main():
    total, closures = 0, Closures(_session)
    def add(x):
        nonlocal total
        total += x
    assert not any(closures.split(lambda: (add(i), total)) for i in range(3))
main()
""",
    "only the function imports a module": """
import conf, sys
def late():
    import reader
    return reader.get()
for conf.V in 2, 3, 4:
    assert call(late) == call(lambda: conf.V) == conf.V
assert "reader" not in sys.modules
import reader
reader.get = lambda: "patched"
same(late)
""",
    "a late module imports others": """
import conf
def late(fails=False):
    if fails:
        import broken
    from lazy import outer
    return outer.get()
conf.unused = "a password"
for conf.V in 2, 3:
    assert call(late) == conf.V
assert b"a password" not in sent()
""",
    "a late module imports all names": """
import conf
def late():
    import starred
    return starred.V
conf.V = 5
assert call(late) == 5
""",
    "a module looks itself up": """
import conf
for conf.V in 2, 3:
    same(conf.own)
""",
    "the script looks itself up": """
import sys, warnings
def by_import():
    import __main__
    return getattr(__main__, "X", None)
X = 3
for look in by_import, lambda: getattr(sys.modules[__name__], "X", 0), lambda: sys.modules["__main__"] and 0:
    with warnings.catch_warnings(record=True) as caught:
        call(look)
        call(lambda: ("json" in sys.modules, __name__))
    assert ["__main__" in str(each.message) for each in caught] == [True]
""",
}


@pytest.mark.parametrize("source", PROGRAMS.values(), ids=PROGRAMS)
@pytest.mark.slow
def test_program(machine: Machine, source: str) -> None:
    for name, text in MODULES.items():
        (machine.folder / name).parent.mkdir(exist_ok=True)
        (machine.folder / name).write_text(text)
    assert machine.run(START + PAIR + source) == ""
