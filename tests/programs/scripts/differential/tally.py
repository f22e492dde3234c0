"""Records what the calls of `random_programs.py` load, and counts the needless loads."""

import json
import os
import threading

from ray_sched.runtime import nesting

lock, running = threading.RLock(), threading.local()


def run(reasons, work):
    """Run a call's work. Overlapping calls take turns, so that they do not race for a load."""
    with lock:
        running.reasons = reasons
        return work()


def load(name, *settings, is_cached=False):
    """Record a load, and return a value that depends on its settings."""
    if (call := nesting.current()) is not None:
        with open("loads.jsonl", "a") as file:
            print(
                json.dumps([name, os.getpid(), call.depth, is_cached, running.reasons, settings]), file=file
            )
    return [name, *settings]


def open_rows(name, *, is_cached=False):
    load(name, is_cached=is_cached)
    return open("rows.txt", "a", buffering=1)


def needless(lines):
    """Return the loads that a process has repeated without a change of their code or their setting.

    Nested calls have their own variables, so there only the caches count that fill no variable.
    """
    latest, found = {}, []
    for name, process, depth, is_cached, reasons, _ in map(json.loads, lines):
        if is_cached or not depth:
            code, state = dict(reasons)["code"], [count for reason, count in reasons if reason in name]
            if latest.get((name, process, code)) == state:
                found.append((name, process, depth, code))
            latest[name, process, code] = state
    return found
