"""CPython's own tests of `concurrent.futures`, from Python's installation, with a client as the executor."""

from __future__ import annotations

import importlib
import unittest
from collections.abc import Iterator
from typing import Any

import pytest

import ray_sched

pytestmark = pytest.mark.slow

PACKAGE = "test.test_concurrent_futures"
CLASSES = {
    "ExecutorTest": "executor",
    "WaitTests": "test_wait",
    "AsCompletedTests": "test_as_completed",
    "ExecutorShutdownTest": "test_shutdown",
}
"""Each with its module."""
CONSTRUCTOR = "a client has no constructor with max_workers"
DIFFERENCES = dict.fromkeys(
    (
        "test_max_workers_negative",
        "test_interpreter_shutdown",
        "test_submit_after_interpreter_shutdown",
        "test_hang_gh83386",
        "test_hang_issue39205",
    ),
    CONSTRUCTOR,
)
"""docs/semantics.md lists these."""


def cases() -> Iterator[Any]:
    try:
        importlib.import_module(PACKAGE)
    except ImportError:
        yield pytest.param(None, "", marks=pytest.mark.skip(reason=f"this Python has no {PACKAGE}"))
        return
    for title, module in CLASSES.items():
        tests = getattr(importlib.import_module(f"{PACKAGE}.{module}"), title)
        for name in dir(tests):
            if name.startswith("test_"):
                marks = [pytest.mark.skip(reason=DIFFERENCES[name])] if name in DIFFERENCES else []
                yield pytest.param(tests, name, id=f"{title}.{name}", marks=marks)


@pytest.mark.parametrize(("tests", "name"), [*cases()])
def test_a_client_is_an_executor(group: str, tests: type, name: str) -> None:
    clients = []

    def connect(max_workers: int = 0) -> ray_sched.Client:
        clients.append(ray_sched.connect(group, timeout_s=60))
        return clients[-1]

    attributes = {"executor": connect(), "executor_type": staticmethod(connect), "worker_count": 3}
    try:
        getattr(type(tests.__name__, (tests, unittest.TestCase), attributes)(name), name)()
    finally:
        for client in clients:
            client.shutdown()  # the next test needs free executors
