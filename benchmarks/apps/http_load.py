"""Requests a second and latency of the HTTP API of a running group.

    python -m benchmarks.apps.http_load URL

URL is what `ray-sched up` printed, with its token. Some connections call a function again and again. Then a
Python client does the same, in turns with and without a reader of the web page's live data.
"""

from __future__ import annotations

import argparse
import http.client
import statistics
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

import ray_sched

NAME: Final = "http_load"
PAIRS: Final = 10
THREADS: Final = 8


def call_for(duration_s: float, host: str, port: int, token: str, times: list[float]) -> None:
    connection = http.client.HTTPConnection(host, port, timeout=30)
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    until = time.monotonic() + duration_s
    while (began := time.monotonic()) < until:
        connection.request("POST", f"/functions/{NAME}", "[1]", headers)
        response = connection.getresponse()
        body = response.read()
        if body != b"2":
            raise RuntimeError(f"{response.status}: {body.decode()}")
        times.append(time.monotonic() - began)


def measure(address: str, connections: int, duration_s: float) -> str:
    url = urlsplit(address)
    token = parse_qs(url.query)["token"][0]
    times: list[float] = []
    arguments = (duration_s, url.hostname, url.port, token, times)
    threads = [threading.Thread(target=call_for, args=arguments) for _ in range(connections)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    times.sort()
    p50, p99 = (times[int(share * len(times))] * 1000 for share in (0.5, 0.99))
    return (
        f"{connections:3} connections: {len(times) / duration_s:6.0f}/s, p50 {p50:.2f} ms, p99 {p99:.2f} ms"
    )


def calls_per_s(function: Callable[[int], Any], duration_s: float) -> float:
    """Return how many calls a second a Python client makes with some threads."""
    counts: list[int] = []

    def call() -> None:
        until, count = time.monotonic() + duration_s, 0
        while time.monotonic() < until:
            function(1).result()
            count += 1
        counts.append(count)

    threads = [threading.Thread(target=call) for _ in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return sum(counts) / duration_s


def with_reader(address: str, measure: Callable[[], float]) -> float:
    """Measure while a client reads the live data of the page."""
    url = urlsplit(address)
    connection = http.client.HTTPConnection(url.hostname or "", url.port, timeout=30)
    is_over = threading.Event()

    def read() -> None:
        while not is_over.is_set():
            connection.request("GET", f"/api/live?{url.query}")
            connection.getresponse().read()
            is_over.wait(1)

    reader = threading.Thread(target=read)
    reader.start()
    try:
        return measure()
    finally:
        is_over.set()
        reader.join()
        connection.close()


def share_with_reader(address: str, function: Callable[[int], Any], duration_s: float) -> float:
    """Return the median share of the calls a second that is left while somebody looks at the page."""
    shares, measure = [], partial(calls_per_s, function, duration_s)
    for number in range(PAIRS):
        first_without = measure() if number % 2 else 0.0
        with_page = with_reader(address, measure)
        shares.append(with_page / (first_without or measure()))
    return statistics.median(shares)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--host", default="127.0.0.1", help="address of the group")
    parser.add_argument("--seconds", type=float, default=3.0)
    options = parser.parse_args()
    with ray_sched.connect(options.host) as client:
        function = client.function(lambda x: x + 1, name=NAME)
        measure(options.url, 4, 0.5)  # to warm up
        for connections in (1, 4, 16):
            print(measure(options.url, connections, options.seconds), flush=True)
        share = share_with_reader(options.url, function, options.seconds)
        print(f"a Python client keeps {100 * share:.1f} % of its calls/s while somebody looks at the page")


if __name__ == "__main__":
    main()
