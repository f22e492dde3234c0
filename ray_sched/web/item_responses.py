"""The items of a generator over HTTP: as server-sent events, or as lines of JSON."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable
from typing import Final

from starlette.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

from ray_sched.web.problems import ProblemError

LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"


class ItemResponse(StreamingResponse):
    """`items` yields JSON, and may raise ProblemError. `stop` is called at the end, also if the client
    leaves."""

    def __init__(self, items: AsyncIterator[bytes], stop: Callable[[], None], accept: str) -> None:
        content, media_type = (_lines(items), LINES) if LINES in accept.lower() else (_events(items), EVENTS)
        # nginx would keep the items back.
        super().__init__(content, media_type=media_type, headers={"X-Accel-Buffering": "no"})
        self._stop = stop

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            self._stop()


async def _events(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield b"data: %s\n\n" % item
    except ProblemError as problem:
        yield b"event: error\ndata: %s\n\n" % json.dumps(problem.content).encode()


async def _lines(items: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for item in items:
            yield item + b"\n"
    except ProblemError as problem:
        yield json.dumps({"ray_sched_error": problem.content}).encode() + b"\n"
