"""Maps whose items are sent in blocks. The arguments are the name of a case and the chunksize."""

import collections
import contextlib
import io
import os
import re
import sys
import time
from pathlib import Path

import ray_sched

client = ray_sched.connect(timeout_s=60)
SIZE = None if sys.argv[2] == "None" else int(sys.argv[2])


def work(number, how=""):
    if number >= 0:
        with open("starts", "a") as file:
            file.write(f"{number}\n")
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


def own_outcomes():
    special = dict(
        zip(
            range(100, 1500, 100),
            ["raise", "large", "word", "nested", "generator", "print"] * 2,
            strict=False,
        )
    )
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        results = list(mapped(1500, special, errors="return"))
    odd = {number: result for number, result in enumerate(results) if result != number}
    print([type(odd[number]).__name__ for number in (200, 300, 500)], sorted(odd))
    print(isinstance(odd[700], KeyError), odd[700].__notes__[-1], len(odd[800]))
    print(sorted(printed.getvalue().splitlines()))
    print(starts() == collections.Counter(range(1500)))


def crash_time_limit_and_retry():
    remote = client.function(work)
    results = list(mapped(900, {300: "crash", 650: "hang"}, remote.options(time_limit_s=10), errors="return"))
    print({number: type(result).__name__ for number, result in enumerate(results) if result != number})
    print(starts() == collections.Counter(range(900)))
    os.remove("starts")
    print(list(mapped(900, {450: "once"}, remote.options(retries=1))) == list(range(900)))
    print(starts() - collections.Counter(range(900)))


def held_gil():
    results = list(
        mapped(900, {300: "regex"}, client.function(work).options(time_limit_s=10), errors="return")
    )
    print({number: type(result).__name__ for number, result in enumerate(results) if result != number})
    print(starts() == collections.Counter(range(900)))


def forks():
    results = list(mapped(50, {5: "fork, return", 6: "fork, exit", 7: "fork, raise"}))
    print(results[5:8], starts() == collections.Counter(range(50)))


def slow_item():
    results = mapped(500, {10: "wait"})
    while not os.path.exists("starts") or len(starts()) < 500:
        time.sleep(0.01)
    Path("go").touch()
    print(list(results) == list(range(500)), max(starts().values()))


def slow_iterator():
    def items():
        for number in range(3):
            yield number
            while not os.path.exists("starts") or number not in starts():
                time.sleep(0.01)

    print(list(client.map(work, items())))


def append(items):
    items.append(0)
    return len(items)


def own_copies():
    same = [1]
    items = [same, same, client.submit(list, "abc"), same, client.share([1, 2]), [0] * 100_000, same]
    print(list(client.map(append, items)))


def closed_map():
    results = client.map(work, range(5000), [""] + ["wait"] * 4999)
    next(results)
    results.close()
    Path("go").touch()
    client.shutdown()
    print(len(starts()) < 100)


globals()[sys.argv[1]]()
