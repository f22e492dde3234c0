"""Sends answers to clients, and keeps them until a client has confirmed them (see `core/calls/numbering.py`).

Each client has a stream of `Answers` messages. Streams are not in the journal: a client that sees a new one
looks its pending calls up in the table, which still has every result that was not confirmed.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import Final

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.numbering import Outgoing
from ray_sched.core.values.holds import Holds
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.message_types import ANSWERS, LEAVE

MESSAGE_BYTES: Final = 1 << 20
"""A message of this size takes no further answers."""
CALL_BYTES: Final = 500
"""The memory that a call takes besides its result."""
QUIET_S: Final = 0.5
"""After this time without a message, an empty one is sent, so that the client notices a lost one."""
IDLE_S: Final = 60.0
"""A stream ends after its client has been silent for this time, if all answers are confirmed."""
KEPT_S: Final = 86_400.0
"""A stream with unconfirmed answers ends after this silence. It is long, because a computer may sleep."""
CROWDED_S: Final = 10.0
"""Replaces `KEPT_S` while the unconfirmed answers of all clients take too much memory."""
MAX_DEPARTED: Final = 10_000

Recipient = tuple[str, str]
"""`CallHeader.caller` and `reply_to`."""


class _Stream:
    def __init__(self, recipient: Recipient, id: int, now: float) -> None:
        self.recipient = recipient
        self.id = id
        self.sent = Outgoing[tuple[bytes, list[Call]]]()
        self.sent_at = self.heard_at = now
        self.begin_message()

    def begin_message(self) -> None:
        self.next = pb.Answers(caller=self.recipient[0], stream=self.id, number=self.sent.last + 1)
        self.calls: list[Call] = []
        """The calls that `next` holds."""
        self.size = 0


class Callers:
    """The streams of answers to all clients. `first_stream` is a random number."""

    def __init__(
        self,
        effects: Effects,
        holds: Holds,
        max_bytes: int,
        first_stream: int,
    ) -> None:
        self._effects = effects
        self._holds = holds
        self._max_bytes = max_bytes
        self._bytes = 0
        self._stream_ids = itertools.count(first_stream)
        self._streams: dict[str, _Stream] = {}
        self.unsent: Final[dict[_Stream, None]] = {}
        """The streams for which `flush` has something to send."""
        self._departed = BoundedDict[str, None](MAX_DEPARTED)

    def answer(
        self, to: Recipient, ids: Iterable[str], values: list[bytes], now: float, calls: Sequence[Call] = ()
    ) -> None:
        """Send answers with the next `flush`. The `calls` are held until the client has them."""
        if stream := self._streams.get(to[0]) or self._stream(to, now):
            size = sum(map(len, values))
            if stream.size and stream.size + size > MESSAGE_BYTES:
                self._send(stream, now)
            stream.next.ids.extend(ids)
            stream.next.values.extend(values)
            stream.calls += calls
            stream.size += size
            for call in calls:
                call.add_holder(Holder.CALLER)
            self.unsent[stream] = None

    def progress(self, to: Recipient, id: str, progress: cb.Progress, now: float) -> None:
        """Send an item or printed lines with the next `flush`."""
        if (stream := self._stream(to, now)) is not None:
            stream.next.progress.add(id=id, progress=progress)
            stream.size += progress.ByteSize()
            self.unsent[stream] = None
            if stream.size > MESSAGE_BYTES:
                self._send(stream, now)

    def flush(self, now: float) -> None:
        for stream in [*self.unsent]:
            self._send(stream, now)

    def confirm(self, confirmation: pb.Confirmation, now: float) -> int:
        """Process a client's confirmation of received answers, and return the id of its stream."""
        stream = self._stream((confirmation.caller, confirmation.reply_to), now)
        if stream is None:
            return 0
        stream.heard_at = now
        if confirmation.reply_to != stream.recipient[1]:  # the client has moved to another relay
            self._effects.closed.append(stream.recipient[1])
            stream.recipient = confirmation.caller, confirmation.reply_to
        if confirmation.stream == stream.id:
            self._let_go(stream.sent.confirm(confirmation.receipt.received), now)
            if stream.sent.begin_repeat(confirmation.receipt):
                address, stream.sent_at = stream.recipient[1], now
                self._effects.to_callers += [
                    (address, (ANSWERS, body)) for body, _ in stream.sent.unconfirmed
                ]
        if stream.sent.unconfirmed and now - stream.sent_at >= QUIET_S:
            self._send(stream, now)
        return stream.id

    def send_away(self) -> None:
        """Tell the active clients to use another member. The others learn it from a refusal."""
        self._effects.to_callers += [(each.recipient[1], (LEAVE, b"")) for each in self._streams.values()]

    def depart(self, caller: str, now: float) -> None:
        """Note that a client has ended. It gets no further answers."""
        self._departed[caller] = None
        if (stream := self._streams.get(caller)) is not None:
            self._close(stream, now)

    def has_departed(self, caller: str) -> bool:
        return caller in self._departed

    def heard_at(self, caller: str) -> float:
        """Return when a client has last confirmed answers, or when its stream began."""
        stream = self._streams.get(caller)
        return -math.inf if stream is None else stream.heard_at

    def admit(self, caller: str) -> None:
        """Undo `depart`: the client was only out of reach."""
        self._departed.pop(caller, None)

    def expire(self, now: float) -> None:
        """End the streams of silent clients."""
        for stream in [each for each in self._streams.values() if now - each.heard_at >= CROWDED_S]:
            is_idle = not stream.sent.unconfirmed and now - stream.sent_at >= IDLE_S
            is_crowded = stream.sent.unconfirmed and self._bytes > self._max_bytes
            if is_crowded or now - stream.heard_at >= (IDLE_S if is_idle else KEPT_S):
                self._close(stream, now)

    def _stream(self, to: Recipient, now: float) -> _Stream | None:
        stream = self._streams.get(to[0])
        if stream is None and to[0] not in self._departed:
            stream = self._streams[to[0]] = _Stream(to, next(self._stream_ids), now)
        return stream

    def _send(self, stream: _Stream, now: float) -> None:
        body = stream.next.SerializeToString()
        stream.sent.add((body, stream.calls))
        self._bytes += 2 * len(body) + CALL_BYTES * len(stream.calls)
        stream.sent_at = now
        stream.begin_message()
        self.unsent.pop(stream, None)
        self._effects.to_callers.append((stream.recipient[1], (ANSWERS, body)))

    def _let_go(self, messages: list[tuple[bytes, list[Call]]], now: float) -> None:
        bodies, calls = (
            map(itemgetter(0), messages),
            [*itertools.chain.from_iterable(map(itemgetter(1), messages))],
        )
        self._bytes -= 2 * sum(map(len, bodies)) + CALL_BYTES * len(calls)
        self._holds.release(calls, Holder.CALLER, now)

    def _close(self, stream: _Stream, now: float) -> None:
        del self._streams[stream.recipient[0]]
        self.unsent.pop(stream, None)
        self._let_go(stream.sent.confirm(stream.sent.last), now)
        self._holds.release(stream.calls, Holder.CALLER, now)
        self._effects.closed.append(stream.recipient[1])
