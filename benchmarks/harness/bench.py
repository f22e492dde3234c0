"""Measuring loads in turns, so that what disturbs one disturbs all, and judging them against each other."""

from __future__ import annotations

import math
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import psutil
import zmq

from benchmarks.harness.scheduler import ingress_counts
from benchmarks.ingress import load
from benchmarks.ingress.executors import CONTROL
from benchmarks.ingress.load import Measurement
from ray_sched.wire.ports import tcp

ARRIVAL_S: Final = 5.0
"""How long the last messages of a load may be on their way to the executors."""
IDLE_POLL_S: Final = 0.25
QUIET_S: Final = 1.25
"""Ray stops workers that have been idle for a second, which takes half a second of CPU time."""
IDLE_CORES: Final = 0.6
"""Several idle clusters together stay below this load."""
MAX_IDLE_POLLS: Final = 40


@dataclass(frozen=True)
class Settings:
    rounds: int
    duration_s: float
    warm_up_s: float


@dataclass(frozen=True)
class Target:
    """One load: whom to ask for what."""

    ip: str
    port: int
    request: bytes
    messages_per_call: int
    """What executors get of one call."""
    executors: tuple[str, ...]
    """Where the executors' programs say how much they got: the IP addresses of their CONTROL ports."""
    succeeded: Callable[[bytes], bool]
    begin: Callable[[], object] = lambda: None
    end: Callable[[], object] = lambda: None
    """What happens around each of its measurements."""


@dataclass(frozen=True)
class Check:
    """What a row is to show: that a number is on the right side of a limit."""

    what: str
    value: float
    limit: float
    at_least: bool
    noise: tuple[float, float] | None = None
    """The range in which another run may find the value. A limit within that range is not missed."""

    @classmethod
    def of_rounds(cls, what: str, values: Iterable[float], limit: float, *, at_least: bool = False) -> Check:
        """Check the median of the rounds. Its noise is the 95 % confidence interval, from the rounds' ranks.

        With few rounds, that interval reaches from the lowest value to the highest.
        """
        ordered = sorted(values)
        rank = max(0, int(len(ordered) / 2 - math.sqrt(len(ordered))))
        return cls(what, statistics.median(ordered), limit, at_least, (ordered[rank], ordered[-1 - rank]))

    def _reaches(self, value: float) -> bool:
        return value >= self.limit if self.at_least else value <= self.limit

    @property
    def passed(self) -> bool:
        return any(map(self._reaches, self.noise or [self.value]))

    def __str__(self) -> str:
        relation = ">=" if self.at_least else "<="
        noise = " ({:.2f} to {:.2f})".format(*self.noise) if self.noise else ""
        verdict = "pass" if self._reaches(self.value) else "within noise" if self.passed else "missed"
        return f"{self.what} {self.value:.2f}{noise} {relation} {self.limit:g}: {verdict}"


@dataclass(frozen=True)
class Numbers:
    """Medians over the rounds."""

    calls_per_s: float
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True)
class Result:
    """A row of the table. `ours` is compared with `base`, both among `numbers`."""

    row: str
    clients: int
    numbers: dict[str, Numbers] = field(default_factory=dict)
    ours: str = "ours"
    base: str = "floor"
    share: float = 0.0
    """Ours by the base's, of calls a second: the median of the rounds' ratios."""
    p50_times: float = 0.0
    p99_times: float = 0.0
    checks: tuple[Check, ...] = ()
    problems: tuple[str, ...] = ()
    """What makes the row worth nothing, such as refused calls."""
    notes: tuple[str, ...] = ()
    """What it shows beside these numbers."""


@dataclass(frozen=True)
class Rounds:
    """What each load came to, round by round."""

    measured: dict[str, list[Measurement]]
    problems: tuple[str, ...]

    def numbers(self) -> dict[str, Numbers]:
        return {
            name: Numbers(
                *(
                    statistics.median(getattr(m, what) for m in runs)
                    for what in ("calls_per_s", "p50_ms", "p99_ms")
                )
            )
            for name, runs in self.measured.items()
        }

    def ratios(self, what: str, one: str, other: str) -> list[float]:
        """Each round's ratio of a number of `one` to that of `other`."""
        pairs = zip(self.measured[one], self.measured[other], strict=True)
        return [getattr(a, what) / getattr(b, what) for a, b in pairs]

    def ratio(self, what: str, one: str, other: str) -> float:
        return statistics.median(self.ratios(what, one, other))

    def result(self, row: str, clients: int, ours: str, base: str, *checks: Check) -> Result:
        return Result(
            row,
            clients,
            self.numbers(),
            ours,
            base,
            self.ratio("calls_per_s", ours, base),
            self.ratio("p50_ms", ours, base),
            self.ratio("p99_ms", ours, base),
            checks,
            self.problems,
        )


