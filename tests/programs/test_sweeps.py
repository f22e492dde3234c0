"""Programs that call a function for many items."""

from __future__ import annotations

import pytest

from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.nightly

CONNECT = "import os, random, time\nimport ray_sched\nclient = ray_sched.connect()\n"


def test_errors_in_the_places_of_results(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def price(number):
    if number % 10 == 3 and not os.path.exists(fixed):
        raise ValueError(f"no price of {number}")
    return 2 * number

fixed = os.path.abspath("fixed")
items = range(500)
results = dict(zip(items, client.map(price, items, errors="return")))
failed = [item for item, result in results.items() if isinstance(result, Exception)]
print(failed == [*range(3, 500, 10)], repr(results[13]), results[499])

open(fixed, "w").close()
results.update(zip(failed, client.map(price, failed)))
print(results == {item: 2 * item for item in items})
"""
    })  # fmt: skip
    assert program.run() == "True ValueError('no price of 13') 998\nTrue\n"


def test_an_error_names_the_item(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def inverse(x, _):
    return 1 / (x - 300)

list(client.map(inverse, range(500), ["x" * 1000] * 500))
"""
    })  # fmt: skip
    with program.start() as process:
        _, errors = process.communicate()
    assert "ZeroDivisionError" in errors
    assert "This is item 300 of the map (from 0): 300, 'xxxxx" in errors
    assert "x" * 100 not in errors


def test_only_the_items_that_end_their_executors_get_an_error(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def work(x):
    if x in (5, 200):
        os._exit(1)
    return x

results = [*client.map(work, range(400), errors="return")]
print({x: type(result).__name__ for x, result in enumerate(results) if result != x})
"""
    })  # fmt: skip
    assert program.run() == "{5: 'ExecutorDiedError', 200: 'ExecutorDiedError'}\n"


def test_arguments_and_results_that_cannot_be_sent(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
import threading

def work(x):
    return threading.Lock() if x == 250 else 0

items = [threading.Lock() if x == 300 else x for x in range(400)]
results = [*client.map(work, items, errors="return")]
print({x: type(result).__name__ for x, result in enumerate(results) if result != 0})
"""
    })  # fmt: skip
    assert program.run() == "{250: 'BadMessageError', 300: 'InvalidArgumentError'}\n"


def test_random_numbers(program: Program) -> None:
    """Only generators that are sent along give the same numbers again, and there is a warning."""
    program.copy(SCRIPTS / "sweeps/random_numbers.py")
    with program.start() as process:
        output, errors = process.communicate()
    assert output == "30\n" * 5 + "20\n3\n"
    assert errors.count("refers to a random number generator") == 1
    assert "main.py" in errors


def test_object_references_of_ray(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def store():
    import ray
    return [ray.put(5)]

try:
    client.submit(store).result(timeout=100)
except ray_sched.BadMessageError as error:
    print(error)
"""
    })  # fmt: skip
    assert "Ray's ObjectRef cannot be sent: return" in program.run()


def test_functions_give_objects_to_ray_that_need_its_serializers(program: Program) -> None:
    program.write({
        "main.py": CONNECT + """
def there_and_back():
    import pyarrow, ray
    table = pyarrow.table({"a": range(100_000)}).slice(7, 2)
    copy = ray.get(ray.put(table))
    return copy.to_pydict(), copy.get_total_buffer_size() < 1000

print(client.submit(there_and_back).result(timeout=100))
"""
    })  # fmt: skip
    assert program.run() == "({'a': [7, 8]}, True)\n"


def test_dag_of_many_steps(program: Program) -> None:
    program.copy(SCRIPTS / "sweeps/many_steps.py")
    assert program.run() == "True True\n"
