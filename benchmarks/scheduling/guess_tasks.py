"""The functions of `benchmarks.scheduling.guesses`. Executors import this module, so it imports little."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import ray_sched


class Order(NamedTuple):
    """What a call does. An outcome is the time that it sleeps, and whether it then fails."""

    log: str
    place: tuple[int, int]
    """The numbers of its phase and its item."""
    outcome: tuple[float, bool]
    faulty_outcome: tuple[float, bool]
    faulty: Sequence[int]
    fault_interval: tuple[float, float]


def attempt(fields: tuple[Any, ...], *parents: None) -> None:
    """Sleep, and append a line about this attempt to the log.

    It takes the fields of an `Order`: the arguments of a named function would each carry the class's code.
    """
    order = Order(*fields)
    began, (_, executor) = time.monotonic(), ray_sched.library().getid()
    is_faulty = executor in order.faulty and order.fault_interval[0] <= began < order.fault_interval[1]
    seconds, fails = order.faulty_outcome if is_faulty else order.outcome
    if seconds >= 0.001:
        time.sleep(seconds)
    with open(order.log, "a") as log:
        print(began, time.monotonic(), *order.place, executor, file=log)
    if fails:
        raise OSError("this attempt fails")


def sleep(seconds: float, *parents: float) -> float:
    """Return when the call began."""
    began = time.monotonic()
    time.sleep(seconds)
    return began
