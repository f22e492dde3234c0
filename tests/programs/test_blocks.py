"""An item of a map keeps what a call has, whatever the size of its block."""

from __future__ import annotations

import pytest

from tests.programs.conftest import Program

START = """
import collections, concurrent.futures, os, re, sys, threading, time
import ray_sched

client = ray_sched.connect(timeout_s=60)
SIZE = {size}

def work(number, how=""):
    if number >= 0:
        with open("starts", "a") as file:
            file.write(f"{{number}}\\n")
    if how == "raise" or (how == "once" and ray_sched.current_call().attempt == 1):
        raise KeyError(number)
    if how == "crash":
        os._exit(1)
    if how == "hang":
        time.sleep(600)
    if how == "regex":
        re.match("(a+)+$", "a" * 99 + "b")  # it holds the GIL
    if how.startswith("fork"):
        if child := os.fork():
            return how, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if how != "fork, return":
            raise SystemExit(3) if how == "fork, exit" else KeyError
    if how == "wait":
        while not os.path.exists("go"):
            time.sleep(0.01)
    if how == "print":
        print("line of", number)
    if how == "nested":
        return client.submit(abs, -number).result()
    if how == "generator":
        return (each for each in [number])
    return bytes(200_000) if how == "large" else "ERROR" if how == "word" else number

def mapped(count, special, function=work, **options):
    list(client.map(function, range(-3000, 0), chunksize=100))  # now the group knows that it is quick
    hows = [special.get(number, "") for number in range(count)]
    return client.map(function, range(count), hows, chunksize=SIZE, **options)

def starts():
    return collections.Counter(map(int, open("starts")))
"""


def run(program: Program, code: str, size: int | None = None) -> list[str]:
    program.write({"main.py": START.format(size=size) + code})
    return program.run().splitlines()


@pytest.mark.parametrize("size", [None, 7, 1000])
def test_each_item_has_its_own_outcome_and_runs_once(program: Program, size: int | None) -> None:
    lines = run(program, """
import contextlib, io
special = dict(zip(range(100, 1500, 100), ["raise", "large", "word", "nested", "generator", "print"] * 2))
with contextlib.redirect_stderr(io.StringIO()) as printed:
    results = list(mapped(1500, special, errors="return"))
odd = {number: result for number, result in enumerate(results) if result != number}
print([type(odd[number]).__name__ for number in (200, 300, 500)], sorted(odd))
print(isinstance(odd[700], KeyError), odd[700].__notes__[-1], len(odd[800]))
print(sorted(printed.getvalue().splitlines()))
print(starts() == collections.Counter(range(1500)))
""", size)  # fmt: skip
    assert lines == [
        "['bytes', 'str', 'list'] [100, 200, 300, 500, 700, 800, 900, 1100]",
        "True This is item 700 of the map (from 0): 700, 'raise' 200000",
        "['[work] line of 1200', '[work] line of 600']",
        "True",
    ]


@pytest.mark.slow
def test_a_crash_a_time_limit_and_a_retry_are_those_of_one_item(program: Program) -> None:
    lines = run(program, """
remote = client.function(work)
results = list(mapped(900, {300: "crash", 650: "hang"}, remote.options(time_limit_s=10), errors="return"))
print({number: type(result).__name__ for number, result in enumerate(results) if result != number})
print(starts() == collections.Counter(range(900)))
os.remove("starts")
print(list(mapped(900, {450: "once"}, remote.options(retries=1))) == list(range(900)))
print(starts() - collections.Counter(range(900)))
""", 1000)  # fmt: skip
    assert lines == ["{300: 'ExecutorDiedError', 650: 'TimeLimitError'}", "True", "True", "Counter({450: 1})"]


@pytest.mark.slow
@pytest.mark.nightly
def test_a_time_limit_stops_an_item_that_holds_the_gil(program: Program) -> None:
    lines = run(program, """
results = list(mapped(900, {300: "regex"}, client.function(work).options(time_limit_s=10), errors="return"))
print({number: type(result).__name__ for number, result in enumerate(results) if result != number})
print(starts() == collections.Counter(range(900)))
""", 1000)  # fmt: skip
    assert lines == ["{300: 'TimeLimitError'}", "True"]


def test_a_forked_process_ends_with_its_item(program: Program) -> None:
    lines = run(program, """
results = list(mapped(50, {5: "fork, return", 6: "fork, exit", 7: "fork, raise"}))
print(results[5:8], starts() == collections.Counter(range(50)))
""", 50)  # fmt: skip
    assert lines == ["[('fork, return', 0), ('fork, exit', 3), ('fork, raise', 1)] True"]


def test_the_items_behind_a_slow_one_run_elsewhere(program: Program) -> None:
    lines = run(program, """
results = mapped(500, {10: "wait"})
while not os.path.exists("starts") or len(starts()) < 500:
    time.sleep(0.01)
open("go", "w")
print(list(results) == list(range(500)), max(starts().values()))
""")  # fmt: skip
    assert lines == ["True 1"]


def test_an_item_of_a_slow_iterator_does_not_wait_for_further_ones(program: Program) -> None:
    lines = run(program, """
def items():
    for number in range(3):
        yield number
        while not os.path.exists("starts") or number not in starts():
            time.sleep(0.01)

print(list(client.map(work, items())))
""")  # fmt: skip
    assert lines == ["[0, 1, 2]"]


def test_items_get_copies_of_their_own_and_may_be_futures(program: Program) -> None:
    lines = run(program, """
def append(items):
    items.append(0)
    return len(items)

same = [1]
items = [same, same, client.submit(list, "abc"), same, client.share([1, 2]), [0] * 100_000, same]
print(list(client.map(append, items)))
""")  # fmt: skip
    assert lines == ["[2, 2, 4, 2, 3, 100001, 2]"]


def test_the_rest_of_a_closed_map_does_not_run(program: Program) -> None:
    lines = run(program, """
results = client.map(work, range(5000), [""] + ["wait"] * 4999)
next(results)
results.close()
open("go", "w")
client.shutdown()
print(len(starts()) < 100)
""")  # fmt: skip
    assert lines == ["True"]
