"""The journey of a call in `docs/architecture.md` is the path that a call takes."""

from __future__ import annotations

import re
import sys
import threading
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import ray_sched
from tests.actors.in_process import group_with_executor
from tests.waiting import WAIT_S

PACKAGE = Path(ray_sched.__file__).parent
PAGE = Path(__file__).parents[2] / "docs/architecture.md"
CALLS = 20

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")


def square(x):
    return x * x


def described():
    """Return the thread and the name of each file in the table, in their order."""
    section = PAGE.read_text().partition("## The journey of a call")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `?([\w-]+)`? \|(.*)", section, re.MULTILINE)
    return [(thread, file) for thread, text in rows for file in re.findall(r"`([\w/]+\.py)`", text)]


def traces(host, folder):
    """Yield the thread and the file of each function that runs, for one call after the other."""
    entered, caller = [], threading.current_thread()

    def note(frame, event, argument):
        thread = threading.current_thread()
        file = frame.f_code.co_filename.removeprefix(f"{PACKAGE}/")
        entered.append(("caller" if thread is caller else thread.name, file))

    with ExitStack() as stack:
        threading.settrace(note)
        stack.callback(threading.settrace, None)
        stack.enter_context(group_with_executor(host, folder))
        client = stack.enter_context(closing(ray_sched.connect(host)))
        stack.callback(sys.settrace, sys.gettrace())
        sys.settrace(note)
        for _ in range(CALLS):
            entered.clear()
            assert client.submit(square, 3).result(WAIT_S) == 9
            yield entered.copy()


def first_missing(steps, trace):
    """Return the first step that its thread has not taken after its earlier ones."""
    left = {thread: iter(trace) for thread, _ in steps}
    return next((step for step in steps if step not in left[step[0]]), None)


def test_a_call_passes_the_files_of_the_table_in_their_order(ip, tmp_path):
    """On a busy machine, another thread may take over a step, so one call that matches is enough."""
    steps = described()
    assert {thread for thread, _ in steps} == {"caller", "ingress-loop", "executor-0-run"}
    traced = [*traces(ip, tmp_path)][1:]
    missing = {first_missing(steps, trace) for trace in traced}
    assert None in missing, missing
    assert all(first_missing(steps[::-1], trace) for trace in traced)
