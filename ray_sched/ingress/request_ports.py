"""Receives messages on the scheduler's ports, and sends the replies.

Each request gets exactly one reply, also if it does not parse. Pushed messages have no reply: those that do
not parse are counted. Nothing here waits or raises an error in the loop.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import zmq

from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.observe.metrics import REFUSED
from ray_sched.wire.codec import WANTS_REASON, Reply, error_name, refusal
from ray_sched.wire.readiness import Socket, has_message
from ray_sched.wire.sockets import (
    DONTWAIT,
    DONTWAIT_SNDMORE,
    MONITOR_EVENT,
    receive,
    receive_part,
    receive_request,
    send_part,
)

log = logging.getLogger(__name__)

MAX_MESSAGES: Final = 64
"""The most messages of one port that are handled before the next port has its turn."""
TURN_S: Final = 0.01
"""The next port also has its turn after this time: a message may have hundreds of calls."""
REPLIES_TOGETHER: Final = 16
"""The most replies that are sent together.

Sent one by one, each would wake ZeroMQ's thread. But a large group would keep that thread and the clients
waiting. So a turn's first group is half of its usual number of replies, and later groups are larger.
"""

Drop = Callable[[str, object], None]
"""Count and log a message that is ignored: its kind, and why."""
Handlers = dict[Any, Callable[[Socket, float], bool]]
"""By socket: a function that handles its messages, given the monotonic time, and returns True if there may be
more."""


Peer = tuple[Socket, list[bytes], bool]
"""Where a reply goes: the socket, the envelope, and whether the peer wants the reason of a refusal."""
AnyReply = Reply | bytes
"""A reply without a reason may be just bytes, because making a named tuple takes longer."""

KEEP_ALIVE_PROBES: Final = 127
"""The most probes that Linux allows.

