"""Sends calls to an executor as the web server does."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

from ray_sched.client.functions import plain
from ray_sched.code.function_code import build_function
from ray_sched.serialization.values import error_in
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench


@dataclass
class Line:
    item: str
    count: int = 1
    tags: set[str] = field(default_factory=set)


def as_json(*arguments: Any, **keywords: Any) -> cb.Arguments:
    values = [
        cb.Value(body=each, type=cb.BYTES, whole=True)
        if isinstance(each, bytes)
        else cb.Value(body=json.dumps(each).encode(), type=cb.JSON, whole=True)
        for each in (*arguments, *keywords.values())
    ]
    return cb.Arguments(values=values, keywords=keywords)


class Http:
    """Calls functions as the web server does. The answer is a status, and the result or the error's text."""

    def __init__(self, bench: Bench) -> None:
        self.bench, self._count = bench, 0
        bench.start()

    def register(self, function: Any, *, is_plain: bool = True) -> str:
        self._count += 1
        message = build_function(plain(function) if is_plain else function, f"f{self._count}")
        self.bench.kvs.put_bytes(f"funcs/{message.name}", message.body)
        return message.name

    def send(self, name: str, arguments: cb.Arguments, **fields: Any) -> int:
        return self.bench.ingress.send(pb.CallHeader(name=name, as_json=True, **fields), [arguments])[0]

    def __call__(self, function: Any, /, *arguments: Any, **keywords: Any) -> tuple[int, Any]:
        return self.answer(self.send(self.register(function), as_json(*arguments, **keywords)))

    def answer(self, run: int) -> tuple[int, Any]:
        value = cb.Value.FromString(self.bench.ingress.outcome(run).value)
        if (error := error_in(value)) is None:
            return 200, json.loads(value.body) if value.type == cb.JSON else value.body
        is_bad = value.error.cause == cb.RemoteError.BAD_ARGUMENTS
        return value.error.http_status or (422 if is_bad else 500), str(error)
