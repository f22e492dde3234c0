"""The client's support for jobs: declaring the store keys that they need, and lazy futures.

A client keeps nothing of a job from `enqueue`. The job's future asks for the result when it is first used.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.client.future import Future
from ray_sched.client.futures_internals import LazyState
from ray_sched.client.transport.connection import Connection, MovedError
from ray_sched.code import sources
from ray_sched.core.catalog.registry import FUNCTIONS, PROGRAM, is_private
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.wire import jobs_pb2, ports
from ray_sched.wire.message_types import USES

R = TypeVar("R")

REPEAT_S: Final = 3600.0
"""After this time, the next job names all store keys again."""
REPLY_S: Final = 60.0
MAX_KEYS: Final = 1000
"""The most store keys in one message."""


class JobNeeds:
    """Sends the store keys that a client's jobs may need: see `Uses` in jobs.proto. Thread-safe."""

    def __init__(self, all_keys: Callable[[], Iterable[str]]) -> None:
        """`all_keys` returns the store keys that the client uses now, also those that it has given to
        `add`.
        """
        self._all_keys = all_keys
        self.last_job = -1
        """A `Future.number` from when the latest job or schedule was made."""
        self._keys: list[str] = []
        self._known: set[str] = set()
        self._sent: dict[str, int] = {}
        """How many store keys were named for each program. An executor's client makes jobs for many."""
        self._repeat_at = 0.0
        self._lock = new_reentrant_lock()

    def add(self, key: str) -> None:
        with self._lock:
            if key not in self._known and time.monotonic() < self._repeat_at:
                self._known.add(key)
                self._keys.append(key)

    def send(self, connection: Connection, program: str, function: str) -> None:
        """Send the new store keys before a job or schedule of this function. Raises NotRunningError."""
        self.last_job = next(Future.numbers)
        with self._lock:
            if (now := time.monotonic()) >= self._repeat_at:
                self._keys, self._sent, self._repeat_at = [*self._all_keys()], {}, now + REPEAT_S
                self._known = {*self._keys}
            if is_private(function):  # on an executor, another client may have registered it
                self.add(FUNCTIONS + function)
                if sources.given is not None and sources.given.digest:
                    self.add(FUNCTIONS + PROGRAM + sources.given.digest)
            for start in range(self._sent.get(program, 0), len(self._keys), MAX_KEYS):
                uses = jobs_pb2.Uses(program=program, keys=self._keys[start : start + MAX_KEYS])
                self._request(connection, [uses.SerializeToString(), USES])
            self._sent[program] = len(self._keys)

    def repeat(self) -> None:
        """Let the next job name all store keys again, because a request may have been lost."""
        self._repeat_at = 0.0

    def _request(self, connection: Connection, parts: list[bytes]) -> None:
        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            if isinstance(reply, RaySchedError) or any(reply[1:]):
                self.repeat()
            if isinstance(reply, MovedError):  # the job is sent again, too
                with contextlib.suppress(NotRunningError):
                    self._request(connection, parts)

        connection.send_request(ports.FUNCTION_CALL, parts, "keep store keys", REPLY_S, on_reply)


class JobFuture(Future[R], LazyState):
    """The future of a call that the scheduler has, and that the client does not wait for.

    The first use of the future calls `watch`.
    """

    def defer(self, watch: Callable[[Future[Any]], None], ending_s: Callable[[str], float]) -> None:
        """Put off `watch` until the future is first used. After Ctrl-C, it is called a second time.

        `ending_s` returns how long to wait for the result of an id: 0 unless the call has ended.
        """
        self._ending_s = ending_s
        self.call_at_first_use(watch)

    def done(self, timeout_s: float = 0.0) -> bool:
        if not self.is_watched and not self._awaits_inputs():  # the call may have ended long ago
            timeout_s = max(timeout_s, self._ending_s(self.id))
        return super().done(timeout_s)

    def _awaits_inputs(self) -> bool:
        """Return whether this future needs a pending call to compare the arguments of an idempotency key."""
        unvisited: list[Future[Any]] = [self]
        seen: set[Future[Any]] = set()
        while unvisited:  # a chain of jobs may be longer than the recursion limit
            call = unvisited.pop().keyed
            if call is None:
                continue
            inputs = call.comparison.dependencies.futures.values()
            unfinished = {each for each in inputs if each not in seen and not each.has_ended()}
            if not all(self._ending_s(each.id) for each in unfinished):
                return True
            seen |= unfinished
            unvisited += unfinished
        return False
