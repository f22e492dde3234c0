"""Forwards requests to the Scheduler and to the StatsReporter, and events to the Policy.

All classes are for the loop's thread. The actors' answers come back through its mailbox.
"""

from __future__ import annotations

import itertools
import math
import random
import time
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ray_sched.cluster.actor_client import ActorClient, Worker, unwrap_error
from ray_sched.cluster.messages import Event
from ray_sched.core.stats.history import Ring, serving
from ray_sched.errors import NoResourcesError
from ray_sched.ingress.executor_sender import ExecutorSender
from ray_sched.ingress.mailbox import Mailbox
from ray_sched.ingress.request_ports import Counts, Drop, Peer
from ray_sched.observe.metrics import Histogram
from ray_sched.wire import ports
from ray_sched.wire.codec import Reply, error_name, refusal

MAX_FORWARDED: Final = 512
"""The most unanswered requests of each port. Further ones are refused at once."""
MAX_FORWARDED_BYTES: Final = 512 * 2**20
"""The limit for the size of the unanswered requests of each port."""
MAX_REPORTS: Final = 64
"""The most unanswered requests for reports."""
FLUSH_S: Final = 0.01
"""Time in which events are collected for a batch, unless one is urgent."""
RETRY_S: Final = 0.2
"""Time after which a request or a batch is sent again, if its actor has failed."""
MAX_EVENTS: Final = 50_000
"""The most events that wait while the Policy does not answer. The oldest are dropped."""
REQUEST_THREADS: Final = 32
"""Threads for each port, so that slow requests do not delay those of other ports."""

LoopMailbox = Mailbox[Callable[[float], None]]


@dataclass(frozen=True)
class Forwarded:
    """A request that waits for the Scheduler."""

    method: str
    port: int
    body: bytes
    peer: Peer
    deadline: float
    id: str
    """The request's id, for `ray-sched why`."""


class _PortRequests:
    """The requests of one port that the Scheduler has not answered, including those that timed out."""

    def __init__(self, port: int) -> None:
        self.worker = Worker(f"request-{port}", REQUEST_THREADS)
        self.unanswered = 0
        self.bytes = 0

    def has_capacity(self, size: int) -> bool:
        return self.unanswered < MAX_FORWARDED and (
            self.bytes + size <= MAX_FORWARDED_BYTES or not self.unanswered
        )


class RequestForwarding:
    """Each request gets one reply: the Scheduler's, or a refusal when it times out.

    While the Scheduler restarts, a request is sent again. Its previous process may have carried the request
    out, so the Scheduler refuses those that are not safe to repeat.
    """

    def __init__(
        self,
        request_timeout_s: float,
        scheduler: ActorClient,
        mailbox: LoopMailbox,
        counts: Counter[str],
        answer: Callable[[Peer, Reply], None],
        history: Ring,
        on_registered: Callable[[str], None],
    ) -> None:
        self._timeout_s = request_timeout_s
        self._scheduler = scheduler
        self._mailbox = mailbox
        self._counts = counts
        self._answer = answer
        self._by_port = {port: _PortRequests(port) for port in ports.REQUEST_PORTS}
        self._history = history
        self._on_registered = on_registered
        prefix = f"r{random.SystemRandom().getrandbits(32):08x}"
        self._ids = (f"{prefix}-{number}" for number in itertools.count(1))
        self._waiting: dict[str, Forwarded] = {}
        """The requests without a reply, by id."""
        self._failed = deque[tuple[float, Forwarded]]()
        """The requests that are sent again, each with its time."""
        self.took = Histogram("forwarded")

    def __len__(self) -> int:
        return len(self._waiting)

    def forward(self, method: str, port: int, body: bytes, peer: Peer, now: float) -> None:
        """Call a method of the Scheduler with a request's unparsed body. The reply goes out later.

        Raises NoResourcesError if too many requests of this port are unanswered.
        """
        pending, size = self._by_port[port], len(body)
        if not pending.has_capacity(size):
            raise NoResourcesError(
                f"the scheduler has {pending.unanswered} pending requests of this type: try again"
            )
        request = Forwarded(method, port, body, peer, now + self._timeout_s, next(self._ids))
        self._note(request.id, now, "a request arrived on port {}, and was forwarded to the Scheduler", port)
        self._counts["forwarded"] += 1
        self._waiting[request.id] = request
        pending.unanswered += 1
        pending.bytes += size
        self._send(request, is_repeated=False)

    def _send(self, request: Forwarded, *, is_repeated: bool) -> None:
        def answered(reply: Reply | None, error: BaseException | None) -> None:
            self._mailbox.put(lambda now: self._answered(request, reply, now))

        arguments = request.body, request.deadline, request.id, is_repeated
        # The worker always has capacity, because `MAX_FORWARDED` is smaller than its limit.
        self._by_port[request.port].worker.ask(self._scheduler, request.method, arguments, answered)

    def sweep(self, now: float) -> None:
        """Refuse the requests that have waited too long, and repeat those that have failed."""
        for request in [request for request in self._waiting.values() if now >= request.deadline]:
            del self._waiting[request.id]
            reason = f"the scheduler did not respond within {self._timeout_s:g} s: try again"
            self._reply(request, refusal(NoResourcesError(reason)), now)
        while self._failed and now >= self._failed[0][0]:
            _, request = self._failed.popleft()
            if request.id in self._waiting:
                self._send(request, is_repeated=True)
            else:
                self._free_capacity(request)

    def close(self) -> None:
        for pending in self._by_port.values():
            pending.worker.close()

    def _free_capacity(self, request: Forwarded) -> None:
        pending = self._by_port[request.port]
        pending.unanswered -= 1
        pending.bytes -= len(request.body)

    def _answered(self, request: Forwarded, reply: Reply | None, now: float) -> None:
        if reply is None:  # the Scheduler is not running
            self._failed.append((now + RETRY_S, request))
            return
        self._free_capacity(request)
        if reply.registered:
            self._on_registered(reply.registered)
        if self._waiting.pop(request.id, None) is None:  # it timed out before
            self._counts["late_answers"] += 1
            return
        self.took.observe(now - (request.deadline - self._timeout_s))
        self._reply(request, reply, now)

    def _reply(self, request: Forwarded, reply: Reply, now: float) -> None:
        self._answer(request.peer, reply)
        if reply.reason:
            self._note(request.id, now, "the request is refused: {}", error_name(reply))
        else:
            self._note(request.id, now, "the request is answered")

    def _note(self, request: str, now: float, what: str, *facts: object) -> None:
        with serving(request):
            self._history.note(now, (), what, *facts)


