"""One lookup in a stored dictionary of 200,000 entries, with and without `copy=False`.

    python -m benchmarks.data.lookups

Limit: with `copy=False`, twice the time of a call that has the dictionary in a `functools.cache` function.
"""

from __future__ import annotations

import functools
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any, Final

import ray_sched
from benchmarks.harness.bench import Check

ENTRIES: Final = 200_000
ROUNDS: Final = 20
WORD: Final = "word-7"
BASELINE: Final = "functools.cache"


@functools.cache
def cached_words() -> Any:
    return ray_sched.library().get("words")


def median_ms(call: Callable[[], Any], count: int = 100) -> float:
    times_s = []
    for _ in range(count):
        began = time.perf_counter()
        assert call().result() == 7
        times_s.append(time.perf_counter() - began)
    return 1000 * statistics.median(times_s)


def main() -> int:
    words = {f"word-{number}": number for number in range(ENTRIES)}
    with ray_sched.start(executors=1) as client:
        client.put("words", words)
        shared = client.share(words, copy=False)
        reference = ray_sched.CloudburstReference("words", copy=False)
        in_cached = client.function(lambda word: cached_words()[word])
        in_argument = client.function(lambda table, word: table[word])
        without_copy: dict[str, Callable[[], Any]] = {
            "reference": lambda: in_argument(reference, WORD),
            "shared value": lambda: in_argument(shared, WORD),
        }
        calls = {BASELINE: lambda: in_cached(WORD), **without_copy}
        rounds = [{name: median_ms(call) for name, call in calls.items()} for _ in range(ROUNDS)]
        copy_ms = median_ms(lambda: in_argument(ray_sched.CloudburstReference("words"), WORD), count=9)
    print(f"{'with a copy':16} {copy_ms:7.3f} ms")
    for name in calls:
        print(f"{name:16} {statistics.median(each[name] for each in rounds):7.3f} ms")
    checks = []
    for name in without_copy:
        ratios = [each[name] / each[BASELINE] for each in rounds]
        checks.append(Check.of_rounds(f"{name}, times {BASELINE},", ratios, 2.0))
    print(*checks, sep="\n")
    return not all(check.passed for check in checks)


if __name__ == "__main__":
    sys.exit(main())
