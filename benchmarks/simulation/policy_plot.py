"""Plots the simulated median latency against the load, for the built-in policies.

    python -m benchmarks.simulation.policy_plot [FILE]

It needs `pip install matplotlib`, and writes docs/images/policies.svg by default. A policy that cannot keep
up with a load has a growing queue, so its latency there depends on the length of the simulation.
"""

from __future__ import annotations

import argparse
import dataclasses
import math
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Final

from ray_sched.config import Config
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.world import simulate

IMAGE: Final = Path(__file__).parents[2] / "docs/images/policies.svg"
SCENARIO: Final = Scenario(
    call="one-shot",
    references=1,
    keys=300,
    skew=0.0,
    cache_keys=50,
    miss_ms=200.0,
    warm_up_s=40.0,
    drain_s=100.0,  # all calls finish, so that the median includes the slowest ones
)
LOADS: Final = (0.1, 0.2, 0.3, 0.35, 0.4, 0.5, 0.65, 0.8)
STYLES: Final = {
    "random": {"color": "#d55e00", "marker": "s", "markersize": 7, "fillstyle": "none"},
    "round-robin": {"color": "#444444", "marker": "x", "markersize": 4, "linestyle": ":"},
    "locality": {"color": "#0072b2", "marker": "o", "markersize": 5},
}
"""The first two curves overlap, and both must stay visible."""


def median_ms(policy: str, load: float) -> float:
    """Return the median latency, or NaN if some calls did not finish."""
    result = simulate(dataclasses.replace(SCENARIO, load=load), Config().replace(**{"policy.name": policy}))
    latency_ms = result.quantile_s(0.5) * 1e3
    missing = result.arrivals - result.completed
    note = f"; not plotted, because {missing} calls did not finish" if missing else ""
    print(f"{policy:12} load {load:.2f}: {latency_ms:6,.0f} ms, {result.hit_rate:.0%} hits{note}", flush=True)
    return math.nan if missing else latency_ms


def plot(file: Path) -> None:
    # Text stays text, and the same figures produce the same file.
    import_module("matplotlib").rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "policies"})
    figure = import_module("matplotlib.figure").Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    with ProcessPoolExecutor() as pool:
        curves = {policy: pool.map(partial(median_ms, policy), LOADS) for policy in STYLES}
        for policy, medians_ms in curves.items():
            axes.plot(LOADS, list(medians_ms), label=policy, **STYLES[policy])
    axes.set(xlabel="load, without cache misses", ylabel="median latency (log scale)", yscale="log")
    axes.set_ylim(bottom=SCENARIO.service_ms / 2)
    axes.set_title(
        f"Simulation: {SCENARIO.nodes} nodes, {SCENARIO.service_ms:g} ms calls, "
        f"{SCENARIO.miss_ms:g} ms for a cache miss",
        fontsize=10,
    )
    axes.yaxis.set_major_formatter(lambda ms, _: f"{ms:g} ms" if ms < 1000 else f"{ms / 1000:g} s")
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(color="#e5e5e5")
    axes.legend(frameon=False, loc="upper left")
    figure.savefig(file, metadata={"Date": None, "Creator": None})
    print(f"written to {file}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.simulation.policy_plot", description=__doc__)
    parser.add_argument("file", nargs="?", type=Path, default=IMAGE)
    plot(parser.parse_args().file)
