"""The 99th percentile of a program's calls, alone and beside programs that take much, in turns.

    python -m benchmarks.groups.neighbours [--rounds 3] [--seconds 20]

It has no limit, because a percentile of so few calls is noisy.
"""

from __future__ import annotations

import argparse
import statistics

import ray_sched
from tests.faults.neighbours import HOST, call_for, limited_group, neighbours
from tests.faults.workload import History, working


def p99_ms(times: list[float]) -> float:
    return 1e3 * sorted(times)[int(0.99 * len(times))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0)
    options = parser.parse_args()
    ratios = []
    with limited_group(5 * 2**30), ray_sched.connect(HOST) as client, working(client, History()):
        for _ in range(options.rounds):
            alone_ms = p99_ms(call_for(client, options.seconds))
            with neighbours():
                beside_ms = p99_ms(call_for(client, options.seconds))
            print(f"alone {alone_ms:.1f} ms, beside them {beside_ms:.1f} ms")
            ratios.append(beside_ms / alone_ms)
    print(f"median ratio {statistics.median(ratios):.2f}")


if __name__ == "__main__":
    main()
