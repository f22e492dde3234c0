"""Graphs with large results on two machines: ours, Ray tasks and Dask's own scheduler in turns.

    PYTHONPATH=build/packages python -m benchmarks.data.pipelines [--rounds N] [WORD ...]

The program and the three schedulers are on a third machine. Each contender runs one call at a time on each of
the two, and gets the same graph at once. Ours may take 0.8 of the faster rival's time, and move no more bytes
than the rival that moves fewer. A further run gives the peak memory, ours and Dask's. Three rows limit
only that: to half of Dask's in "fold", and to Dask's in "anomaly" and "transposed". Words select rows.
"""

from __future__ import annotations

import argparse
import importlib
import statistics
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from functools import partial
from typing import Any, Final

import numpy as np

import ray_sched
from benchmarks.harness.bench import Check, await_idle, home_for_ray
from benchmarks.harness.machines import HEAD, LACKING, Network, are_possible, link_bytes
from benchmarks.harness.peak_memory import Memory

MB: Final = 1_000_000
PARTS: Final = 16
TIME_LIMIT: Final = 0.8
NOISE_MB: Final = 1.0
"""All three clusters send heartbeats while one is measured."""
DASK: Final = f"tcp://{HEAD}:8786"
FOR_RAY: Final = """--object-store-memory 2000000000 --resources '{"task": 1}'"""
"""Our executor has the machine's CPU, so Ray's tasks take turns by another resource."""
ROUND_TRIP_S: Final = 0.05
STEP_S: Final = 0.1
MEMORY_LIMITS: Final = {"fold": 0.5, "anomaly": 1.0, "transposed": 1.0}
"""These rows are there for their memory. They have no other limits, no Ray tasks, and one round."""
ROWS: Final = ("chain", "tree", "shuffle", "groupby", *MEMORY_LIMITS, "distant")

Submit = Callable[..., Any]
"""Takes a function and its arguments, and returns a future."""