class Bench:
    """Runs loads. Closes what it opened when it is left."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._context: zmq.Context[zmq.SyncSocket] = zmq.Context()
        self._controls: dict[str, zmq.SyncSocket] = {}

    def close(self) -> None:
        for control in self._controls.values():
            control.close()
        self._context.term()

    def rounds(self, clients: int, targets: Mapping[str, Target], times: int = 1) -> Rounds:
        """Run every load, round by round, each round beginning with another.

        `times` as many rounds as usual, where what is to be told apart is less than the noise of one load.
        """
        measured: dict[str, list[Measurement]] = {name: [] for name in targets}
        problems: list[str] = []
        for number in range(times * self.settings.rounds):
            for name in _turned(list(targets), number):
                target = targets[name]
                target.begin()
                try:
                    one, wrong = self._measure(clients, name, target)
                finally:
                    target.end()
                measured[name].append(one)
                problems += wrong
        return Rounds(measured, tuple(problems))

    def _measure(self, clients: int, name: str, target: Target) -> tuple[Measurement, list[str]]:
        before = self._arrived(target.executors)
        measured = load.run(
            tcp(target.ip, target.port),
            target.request,
            clients,
            self.settings.duration_s,
            warm_up_s=self.settings.warm_up_s,
            succeeded=target.succeeded,
        )
        if measured.refused:
            refused = f"{name} refused {measured.refused} of {measured.sent} calls"
            return measured, [f"{refused}; its ingress counted since its start: {ingress_counts(target.ip)}"]
        expected = before + measured.sent * target.messages_per_call
        missing = expected - self._await_arrival(target.executors, expected)
        return measured, [f"{missing} messages of {name} too few arrived at the executors"] if missing else []

    def control(self, ip: str, request: str = "") -> int:
        """Tell a program of executors something; how much arrived there so far."""
        socket = self._controls.get(ip)
        if socket is None:
            socket = self._controls[ip] = self._context.socket(zmq.REQ)
            socket.setsockopt(zmq.LINGER, 0)
            socket.setsockopt(zmq.RCVTIMEO, int(ARRIVAL_S * 1000))
            socket.connect(tcp(ip, CONTROL))
        socket.send(request.encode())
        return int(socket.recv())

    def _arrived(self, executors: Sequence[str]) -> int:
        return sum(self.control(ip) for ip in executors)

    def _await_arrival(self, executors: Sequence[str], expected: int) -> int:
        """Until the executors got so many messages in all, or no more come; how many they got."""
        deadline = time.monotonic() + ARRIVAL_S
        while (arrived := self._arrived(executors)) < expected and time.monotonic() < deadline:
            time.sleep(0.005)
        return arrived


def _turned(names: Sequence[str], number: int) -> list[str]:
    start = number % len(names)
    return [*names[start:], *names[:start]]


def await_idle() -> None:
    """Wait until the machine has been idle for `QUIET_S`, so that no contender pays for the one before it.

    On a busy machine, this gives up after `MAX_IDLE_POLLS`.
    """
    idle_s = 0.0
    for _ in range(MAX_IDLE_POLLS):
        is_idle = sum(psutil.cpu_percent(IDLE_POLL_S, percpu=True)) < 100 * IDLE_CORES
        idle_s = idle_s + IDLE_POLL_S if is_idle else 0.0
        if idle_s >= QUIET_S:
            return


def is_chosen(row: str, only: str) -> bool:
    """Return whether a row's name contains one of the texts of `--only`, which `|` separates."""
    return any(part in row for part in only.split("|"))


@contextmanager
def home_for_ray() -> Iterator[str]:
    """Yield a home folder with a cluster file. Without one, Ray's head asks the clouds' metadata services."""
    with tempfile.TemporaryDirectory() as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("{}")
        yield home
