"""Turns HTTP requests into calls. `Calls` knows the signatures of the functions in this module."""

from __future__ import annotations

import asyncio
import functools
from typing import Any

import httpx

from ray_sched.client.functions import plain
from ray_sched.signatures.signature import signature_of
from ray_sched.web.arguments import CallReader
from ray_sched.web.openapi import signature_in


def classify(image: bytes, top_k: int = 5, limit: int = 0): ...
def search(text: str, tags: list[str], **more: str): ...
def rank(text: str, top: int = 5): ...
def square(x): ...
@functools.wraps(rank)
def guarded(*args, key="", **kwargs): ...


class Calls:
    async def signature_of(self, function: str) -> Any:
        return (
            signature_in(signature_of(plain(globals()[function])).encode()) if function in globals() else {}
        )


def call_and_bodies(
    function: str, body: bytes, content_type: str, query: bytes = b"", is_dag: bool = False
) -> Any:
    calls: Any = Calls()
    return asyncio.run(CallReader(function, is_dag, calls).call(body, content_type, query))


def call(*request: Any, **options: Any) -> Any:
    """Return a call with all arguments in its message."""
    message, bodies = call_and_bodies(*request, **options)
    for value, body in bodies:
        value.body = bytes(body)
    return message


def form(*parts: tuple[str, Any]) -> tuple[bytes, str]:
    request = httpx.Request("POST", "http://127.0.0.1", files=parts)
    return request.read(), request.headers["content-type"]
