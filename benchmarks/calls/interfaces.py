"""Each feature through each interface, at a usual size and at ten times that.

A row shows the CPU time of all processes. An interface that is far above the others has a gap, and so has one
whose time grows faster than the size. Every result is checked.
"""

from __future__ import annotations

import asyncio
import os
import statistics
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, Final, NamedTuple

import ray_sched
from benchmarks.harness.bench import Check, Result, is_chosen
from benchmarks.harness.cpu_time import cpu_and_wall_s
from benchmarks.harness.scheduler import Scheduler
from ray_sched.client.client import Client
from ray_sched.cloudburst import CloudburstConnection

IP: Final = "127.0.6.34"
EXECUTORS: Final = 2
ROUNDS: Final = 5
FACTOR: Final = 10
MAX_GROWTH: Final = 1.5
"""The limit for the time of each unit at the large size, divided by that at the usual size."""
MAX_HANDLE_BURST: Final = 2.5
"""The limit for a burst through the actor handle, divided by one to a Ray actor."""
MB: Final = 1_000_000
LISTED_JOBS: Final = 100
REPEATS: Final = 3
COMMAND_LINE: Final = "command line"


class Feature(NamedTuple):
    name: str
    """What is measured, with a field for the size."""
    size: int
    method: str
    """The method of the interfaces: see `interface_drivers.py`."""
    case: Callable[[int], tuple[tuple[Any, ...], Any]]
    """Returns the method's arguments for a size, and the right result."""
    summary: Callable[[Any], Any] = lambda result: result
    """Returns what is compared with the right result."""
    has_command: bool = False
    """Whether the command line is measured. It takes no bytes, and starts a process for each call."""


def _functions() -> dict[str, Callable[[Any], Any]]:
    """Return the remote functions. They are local, so that no other process imports this module."""

    def count(size: int) -> Iterator[int]:
        yield from range(size)

    def chunks(size: int) -> Iterator[bytes]:
        for _ in range(REPEATS):
            yield bytes(size)

    return {
        "increment": lambda x: x + 1,
        "double": lambda x: 2 * x,
        "invert": lambda x: 1 / x,
        "length": lambda data: len(data),  # noqa: PLW0108
        "zeros": lambda size: bytes(size),  # noqa: PLW0108
        "records": lambda size: [{"id": number, "name": "tea"} for number in range(size)],
        "count": count,
        "chunks": chunks,
    }


def _increments(count: int) -> tuple[tuple[Any, ...], Any]:
    return ("increment", range(count)), [*range(1, count + 1)]


def _records(count: int) -> Any:
    return _functions()["records"](count)


