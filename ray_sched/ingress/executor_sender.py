"""Sends messages to executors without waiting.

Calls of the Cloudburst protocol are sent at once, and pins at the end of a turn of the loop. If an
executor's socket is full, those of calls are held until there is capacity again, and so are the messages
behind them. `flush` says when, so that new calls go elsewhere in the meantime.

Native messages are sent at once, or dropped: their numbers show what is missing. A peer with a local channel
gets them over that channel.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Iterable
from enum import Enum, auto
from functools import lru_cache
from typing import Final, NamedTuple

import zmq

from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE, TRIGGER
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.errors import BadMessageError
from ray_sched.ingress.port_watch import PortWatch
from ray_sched.ingress.request_ports import Drop
from ray_sched.wire.curve import Keys
from ray_sched.wire.local_channels import LocalChannel, process_address
from ray_sched.wire.message_types import split_process
from ray_sched.wire.ports import Layout, tcp
from ray_sched.wire.sockets import Channels, raise_socket_limit

HELD: Final = (CALL, SCHEDULE, TRIGGER)
"""Kinds of message that are held, in the order in which they are sent. Pins are not held: the Policy notices
lost ones, and a late pin does harm."""
MAX_HELD: Final = 10_000
"""Messages that are held for one executor."""
HOLD_S: Final = 4.0
"""Time that a message is held."""
RETRY_S: Final = 0.02
"""Time between two attempts to send held messages.

A socket has capacity when half of its messages are out.
"""
MAX_RETRIED: Final = 100
"""Executors in one attempt. Each takes 10 us."""
MAX_PLACES: Final = 1 << 14
SLICE: Final = 500
"""Held messages that are sent together."""
UNPIN_S: Final = 1.0
"""Time that an unpin waits for a connection to its executor."""

LINGER_MS: Final = 1000
"""The last errors for callers may take this long when the group stops."""
EXECUTOR_PORTS: Final = ("pin", "call", "schedule", "trigger")
"""Ports that this class connects to, besides "unpin"."""


class SendOutcome(Enum):
    FULL = auto()
    """The executor's socket has become full, so messages for it are now held."""
    HAS_CAPACITY = auto()
    """All held messages are gone, and the executor's socket has capacity again."""
    UNSENDABLE = auto()
    """A message of a kind that is never held could not be sent."""
    DROPPED = auto()


class SendReport(NamedTuple):
    outcome: SendOutcome
    address: Address
    kind: str = ""
    message: bytes = b""
    """The message that was dropped, if any."""


