"""A shortcut for the usual request: a small call of a function, with a small result.

Uvicorn and Starlette take longer for it than the scheduler and the executor together. So each connection
begins here. At the first request or result of another kind, uvicorn gets the connection for good, with all
bytes that have no answer yet. If the call was sent already, the application finds it at `BEGUN`.
"""

from __future__ import annotations

import asyncio
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast
from urllib.parse import unquote

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from ray_sched.client import spans
from ray_sched.client.streams import Items
from ray_sched.web.access import SAFE_HEADERS, Access
from ray_sched.web.http_calls import HttpCalls, function_call, small_result

BEGUN: Final = "ray_sched.begun"
"""In the state of a request's scope: a list with the `Items` of the connection's first request, or empty."""
MAX_HEAD_BYTES: Final = 4096
MAX_BODY_BYTES: Final = 30_000
"""For requests and results. With this size, an answer never has to wait for room."""
_START: Final = b"POST /functions/"
_UNUSUAL: Final = frozenset(("expect", "transfer-encoding", "upgrade"))
_OK: Final = b"HTTP/1.1 200 OK\r\n" + b"".join(b"%s: %s\r\n" % each for each in SAFE_HEADERS.items())


class _Head(NamedTuple):
    function: str
    content_type: str
    traceparent: str
    body_bytes: int


class _Parsed:
    """Raises `httptools.HttpParserError` or `HttpParserUpgrade`."""

    def __init__(self, head: bytes) -> None:
        self.url = ""
        self.headers: dict[str, str] = {}
        self.stays_open = False
        self._parser = httptools.HttpRequestParser(self)
        self._parser.feed_data(head)

    def on_url(self, url: bytes) -> None:
        self.url = url.decode("ascii")

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.setdefault(name.decode("latin-1").lower(), value.decode("latin-1").rstrip(" \t"))

    def on_headers_complete(self) -> None:
        self.stays_open = self._parser.get_http_version() == "1.1" and self._parser.should_keep_alive()


class ShortRequests:
    """What all connections share. Uvicorn calls it for each one, as it would a class of protocols."""

    def __init__(self, access: Access, calls: HttpCalls, max_bytes: int) -> None:
        self.calls = calls
        self._access = access
        self._max_bytes = min(max_bytes, MAX_BODY_BYTES)
        self.head_of = lru_cache(maxsize=256)(self._head_of)
        """Programs send the same bytes again and again."""

    def __call__(self, **from_uvicorn: Any) -> asyncio.Protocol:
        return _Connection(self, from_uvicorn)

    def _head_of(self, head: bytes) -> _Head | None:
        """Return None for other requests, also for those that are refused."""
        if head.count(b"\n") != head.count(b"\r\n"):  # some versions of the parser see an earlier end
            return None
        try:
            parsed = _Parsed(head)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            return None
        url, headers = parsed.url, parsed.headers
        if not parsed.stays_open or "?" in url or "#" in url or not _UNUSUAL.isdisjoint(headers):
            return None
        size = int(headers.get("content-length", 0))
        if size > self._max_bytes or not self._access.admits(headers):
            return None
        function = unquote(url.removeprefix("/functions/"))
        return _Head(function, headers.get("content-type", ""), headers.get("traceparent", ""), size)


class _Connection(asyncio.Protocol):
    _transport: asyncio.Transport

    def __init__(self, requests: ShortRequests, from_uvicorn: dict[str, Any]) -> None:
        self._requests = requests
        self._from_uvicorn = from_uvicorn
        self._server = from_uvicorn["server_state"]
        self._idle_s = from_uvicorn["config"].timeout_keep_alive
        self._loop = asyncio.get_running_loop()
        self._unanswered = b""
        self._items: Items | None = None
        """Of the call that was sent for the first request in `_unanswered`..."""
        self._request_bytes = 0
        """...which has this size."""
        self._answered_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopping = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._server.connections.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.connections.discard(self)
        if self._timer is not None:
            self._timer.cancel()

    def shutdown(self) -> None:
        """Uvicorn calls this when it stops."""
        self._is_stopping = True
        if self._items is None:
            self._transport.close()

    def data_received(self, data: bytes) -> None:
        self._unanswered += data
        if self._items is None:
            self._begin()
        else:  # the next request has to wait
            self._transport.pause_reading()

    def _begin(self) -> None:
        """Send the call of the first request, if that is complete."""
        unanswered = self._unanswered
        start = unanswered.find(b"\r\n\r\n", 0, MAX_HEAD_BYTES) + 4
        is_call = start > 4 and unanswered.startswith(_START)
        head = self._requests.head_of(unanswered[:start]) if is_call else None
        if head is None or self._transport.get_write_buffer_size():
            self._hand_over()
        elif len(unanswered) >= (end := start + head.body_bytes):
            try:
                call = function_call(head.function, unanswered[start:end], head.content_type)
                if head.traceparent:
                    call.traceparent = spans.carried(head.traceparent)
                self._items, self._request_bytes = self._requests.calls.begin(call), end
            except Exception:  # the application gets the same error, and answers with it
                self._hand_over()
            else:
                self._items.on_change(self._on_change)

    def _on_change(self) -> None:
        """The call has a result or an item. Any thread may call this."""
        if asyncio._get_running_loop() is not self._loop:
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._on_change)
            return
        items, transport = self._items, self._transport
        if items is None or not (items.executor or items.future.done()):
            return
        if transport.is_closing():
            items.close()
        elif (result := small_result(items, MAX_BODY_BYTES)) is None:
            self._hand_over()
        else:
            self._answer(*result)

    def _answer(self, body: bytes, media_type: str) -> None:
        headers = b"".join(map(b"%s: %s\r\n".__mod__, self._server.default_headers))
        self._transport.write(
            b"%s%scontent-length: %d\r\ncontent-type: %s\r\n\r\n%s"
            % (_OK, headers, len(body), media_type.encode(), body)
        )
        self._items, self._unanswered = None, self._unanswered[self._request_bytes :]
        self._answered_at = self._loop.time()
        self._timer = self._timer or self._loop.call_later(self._idle_s, self._close_if_idle)
        if self._is_stopping:
            self._transport.close()
        elif self._unanswered:
            self._transport.resume_reading()
            self._begin()

    def _close_if_idle(self) -> None:
        self._timer = None
        if self._unanswered:  # its answer sets the next timer
            return
        if (left_s := self._answered_at + self._idle_s - self._loop.time()) > 0:
            self._timer = self._loop.call_later(left_s, self._close_if_idle)
        else:
            self._transport.close()

    def _hand_over(self) -> None:
        begun, self._items = [] if self._items is None else [self._items], None
        state = self._from_uvicorn["app_state"] | {BEGUN: begun}
        protocol = HttpToolsProtocol(**self._from_uvicorn | {"app_state": state})
        self.connection_lost(None)
        self._transport.set_protocol(protocol)
        self._transport.resume_reading()
        protocol.connection_made(self._transport)
        protocol.data_received(self._unanswered)
