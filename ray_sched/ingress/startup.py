"""The phases of an Ingress, and the requests that wait until it serves.

| phase | the Ingress | next phase |
| --- | --- | --- |
| STARTING | waits for the DAGs, the executors, and the file of jobs | RESTORING |
| RESTORING | reads the calls of its journal, in slices; it sends and writes nothing for them | BEHIND |
| BEHIND | goes on with its calls, but lacks an update of the Scheduler | SERVING |
| SERVING | takes new calls | BEHIND, if an update is lost |
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple, Protocol

from ray_sched.core.slices import LongWork, Work
from ray_sched.errors import KvsError, NoResourcesError, RaySchedError
from ray_sched.ingress.held_requests import Handle
from ray_sched.ingress.request_ports import AnyReply, Counts, Peer
from ray_sched.wire.codec import Reply, refusal

MAX_DEFERRED: Final = 100_000
BYTES_PER_CALL: Final = 50
"""The assumed size of a call, to estimate how many calls a request has."""


class Phase(Enum):
    STARTING = auto()
    RESTORING = auto()
    BEHIND = auto()
    SERVING = auto()


STARTING, RESTORING, BEHIND, SERVING = Phase
DAGS, EXECUTORS = "dags", "executors"
"""What the Ingress learns from the Scheduler, and from the Policy."""


class Restorer(Protocol):
    def open_files(self) -> None:
        """Open what `restore` reads. Raises KvsError if the store is not there yet."""

    def restore(self, now: float) -> Work[None]:
        """Restore the calls of an earlier process."""

    def on_restored(self, now: float) -> None:
        """Apply the events that had to wait for these calls."""


class _Deferred(NamedTuple):
    deadline: float
    handle: Callable[[float], None]
    peer: Peer
    size: int


class Startup:
    """Owns the phase. `answer` sends a delayed reply. A request waits for `timeout_s` at most."""

    def __init__(
        self, restorer: Restorer, work: LongWork, counts: Counts, answer: Callable[[Peer, Reply], None],
        timeout_s: float,
    ) -> None:  # fmt: skip
        self.phase = STARTING
        self.lacks = {DAGS, EXECUTORS}
        self.serving = threading.Event()
        """Lets other threads wait for the phase SERVING."""
        self.deferred: deque[_Deferred] = deque()
        self._deferred_pushes: deque[Callable[[float], None]] = deque(maxlen=MAX_DEFERRED)
        self._restorer = restorer
        self._work = work
        self._counts = counts
        self._answer = answer
        self._timeout_s = timeout_s

    @property
    def is_restored(self) -> bool:
        """True once the table has the calls of an earlier process."""
        return self.phase in (BEHIND, SERVING)

    def on_learned(self, what: str, now: float) -> None:
        self.lacks.discard(what)
        self.advance(now)

    def on_update_lost(self) -> None:
        self.lacks.add(DAGS)
        if self.phase is SERVING:
            self.phase = BEHIND
            self.serving.clear()

    def advance(self, now: float) -> None:
        """Go to the next phase, if nothing is missing for it."""
        if self.lacks:
            return
        if self.phase is STARTING:
            try:
                self._restorer.open_files()
            except KvsError as error:
                self._counts.warn("the scheduler cannot open the job database yet", error)
                return
            self.phase = RESTORING
            self._work.start(self._restorer.restore(now), now, self._on_restored)
        elif self.phase is BEHIND:
            self.phase = SERVING
            self.serving.set()
            self._work.start(self._handle_deferred(), now)

    def _on_restored(self, _: None) -> None:
        self.phase = BEHIND
        self._restorer.on_restored(self._work.now)
        self.advance(self._work.now)

    # --- requests that come too early ---

    def when_serving(
        self, handle: Handle, around_wait: Callable[[Handle], Handle] = lambda wait: wait
    ) -> Handle:
        """Return a handler that lets requests wait for the phase SERVING.

        `around_wait` is a decorator for the function that defers a request.
        """

        def handle_later(body: bytes, peer: Peer, now: float) -> None:
            try:
                if (reply := handle(body, peer, now)) is not None:
                    self._answer(peer, reply if isinstance(reply, Reply) else Reply(reply))
            except RaySchedError as error:
                self._answer(peer, refusal(error))

        @around_wait
        def defer(body: bytes, peer: Peer, now: float) -> None:
            later = partial(handle_later, body, peer)
            self.deferred.append(_Deferred(now + self._timeout_s, later, peer, len(body)))

        def handle_or_defer(body: bytes, peer: Peer, now: float) -> AnyReply | None:
            return (handle if self.phase is SERVING and not self.deferred else defer)(body, peer, now)

        return handle_or_defer

    def pushed_when_serving(self, handle: Callable[[bytes, float], None]) -> Callable[[bytes, float], None]:
        """Like `when_serving`, for a port without replies. Its messages wait without a time-out."""

        def handle_or_defer(body: bytes, now: float) -> None:
            if self.phase is SERVING and not self._deferred_pushes:
                handle(body, now)
            else:
                self._deferred_pushes.append(partial(handle, body))

        return handle_or_defer

    def refuse_expired(self, now: float) -> None:
        """Refuse the requests that have waited too long for other actors, which may never answer."""
        while self.phase in (STARTING, BEHIND) and self.deferred and now >= self.deferred[0].deadline:
            error = NoResourcesError("the scheduler is still starting: try again")
            self._answer(self.deferred.popleft().peer, refusal(error))

    def _handle_deferred(self) -> Work[None]:
        while self.phase is SERVING and self.deferred:
            request = self.deferred.popleft()
            request.handle(self._work.now)
            yield 1 + request.size // BYTES_PER_CALL
        while self.phase is SERVING and self._deferred_pushes:
            try:
                self._deferred_pushes.popleft()(self._work.now)
            except RaySchedError as error:
                self._counts.drop("deferred", error)
            yield 1