class ReportForwarding:
    """Forwards the requests of commands such as `status`. They appear in no statistics or history."""

    def __init__(
        self, stats: ActorClient, worker: Worker, mailbox: LoopMailbox, reply: Callable[[Peer, Reply], None]
    ) -> None:
        self._stats = stats
        self._worker = worker
        self._mailbox = mailbox
        self._reply = reply
        self._unanswered = 0

    def forward(self, body: bytes, peer: Peer, now: float) -> None:
        """Forward a request; the reply goes out later. Raises NoResourcesError if too many are unanswered."""

        def answered(report: bytes, error: BaseException | None) -> None:
            reply = Reply(report)
            if isinstance(error, Exception):
                reply = refusal(unwrap_error(self._stats.role, error))
            self._mailbox.put(lambda now: self._answer(peer, reply))

        if self._unanswered >= MAX_REPORTS or not self._worker.ask(self._stats, "report", (body,), answered):
            raise NoResourcesError("the group has too many pending requests for reports: try again")
        self._unanswered += 1

    def _answer(self, peer: Peer, reply: Reply) -> None:
        self._unanswered -= 1
        self._reply(peer, reply)


class EventForwarding:
    """Sends events in order, in numbered batches. A batch that failed is sent again before later ones."""

    def __init__(self, policy: ActorClient, worker: Worker, mailbox: LoopMailbox, drop: Drop) -> None:
        self._policy = policy
        self._worker = worker
        self._mailbox = mailbox
        self._drop = drop
        self._events: list[Event] = []
        self._flush_at = math.inf
        """When `_events` become the next batch, if the one before is confirmed by then."""
        self._sending: list[Event] = []
        """The batch that the Policy has not confirmed."""
        self.due_at = math.inf
        """When `send` has to be called."""
        self._sender = random.SystemRandom().getrandbits(48)
        self._number = 0

    def add(self, event: Event, *, urgent: bool = False) -> None:
        if urgent:
            self._flush_at = -math.inf
        elif not self._events:
            self._flush_at = time.monotonic() + FLUSH_S
        self._events.append(event)
        if not self._sending:
            self.due_at = self._flush_at

    def drop_oldest(self) -> None:
        """Drop the oldest events if too many wait."""
        if len(self._events) > MAX_EVENTS:
            self._drop("events", f"the policy is not responding, {len(self._events)} events are queued")
            del self._events[: len(self._events) - MAX_EVENTS]

    def send(self, now: float) -> None:
        """Send the batch that has failed, or else the next one."""
        if not self._sending:
            self._sending, self._events = self._events, []
            self._flush_at = math.inf
            self._number += 1
        self.due_at = math.inf
        arguments = self._sending, self._sender, self._number

        def answered(_: object, error: BaseException | None) -> None:
            self._mailbox.put(lambda now: self._answered(error, now))

        if not self._worker.ask(self._policy, "on_events", arguments, answered):
            self.due_at = now + RETRY_S

    def _answered(self, error: BaseException | None, now: float) -> None:
        if error is None:
            self._sending = []
            self.due_at = self._flush_at
        else:
            self.due_at = now + RETRY_S


InLoop = Callable[[Callable[[float], Any]], None]


class Outlets(NamedTuple):
    """Where the handlers of the Ingress send messages, events and counts."""

    executors: ExecutorSender
    policy: EventForwarding
    counts: Counts
    in_loop: InLoop | None = None
    """Lets other threads call a function in the loop. Without it, the handlers wait for the disk."""
