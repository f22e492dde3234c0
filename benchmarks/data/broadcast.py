"""Twenty calls on five nodes read one array of 200 MB, next to Dask's `scatter`.

The nodes are those of `machines.py`, with one executor and one Dask worker each. The program, the schedulers
and a temporary store are on the head.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import distributed
import numpy as np
import psutil

import ray_sched
from benchmarks.harness import nodes
from benchmarks.harness.bench import Check, Result, is_chosen
from benchmarks.harness.machines import HEAD, LACKING, are_possible
from ray_sched.serialization.reference import CloudburstReference

NAME: Final = "broadcast"
NODES: Final = 5
CALLS: Final = 20
CALL_S: Final = 0.2
SIZE: Final = 200_000_000
ROUNDS: Final = 5
DASK: Final = f"tcp://{HEAD}:8786"
OUR_PROCESSES: Final = "^ray::"
DASK_PROCESSES: Final = "dask (worker|scheduler)"
SAMPLE_S: Final = 0.02
SETTLE_S: Final = 1.0
"""The time in which the previous value is freed."""
MOST_COPIES: Final = 3.0
MOST_MEMORY: Final = 1.5
MOST_FUTURE_TIME: Final = 1.2
_marks = itertools.count(1)


class Way(NamedTuple):
    give: Callable[[int], Any]
    """Makes an array of this number, and returns the argument that stands for it."""
    submit: Callable[..., Any]
    processes: str


class Cost(NamedTuple):
    cpu_s: float
    readers_s: float
    copies: float
    """What the machine that has sent the most has sent."""
    nodes: int


def filled(mark: int) -> Any:
    return np.full(SIZE // 8, float(mark))


def read(values: Any) -> tuple[float, int]:
    time.sleep(CALL_S)
    return float(values.mean()), os.getpid()


def measure(only: str, rounds: int | None = None) -> Iterator[Result]:
    if not is_chosen(NAME, only):
        return
    if not are_possible():
        print(f"{NAME}: left out, because {LACKING}")
        return
    variables = {"RAY_SCHED_EXECUTOR_CACHE_BYTES": str(3 * SIZE)}
    with nodes.isolated_network(**variables) as network, tempfile.NamedTemporaryFile() as results:
        workers, quietly = [network.add() for _ in range(NODES)], "--no-dashboard >/dev/null 2>&1 &"
        network.head.run(f"dask scheduler --host {HEAD} {quietly}")
        for worker in workers:
            worker.run(f"dask worker {DASK} --host {worker.ip} --nthreads 1 --no-nanny {quietly}")
        nodes.start_group(network, workers, 1, up_options="--temporary")
        with network.head.start(
            sys.executable, "-m", __name__, results.name, str(rounds or ROUNDS)
        ) as program:
            if program.wait():
                raise RuntimeError(f"{NAME} has failed")
        yield from pickle.load(results)


def _rows(rounds: int) -> Iterator[Result]:
    client, dask = ray_sched.connect(HEAD), distributed.Client(DASK, timeout=120, set_as_default=False)
    dask.wait_for_workers(NODES)

    def stored(mark: int) -> CloudburstReference:
        client.put("values", filled(mark))
        return CloudburstReference("values")

    def future(mark: int) -> Any:
        made = client.submit(filled, mark)
        made.exception()  # this waits, and fetches nothing
        return made

    gives = {
        "argument": filled,
        "share": lambda mark: client.share(filled(mark)),
        "put": stored,
        "future": future,
    }
    ours = {name: Way(give, client.submit, OUR_PROCESSES) for name, give in gives.items()}
    scatter = partial(dask.scatter, broadcast=True, hash=False)
    rival = Way(lambda mark: scatter(filled(mark)), partial(dask.submit, pure=False), DASK_PROCESSES)
    ways = {**ours, "Dask": rival}
    _, *costs = [{name: _cost_of(way) for name, way in ways.items()} for _ in range(1 + rounds)]
    medians = {
        name: Cost(*map(statistics.median, zip(*(each[name] for each in costs), strict=True)))
        for name in ways
    }
    for name, way in ours.items():
        checks = [
            Check.of_rounds(
                "times Dask's CPU time", [each[name].cpu_s / each["Dask"].cpu_s for each in costs], 1
            ),
            Check("copies sent", max(each[name].copies for each in costs), MOST_COPIES, at_least=False),
            Check("times its size in memory", _peak_bytes(way) / SIZE, MOST_MEMORY, at_least=False),
        ]
        if name == "future":
            ratios = [each[name].readers_s / each["argument"].readers_s for each in costs]
            checks.append(Check.of_rounds("times an argument's readers", ratios, MOST_FUTURE_TIME))
        notes = [
            f"{each}: {cost.cpu_s:.2f} s of CPU time, {cost.readers_s:.2f} s on {cost.nodes:g} nodes"
            for each, cost in medians.items()
            if each in (name, "Dask")
        ]
        yield Result(f"{NAME}: {name}", 1, checks=tuple(checks), notes=("; ".join(notes),))


def _read_all(way: Way, given: Any, mark: int) -> tuple[float, int]:
    """Return the time that the readers take, and the number of their nodes."""
    began = time.perf_counter()
    means, pids = zip(
        *[each.result() for each in [way.submit(read, given) for _ in range(CALLS)]], strict=True
    )
    assert {*means} == {mark}
    return time.perf_counter() - began, len({*pids})


def _cost_of(way: Way) -> Cost:
    def cpu_s() -> float:
        return sum(sum(each.cpu_times()[:2]) for each in processes)

    time.sleep(SETTLE_S)
    processes = [psutil.Process(), *_processes(way.processes)]
    sent_before, before_s = _sent_bytes(), cpu_s()
    mark = next(_marks)
    readers_s, node_count = _read_all(way, way.give(mark), mark)
    used_s = cpu_s() - before_s
    most_sent = max(sent - sent_before[link] for link, sent in _sent_bytes().items())
    return Cost(used_s, readers_s, most_sent / SIZE, node_count)


def _processes(command: str) -> list[psutil.Process]:
    found = psutil.process_iter(["cmdline"])
    return [each for each in found if re.search(command, " ".join(each.info["cmdline"] or ()))]


def _sent_bytes() -> dict[str, int]:
    """Return what each machine has sent. The head's end of a link receives what its node sends."""
    links = psutil.net_io_counters(pernic=True)
    sent = {name: each.bytes_recv for name, each in links.items() if name.startswith("to")}
    return sent | {"head": links["lan"].bytes_sent}


def _peak_bytes(way: Way) -> int:
    """Return the most that a node needs for the readers: its executor's growth, and its new files."""
    time.sleep(SETTLE_S)
    began, peak = time.time(), 0
    idle = {each.pid: _anonymous_bytes(each.pid) for each in _processes("^ray::Executor")}
    given = way.give(mark := next(_marks))  # a function that makes the array holds it beside its file
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(_read_all, way, given, mark)
        while wait([running], SAMPLE_S).not_done:
            peak = max(peak, *(_anonymous_bytes(pid) - idle[pid] + _file_bytes(pid, began) for pid in idle))
    running.result()
    return peak


def _anonymous_bytes(pid: int) -> int:
    return 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0])


def _file_bytes(pid: int, since: float) -> int:
    """Return the size of a node's newly written files. Freeing an earlier value only renames its file."""
    sizes = {}
    for path in Path(f"/proc/{pid}/root/dev/shm").glob("ray_sched-*/*/*"):
        with contextlib.suppress(FileNotFoundError):
            if (file := path.stat()).st_mtime >= since:
                sizes[file.st_ino] = 512 * file.st_blocks
    return sum(sizes.values())


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(pickle.dumps([*_rows(int(sys.argv[2]))]))
