"""The DAGs of the simulated world, and short ways to write and read its messages."""

from __future__ import annotations

from typing import Any

from ray_sched.core.calls.call import Header, header_of
from ray_sched.core.runs.requests import RunRequest
from ray_sched.serialization.values import error_in, from_value, to_value
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.dags import dag

CLIENT, ADDRESS = "client", "tcp://10.0.0.9:1"
CHAIN, DIAMOND, ON_GPU = "chain", "diamond", "on GPU"
DAGS = dag(CHAIN, "a->b->c"), dag(DIAMOND, "a->b->d", "a->c->d"), dag(ON_GPU, "g", gpu="g")
WAITING, RUNNING = pb.Cancellation.WAITING, pb.Cancellation.RUNNING
PEER: Any = None, [b"client", b""], False
"""The sender of requests."""


def header(name: str = "f", **fields: Any) -> Header:
    """Return a header of the client. `fields` are those of `CallHeader` and of `CallOptions`."""
    options = {key: fields.pop(key) for key in [*fields] if key in pb.CallOptions.DESCRIPTOR.fields_by_name}
    fields = {"caller": CLIENT, "reply_to": ADDRESS, **fields}
    return header_of(pb.CallHeader(name=name, options=options, **fields).SerializeToString())


def value(result: object) -> bytes:
    return to_value(result).SerializeToString()


def arguments(*given: object) -> cb.Arguments:
    return cb.Arguments(values=map(to_value, given))


def given(request: RunRequest) -> list[object]:
    return [*map(from_value, request.arguments().values)]


def error_of(answer: bytes) -> str:
    """Return the text of an error value."""
    error = error_in(cb.Value.FromString(answer))
    assert error is not None, answer
    return str(error)


def ids(runs: list[RunRequest]) -> list[str]:
    return [run.id for run in runs]


def functions(runs: list[RunRequest]) -> list[str]:
    return [run.function for run in runs]