def load(value: int, size: int) -> Any:
    return np.full(size // 8, float(value))


def clean(array: Any) -> Any:
    return array + 1


def add(one: Any, other: Any) -> Any:
    return one + other


def part(array: Any, index: int) -> Any:
    return array[index::PARTS].copy()


def join(*arrays: Any) -> Any:
    return np.concatenate(arrays)


def total(*values: Any) -> float:
    return float(sum(np.mean(each) for each in values))


def chain(submit: Submit) -> Any:
    """Eight chains of five steps, with 20 MB between the steps."""
    sums = []
    for index in range(8):
        array = submit(load, index, 20 * MB)
        for _ in range(3):
            array = submit(clean, array)
        sums.append(submit(total, array))
    return submit(total, *sums)


def tree(submit: Submit) -> Any:
    """The sum of 16 arrays of 20 MB, in pairs."""
    level = [submit(load, index, 20 * MB) for index in range(16)]
    while len(level) > 1:
        level = [submit(add, *level[at : at + 2]) for at in range(0, len(level), 2)]
    return submit(total, *level)


def shuffle(submit: Submit) -> Any:
    """Each of 16 results gets a part of each of 16 arrays of 16 MB."""
    arrays = [submit(load, index, 16 * MB) for index in range(PARTS)]
    parts = [[submit(part, array, index) for index in range(PARTS)] for array in arrays]
    return submit(total, *[submit(total, submit(join, *column)) for column in zip(*parts, strict=True)])


def slow_step(before: float, array: Any) -> float:
    time.sleep(STEP_S)
    return before + float(array.mean())


def fold(submit: Submit) -> Any:
    """A slow step takes 80 arrays of 10 MB, one after the other."""
    result = 0.0
    for index in range(80):
        result = submit(slow_step, result, submit(load, index, 10 * MB))
    return result


def _square() -> Any:
    """Return a Dask array of 64 parts of 8 MB. Its sums are exact."""
    random = importlib.import_module("dask.array").random.default_rng(1)
    return random.integers(100, size=(8000, 8000), chunks=1000)


def anomaly(scheduler: Any) -> float:
    """The largest difference from the mean of a column."""
    x = _square()
    return float((x - x.mean(axis=0)).max().compute(scheduler=scheduler))


def transposed(scheduler: Any) -> float:
    x = _square()
    return float((x + x.T).sum().compute(scheduler=scheduler))


def table(seed: int) -> Any:
    pd = importlib.import_module("pandas")
    random, rows = np.random.default_rng(seed), 500_000
    return pd.DataFrame({"key": random.integers(50_000, size=rows), "value": random.integers(100, size=rows)})


def groupby(scheduler: Any) -> float:
    """Sums for 50,000 keys in 16 tables of 8 MB."""
    dd = importlib.import_module("dask.dataframe")
    tables = dd.from_map(table, range(PARTS), meta={"key": "int64", "value": "int64"})
    return float(tables.groupby("key").value.sum().max().compute(scheduler=scheduler))


def _run_node(node: Any, keys: list[Any], *values: Any) -> Any:
    return node(dict(zip(keys, values, strict=True)))


def _graph_on_ray(submit: Submit, graph: Any, keys: Any, **_: Any) -> Any:
    """A scheduler for Dask with a Ray task for each node."""
    import ray
    from dask._task_spec import convert_legacy_graph
    from dask.order import order

    nodes = convert_legacy_graph(graph if isinstance(graph, Mapping) else graph.__dask_graph__())
    futures: dict[Any, Any] = {}
    for key, _place in sorted(order(nodes).items(), key=lambda item: item[1]):
        needed = [*nodes[key].dependencies]
        futures[key] = submit(_run_node, nodes[key], needed, *[futures[each] for each in needed])

    def results(keys: Any) -> Any:
        return [*map(results, keys)] if isinstance(keys, list) else ray.get(futures[keys])

    return results(keys)


def _rows() -> tuple[dict[str, dict[str, Callable[[], float]]], dict[str, Memory]]:
    """Return the contenders of each row, and the memory of those for which it is measured."""
    import distributed
    import ray

    ray.init(f"{HEAD}:6379", _node_ip_address=HEAD, log_to_driver=False, configure_logging=False)
    ours, dask = ray_sched.connect(HEAD), distributed.Client(DASK, timeout=120, set_as_default=False)
    dask.wait_for_workers(2)
    on_dask = partial(dask.submit, pure=False)
    memory = {
        "ours": Memory("^ray::(Executor|Ingress|Kvs)", ours.submit, has_files=True),
        "Dask": Memory("dask (worker|scheduler)", on_dask),
    }
    remote = ray.remote(num_cpus=0, resources={"task": 1})
    tasks = {each: remote(each) for each in (load, clean, add, part, join, total, _run_node)}

    def on_ray(function: Any, *arguments: Any) -> Any:
        return tasks[function].remote(*arguments)

    def contenders(graph: Callable[[Submit], Any]) -> dict[str, Callable[[], Any]]:
        return {
            "ours": lambda: graph(ours.submit).result(),
            "Ray tasks": lambda: ray.get(graph(on_ray)),
            "Dask": lambda: graph(on_dask).result(),
        }

    schedulers = {"ours": ours, "Ray tasks": partial(_graph_on_ray, on_ray), "Dask": dask}
    rows = {graph.__name__: contenders(graph) for graph in (chain, tree, shuffle, fold)}
    for compute in groupby, anomaly, transposed:
        rows[compute.__name__] = {name: partial(compute, each) for name, each in schedulers.items()}
    for row in MEMORY_LIMITS:
        del rows[row]["Ray tasks"]
    return rows, memory


def _compare(
    row: str, contenders: Mapping[str, Callable[[], float]], memory: Mapping[str, Memory], rounds: int
) -> bool:
    """Print a row, and return whether it is within the limits. A first round does not count."""
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    moved: dict[str, list[float]] = {name: [] for name in contenders}
    peaks = {name: each.peak_of(contenders[name]) / MB for name, each in memory.items()}
    results = set()
    for _ in range(1 + (1 if row in MEMORY_LIMITS else rounds)):
        for name, run in contenders.items():
            await_idle()
            before, began = link_bytes(), time.perf_counter()
            results.add(run())
            seconds[name].append(time.perf_counter() - began)
            moved[name].append((link_bytes() - before).total() / 2 / MB)  # each byte passes two links
    if len(results) > 1:
        raise RuntimeError(f"{row}: the results differ: {results}")
    times, sizes = ([statistics.median(each[1:]) for each in by.values()] for by in (seconds, moved))
    if row in MEMORY_LIMITS:
        checks = [
            Check("times Dask's memory", peaks["ours"] / peaks["Dask"], MEMORY_LIMITS[row], at_least=False)
        ]
    else:
        ours, *rivals = (each[1:] for each in seconds.values())
        faster = min(rivals, key=statistics.median)
        ratios = [own / other for own, other in zip(ours, faster, strict=True)]
        checks = [
            Check.of_rounds("times the faster one", ratios, TIME_LIMIT),
            Check("MB more", sizes[0] - min(sizes[1:]), NOISE_MB, at_least=False),
        ]
    figures = (
        f"{name} {s:.2f} s, {mb:.1f} MB moved"
        + (f", {peaks[name]:.0f} MB at the peak" if name in peaks else "")
        for name, s, mb in zip(contenders, times, sizes, strict=True)
    )
    print(f"{row}: {'; '.join(figures)}\n    {'; '.join(map(str, checks))}", flush=True)
    return all(check.passed for check in checks)


def _round_trips() -> bool:
    submit: Submit = ray_sched.connect(HEAD).submit
    trips = []
    for _ in range(6):
        began, future = time.perf_counter(), submit(abs, 1)
        for _ in range(49):
            future = submit(abs, future)
        future.result()
        trips.append((time.perf_counter() - began) / ROUND_TRIP_S)
    check = Check.of_rounds("round trips", trips[1:], 5)
    print(f"distant: a chain of 50 futures, the program 50 ms away\n    {check}")
    return check.passed


def _on_machines(with_distant: bool) -> bool:
    with home_for_ray() as home, closing(Network(HOME=home)) as network:
        head, workers = network.head, [network.add(), network.add()]
        quietly = "--no-dashboard >/dev/null 2>&1 &"
        head.run(f"dask scheduler --host {HEAD} {quietly}")
        for worker in workers:
            worker.run(f"dask worker {DASK} --host {worker.ip} --nthreads 1 --no-nanny {quietly}")
        network.start_ray(dict.fromkeys(workers, 1), FOR_RAY)
        up = f"ray-sched up --host {HEAD} --address {HEAD}:6379 --no-web --detach"
        head.run(f"RAY_SCHED_EXECUTOR_MIN_COUNT=2 RAY_SCHED_EXECUTOR_MAX_COUNT=2 {up}")
        programs = {"head": head} | ({"distant": network.add(ROUND_TRIP_S)} if with_distant else {})
        codes = []
        for name, machine in programs.items():
            command = sys.executable, "-m", "benchmarks.data.pipelines", *sys.argv[1:], "--on", name
            with machine.start(*command) as program:
                for line in program.stdout or ():
                    print(line, end="", flush=True)
            codes.append(program.returncode)
        return not any(codes)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.data.pipelines", description=__doc__)
    parser.add_argument("words", nargs="*", default=ROWS)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--on", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on == "distant":
        return not _round_trips()
    if options.on == "head":
        rows, memory = _rows()
        passed = [_compare(row, rows[row], memory, options.rounds) for row in options.words if row in rows]
        return not all(passed)
    if not are_possible():
        sys.exit(LACKING)
    return not _on_machines("distant" in options.words)


if __name__ == "__main__":
    sys.exit(main())
