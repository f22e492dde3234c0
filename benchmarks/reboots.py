"""`python -m benchmarks.reboots`: how long no job runs after the head reboots, and at a repeated `ray up`.

It needs root, and the machines of `make test-cluster`: a head and two workers with systemd, on this computer.
One program enqueues five jobs a second. The head loses its power, and boots at once: a real machine adds the
time of its firmware and kernel. The pause of `ray up` is the longest time between the ends of two jobs.

Limit: 60 s after the reboot.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.deploy.cluster.local_cluster import LocalCluster, Producer, local_cluster

LIMIT_S: Final = 60.0


def reboot_s(cluster: LocalCluster, producer: Producer) -> float:
    cluster.head.cut_power()
    began = time.monotonic()
    cluster.head.boot()
    producer.await_new_job()
    return time.monotonic() - began


def pause_s(cluster: LocalCluster, producer: Producer) -> float:
    up = cluster.begin("up")
    longest, finished, latest = 0.0, len(producer.lines("finished")), time.monotonic()
    while True:
        time.sleep(0.1)
        has_ended = up.poll() is not None
        if (count := len(producer.lines("finished"))) > finished:
            longest = max(longest, time.monotonic() - latest)
            finished, latest = count, time.monotonic()
            if has_ended:
                cluster.finish(up)
                return longest
        elif has_ended:
            cluster.finish(up)  # raises if it has failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = range(parser.parse_args().rounds)
    with TemporaryDirectory() as folder, local_cluster(Path(folder)) as cluster:
        cluster.up()
        producer = Producer(cluster)
        producer.await_new_job()
        pauses = [pause_s(cluster, producer) for _ in rounds]
        reboots = [reboot_s(cluster, producer) for _ in rounds]
        producer.stop()
    for name, seconds in (("a repeated ray up", pauses), ("the head's reboot", reboots)):
        print(f"{name:<20}{statistics.median(seconds):6.1f} s   ({min(seconds):.1f} to {max(seconds):.1f})")
    sys.exit(max(reboots) > LIMIT_S)


if __name__ == "__main__":
    main()