class ExecutorSender:
    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], layout: Layout, drop: Drop, keys: Keys | None = None
    ) -> None:
        most = raise_socket_limit(context)
        # No host names, because looking one up would block the loop.
        self._sockets = Channels(context, most, host_names=False, keys=keys)
        # An unpin that waits in a socket for a lost executor would reach its successor, after the new pin.
        self._connected = Channels(context, most, host_names=False, keys=keys, only_connected=True)
        self.ports = PortWatch(context, layout, keys)
        self.local: dict[str, LocalChannel] = {}
        """The local channels, by the ZeroMQ addresses of their peers: see `LocalPeers`."""
        self.has_work = False
        """True if `flush` has something to send or to report."""
        self._layout = layout
        self._place = lru_cache(MAX_PLACES)(self._place_of)
        self._route = lru_cache(MAX_PLACES)(self._route_of)
        self._drop = drop
        self._reports: list[SendReport] = []
        self._next = defaultdict[str, defaultdict[Address, list[bytes]]](
            lambda: defaultdict(list), {kind: defaultdict(list) for kind in HELD}
        )
        """Messages for the next `flush`. A schedule should arrive before its trigger."""
        self._held: dict[Address, dict[str, deque[tuple[float, bytes]]]] = {}
        """Held messages and their times, by executor and kind. The one that is tried next is first."""
        self._retry_at = 0.0
        self._unpins: dict[Address, tuple[float, list[bytes]]] = {}
        """Unpins that wait for a connection, and until when."""

    @property
    def held(self) -> int:
        """Number of held messages."""
        return sum(len(messages) for by_kind in self._held.values() for messages in by_kind.values())

    def send_typed(self, address: Address, body: bytes, message_type: bytes) -> None:
        """Send a message of the native protocol to one of an executor's processes.

        If that has no local channel, the message goes to the executor's port for calls.
        """
        of_process, of_executor = self._route(address, message_type)
        self.push(of_process if of_process in self.local else of_executor, body, message_type)

    def _route_of(self, address: Address, message_type: bytes) -> tuple[str, str]:
        place = self._place(address, CALL)
        return process_address(place, split_process(message_type)[1]), place

    def put(self, address: Address, kind: str, *messages: bytes) -> None:
        """Send messages with the next `flush`. `kind` is the port's name in the layout."""
        self._next[kind][address] += messages
        self.has_work = True

    def put_calls(self, sends: Iterable[tuple[Executor, str, bytes]]) -> None:
        """Send the messages of a dispatcher at once. If others wait, or one fails, `flush` sends the rest."""
        for executor, kind, message in sends:
            if not self.has_work:
                try:
                    if self._sockets.send_one(self._place(executor.address, kind), message):
                        continue
                except BadMessageError:  # `flush` reports it
                    pass
            self.put(executor.address, kind, message)

    def unpin(self, address: Address, function: bytes, now: float) -> None:
        """Send an unpin if there is a connection to the executor within `UNPIN_S`."""
        _, functions = self._unpins.get(address, (now, []))
        self._unpins[address] = now + UNPIN_S, [*functions, function]
        self.has_work = True

    def _send_unpins(self, now: float) -> None:
        for address, (until, functions) in list(self._unpins.items()):
            place = self._place(address, "unpin")
            left = functions[self._connected.send_all(place, functions) :]
            if left and now < until:
                self._unpins[address] = until, left
            else:
                del self._unpins[address]

    def flush(self, now: float) -> list[SendReport]:
        """Send the messages of this turn, and try held ones again. Return what happened since the last
        time."""
        if self._unpins:
            self._send_unpins(now)
        held = self._held
        if held and now >= self._retry_at:
            self._retry(now)
        for kind, executors in self._next.items():
            if not executors:
                continue
            for address, messages in executors.items():
                if address in held and kind in HELD:
                    self._hold(address, kind, messages, now)
                    continue
                left = self._send(address, kind, messages)
                if left and kind in HELD:
                    held[address] = {kind: deque() for kind in HELD}
                    self._hold(address, kind, left, now)
                    self._reports.append(SendReport(SendOutcome.FULL, address))
                elif left:
                    self._reports.append(SendReport(SendOutcome.UNSENDABLE, address))
                    self._drop_all(address, kind, left)
            executors.clear()
        reports, self._reports = self._reports, []
        self.has_work = bool(held or self._unpins)
        return reports

    def _send(self, address: Address, kind: str, messages: list[bytes]) -> list[bytes]:
        """Return the messages for which there was no capacity."""
        try:
            sent = self._sockets.send_all(self._place(address, kind), messages)
        except BadMessageError as error:
            self._drop("send", error)
            self._reports.append(SendReport(SendOutcome.UNSENDABLE, address))
            for message in messages:
                self._reports.append(SendReport(SendOutcome.DROPPED, address, kind, message))
            return []
        return messages[sent:]

    def _place_of(self, address: Address, kind: str) -> str:
        """Return the ZeroMQ address where an executor takes a kind of message."""
        ip, tid = address
        return tcp(ip, self._layout.port(getattr(self._layout, kind), tid))

    def _hold(self, address: Address, kind: str, messages: list[bytes], now: float) -> None:
        of_executor = self._held[address]
        capacity = max(0, MAX_HELD - sum(map(len, of_executor.values())))
        of_executor[kind].extend([(now, message) for message in messages[:capacity]])
        self._drop_all(address, kind, messages[capacity:])

    def _drop_all(self, address: Address, kind: str, messages: Iterable[bytes]) -> None:
        for message in messages:
            self._drop("send", f"the send queue to executor {address[0]}:{address[1]} is full")
            self._reports.append(SendReport(SendOutcome.DROPPED, address, kind, message))

    def _retry(self, now: float) -> None:
        """Send held messages while there is capacity, and drop those that were held for too long."""
        self._retry_at = now + RETRY_S
        held = self._held
        for address in list(itertools.islice(held, MAX_RETRIED)):
            of_executor = held.pop(address)
            schedules_left = False
            for kind, messages in of_executor.items():
                left: list[bytes] = []
                while messages and not left and not (kind == TRIGGER and schedules_left):
                    some = [message for _, message in itertools.islice(messages, SLICE)]
                    left = self._send(address, kind, some)
                    for _ in range(len(some) - len(left)):
                        messages.popleft()
                while messages and now - messages[0][0] > HOLD_S:
                    self._drop_all(address, kind, (messages.popleft()[1],))
                if kind == SCHEDULE:
                    schedules_left = bool(left)
            if any(of_executor.values()) or not self._has_capacity(address, of_executor):
                held[address] = of_executor
            else:
                self._reports.append(SendReport(SendOutcome.HAS_CAPACITY, address))

    def _has_capacity(self, address: Address, kinds: Iterable[str]) -> bool:
        """Return whether the executor's sockets take more. They may not, if the held messages were
        dropped."""
        return all([self._sockets.has_capacity(self._place(address, kind)) for kind in kinds])

    def give_up(self, address: Address, linger_ms: int = 0) -> None:
        """Drop all messages for an executor that left, so that its successor does not get them.

        An executor that says goodbye still runs calls, so it gets what can be sent within `linger_ms`.
        """
        self.has_work = True
        self._unpins.pop(address, None)
        self._connected.drop(self._place(address, "unpin"))
        held = self._held.pop(address, {})
        for kind in EXECUTOR_PORTS:
            messages = [message for _, message in held.get(kind, ())]
            messages += self._next[kind].pop(address, ())
            if messages and linger_ms:
                messages = self._send(address, kind, messages)
            self._drop_all(address, kind, messages)
            self._sockets.drop(self._place(address, kind), linger_ms=linger_ms)

    def push(self, address: str, *parts: bytes) -> bool:
        """Send a message to a ZeroMQ address at once. Returns False if the receiver takes no more."""
        channel = self.local.get(address)
        try:
            sent = self._sockets.send(address, *parts) if channel is None else channel.send(parts)
        except BadMessageError as error:
            self._drop("push", error)
            return True
        if not sent:
            self._drop("push", f"the send queue to {address} is full")
        return sent

    def has_local_channel(self, address: Address, key: str = "") -> bool:
        return process_address(self._place(address, CALL), key) in self.local

    def close_caller(self, address: str) -> None:
        """Close the socket to a client that has ended. A local channel ends with its peer."""
        self._sockets.drop(address)

    def close(self) -> None:
        self._sockets.close(LINGER_MS)
        self._connected.close()
        self.ports.close()
