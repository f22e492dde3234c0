"""Calls that are made together share a message.

A call is sent at once, unless others were made just before it and have no results yet. Then it waits for
further ones: until the message is full, the program waits for a result, its event loop takes a turn, or
`WAIT_S` is over.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import at_exit
from ray_sched.errors import RaySchedError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import BATCH_BYTES, BATCH_CALLS, WANTS_REASON, parse

ALONE: Final = 3
"""So many calls without a result are never delayed."""
WAIT_S: Final = 0.001
TAKES_BATCH: Final = cb.FunctionCall(takes_batch=True).SerializeToString()


class Batches:
    """Thread-safe. `on_refused` gets the id of a call and the reply to it, or the reason why there is
    none."""

    def __init__(
        self, connection: Connection, on_refused: Callable[[str, list[bytes] | RaySchedError], None]
    ) -> None:
        self._connection = connection
        self._on_refused = on_refused
        self._lock = threading.Lock()
        self._calls: dict[str, bytes] = {}
        self._bytes = 0
        self._timeout_s = self._called_at = 0.0
        self._has_timer = self._is_used = False
        self.is_for_server = False
        """Whether the caller's event loop never blocks. Then calls wait for its next turn, and no longer."""

    def add(self, id: str, message: bytes, timeout_s: float, in_flight: int, now: float) -> bool:
        """Return False if the call has to be sent by itself, now."""
        is_close, self._called_at = now - self._called_at < WAIT_S, now
        has_company = in_flight > 1 if self.is_for_server else in_flight > ALONE and is_close
        if not has_company or len(message) >= BATCH_BYTES or timeout_s != self._timeout_s:
            self.send()
            self._timeout_s = timeout_s
            return False
        with self._lock:
            self._calls[id] = message + TAKES_BATCH
            self._bytes += len(message)
            if len(self._calls) == 1:
                self._plan()
            elif len(self._calls) >= BATCH_CALLS or self._bytes >= BATCH_BYTES:
                self._send()
        return True

    def send(self) -> None:
        """Send the calls that wait."""
        if self._calls:
            with self._lock:
                self._send()

    def _plan(self) -> None:
        if not self._is_used:
            self._is_used = True
            at_exit(self.send)
        if (loop := asyncio._get_running_loop()) is not None:
            loop.call_soon(self.send)
        if not self._has_timer and not (loop and self.is_for_server):
            self._has_timer = True
            self._connection.call_later(WAIT_S, self._on_timer)

    def _on_timer(self) -> None:
        self._has_timer = False
        self.send()

    def _send(self) -> None:
        if calls := self._calls:
            parts = [cb.FunctionCall(calls=calls.values()).SerializeToString(), WANTS_REASON]
            what, on_reply = f"send {len(calls)} calls", partial(self._on_reply, [*calls])
            try:
                self._connection.send_request(ports.FUNCTION_CALL, parts, what, self._timeout_s, on_reply)
            finally:
                self._calls, self._bytes = {}, 0

    def _on_reply(self, ids: list[str], reply: list[bytes] | RaySchedError) -> None:
        response = (
            cb.GenericResponse() if isinstance(reply, RaySchedError) else parse(cb.GenericResponse, reply[0])
        )
        for id in () if response.success else ids:
            self._on_refused(id, reply)
        for refused, reason in zip(response.refused, response.reasons, strict=True):
            self._on_refused(refused.response_id, [refused.SerializeToString(), reason.encode()])
