"""Runs programs twice: with a client, and with `Reference`, which says what each call has to give.

It reads the folder of a program from each line of its input, and prints both lists of results as JSON. Each
run is a fork of this process, which has only imported the packages.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pickle
import sys
import traceback
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

import joblib
import numpy  # noqa: F401

from ray_sched.client.connecting import connect

CHUNK_SIZES = itertools.cycle([None, 2, 7, 1])
"""The maps of a program take turns with these."""


def in_fork(work: Callable[[], Any]) -> Any:
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writing, json.dumps(work()).encode())
        except BaseException:
            os.write(writing, json.dumps(traceback.format_exc()[-3000:]).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading) as pipe:
        result = json.loads(pipe.read())
    os.waitpid(child, 0)
    return result


class Reference:
    """Makes each call at once, in a copy of the program, and pickles it as `ProcessPoolExecutor` does."""

    def call(self, way: str, function: Any, args: Any, keywords: Any, count: int) -> Callable[[], Any]:
        def work() -> Any:
            called = function
            given = pickle.loads(pickle.dumps((args, keywords)))
            with contextlib.suppress(pickle.PicklingError, AttributeError):  # the pool refuses closures
                called, *given = pickle.loads(pickle.dumps((function, args, keywords)))
            return called(*given[0], **given[1])

        result = in_fork(work)
        return lambda: [result] * (count if way in ("map", "iterator", "joblib") else 1)

    def stand_in(self, kind: str, value: Any) -> Any:
        return pickle.loads(pickle.dumps(value))


class Ours:
    def __init__(self) -> None:
        self._client = connect(timeout_s=60)

    def call(self, way: str, function: Any, args: Any, keywords: Any, count: int) -> Callable[[], Any]:
        """Make a call, and return a function that waits for its results."""
        client = self._client
        if way in ("map", "iterator"):
            columns = [[each] * count for each in args]
            given = columns if way == "map" else map(iter, columns)
            results = client.map(function, *given, chunksize=next(CHUNK_SIZES))
            return lambda: [*results]
        if way == "joblib":
            with client.joblib():
                done = joblib.Parallel(batch_size=1)([joblib.delayed(function)(*args, **keywords)] * count)
            return lambda: done
        if way == "submit":
            future = client.submit(function, *args, **keywords)
        elif way == "function":
            future = client.function(function)(*args, **keywords)
        else:
            remote, names = client.function(function), [*keywords]
            graph = client.dag(lambda a, b: remote(a, **{names[0]: b}) if names else remote(a, b))
            future = graph(*args, *keywords.values())
        return lambda: [future.result()]

    def stand_in(self, kind: str, value: Any) -> Any:
        return self._client.share(value) if kind == "shared" else self._client.submit(_same, value)


_same: Any = eval("lambda value: value", {"__name__": "__main__"})


def run(folder: Path, make: Callable[[], Any]) -> Any:
    script = folder / "main.py"
    os.chdir(folder)
    sys.path[0], sys.argv = str(folder), [str(script)]
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main).update(__file__=str(script), pool=make())
    exec(compile(script.read_text(), script, "exec"), vars(main))
    return [wait() for wait in main.calls]


if __name__ == "__main__":
    _this = sys.modules["__main__"]  # its variables outlive the replacement
    for line in sys.stdin:
        both = [in_fork(lambda: run(Path(line.strip()), make)) for make in (Reference, Ours)]  # noqa: B023
        print(json.dumps(both), flush=True)