def _new_bytes(megabytes: int) -> list[bytes]:
    """Return values that no cache has."""
    return [os.urandom(1000) * (megabytes * MB // 1000) for _ in range(REPEATS)]


def _stored(values: Any) -> tuple[tuple[Any, ...], Any]:
    return (values,), values


FEATURES: Final = (
    Feature("{} calls in turn", 20, "calls", _increments),
    Feature("a burst of {} calls", 100, "burst", _increments),
    Feature("a map of {} items", 1000, "mapped", _increments),
    Feature("{} DAG calls", 10, "dag_calls", lambda n: (("line", "increment", [1] * n), [4] * n)),
    Feature("{} errors", 5, "failures", lambda n: (("invert", n), n)),
    Feature("{} jobs", 5, "jobs", _increments),
    Feature("a list of {} jobs", LISTED_JOBS, "listed", lambda n: ((f"delayed_{n}",), n), len, True),
    Feature("{} registrations", 2, "register", lambda n: ((n,), None)),
    Feature("an argument of {} records", 10_000, "calls", lambda n: (("length", [_records(n)]), [n])),
    Feature(
        "a result of {} records",
        10_000,
        "calls",
        lambda n: (("records", [n]), [_records(n)]),
        has_command=True,
    ),
    Feature("3 arguments of {} MB", 2, "calls", lambda n: (("length", _new_bytes(n)), [n * MB] * REPEATS)),
    Feature(
        "3 results of {} MB", 2, "calls", lambda n: (("zeros", [n * MB] * REPEATS), [bytes(n * MB)] * REPEATS)
    ),
    Feature("a stream of {} numbers", 100, "stream", lambda n: (("count", n), [*range(n)])),
    Feature("a stream of 3 items of {} MB", 2, "stream", lambda n: (("chunks", n * MB), REPEATS), len),
    Feature("{} updates of shared state", 10, "updated", lambda n: ((n,), (n, n, n))),
    Feature("put and get of {} numbers", 10, "stored", lambda n: _stored([*range(n)])),
    Feature("put and get of 3 values of {} MB", 2, "stored", lambda n: _stored(_new_bytes(n))),
    Feature(
        "3 calls that share {} MB",
        2,
        "shared",
        lambda n: (("length", _new_bytes(n)[0], REPEATS), [n * MB] * REPEATS),
    ),
)


def _row_of(feature: Feature) -> str:
    return "interfaces: " + feature.name.format(f"{feature.size:,} or {FACTOR * feature.size:,}")


def measure(only: str, rounds: int | None = None) -> Iterator[Result]:
    """Yield the rows whose names contain `only`."""
    features = [each for each in FEATURES if is_chosen(_row_of(each), only)]
    if not features:
        return
    with ExitStack() as running:
        group = running.enter_context(Scheduler(IP, EXECUTORS))
        group.await_executors(EXECUTORS)
        interfaces = _open_interfaces(running, group)
        for feature in features:
            yield _compare(feature, interfaces, group.pid, rounds or ROUNDS)


def _open_interfaces(running: ExitStack, group: Scheduler) -> dict[str, Any]:
    import ray

    from benchmarks.calls import interface_drivers as drivers  # it imports Ray

    client = running.enter_context(ray_sched.connect(IP))
    _fill(client)
    loop = running.enter_context(closing(asyncio.new_event_loop()))
    running.callback(ray.shutdown)
    return {
        "client": drivers.Native(client),
        "one connection": drivers.Native(running.enter_context(ray_sched.connect(f"{IP}:5009"))),
        "async": drivers.Async(client, loop.run_until_complete),
        "handle": drivers.Handle(IP),
        "Cloudburst": drivers.Cloudburst(
            running.enter_context(closing(CloudburstConnection(IP, IP, 0, True)))
        ),
        "HTTP": running.enter_context(closing(drivers.Http(group.status()["actors"]["web"]["url"]))),
        COMMAND_LINE: drivers.CommandLine(IP),
        "Ray actor": drivers.RayActor(_functions()),
    }


def _fill(client: Client) -> None:
    for name, function in _functions().items():
        client.function(function, name=name)
    client.register_dag("line", ["increment", "double"], [("increment", "double")])
    for count in LISTED_JOBS, FACTOR * LISTED_JOBS:
        delayed = client.function(abs, name=f"delayed_{count}").options(delay_s=86_400)
        for number in range(count - 1):
            delayed(number)
        delayed.enqueue(0)


def _compare(feature: Feature, interfaces: Mapping[str, Any], group_pid: int, rounds: int) -> Result:
    """Measure the interfaces in turns."""
    names = [name for name, each in interfaces.items() if hasattr(each, feature.method)]
    names = [name for name in names if feature.has_command or name != COMMAND_LINE]
    sizes = feature.size, FACTOR * feature.size
    times_ms: dict[tuple[str, int], list[float]] = {(name, size): [] for size in sizes for name in names}
    problems = set()
    for name in names:  # the first use loads code
        getattr(interfaces[name], feature.method)(*feature.case(feature.size)[0])
    for _ in range(rounds):
        for (name, size), times in times_ms.items():
            arguments, right = feature.case(size)
            results: list[Any] = []
            call = partial(getattr(interfaces[name], feature.method), *arguments)
            cpu_s, _ = cpu_and_wall_s(partial(_collect, results, call), group_pid)
            if feature.summary(results.pop()) != right:
                problems.add(f"{name} has a wrong result")
            times.append(cpu_s * 1e3)

    def ratios(first: tuple[str, int], second: tuple[str, int], factor: int = 1) -> list[float]:
        return [a / b / factor for a, b in zip(times_ms[first], times_ms[second], strict=True)]

    growths = {name: ratios((name, sizes[1]), (name, sizes[0]), FACTOR) for name in names}
    worst = max(
        (name for name in names if name != "Ray actor"), key=lambda name: statistics.median(growths[name])
    )
    checks = [Check.of_rounds(f"growth ({worst})", growths[worst], MAX_GROWTH)]
    if feature.method == "burst":
        of_handle = ratios(("handle", sizes[1]), ("Ray actor", sizes[1]))
        checks.append(Check.of_rounds("handle, times Ray actor", of_handle, MAX_HANDLE_BURST))
    notes = (
        f"{size:,}: "
        + ", ".join(f"{name} {statistics.median(times_ms[name, size]):,.0f}" for name in names)
        + " ms"
        for size in sizes
    )
    return Result(_row_of(feature), 1, checks=tuple(checks), problems=(*sorted(problems),), notes=(*notes,))


def _collect(results: list[Any], call: Callable[[], Any]) -> None:
    results.append(call())
