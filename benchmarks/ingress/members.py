"""The CPU time of an Ingress for a call, with 1, 2 and 4 members that each get the same load.

Each group has one executor, and one client that makes a fixed number of calls each second. A lone group gets
that load at the same time, because CPU times grow with the load of the machine.

Limit: 1.15 times the lone group's time.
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

LONE, *HOSTS = (f"127.0.21.{number}" for number in range(1, 6))
COMMAND = [sys.executable, "-m", "ray_sched.cli.main"]
LIMIT = 1.15
RATE = 100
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
    with ThreadPoolExecutor(len(clients)) as threads:
        for ended in [threads.submit(call_for, client, seconds) for client in loaded]:
            ended.result()
    return [cpu_s(client) - earlier for client, earlier in zip(clients, before, strict=True)]


def start(stack: ExitStack, host: str, *options: str) -> ray_sched.Client:
    up = [*COMMAND, "up", "--host", host, "--executors", "1", "--no-web", "--temporary", "--detach", *options]
    subprocess.run(up, check=True, stdout=subprocess.DEVNULL)
    stack.callback(subprocess.run, [*COMMAND, "down", "--now", "--host", host], stdout=subprocess.DEVNULL)
    return stack.enter_context(ray_sched.connect(host))


def compare(lone: ray_sched.Client, members: list[ray_sched.Client], seconds: float, rounds: int) -> float:
    """Print the costs, and return the ratio of the most expensive member."""
    clients = [lone, *members]
    used_s(clients, clients, 1.0)
    measured = [used_s(clients, clients, seconds) for _ in range(rounds)]
    costs_us = [statistics.median(each) / (RATE * seconds) * 1e6 for each in zip(*measured, strict=True)]
    ratios = [statistics.median(each[at] / each[0] for each in measured) for at in range(1, len(clients))]
    shown = ", ".join(f"{us:.0f} us ({ratio:.2f})" for us, ratio in zip(costs_us[1:], ratios, strict=True))
    print(f"{len(members)} members: {shown}; lone: {costs_us[0]:.0f} us", flush=True)
    return max(ratios)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    seconds, ratios = options.seconds, []
    with ExitStack() as stack:
        lone = start(stack, LONE)
        members: list[ray_sched.Client] = []
        for host in HOSTS:
            members.append(start(stack, host, *(["--join", HOSTS[0]] if members else [])))
            if len(members) != 3:
                ratios.append(compare(lone, members, seconds, options.rounds))
        turns = [used_s([lone, *members], members[1:], seconds)[:2] for _ in range(options.rounds)]
        idle_ms, primary_ms = (statistics.median(each) / seconds * 1e3 for each in zip(*turns, strict=True))
        print(f"only the others get calls: primary {primary_ms:.1f} ms/s; idle lone group {idle_ms:.1f} ms/s")
    sys.exit(max(ratios) > LIMIT)


if __name__ == "__main__":
    main()
