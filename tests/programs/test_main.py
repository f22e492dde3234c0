"""Scripts without modules of their own."""

from __future__ import annotations

import pytest

from tests.programs.conftest import Program

pytestmark = pytest.mark.slow


def test_script_without_main_guard(program: Program) -> None:
    program.write({
        "main.py": """
import ray_sched

client = ray_sched.connect()

@client.function
def square(x):
    return x * x

print(square(3).result(), sum(client.map(square, range(100))))
"""
    })  # fmt: skip
    assert program.run() == "9 328350\n"


@pytest.mark.nightly
def test_a_comment_does_not_change_what_a_key_stands_for(program: Program) -> None:
    main = """
import time
import ray_sched, prices
client = ray_sched.connect()

class Rate:
    def of(self, x): return x in {"a", "b", "c"}, prices.price(x)

def work(x):
    "Returns when it ran."
    return Rate().of(x), time.time_ns()

print(client.function(work).options(key="order-1")("a").result())
"""
    module = "NAMES = {'a': 1}\ndef price(x): return NAMES[x]\n"
    program.write({"main.py": main, "prices.py": module})
    first = program.run()
    program.write({"main.py": "# A comment.\n\n" + main, "prices.py": "# Another one.\n" + module})
    assert program.run() == first
    program.write({"prices.py": module.replace("1}", "2}")})
    assert program.run() != first


def test_cells_of_a_notebook(program: Program) -> None:
    """A notebook runs its cells as `exec` does, without a file."""
    program.write({
        "main.py": """
import ray_sched
cells = [
    "import dataclasses, ray_sched\\nclient = ray_sched.connect()",
    "@dataclasses.dataclass\\nclass Point:\\n    x: int\\n    def far(self): return self.x > limit",
    "limit = 5",
    "@client.function\\ndef moved(point, by): return Point(point.x + by)",
    "point = moved(Point(1), 5).result(); print(point, point.far(), isinstance(point, Point))",
    "def moved_twice(point): return moved(moved(point, 1), 1).result()",
    "print(client.submit(moved_twice, point).result())",
]
for cell in cells:
    exec(compile(cell, "<cell>", "exec"), globals())
"""
    })  # fmt: skip
    assert program.run() == "Point(x=6) True True\nPoint(x=8)\n"
