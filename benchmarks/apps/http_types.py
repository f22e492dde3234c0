"""`python -m benchmarks.apps.http_types`: HTTP calls of functions with annotations, and of the same without.

Both take turns in short rounds, on one connection. The exit code is 1 if a typed call takes more than 1.2
times as long, or as much of the group's processor time. On a busy machine, only the second figure counts.
"""

from __future__ import annotations

import http.client
import json
import statistics
import sys
import time
from contextlib import closing
from dataclasses import dataclass
from datetime import date
from typing import Any, Final
from urllib.parse import urlsplit

import psutil

import ray_sched

TOKEN: Final = "benchmark"
LIMIT: Final = 1.2
ROUNDS: Final = 20
CALLS: Final = 100
ACTORS: Final = ("ray::Web", "ray::Ingress", "ray::Executor")
"""The titles of the processes on the way of a call."""


@dataclass
class Line:
    item: str
    count: int
    due: date


def typed_number(x: int) -> int:
    return x + 1


def typed_order(lines: list[Line]) -> Line:
    return lines[-1]


LINES: Final = [{"item": f"item {number}", "count": number, "due": "2030-01-31"} for number in range(10)]
CASES: Final[dict[str, tuple[Any, Any, Any, Any]]] = {
    "a number": (typed_number, lambda x: x + 1, 1, 2),
    "10 dataclasses in, one out": (typed_order, lambda lines: lines[-1], LINES, LINES[-1]),
}
"""The typed function, the untyped one, their argument and their result."""


def processor_s(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def median_ms(connection: http.client.HTTPConnection, name: str, argument: Any, result: Any) -> float:
    body, times = json.dumps([argument]).encode(), []
    for _ in range(CALLS):
        began = time.perf_counter()
        connection.request("POST", f"/functions/{name}", body, {"Authorization": f"Bearer {TOKEN}"})
        answer = connection.getresponse().read()
        times.append(time.perf_counter() - began)
        if json.loads(answer) != result:
            raise RuntimeError(f"{name} has answered {answer!r}")
    return statistics.median(times) * 1e3


def compare(connection: http.client.HTTPConnection, case: str, argument: Any, result: Any) -> float:
    """Print the times of a case, and return the higher of its two ratios."""
    times: dict[str, list[float]] = {"typed": [], "untyped": []}
    used_s = dict.fromkeys(times, 0.0)
    for name in times:  # to warm up
        median_ms(connection, name, argument, result)
    actors = [each for each in psutil.Process().children(True) if "".join(each.cmdline()).startswith(ACTORS)]
    for number in range(ROUNDS):
        for name in sorted(times, reverse=bool(number % 2)):
            before_s = processor_s(actors)
            times[name].append(median_ms(connection, name, argument, result))
            used_s[name] += processor_s(actors) - before_s
    ratio: float = statistics.median(typed / untyped for typed, untyped in zip(*times.values(), strict=True))
    typed_ms, untyped_ms = map(statistics.median, times.values())
    print(f"{case}\n  latency:   {typed_ms:.2f} ms typed, {untyped_ms:.2f} ms untyped, {ratio:.2f} times")
    typed_ms, untyped_ms = (each * 1e3 / (ROUNDS * CALLS) for each in used_s.values())
    used_ratio = typed_ms / untyped_ms
    print(f"  processor: {typed_ms:.2f} ms typed, {untyped_ms:.2f} ms untyped, {used_ratio:.2f} times")
    return max(ratio, used_ratio)


def main() -> int:
    ratios = []
    with ray_sched.start({"web.token": TOKEN}, executors=1) as client:
        group: Any = client.group
        with closing(http.client.HTTPConnection(urlsplit(group.url).netloc, timeout=60)) as connection:
            for case, (typed, untyped, argument, result) in CASES.items():
                client.function(typed, name="typed")
                client.function(untyped, name="untyped")
                ratios.append(compare(connection, case, argument, result))
    return int(max(ratios) > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
