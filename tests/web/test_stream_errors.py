"""How the readers of an event stream learn of a generator's error."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator

from ray_sched.web import event_streams
from ray_sched.web.problems import ProblemError


def test_the_last_event_has_the_member_for_which_the_openai_client_raises() -> None:
    async def items() -> AsyncIterator[bytes]:
        yield b"1"
        raise ProblemError(409, "no room")

    async def read() -> list[bytes]:
        return [each async for each in event_streams._events(items())]

    _, last = asyncio.run(read())
    problem = json.loads(last.removeprefix(b"event: error\ndata: "))
    assert (problem["status"], problem["error"]) == (409, {"message": "no room"})
