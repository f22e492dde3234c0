"""Calls in threads and async calls start with the run thread's settings, and change only their own."""

from __future__ import annotations

import asyncio
import contextvars
import decimal
import os
import shutil
import subprocess
import sys
import threading
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.testing import local_group
from tests.waiting import WAIT_S, eventually

PRICES = {decimal.ROUND_UP: "2.35", decimal.ROUND_DOWN: "2.34"}
ROUNDINGS = [*PRICES] * 2
barrier = threading.Barrier(len(ROUNDINGS), timeout=WAIT_S)
notes: contextvars.ContextVar[list[str]] = contextvars.ContextVar("notes")
state: contextvars.ContextVar[Any] = contextvars.ContextVar("state")


def setup() -> None:
    decimal.getcontext().prec = 12
    notes.set(["setup"])


def begin(rounding: str) -> int:
    context = decimal.getcontext()
    precision = context.prec
    context.prec, context.rounding = 5, rounding
    notes.get().append(rounding)
    return precision


def price() -> str:
    return str(decimal.Decimal("2.345").quantize(decimal.Decimal("0.01")))


def in_thread(rounding: str) -> tuple[int, str, list[str]]:
    precision = begin(rounding)
    barrier.wait()
    return precision, price(), notes.get()


async def in_task(rounding: str) -> tuple[int, str, list[str]]:
    precision = begin(rounding)
    await asyncio.to_thread(barrier.wait)
    return precision, price(), notes.get()


@pytest.mark.parametrize(("function", "threads"), [(in_thread, 10), (in_task, None)])
def test_changes_reach_neither_overlapping_nor_later_calls(function: object, threads: int | None) -> None:
    with local_group():
        remote = ray_sched.function(function, setup=setup, threads=threads)
        for _ in range(2):
            jobs = [remote.enqueue(rounding) for rounding in ROUNDINGS]
            expected = [(12, PRICES[rounding], ["setup", rounding]) for rounding in ROUNDINGS]
            assert [job.result(WAIT_S) for job in jobs] == expected


def set_state(kind: Any) -> None:
    state.set(kind(users=[]))


def visit(user: str) -> list[str]:
    state.get()["users"].append(user)
    return state.get()["users"]


@pytest.mark.parametrize("kind", [dict, OrderedDict, Counter, defaultdict])
def test_a_job_does_not_see_the_data_of_another_one(kind: Any) -> None:
    with local_group():
        remote = ray_sched.function(visit, setup=partial(set_state, kind), threads=4)
        assert [remote.enqueue(user).result(WAIT_S) for user in ("Alice", "Bob")] == [["Alice"], ["Bob"]]


def test_a_call_in_a_thread_gets_the_error_of_its_setup() -> None:
    with local_group(), pytest.raises(ZeroDivisionError):
        ray_sched.function(price, setup=lambda: 1 / 0, threads=2)().result(WAIT_S)


@pytest.fixture
def memcached(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    if shutil.which("memcached") is None:
        end = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        end("there is no memcached: apt-get install memcached")
    path = tmp_path_factory.mktemp("cache") / "socket"
    with subprocess.Popen(["memcached", "-s", path, "-u", "root"]) as server:  # only root needs a user
        try:
            eventually(path.exists, "memcached has started")
            yield path
        finally:
            server.kill()


@pytest.mark.slow
def test_calls_have_their_own_django_cache_and_the_settings_of_setup(memcached: Path) -> None:
    """`make test-lowest` runs this with the oldest asgiref, whose `Local` works differently."""
    command = [sys.executable, "-c", f"import django_state; django_state.main({str(memcached)!r})"]
    scripts = Path(__file__).with_name("scripts")
    run = subprocess.run(command, cwd=scripts, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
