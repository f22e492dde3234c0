"""What most parts of an executor need: its address, its lock, its load, and its connections."""

from __future__ import annotations

import threading
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import zmq

from ray_sched.config import Config
from ray_sched.core.runs.events import Event, PinArrived
from ray_sched.core.runs.load import CacheLog, ExecutorLoad
from ray_sched.errors import NoResourcesError
from ray_sched.executor.run.call_history import History
from ray_sched.journal.runtime_folder import runtime_file
from ray_sched.kvs.circuit_breaker import CircuitBreaker
from ray_sched.kvs.client import KvsClient
from ray_sched.wire.authentication import Authenticator
from ray_sched.wire.curve import Keys
from ray_sched.wire.sockets import Channels, new_context, raise_socket_limit

EVICTED_LINGER_MS: Final = 1000
MAX_USER_MESSAGES: Final = 10_000
"""User messages that may wait to be received. Further ones replace the oldest."""


class Outbox:
    """Sends user messages, and the triggers, continuations and results of the Cloudburst protocol.

    Thread-safe, because functions may start threads that send messages.
    It has at most `connections` sockets. The least recently used one is closed first.
    """

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], connections: int, keys: Keys | None = None
    ) -> None:
        # Peers choose the addresses, and looking up a host name would block all messages.
        self._sockets = Channels(
            context, connections, host_names=False, keys=keys, evicted_linger_ms=EVICTED_LINGER_MS
        )
        self._lock = threading.RLock()  # a destructor may send a user message while this thread sends

    def send(self, address: str, message: bytes) -> None:
        """Send a message without waiting.

        Raises NoResourcesError if the receiver's queue is full, BadMessageError if the address is invalid.
        """
        with self._lock:
            sent = self._sockets.send(address, message)
        if not sent:
            raise NoResourcesError(f"{address} is not accepting more messages")

    def close(self, linger_ms: int) -> None:
        """Close all sockets. Messages that wait in them are sent within `linger_ms`, or dropped."""
        with self._lock:
            self._sockets.close(linger_ms)


class Unlocked:
    """A context in which a lock is released."""

    def __init__(self, lock: threading.Lock) -> None:
        self._lock = lock

    def __enter__(self) -> None:
        self._lock.release()

    def __exit__(self, *error: object) -> None:
        self._lock.acquire()


@dataclass(frozen=True)
class FunctionsChanged:
    """Functions with these names were registered again."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class FunctionsUnchecked:
    """These functions may have been registered again, because the periodic check was skipped."""

    names: tuple[str, ...]


@dataclass(frozen=True)
class FunctionsUnused:
    """The store has removed values that these functions need, so no call has them."""

    names: tuple[str, ...]


FunctionEvent = FunctionsChanged | FunctionsUnchecked | FunctionsUnused


class EventQueue:
    """Events that have arrived and are not handled yet. Any thread may add some."""

    def __init__(self) -> None:
        self.queued: deque[Event | FunctionEvent] = deque()
        self.has_pins = False
        """Whether pins have arrived since this was reset."""

    def add(self, event: Event | FunctionEvent) -> None:
        self.queued.append(event)
        if isinstance(event, PinArrived):
            self.has_pins = True


class ExecutorBase:
    """Executor thread `tid` on `ip`. `Components` adds the parts, and each of them gets this object."""

    def __init__(self, config: Config, ip: str, tid: int, kind: str, history: History, key: str = "") -> None:
        self.config = config
        self.ip = ip
        self.tid = tid
        self.kind = kind
        self.key = key
        """The key of a program's process; "" in the executor's actor."""
        self.place = f"{ip}:{tid}"
        self.history = history
        self.keys = Keys.of_executor(config.security.curve)
        self.lock = threading.Lock()
        self.unlocked = Unlocked(self.lock)
        self.stopping = threading.Event()
        self.load = ExecutorLoad(CacheLog(threading.Lock()))
        self.events = EventQueue()
        self.inbox: deque[bytes] = deque(maxlen=MAX_USER_MESSAGES)
        """The user messages that have arrived."""
        self.context = new_context()
        self.outbox = Outbox(self.context, raise_socket_limit(self.context), self.keys)
        self.kvs = KvsClient(
            config.kvs_host,
            ip,
            timeout_s=config.kvs.timeout_s,
            retries=config.constants.kvs_retries,
            routing_ports=config.kvs.routing_ports,
            keys=self.keys,
            users=config.user_ids,
            breaker=CircuitBreaker.of_group(config),
        )
        self.authenticator = Authenticator(self.context, self.keys, config.user_ids)

    def file_of(self, key: str, suffix: str) -> Path:
        """Return the path of a file of the executor's actor, or of its process with this key."""
        own = runtime_file(self.config, f"{self.ip}-{self.tid}")
        return own.with_name(f"{own.name}-{key}{suffix}" if key else own.name + suffix)
