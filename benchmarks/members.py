"""The CPU time of an Ingress for a call, with 1, 2 and 4 members that each get the same load.

Each member has one executor, and one client that makes a fixed number of calls each second.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import ray_sched
from ray_sched.cluster.remote_group import RemoteGroup

HOSTS = [f"127.0.21.{number}" for number in range(1, 5)]
COMMAND = [sys.executable, "-m", "ray_sched.cli.main"]
RATE = 200
"""Calls each second at each member."""


def cpu_s(client: ray_sched.Client) -> float:
    return float(RemoteGroup(client._connection, 60.0).status()["ingress"]["loop_cpu_s"])


def call_for(client: ray_sched.Client, seconds: float) -> None:
    function, began = client.function(abs), time.monotonic()
    for number in range(int(RATE * seconds)):
        time.sleep(max(0.0, began + number / RATE - time.monotonic()))
        function(number).result()


def used_s(clients: list[ray_sched.Client], loaded: list[ray_sched.Client], seconds: float) -> list[float]:
    """Return the CPU time of each member's Ingress while some of them get calls."""
    before = [*map(cpu_s, clients)]
    with ThreadPoolExecutor(len(HOSTS)) as threads:
        for ended in [threads.submit(call_for, client, seconds) for client in loaded]:
            ended.result()
    time.sleep(0 if loaded else seconds)
    return [cpu_s(client) - earlier for client, earlier in zip(clients, before, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=10.0)
    seconds = parser.parse_args().seconds
    clients: list[ray_sched.Client] = []
    with ExitStack() as stack:
        for host in HOSTS:
            join = ["--join", HOSTS[0]] if clients else []
            up = [*COMMAND, "up", "--host", host, "--executors", "1", "--no-web", "--detach", *join]
            subprocess.run(up, check=True, stdout=subprocess.DEVNULL)
            stack.callback(
                subprocess.run, [*COMMAND, "down", "--now", "--host", host], stdout=subprocess.DEVNULL
            )
            clients.append(stack.enter_context(ray_sched.connect(host)))
            if len(clients) != 3:
                used_s(clients, clients, 1.0)
                costs = [each / (RATE * seconds) * 1e6 for each in used_s(clients, clients, seconds)]
                print(f"{len(clients)} members: {statistics.mean(costs):.0f} us a call, max {max(costs):.0f}")
        for what, loaded in ("nobody gets calls", []), ("the three others get calls", clients[1:]):
            print(f"the primary while {what}: {used_s(clients, loaded, seconds)[0] / seconds * 1e3:.1f} ms/s")


if __name__ == "__main__":
    main()
