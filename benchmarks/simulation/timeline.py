"""The timeline: how fast its page opens, and how well its replays predict.

    python -m benchmarks.simulation.timeline page [--attempts 100000]
    python -m benchmarks.simulation.timeline replay [WORKFLOW]

`page` opens a full timeline in Chromium, each time in a new tab, while a program makes one call after the
other. Limit: 2 s until the picture is drawn. The longest call is compared with that of an equal time before.

`replay` runs programs of sleeping calls on 4 executors, replays their timelines with 8, and then runs
them on 8. WORKFLOW adds a file as in `workflows.py`. Limit: an error of 15 %. The executors are warmed up
first: their imports would compete for the cores, which a replay does not model.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from playwright.sync_api import Page, sync_playwright

import ray_sched
from benchmarks.harness.bench import Check, home_for_ray
from benchmarks.scheduling import workflows
from ray_sched.config import Config
from ray_sched.sim import replay
from ray_sched.sim.scenario import Scenario

EXECUTORS: Final = 4
OPENINGS: Final = 5
BATCH: Final = 5000


def longest_call_ms(client: ray_sched.Client, is_over: threading.Event) -> float:
    longest_s = 0.0
    while not is_over.wait(0.005):
        began = time.perf_counter()
        client.submit(abs, 1).result()
        longest_s = max(longest_s, time.perf_counter() - began)
    return longest_s * 1e3


def during(client: ray_sched.Client, act: Callable[[], object]) -> tuple[float, float]:
    """Return how long `act` takes in seconds, and the longest call meanwhile in milliseconds."""
    with ThreadPoolExecutor(1) as pool:
        longest = pool.submit(longest_call_ms, client, is_over := threading.Event())
        began = time.perf_counter()
        try:
            act()
            took_s = time.perf_counter() - began
        finally:
            is_over.set()
        return took_s, longest.result()


def open_timeline(page: Page) -> None:
    page.get_by_role("link", name="Timeline").click()
    page.wait_for_selector(".plot canvas")
    page.evaluate("new Promise(requestAnimationFrame)")


def measure_page(attempts: int) -> None:
    with ray_sched.start(executors=EXECUTORS) as client, sync_playwright() as playwright:
        for first in range(0, attempts, BATCH):
            for future in [client.submit(abs, n) for n in range(first, min(first + BATCH, attempts))]:
                future.result()
        assert client.group is not None
        found = shutil.which("chromium-headless-shell") or shutil.which("chromium")
        browser = playwright.chromium.launch(executable_path=found, args=["--disable-gpu"])
        opened, calm = [], []
        for _ in range(OPENINGS):
            page = browser.new_page()
            page.goto(client.group.url)
            calm.append(during(client, partial(time.sleep, 1.5)))
            opened.append(during(client, partial(open_timeline, page)))
            shown = page.get_by_label("Busy", exact=True).locator("p").first.inner_text()
            page.close()
    print(f"{shown}; load {os.getloadavg()[0]:.1f}")
    print(Check("seconds to open, median", statistics.median(s for s, _ in opened), 2.0, at_least=False))
    print("all openings:", ", ".join(f"{s:.2f} s" for s, _ in opened))
    print(f"longest call: {max(ms for _, ms in opened):.0f} ms, before {max(ms for _, ms in calm):.0f} ms")


def two_maps(client: ray_sched.Client) -> None:
    """Run maps of uneven calls, with a step of the program between them."""
    rng = random.Random(1)
    list(client.map(workflows.sleeper("first"), [rng.expovariate(1 / 0.15) for _ in range(120)]))
    time.sleep(1)
    list(client.map(workflows.sleeper("second"), [rng.uniform(0.2, 0.6) for _ in range(40)]))


def mixed_sizes(client: ray_sched.Client) -> None:
    """Run groups of small calls, each followed by a call that holds three CPUs."""
    small = client.function(workflows.sleeper("small"))
    large = client.function(workflows.sleeper("large")).options(num_cpus=3)
    for future in [large(0.5, *[small(0.2) for _ in range(8)]) for _ in range(10)]:
        future.result()


def nested(client: ray_sched.Client) -> None:
    """Run functions that work, wait for calls of their own, and work again."""
    inner = client.function(workflows.sleeper("inner"))

    def outer() -> None:
        time.sleep(0.2)
        for future in [inner(0.3) for _ in range(8)]:
            future.result()
        time.sleep(0.1)

    for future in [client.submit(outer) for _ in range(8)]:
        future.result()


def workflow(file: Path, client: ray_sched.Client) -> None:
    tasks = workflows.read(file, 6.0)
    functions = {n: client.function(workflows.sleeper(f"step{n}")) for n in {t.function for t in tasks}}
    workflows.as_futures_s(functions, tasks)


def measure_replays(file: Path | None, folder: str) -> None:
    programs: dict[str, Callable[[ray_sched.Client], None]] = {
        "two maps": two_maps,
        "mixed sizes": mixed_sizes,
        "nested": nested,
    }
    if file:
        programs[file.stem.partition("-")[0]] = partial(workflow, file)
    real_s = {name: list[float]() for name in programs}
    for executors in EXECUTORS, 2 * EXECUTORS:
        with ray_sched.start(executors=executors) as client:
            while client.count_executors()[0] < executors:
                time.sleep(0.1)
            list(client.map(workflows.sleeper("warm"), [1.0] * 2 * executors))  # each one imports Dask
            for name, program in programs.items():
                time.sleep(1)
                began = time.perf_counter()
                program(client)
                real_s[name].append(took_s := time.perf_counter() - began)
                client.timeline(f"{folder}/{name}{executors}.json", last_s=took_s + 0.5)
    for name, (recorded_s, doubled_s) in real_s.items():
        doubled = Scenario(trace=f"{folder}/{name}{EXECUTORS}.json", executors=executors, per_node=executors)
        predicted_s = replay.replay(replay.fitted(doubled, {"executors", "per_node"}), Config()).makespan_s
        error = Check("error in %", 100 * abs(predicted_s / doubled_s - 1), 15, at_least=False)
        print(
            f"{name:<12} recorded {recorded_s:.2f} s, predicted {predicted_s:.2f} s, real {doubled_s:.2f} s; "
            f"{error}; load {os.getloadavg()[0]:.1f}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.simulation.timeline", description=__doc__)
    parts = parser.add_subparsers(dest="part", required=True)
    parts.add_parser("page").add_argument("--attempts", type=int, default=100_000)
    parts.add_parser("replay").add_argument("workflow", type=Path, nargs="?")
    options = parser.parse_args()
    with home_for_ray() as home, tempfile.TemporaryDirectory() as folder:
        os.environ["HOME"] = home
        if options.part == "page":
            measure_page(options.attempts)
        else:
            measure_replays(options.workflow, folder)


if __name__ == "__main__":
    main()
