"""Receives messages on the scheduler's ports, and sends the replies.

Each request gets exactly one reply, also if it does not parse. Pushed messages have no reply: those that do
not parse are counted. Nothing here waits or raises an error in the loop.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import zmq

from ray_sched.errors import BadMessageError, ConfigError, RaySchedError
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.observe.metrics import REFUSED
from ray_sched.wire.codec import ACCEPTED, WANTS_REASON, Reply, error_name, refusal
from ray_sched.wire.local_channels import LocalChannel
from ray_sched.wire.readiness import Socket, has_message
from ray_sched.wire.sizes import Limit
from ray_sched.wire.sockets import (
    DONTWAIT,
    DONTWAIT_SNDMORE,
    MONITOR_EVENT,
    receive,
    receive_part,
    send_part,
    take_message,
    take_request,
)
from ray_sched.wire.versions import mismatch, other_protocol_in

log = logging.getLogger(__name__)

MAX_MESSAGES: Final = 64
"""The most messages of one port that are handled before the next port has its turn."""
TURN_S: Final = 0.01
"""The next port also has its turn after this time: a message may have hundreds of calls."""
REPLIES_TOGETHER: Final = 16
"""The most replies that are sent together.

Sent one by one, each would wake ZeroMQ's thread. But a large group would keep that thread and the clients
waiting. So in each loop iteration, the first group has half of an iteration's usual number of replies, and
later groups are larger.
"""

Drop = Callable[[str, object], None]
"""Count and log a message that is ignored: its kind, and why."""
Handlers = dict[Any, Callable[[Any, float], bool]]
"""By socket: a function that handles its messages, given the monotonic time, and returns True if there may be
more."""

Take = Callable[[Any], "list[bytes] | None"]
"""Returns the parts of the next message of a socket; None if there is none."""
_OnMessage = Callable[[Any, list[bytes], float], None]

Peer = tuple[Socket | LocalChannel, list[bytes], bool]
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


def request_handler(
    handle: Callable[[bytes, Peer, float], AnyReply | None],
    limit: Limit,
    counts: Counts,
    before_replies: Callable[[], None],
    take: Take | None = take_request,
    typed: Mapping[bytes, Callable[[bytes, Peer, float], AnyReply | None]] = {},
) -> Callable[[Any, float], bool]:
    """Return the function for a ROUTER socket with REQ peers; without `take`, for its port's local channels.

    `handle` returns the reply, or None if it comes later. `before_replies` is called before each group of
    replies. `typed` has the handlers of native messages (see `wire/message_types.py`).
    """
    max_bytes, handlers = limit.max_bytes, {WANTS_REASON: handle, **typed}
    replies: list[tuple[Peer, AnyReply]] = []
    usual = 1.0  # replies in a turn, on average
    sent = 0  # replies in this turn

    def on_request(socket: Any, frames: list[bytes], now: float) -> None:
        if take is None:  # the channel names the sender, so the identity that a ROUTER socket adds is empty
            frames.insert(0, b"")
        try:
            end = frames.index(b"", 1) + 1  # as in a REP socket, the envelope ends with the first empty frame
        except ValueError:
            counts.drop("no_envelope", "a request without an empty delimiter frame")
            return
        parts = len(frames) - end
        wants_reason = parts > 1 and frames[end + 1] in handlers
        peer = socket, frames[:end], wants_reason
        try:
            if parts != 1 + wants_reason:
                if parts == 2 and (protocol := other_protocol_in(frames[-1])) is not None:
                    peer = socket, frames[:end], True
                    raise ConfigError(mismatch("the group", "the client", protocol))
                raise BadMessageError(f"a request must have 1 frame, got {parts}")
            if len(body := frames[end]) > max_bytes:
                raise limit.exceeded(len(body))
            reply = (handlers[frames[-1]] if wants_reason else handle)(body, peer, now)
        except RaySchedError as error:
            reply = refused = refusal(error)
            count_refusal(counts, refused)
        except Exception as error:  # a bug: it fails only this request
            log.exception("a request failed")
            counts["failed"] += 1
            reply = refusal(error)
        if reply is not None:
            replies.append((peer, reply))
            count = len(replies)
            if count - sent >= usual / 2 - 0.1 or count >= min(
                REPLIES_TOGETHER // 2 + sent, REPLIES_TOGETHER
            ):
                send_replies()

    handle_some = _for_one_turn(take, on_request)

    def send_replies() -> None:
        nonlocal sent
        before_replies()
        for peer, reply in replies:
            reply_to(peer, reply, counts.drop)
        sent += len(replies)
        replies.clear()

    def on_readable(socket: Any, now: float) -> bool:
        nonlocal usual, sent
        has_more = handle_some(socket, now)
        if replies:
            send_replies()
            # Sending may have consumed the signal that a new message is there (see `Readiness`).
            has_more = has_more or (type(socket) is not LocalChannel and has_message(socket))
        if sent:
            usual, sent = usual + (sent - usual) / 8, 0
        return has_more

    return on_readable


def push_handler(
    port: int, handle: Callable[[bytes, float], None], limit: Limit, counts: Counts, take: Take | None
) -> Callable[[Any, float], bool]:
    """Return the function for a PULL socket; without `take`, for the local channels of its port."""
    max_bytes = limit.max_bytes

    def on_message(socket: Any, frames: list[bytes], now: float) -> None:
        try:
            if len(frames) != 1:
                raise BadMessageError(f"a message must have 1 frame, got {len(frames)}")
            if len(frames[0]) > max_bytes:
                raise limit.exceeded(len(frames[0]))
            handle(frames[0], now)
        except RaySchedError as error:
            counts.drop(f"port_{port}", error)
        except Exception as error:  # a bug: it costs only this message
            log.exception("a message on port %d failed", port)
            counts["failed"] += 1
            counts.drop(f"port_{port}", error)

    return _for_one_turn(take, on_message)


def _for_one_turn(take: Take | None, handle: _OnMessage) -> Callable[[Any, float], bool]:
    """Return a function that handles the messages of one turn, and returns True if there may be more."""
    return partial(_handle_received, handle) if take is None else partial(_handle_taken, take, handle)


def _handle_received(handle: _OnMessage, channel: LocalChannel, now: float) -> bool:
    received, began, most = channel.received, time.monotonic(), MAX_MESSAGES
    while received:
        handle(channel, received.popleft(), now)
        if received and (not (most := most - 1) or time.monotonic() - began > TURN_S):
            return True
    return False


def _handle_taken(take: Take, handle: _OnMessage, socket: Socket, now: float) -> bool:
    began, count = time.monotonic(), 0
    while (frames := take(socket)) is not None:
        handle(socket, frames, now)
        count += 1
        if count == MAX_MESSAGES or time.monotonic() - began > TURN_S:
            return True
    return False


def reply_to(peer: Peer, reply: AnyReply, drop: Drop) -> None:
    socket, parts, wants_reason = peer
    last, reason = (reply, "") if isinstance(reply, bytes) else reply[:2]
    if wants_reason:
        parts, last = [*parts, last], reason.encode()
    if isinstance(socket, LocalChannel):
        if not socket.send([*parts[1:], last]):
            _on_unsent(parts, "the client has disconnected, or is not reading replies", drop)
        return
    try:
        for part in parts:
            send_part(socket, part, DONTWAIT_SNDMORE)
        send_part(socket, last, DONTWAIT)
    except zmq.ZMQError as error:
        _on_unsent(parts, error, drop)


def _on_unsent(envelope: list[bytes], why: object, drop: Drop) -> None:
    """Count a lost reply. Acceptances are sent late, so a client may have its results and be gone by then."""
    if envelope[1:2] != [ACCEPTED]:
        drop("reply", why)


def count_refusal(counts: Counter[str], reply: Reply) -> None:
    counts["refused"] += 1
    counts[f"{REFUSED}{error_name(reply)}"] += 1


class Connections:
    """Tracks the connections of a socket by number.

    Numbers are reused, so call `closed` before you record a new connection.
    """

    def __init__(self, events: Socket) -> None:
        self.events = events
        """A socket that is readable when a connection was closed."""
        self.latest = -1
        """The connection of the latest message."""

    def take(self, server: Socket) -> list[bytes] | None:
        """Take a message like `sockets.take_message`, and note its connection in `latest`."""
        if not has_message(server):
            return None
        first = receive_part(server, DONTWAIT, False)
        self.latest = int(first.get(zmq.SRCFD))
        return receive(server, first.bytes) if first.more else [first.bytes]

    def closed(self) -> Iterator[int]:
        """Yield the connections that were closed since the last call."""
        while (event := take_message(self.events)) is not None:
            yield MONITOR_EVENT.unpack(event[0])[1]
