"""Finds the threads and tasks that the functions of a program have left running.

Libraries keep threads for themselves, such as idle workers of a pool. These do not count.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import sys
import threading
from collections.abc import Iterable
from types import FrameType
from typing import Any

from ray_sched.serialization import own_modules


def left_running(tasks: Iterable[asyncio.Task[Any]], known_threads: Iterable[int]) -> list[str]:
    """Return the names of the tasks and threads that work for the present program."""
    frames = sys._current_frames()
    ignored = {*known_threads, threading.get_ident(), threading.main_thread().ident}
    threads = [each for each in threading.enumerate() if each.ident not in ignored]
    names = [each.name for each in threads if _works(each, frames.get(each.ident or 0))]
    return names + [task.get_name() for task in tasks if any(map(_is_own, task.get_stack()))]


def _works(thread: threading.Thread, frame: FrameType | None) -> bool:
    if isinstance(thread, threading.Timer):
        return own_modules.is_own(getattr(thread.function, "__module__", None) or "builtins")
    while frame is not None:
        is_item_of_pool = frame.f_globals is vars(concurrent.futures.thread) and frame.f_code.co_name == "run"
        if is_item_of_pool or _is_own(frame):
            return True
        frame = frame.f_back
    return False


def _is_own(frame: FrameType) -> bool:
    return own_modules.is_own(frame.f_globals.get("__name__") or "builtins")
