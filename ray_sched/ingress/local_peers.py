"""The clients and executors that reach the Ingress over local channels (`wire/local_channels.py`)."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial

from ray_sched.ingress.request_ports import Handlers
from ray_sched.wire.local_channels import LocalChannel, LocalListener
from ray_sched.wire.readiness import Readiness

log = logging.getLogger(__name__)

Serve = Callable[[LocalChannel, float], bool]
"""Handles a channel's received messages at a monotonic time. Returns True if some are left."""


class LocalPeers:
    """Accepts channels, and adds them to the loop's `readiness` and `handlers`.

    `by_address` gets each open channel under the ZeroMQ address of its peer.
    """

    def __init__(self, readiness: Readiness, handlers: Handlers, by_address: dict[str, LocalChannel]) -> None:
        self._readiness = readiness
        self._handlers = handlers
        self._by_address = by_address
        self._listeners: list[LocalListener] = []
        self._channels: set[LocalChannel] = set()

    def listen(self, address: str, max_bytes: int, serve: Serve) -> None:
        """Accept channels beside a bound ZeroMQ address."""
        try:
            listener = LocalListener(address, max_bytes)
        except OSError as error:
            log.warning("clients on this machine reach %s over TCP, which is slower: %s", address, error)
            return
        self._listeners.append(listener)
        self._handlers[listener] = partial(self._accept, serve)
        self._readiness.add_signalling(listener, listener.fileno())

    def _accept(self, serve: Serve, listener: LocalListener, now: float) -> bool:
        for channel in listener.accept():
            self._channels.add(channel)
            self._handlers[channel] = partial(self._on_readable, serve)
            self._readiness.add_stream(channel)
        return False

    def _on_readable(self, serve: Serve, channel: LocalChannel, now: float) -> bool:
        if not (channel.received or channel.read()):
            self._remove(channel)
            return False
        if not channel.peer and channel.received:
            channel.peer = b"".join(channel.received.popleft()).decode(errors="replace") or "?"
            self._by_address[channel.peer] = channel
        return serve(channel, now)

    def _remove(self, channel: LocalChannel) -> None:
        self._readiness.remove_stream(channel)
        self._channels.remove(channel)
        del self._handlers[channel]
        if self._by_address.get(channel.peer) is channel:  # the peer's next process may have another one
            del self._by_address[channel.peer]
        channel.close()

    def close(self, linger_s: float) -> None:
        """Close all channels. They may go on sending for `linger_s` in all."""
        until = time.monotonic() + linger_s
        for listener in self._listeners:
            listener.close()
        for channel in self._channels:
            channel.wait_until_sent(until)
            channel.close()
