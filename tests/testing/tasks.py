"""The functions of a project under test."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from typing import Any

import ray_sched
from tests.waiting import eventually

seen: list[Any] = []
gate = threading.Event()


def fetch(url: str) -> str:
    raise AssertionError("the test has not replaced this")


@ray_sched.function
def note(*args: Any, **keywords: Any) -> None:
    seen.extend(args)


@ray_sched.function
def send(to: str, subject: str = "", *, urgent: bool = False) -> str:
    logging.getLogger("shop").warning("sending to %s", to)
    return fetch(to)


@ray_sched.function
def parent(waits: bool) -> None:
    child = note.options(delay_s=3600).enqueue("child")
    if waits:
        child.result()


@ray_sched.function(retries=1, retry_delay_s=0.3)
def fail_once() -> None:
    seen.append("attempt")
    if seen.count("attempt") == 1:
        raise ray_sched.Retry


@ray_sched.function
def with_reminder() -> None:
    reminder = note.options(delay_s=600).enqueue("reminder")
    fail_once().result()
    seen.append(reminder.cancel())


@ray_sched.function
def polite() -> float:
    began = time.perf_counter()
    time.sleep(30)
    return time.perf_counter() - began


@ray_sched.function
def forever() -> None:
    forever.options(delay_s=3600).enqueue()


@ray_sched.function
def spin() -> None:
    seen.append("started")
    try:
        while True:
            time.sleep(0.005)
    finally:
        seen.append("interrupted")


@ray_sched.function
async def double(x: Any) -> Any:
    await asyncio.sleep(0)
    return 2 * x


@ray_sched.function
def nested(x: int) -> int:
    return int(double(x).result())


@ray_sched.function
def nested_after_gate(x: int) -> int:
    seen.append("started")
    nested = double(x)
    gate.wait()
    return int(nested.result())


@ray_sched.function(threads=2)
def threaded_parent() -> None:
    parent.function(True)


@ray_sched.function
async def async_parent(in_thread: bool) -> None:
    child = await note.options(delay_s=3600).aenqueue("child")
    await asyncio.sleep(0.1)  # time in which the delay must not be skipped
    seen.append("parent")
    await (asyncio.to_thread(child.result) if in_thread else child)


@ray_sched.function
async def enqueue_after_gate() -> None:
    await asyncio.to_thread(gate.wait)
    await note.aenqueue()


@ray_sched.function
def in_steps(count: int) -> None:
    reminder = note.options(delay_s=600).enqueue("reminder")
    for _ in range(count):
        note("step").result()
    reminder.cancel()


@ray_sched.function
def enqueue_when_paused() -> None:
    seen.append("started")
    with ray_sched.connect() as client:
        eventually(client.pauses, "the test ends")
    note.enqueue("left")