With them, TCP closes the connection of a sleeping computer only after `programs.TCP_TIMEOUT_S`, so that its
program does not count as dead.
"""


class Counts(Counter[str]):
    """What the Ingress has done since its start."""

    def __init__(self) -> None:
        super().__init__()
        self.warn = RateLimitedWarnings(log).add

    def drop(self, what: str, why: object) -> None:
        """Count a message that is ignored, and log it, but not each time."""
        self[f"dropped_{what}"] += 1
        self.warn(f"dropped a message ({what})", why)


class Limit(NamedTuple):
    """Size limit for the messages of a port.

    Larger ones are refused with a reason. Above `hard_bytes`, ZeroMQ closes the connection.
    """

    max_bytes: int
    setting: str = ""
    """The setting that changes the limit, if there is one."""

    @property
    def hard_bytes(self) -> int:
        return 2 * self.max_bytes

    def exceeded(self, size: int) -> BadMessageError:
        return BadMessageError(
            f"a message of {size} bytes: the limit is {self.max_bytes}"
            + (f" ({self.setting})" if self.setting else "")
        )


def request_handler(
    handle: Callable[[bytes, Peer, float], AnyReply | None],
    limit: Limit,
    counts: Counter[str],
    drop: Drop,
    before_replies: Callable[[], None] = lambda: None,
    receive_request: Callable[[Socket], list[bytes]] = receive_request,
    typed: Mapping[bytes, Callable[[bytes, Peer, float], AnyReply | None]] = {},
) -> Callable[[Socket, float], bool]:
    """Return the function for a ROUTER socket with REQ peers.

    `handle` returns the reply, or None if it comes later. `before_replies` is called before each group of
    replies. `typed` has the handlers of our own messages (see `wire/message_types.py`).
    """
    max_bytes, handlers = limit.max_bytes, {WANTS_REASON: handle, **typed}

    def send(replies: list[tuple[Peer, AnyReply]]) -> None:
        before_replies()
        for peer, reply in replies:
            reply_to(peer, reply, drop)
        replies.clear()

    usual = 1.0  # requests in a turn, on average

    def on_readable(socket: Socket, now: float) -> bool:
        nonlocal usual
        together = min(int(usual / 2 + 0.9), REPLIES_TOGETHER // 2)
        last = int(usual)
        replied = exhausted = False
        until = time.monotonic() + TURN_S
        replies: list[tuple[Peer, AnyReply]] = []
        for number in range(MAX_MESSAGES):
            try:
                if number == last and not has_message(socket):
                    exhausted = True
                    break
                frames = receive_request(socket)
            except zmq.Again:
                exhausted = True
                break
            # As in a REP socket, the envelope ends with the first empty frame.
            try:
                end = frames.index(b"", 1) + 1
            except ValueError:
                drop("no_envelope", "a request without an empty delimiter frame")
                continue
            body = frames[end:]
            handler = handlers.get(body[1]) if len(body) > 1 else None
            wants_reason = handler is not None
            peer = socket, frames[:end], wants_reason
            reply: AnyReply | None
            try:
                if len(body) != 1 + wants_reason:
                    raise BadMessageError(f"a request of {len(body)} parts: send one")
                if len(body[0]) > max_bytes:
                    raise limit.exceeded(len(body[0]))
                reply = (handler or handle)(body[0], peer, now)
            except RaySchedError as error:
                reply = refused = refusal(error)
                count_refusal(counts, refused)
            except Exception as error:  # a bug: it fails only this request
                log.exception("a request failed")
                counts["failed"] += 1
                reply = refusal(error)
            if reply is not None:
                replies.append((peer, reply))
                if len(replies) == together:
                    send(replies)
                    replied = True
                    together = min(2 * together, REPLIES_TOGETHER)
            if time.monotonic() > until:
                break
        if number:
            usual += (number - usual) / 8
        if replies:
            send(replies)
            replied = True
        # Sending may have consumed the signal that a new message is there (see `Readiness`).
        return not exhausted or (replied and has_message(socket))

    return on_readable


def push_handler(
    port: int,
    handle: Callable[[bytes, float], None],
    limit: Limit,
    counts: Counter[str],
    drop: Drop,
    receive: Callable[[Socket], list[bytes]] = receive,
) -> Callable[[Socket, float], bool]:
    """Return the function for a PULL socket."""
    max_bytes = limit.max_bytes

    def on_readable(socket: Socket, now: float) -> bool:
        until = time.monotonic() + TURN_S
        for number in range(MAX_MESSAGES):
            if number and time.monotonic() > until:
                break
            try:
                if number == 1 and not has_message(socket):
                    return False
                frames = receive(socket)
            except zmq.Again:
                return False
            try:
                if len(frames) != 1:
                    raise BadMessageError(f"a message of {len(frames)} parts: send one")
                if len(frames[0]) > max_bytes:
                    raise limit.exceeded(len(frames[0]))
                handle(frames[0], now)
            except RaySchedError as error:
                drop(f"port_{port}", error)
            except Exception as error:  # a bug: it costs only this message
                log.exception("a message on port %d failed", port)
                counts["failed"] += 1
                drop(f"port_{port}", error)
        return True

    return on_readable


def reply_to(peer: Peer, reply: AnyReply, drop: Drop) -> None:
    socket, envelope, wants_reason = peer
    body, reason = (reply, "") if isinstance(reply, bytes) else reply[:2]
    try:
        for part in envelope:
            send_part(socket, part, DONTWAIT_SNDMORE)
        if wants_reason:
            send_part(socket, body, DONTWAIT_SNDMORE)
            send_part(socket, reason.encode(), DONTWAIT)
        else:
            send_part(socket, body, DONTWAIT)
    except zmq.ZMQError as error:
        drop("reply", error)


def count_refusal(counts: Counter[str], reply: Reply) -> None:
    counts["refused"] += 1
    counts[f"{REFUSED}{error_name(reply)}"] += 1


class Connections:
    """Tracks the connections of a socket.

    Their numbers are used again: read `closed` before noting a new one.
    """

    def __init__(self, server: Socket) -> None:
        self.events: Socket = server.get_monitor_socket(int(zmq.EVENT_DISCONNECTED))
        """A socket that is readable when a connection was closed."""
        self.latest = -1
        """The connection of the latest message."""

    def receive(self, server: Socket) -> list[bytes]:
        """Receive a message like `sockets.receive`, and note its connection in `latest`."""
        first = receive_part(server, DONTWAIT, False)
        self.latest = int(first.get(zmq.SRCFD))
        return receive(server, first.bytes) if first.more else [first.bytes]

    def closed(self) -> Iterator[int]:
        """Yield the connections that were closed since the last call."""
        while True:
            try:
                event, *_ = receive(self.events)
            except zmq.Again:
                return
            yield MONITOR_EVENT.unpack(event)[1]
