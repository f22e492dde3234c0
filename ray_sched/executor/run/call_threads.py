"""The threads for synchronous calls with the option `threads`. `async_calls.py` decides how many run.

A thread serves call after call, so that a session in a `threading.local` stays open. These are daemon
threads, unlike those of a `ThreadPoolExecutor`: a blocked call of a local group must not hang its program.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue


class CallThread(threading.Thread):
    """Calls the functions that it is given, one after the other."""

    def __init__(self) -> None:
        super().__init__(name="executor-call", daemon=True)
        self._work = SimpleQueue[Callable[[], None] | None]()

    def submit(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def close(self) -> None:
        """Let the thread exit after its work."""
        self._work.put(None)

    def run(self) -> None:
        while (work := self._work.get()) is not None:
            work()
            del work  # it refers to the call's arguments


class CallThreads:
    """A pool that grows on demand. Its user holds the executor's lock. Each new thread calls `prepare`."""

    def __init__(self, prepare: Callable[[], None]) -> None:
        self._prepare = prepare
        self._idle: list[CallThread] = []
        self._all: set[CallThread] = set()

    def acquire(self) -> CallThread:
        """Return an idle thread. Raises RuntimeError if the system allows no further one."""
        if self._idle:
            return self._idle.pop()
        thread = CallThread()
        thread.submit(self._prepare)
        thread.start()
        self._all.add(thread)
        return thread

    def release(self, thread: CallThread) -> None:
        if thread in self._all:
            self._idle.append(thread)

    def run_in_idle(self, work: Callable[[], None]) -> None:
        """Let each idle thread call a function."""
        for thread in self._idle:
            thread.submit(work)

    def discard(self, thread: CallThread) -> None:
        self._all.discard(thread)
        thread.close()

    def clear(self) -> None:
        """Let all threads exit after their present calls. Later calls get new ones."""
        self._idle.clear()
        for thread in self._all.copy():
            self.discard(thread)
