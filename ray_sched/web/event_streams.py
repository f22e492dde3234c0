"""Responses that are sent piece by piece: server-sent events, and lines of JSON."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from typing import Final

from starlette.responses import StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from ray_sched.web.problems import ProblemError

LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"
QUIET_S: Final = 15.0
"""An event stream is never quiet for longer. nginx closes a connection after 60 s without data."""


class PieceResponse(StreamingResponse):
    """A streaming response that sends `filler` as a keep-alive while `content` yields nothing.

    `stop` is called at the end, also if the client disconnects.
    """

    def __init__(
        self, content: AsyncIterator[bytes], media_type: str, filler: bytes, stop: Callable[[], None]
    ) -> None:
        # nginx would keep the pieces back.
        super().__init__(content, media_type=media_type, headers={"X-Accel-Buffering": "no"})
        self._filler = filler
        self._stop = stop

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        sent_at = time.monotonic()

        async def send_now(message: Message) -> None:
            nonlocal sent_at
            sent_at = time.monotonic()
            if message["type"] == "http.response.body" and not message.get("more_body"):
                filling.cancel()
            await send(message)

        async def fill() -> None:
            while self._filler:
                await asyncio.sleep(sent_at + QUIET_S - time.monotonic())
                if time.monotonic() >= sent_at + QUIET_S:
                    await send_now({"type": "http.response.body", "body": self._filler, "more_body": True})

        filling = asyncio.create_task(fill())
        try:
            await super().__call__(scope, receive, send_now)
        finally:
            filling.cancel()
            self._stop()


def event(data: bytes) -> bytes:
    return b"data: %s\n\n" % data


def event_stream(
    events: AsyncIterator[bytes], accept: str, stop: Callable[[], None] = lambda: None
) -> PieceResponse:
    """Return the response with these events.

    A client that does not ask for events parses the lines itself, and may expect `data` in each that is not
    empty. So its filler is an empty line, and not a comment.
    """
    return PieceResponse(events, EVENTS, b":\n\n" if EVENTS in accept.lower() else b"\n", stop)


def item_stream(items: AsyncIterator[bytes], accept: str, stop: Callable[[], None]) -> PieceResponse:
    """Return the response with the items of a generator. `items` yields JSON, and may raise ProblemError."""
    if LINES in accept.lower():
        return PieceResponse(_lines(items), LINES, b"", stop)  # readers expect JSON in each line
    return event_stream(_events(items), accept, stop)


async def _events(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield event(item)
    except ProblemError as problem:
        # The `openai` client takes an event without the member `error` for an item.
        content = {**problem.content, "error": {"message": problem.detail}}
        yield b"event: error\n" + event(json.dumps(content).encode())


async def _lines(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield item + b"\n"
    except ProblemError as problem:
        yield json.dumps({"ray_sched_error": problem.content}).encode() + b"\n"
