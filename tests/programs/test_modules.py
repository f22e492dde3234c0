"""Modules that belong to a program travel as source files, and are imported under the program's names."""

from __future__ import annotations

import pytest

from tests.original import REAL_MODULES
from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.slow

CONNECT = "import ray_sched\nclient = ray_sched.connect()\n"


def test_module_with_a_lock(program: Program) -> None:
    program.write({
        "counting.py": """
import threading

_lock = threading.Lock()
total = 0

class Counter:
    def __init__(self, step):
        self.step = step
    def count(self):
        global total
        with _lock:
            total += self.step
            return total

def count(step):
    return Counter(step).count()
""",
        "main.py": CONNECT + """
import counting

print(client.submit(counting.count, 2).result())

@client.function
def count_twice(counter):
    counter.count()
    return counter

print(type(count_twice(counting.Counter(3)).result()) is counting.Counter)
""",
    })  # fmt: skip
    assert program.run() == "2\nTrue\n"


def test_import_inside_a_function(program: Program) -> None:
    program.write({
        "helper.py": "import deeper\ndef double(x): return deeper.two() * x",
        "deeper.py": "def two(): return 2",
        "main.py": CONNECT + """
@client.function
def work(x):
    import helper
    return helper.double(x)

print(work(4).result(), [*client.map(work, range(3))])
""",
    })  # fmt: skip
    assert program.run() == "8 [0, 2, 4]\n"


@pytest.mark.nightly
def test_package_with_relative_imports(program: Program) -> None:
    program.write({
        "shop/__init__.py": "from .prices import price",
        "shop/prices.py": """
import importlib.resources
from . import taxes

def price(article):
    names = importlib.resources.files(__package__).joinpath("articles.txt").read_text().split()
    return names.index(article) * taxes.RATE
""",
        "shop/taxes.py": "RATE = 10",
        "shop/articles.txt": "bread tea coffee",
        "jobs/run.py": CONNECT + "import shop\nprint(client.submit(shop.price, 'coffee').result())",
    })  # fmt: skip
    assert program.run("jobs/run.py", PYTHONPATH=str(program.folder)) == "20\n"
    program.write({"start.py": "import runpy; runpy.run_path('jobs/run.py', run_name='__main__')"})
    assert program.run("start.py") == "20\n"


def test_folder_without_init(program: Program) -> None:
    program.write(
        {
            "utils/text.py": "def shout(x): return x.upper()",
            "main.py": CONNECT + "from utils.text import shout\nprint(client.submit(shout, 'a').result())",
        }
    )
    assert program.run() == "A\n"


@pytest.mark.nightly
def test_two_programs_with_modules_of_the_same_name(program: Program) -> None:
    main = (
        CONNECT
        + """
import helper

@client.function
def work(x):
    import helper
    return helper.name(), helper.Thing(x)

for _ in range(20):
    name, thing = work(1).result()
    assert type(thing) is helper.Thing, thing
    print(name, thing.x)
"""
    )
    running = []
    for name in ("one", "two"):
        module = f"class Thing:\n    def __init__(self, x): self.x = x\ndef name(): return {name!r}"
        program.write({f"{name}/helper.py": module, f"{name}/main.py": main})
        running.append(program.start("main.py", cwd=program.folder / name))
    for name, process in zip(("one", "two"), running, strict=True):
        output, errors = process.communicate(timeout=240)
        assert output == 20 * f"{name} 1\n", errors


def test_variables_that_the_program_has_set(program: Program) -> None:
    program.write({
        "settings.py": "scale = 1\nnames = []\ndef scaled(x): return x * scale, names",
        "main.py": CONNECT + """
import settings
settings.scale = 10
settings.names.append("a")
print(client.submit(settings.scaled, 2).result())
settings.names.append("b")
print(client.submit(settings.scaled, 2).result())
scaled = client.function(settings.scaled)
print(scaled(3).result())
settings.scale = 100
print(scaled(3).result())
""",
    })  # fmt: skip
    assert program.run() == "(20, ['a'])\n(20, ['a', 'b'])\n(30, ['a', 'b'])\n(300, ['a', 'b'])\n"


def test_variables_that_arguments_use(program: Program) -> None:
    program.write({
        "settings.py": "scale, connection = 1, None\ndef scaled(x): return x * scale",
        "main.py": CONNECT + """
import settings, threading
def apply(function, x): return function(x)
futures = [client.submit(apply, settings.scaled, 1) for settings.scale in range(1, 50)]
print([future.result() for future in futures] == [*range(1, 50)])
print({*client.map(apply, [settings.scaled] * 100, [1] * 100)})
settings.connection = threading.Lock()
client.submit(lambda: settings.connection).result()
""",
    })  # fmt: skip
    with program.start() as process:
        output, errors = process.communicate()
    assert output == "True\n{49}\n", errors
    assert "settings:connection cannot be pickled" in errors


@pytest.mark.nightly
def test_variables_that_stored_objects_and_returned_functions_use(program: Program) -> None:
    helper = """
limit = 1
class Model:
    def __call__(self): return limit
def score(): return limit
def pick(): return score
def pick_from_table(): return table["score"]
table = {"score": score}
"""
    main = """
import helper
class Own:
    def __call__(self): return rate
def evaluate(given): return given()
rate = 1
client.put("of module", helper.Model())
client.put("of script", Own())
given = [client.submit(helper.pick), client.submit(helper.pick_from_table)]
given += map(ray_sched.CloudburstReference, ["of module", "of script"])
for each in given:
    helper.limit = rate = rate + 1
    print(client.submit(evaluate, each).result(), end=" ")
    helper.limit = rate = rate + 1
    print(*set(client.map(evaluate, [each] * 20)), end=" ")
"""
    program.write({"helper.py": helper, "main.py": CONNECT + main})
    assert program.run() == "2 3 4 5 6 7 8 9 "


