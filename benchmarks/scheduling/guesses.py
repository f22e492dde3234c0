"""What wrong guesses of the scheduler cost on real processes. The functions sleep.

    python -m benchmarks.scheduling.guesses cases
    python -m benchmarks.scheduling.guesses runs [--runs 50] [--longest-s 4]

`cases` are inputs that mislead the scheduler. `runs` are those of `tests/world/generated_runs.py`, on one
node with four executors, and are compared with a plain queue. Each run has new functions.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import ray_sched
from benchmarks.harness.bench import Check, home_for_ray
from benchmarks.harness.scheduler import Scheduler
from benchmarks.scheduling.guess_tasks import Order, attempt, sleep
from tests.world import generated_runs, plain_queue
from tests.world.generated_runs import AT_ONCE_S, Attempt, Fault, Item, Phase, Run, Stage

IP: Final = "127.0.13.41"
EXECUTORS: Final = 4
BROKEN: Final = Fault("failing", from_s=0.0)
at_most: Final = partial(Check, at_least=False)


@contextmanager
def warm_client(executors: int) -> Iterator[ray_sched.Client]:
    os.environ["RAY_SCHED_EXECUTOR_CALL_MEMORY_BYTES"] = str(10**10)
    with Scheduler(IP, executors) as group:
        group.await_executors(executors)
        with ray_sched.connect(IP) as client:
            attempts_of(client, Run([Stage([Phase([Item(0.3)] * 2 * executors)])]))
            yield client


def new_function(client: ray_sched.Client, body: Callable[..., Any], **options: Any) -> Any:
    """Return a function about which the scheduler knows nothing."""
    return client.function(body, name=f"guess_{uuid.uuid4().hex}", **options)


# --- runs ---


def attempts_of(client: ray_sched.Client, run: Run) -> list[list[Attempt]]:
    names = {phase.function for stage in run.stages for phase in stage.phases}
    functions = {name: new_function(client, attempt) for name in names}
    return [_run_stage(client, functions, stage, run.faulty) for stage in run.stages]


def _run_stage(
    client: ray_sched.Client, functions: dict[str, Any], stage: Stage, faulty: Sequence[int]
) -> list[Attempt]:
    with tempfile.NamedTemporaryFile() as log:
        began, fault, waits = time.monotonic(), stage.fault, []
        interval = began + fault.from_s, began + fault.until_s
        for number, phase in enumerate(stage.phases):
            orders = [
                Order(
                    log.name, (number, at), item[:2], fault.applied(item, fault.from_s)[:2], faulty, interval
                )
                for at, item in enumerate(phase.items)
            ]
            time.sleep(max(0.0, began + phase.after_s - time.monotonic()))
            waits.append(_submit(client, functions[phase.function], phase, orders))
        for each in waits:
            each()
        rows = [line.split() for line in Path(log.name).read_text().splitlines()]
    return [Attempt(float(start) - began, float(end) - began, *map(int, rest)) for start, end, *rest in rows]


def _submit(
    client: ray_sched.Client, function: Any, phase: Phase, orders: list[Order]
) -> Callable[[], object]:
    """Submit a phase, and return a function that waits for its end."""
    delay_s = generated_runs.RETRY_DELAY_S, generated_runs.RETRY_DELAY_S
    function = function.options(detached=phase.shape == "jobs", retry_delay_s=delay_s, **phase.options)
    if phase.shape == "map":
        return partial(list, client.map(function, [tuple(order) for order in orders], errors="return"))
    futures: list[Any] = []
    for order, item in zip(orders, phase.items, strict=True):
        futures.append(function(tuple(order), *[futures[each] for each in item.parents]))
    return lambda: [each.exception() for each in futures]


def generated(client: ray_sched.Client, seeds: range, longest_s: float) -> Iterator[Check]:
    healthy, faulty, failed = [0.0], [0.0], [0]
    for seed in seeds:
        run = generated_runs.draw(seed, longest_s=longest_s, layout=(EXECUTORS, EXECUTORS))
        attempts = attempts_of(client, run)
        ratios = faulty if run.has_faults else healthy
        ratios.append(plain_queue.compare(run, attempts).stage)
        failed += map(partial(generated_runs.failed_before_avoided, run), run.stages, attempts)
    misses = [f"{ratio:.1f}" for ratio in sorted(faulty) if ratio > plain_queue.LIMIT]
    print(f"the ratios above {plain_queue.LIMIT} with faulty executors: {', '.join(misses) or 'none'}")
    yield at_most("the worst run without faults, times the plain queue", max(healthy), plain_queue.LIMIT)
    yield at_most("failed calls before an executor is avoided", max(failed), generated_runs.MAX_FAILED)


# --- cases ---


def wrong_run_times(client: ray_sched.Client) -> Iterator[Check]:
    stages = [Stage([Phase([Item(s)] * count)]) for count, s in [(3, 0.2), (20, AT_ONCE_S), (60, 0.2)]]
    last = attempts_of(client, Run(stages))[-1]
    yield at_most("60 calls of 0.2 s after 20 that return at once, s", max(e.ended_s for e in last), 4)


def invalid_inputs(client: ray_sched.Client) -> Iterator[Check]:
    phases = [Phase([Item(8)]), Phase([Item(AT_ONCE_S, is_invalid=True)] * 60), Phase([Item(0.5)] * 15)]
    [made] = attempts_of(client, Run([Stage(phases)]))
    end_s = max(each.ended_s for each in made if each.phase == 2)
    yield at_most("15 calls of 0.5 s after a long call and 60 invalid inputs, s", end_s, 5)


def broken_executor(client: ray_sched.Client) -> Iterator[Check]:
    for count in 60, 200:
        [made] = attempts_of(client, Run([Stage([Phase([Item(0.2)] * count, "map")], BROKEN)]))
        yield at_most(
            f"items of {count} that a broken executor fails", sum(e.executor == 1 for e in made), 10
        )


def one_of_two(client: ray_sched.Client) -> Iterator[Check]:
    jobs = Phase([Item(0.5)] * 40, "jobs", options={"retries": 3})
    [made] = attempts_of(client, Run([Stage([jobs], BROKEN)]))
    yield at_most("jobs of 40 that fail for good", 40 - sum(each.executor == 0 for each in made), 0)


def priority_beside_reservation(client: ray_sched.Client) -> Iterator[Check]:
    large, small = new_function(client, sleep, memory="6GB"), new_function(client, sleep)
    wide = new_function(client, sleep, num_cpus=3, priority=5)
    others = [large(6), large(0.1), *[small(0.3) for _ in range(60)]]
    time.sleep(2)
    began = time.monotonic()
    yield at_most("the wait of a high priority beside a reservation, s", wide(0.1).result() - began, 1)
    wait(others)


def backfill_by_time_limit(client: ray_sched.Client) -> Iterator[Check]:
    long = new_function(client, sleep)(9)
    time.sleep(0.5)
    whole = new_function(client, sleep, num_cpus=EXECUTORS)(0.1)
    new = new_function(client, sleep, time_limit_s=0.5)
    time.sleep(3)
    began = time.monotonic()
    yield at_most("the wait of a new function with a time limit, s", new(0.1).result() - began, 0.5)
    wait([long, whole])


def chunks_with_a_size(client: ray_sched.Client) -> Iterator[Check]:
    tiny = new_function(client, abs)

    def map_s(**options: Any) -> float:
        began = time.monotonic()
        sum(client.map(tiny.options(**options), range(10_000), chunksize=100))
        return time.monotonic() - began

    plain_s, sized_s = map(
        statistics.median, zip(*[(map_s(), map_s(memory="10MB")) for _ in range(9)], strict=True)
    )
    yield at_most(f"a map in chunks with a size, times {plain_s:.3f} s without", sized_s / plain_s, 2)


def _backlog(has_begun: Any) -> None:
    with ray_sched.connect(IP) as client:
        function = new_function(client, sleep)
        futures = [function(0.2) for _ in range(160)]
        futures[EXECUTORS].result()
        has_begun.set()
        wait(futures)


def chain_beside_backlog(client: ray_sched.Client) -> Iterator[Check]:
    context, step = multiprocessing.get_context("spawn"), new_function(client, sleep, priority=5)
    other = context.Process(target=_backlog, args=[has_begun := context.Event()])
    other.start()
    assert has_begun.wait(120)
    began, last = time.monotonic(), step(0.05)
    for _ in range(39):
        last = step(0.05, last)
    last.result()
    yield at_most("a chain beside a backlog, times its run time", (time.monotonic() - began) / 2, 1.75)
    other.join()


CASES: Final = {
    EXECUTORS: [
        wrong_run_times,
        invalid_inputs,
        broken_executor,
        priority_beside_reservation,
        backfill_by_time_limit,
        chunks_with_a_size,
        chain_beside_backlog,
    ],
    2: [one_of_two],
}
"""By the number of executors."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.guesses", description=__doc__)
    parser.add_argument("what", choices=["cases", "runs"])
    parser.add_argument("--runs", type=int, default=50)
    parser.add_argument("--longest-s", type=float, default=4.0, help="the time of the longest call")
    options = parser.parse_args()
    runs = partial(generated, seeds=range(options.runs), longest_s=options.longest_s)
    chosen: dict[int, Any] = CASES if options.what == "cases" else {EXECUTORS: [runs]}
    with home_for_ray() as home:
        os.environ["HOME"] = home
        for executors, cases in chosen.items():
            with warm_client(executors) as client:
                for check in (check for case in cases for check in case(client)):
                    print(f"{check}; load {os.getloadavg()[0]:.1f}", flush=True)


if __name__ == "__main__":
    main()
