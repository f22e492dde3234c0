"""How long a repeated `ray up` and a reboot of the head interrupt service.

    python -m benchmarks.groups.reboots

It needs root, and the machines of `make test-cluster`: a head and two workers with systemd, on this computer.
An app gets five HTTP requests, five calls and five jobs a second. An interruption is the sum of all gaps of
over 2 s between answers, until Ray has updated all workers. The longest of the three counts.

The head loses its power, and boots at once: a real machine adds the time of its firmware and kernel.

Limits: 60 s after the reboot. With a long job or a new package, 1.5 times the interruption without them.
"""

from __future__ import annotations

import argparse
import itertools
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.deploy.cluster.local_cluster import LocalCluster, Producer, Shop, local_cluster
from tests.deploy.cluster.machines import SHARED
from tests.wheels import write_wheel

LIMIT_S: Final = 60.0
LIMIT_RATIO: Final = 1.5
GAP_S: Final = 2.0
JOB_S: Final = 120.0


def idle(cluster: LocalCluster, producer: Producer) -> None:
    cluster.up()


def long_job(cluster: LocalCluster, producer: Producer) -> None:
    name = f"long{time.time_ns()}"
    producer.hold(name)
    up = cluster.begin("up")
    time.sleep(JOB_S)
    producer.release(name)
    cluster.finish(up)


def new_package(cluster: LocalCluster, producer: Producer) -> None:
    wheel = write_wheel(cluster.shared, f"new{time.time_ns()}", "1")
    cluster.require(f"{SHARED}/{wheel.name}")
    cluster.up()


def reboot(cluster: LocalCluster, producer: Producer) -> None:
    cluster.head.cut_power()
    cluster.head.boot()
    producer.await_new_job()


def interruption_s(
    event: Callable[[LocalCluster, Producer], None], cluster: LocalCluster, producer: Producer, shop: Shop
) -> float:
    earlier = len(shop.answers())
    shop.await_answers("none")
    event(cluster, producer)
    cluster.await_updated_workers()
    shop.await_answers("none")
    sums = {}
    for way in Shop.WAYS:
        times = [each.at for each in shop.answers()[earlier:] if each.way == way and not each.error]
        sums[way] = sum(end - start for start, end in itertools.pairwise(times) if end - start > GAP_S)
    print(f"  {event.__name__}:", ", ".join(f"{way} {each:.1f} s" for way, each in sums.items()), flush=True)
    return max(sums.values())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = range(parser.parse_args().rounds)
    results = {event: list[float]() for event in (idle, long_job, new_package, reboot)}
    with TemporaryDirectory() as folder, local_cluster(Path(folder)) as cluster:
        cluster.edit("deploy/group.yaml", "# web:", "web:")
        cluster.up()
        producer = Producer(cluster)
        producer.await_new_job()
        with Shop(cluster) as shop:
            for _, event in itertools.product(rounds, results):
                results[event].append(interruption_s(event, cluster, producer, shop))
        producer.stop()
    medians = {event: statistics.median(seconds) for event, seconds in results.items()}
    for event, seconds in results.items():
        print(f"{event.__name__:<14}{medians[event]:6.1f} s   ({min(seconds):.1f} to {max(seconds):.1f})")
    is_slower = max(medians[long_job], medians[new_package]) > LIMIT_RATIO * medians[idle]
    sys.exit(is_slower or max(results[reboot]) > LIMIT_S)


if __name__ == "__main__":
    main()