@pytest.mark.nightly
def test_edited_module_and_helper(program: Program) -> None:
    """As in a notebook: a cell is run again, and a module is loaded again."""
    program.write({
        "helper.py": "def name(): return 'old'",
        "main.py": CONNECT + """
import importlib, pathlib
import helper

def own(): return 1

@client.function
def work(): return helper.name(), own()

print(work().result())
def own(): return 2
print(work().result())
pathlib.Path("helper.py").write_text("def name(): return 'edited'")
importlib.reload(helper)
print(work().result(), client.submit(helper.name).result())
""",
    })  # fmt: skip
    assert program.run(PYTHONDONTWRITEBYTECODE="1") == "('old', 1)\n('old', 2)\n('edited', 2) edited\n"


def test_module_that_decorates_its_functions(program: Program) -> None:
    program.write({
        "tasks.py": CONNECT + """
import threading
_lock = threading.Lock()

@client.function
def square(x):
    with _lock:
        return x * x

@client.function
def sum_of_squares(n):
    return sum(square(i).result() for i in range(n))
""",
        "main.py": "import tasks\nprint(tasks.square(3).result(), tasks.sum_of_squares(4).result())",
    })  # fmt: skip
    assert program.run() == "9 14\n"


def test_module_that_executors_cannot_import(program: Program) -> None:
    program.write({
        "helper.py": "import sys\nif len(sys.argv) < 3: import no_such_module\ndef one(): return 1",
        "main.py": CONNECT + "import helper\nprint(client.submit(helper.one).result())",
    })  # fmt: skip
    assert program.run("main.py", "an", "argument") == "1\n"


def test_module_without_main_guard(program: Program) -> None:
    """Executors import it, too, and must not run the program again."""
    program.write({
        "script.py": CONNECT + """
@client.function
def double(x): return 2 * x
print(double(1).result())
""",
        "main.py": "import script\nprint(script.double(2).result())",
    })  # fmt: skip
    assert program.run() == "2\n4\n"


@pytest.mark.nightly
def test_edited_dag_and_its_key(program: Program) -> None:
    main = """
import time

def own(): return 1

@client.function
def first(x): return x + own()

@client.function
def second(x): return x, time.time_ns()

@client.dag
def both(x): return second(first(x))

print(both(1).result()[0])
def own(): return 10
print(both(1).result()[0])
print(both.options(key="dag-1")(5).result())
"""
    program.write({"main.py": CONNECT + main})
    ran = program.run()
    assert ran.startswith("2\n11\n(15, ")
    program.write({"main.py": "# A comment.\n" + CONNECT + main})
    assert program.run() == ran


@pytest.mark.parametrize(
    ("files", "path"),
    [
        ({"cloudburst/.empty": ""}, ""),
        ({"cloudburst/__init__.py": "", "cloudburst/notes.py": ""}, ""),
        ({"cloudburst.py": ""}, ""),
        ({f"checkout/cloudburst/{name}": source for name, source in REAL_MODULES.items()}, "checkout"),
    ],
    ids=["empty folder", "package", "module", "checkout"],
)
@pytest.mark.nightly
def test_references_beside_a_package_named_cloudburst(
    program: Program, files: dict[str, str], path: str
) -> None:
    program.write({
        **files,
        "main.py": CONNECT + """
import pickle
from ray_sched import CloudburstReference
from ray_sched.serialization.values import to_value

client.put("beside cloudburst", -41)
reference = CloudburstReference("beside cloudburst")
print(client.submit(abs, reference).result(), client.submit(len, client.share([1, 2])).result())
print(type(client.submit(lambda: CloudburstReference("made")).result()) is CloudburstReference)
print(client.register(lambda library, *both: sum(both), "beside")((reference, 1)).get())
print(to_value([reference]).body == pickle.dumps([reference], 4))  # as original executors need it
""",
    })  # fmt: skip
    assert program.run(**{"PYTHONPATH": path} if path else {}) == "41 2\nTrue\n-40\nTrue\n"


@pytest.mark.parametrize(
    ("file", "imports"),
    [
        ("computed.py", "module = importlib.import_module(name)"),
        ("lib/added.py", "sys.path.insert(0, 'lib'); import added as module"),
    ],
)
@pytest.mark.nightly
def test_a_module_that_only_the_executor_finds_is_that_of_the_run(program: Program, file, imports) -> None:
    main = f"""
import importlib, sys

def read(name):
    {imports}
    return module.value

print(*{{*client.map(read, ["computed"] * 30)}})
"""
    for folder, value in ("one", "first"), ("other", "second"), ("one", "the edited"):
        program.write({f"{folder}/main.py": CONNECT + main, f"{folder}/{file}": f"value = {value!r}"})
        assert program.run(cwd=program.folder / folder) == f"{value}\n"


@pytest.mark.nightly
def test_objects_stay_loaded_only_for_their_version_of_a_program(program: Program) -> None:
    program.copy(SCRIPTS / "loaded_objects.py")
    for version in "12":
        program.write({"tables.py": f"class Table(dict):\n    version = {version}\n"})
        program.run("-B", "main.py", version)
