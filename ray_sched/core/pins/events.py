"""The requests that `Pinning` takes, and the effects that it returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ray_sched.core.catalog.function_settings import NO_TRAITS, Traits, traits_of
from ray_sched.core.executors.executor import Address, Pin
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds


class PinRequest(NamedTuple):
    function: str
    kind: str = kinds.CPU
    batching: bool = False
    colocated: bool = False
    traits: Traits = NO_TRAITS
    digest: str = ""
    """The hash of the function's code; empty if it is not known."""
    deleted_dag: str = ""
    """The former name of the pin's DAG, if that was deleted."""


# --- effects ---


class SendPin(NamedTuple):
    address: Address
    function: str
    batching: bool
    request: str = ""
    """The id of the request that creates the DAG. Only native executors use it."""


class SendUnpin(NamedTuple):
    address: Address
    function: str


class Forget(NamedTuple):
    """Remove a function from an executor's table entry, because the executor does not have it."""

    address: Address
    function: str


class PinsDone(NamedTuple):
    """The creation of a DAG ended: all of its functions are pinned, or none, for the given reason."""

    transaction: int
    dag: str
    pins: tuple[Pin, ...]
    reason: str = ""


Effect = SendPin | SendUnpin | Forget | PinsDone


def pin_requests(
    dag: cb.Dag, replicas: int, traits: Mapping[str, Traits] = {}, digests: Mapping[str, str] = {}
) -> list[PinRequest]:
    colocated = set(dag.colocated)
    return [
        PinRequest(
            function.name,
            kinds.of_function(function),
            function.batching,
            function.name in colocated,
            traits_of(function.name, traits),
            digests.get(function.name, ""),
        )
        for function in dag.functions
        for _ in range(replicas)
    ]


def parse_answer_name(name: str) -> tuple[Address | None, str]:
    """Parse `ip:tid/function`, the name in native executors' answers. Return (None, "") for anything else."""
    executor, slash, function = name.partition("/")
    ip, colon, tid = executor.rpartition(":")
    if not (slash and colon and ip and tid.isascii() and tid.isdigit()):
        return None, ""
    return (ip, int(tid)), function


def answer_name(address: Address, function: str) -> str:
    """Return the name that `parse_answer_name` reads."""
    return f"{address[0]}:{address[1]}/{function}"
