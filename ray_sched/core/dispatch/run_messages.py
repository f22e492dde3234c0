"""Builds the `Run` messages that take calls to our executors.

A message has two parts. The constant part is the same for many messages, so it is serialized only once.
"""

from __future__ import annotations

from functools import lru_cache
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.dispatch.dag_runs import DagRuns
from ray_sched.core.values.inputs import Inputs
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb

_id_of: Final = attrgetter("id")
_arguments_of: Final = attrgetter("arguments")
_failures_of: Final = attrgetter("failures")


class RunMessages:
    def __init__(self, dag_runs: DagRuns, inputs: Inputs) -> None:
        self._dag_runs = dag_runs
        self._inputs = inputs

    def arguments_of(self, call: Call) -> bytes:
        return self._dag_runs.of_step(call).arguments_of(call) if call.header.is_step else call.arguments

    def bytes_of(self, call: Call) -> int:
        """Return the size of a call's arguments and inputs."""
        return len(self.arguments_of(call)) + call.input_bytes

    def own_part(self, calls: list[Call], ip: str, is_batch: bool, now: float) -> pb.Run:
        """Return the fields that differ between calls, for an executor at `ip`.

        A step has the id of its DAG call.
        """
        header = calls[0].header
        if header.is_of_map and any([call.count > 1 for call in calls]):
            return _run_of_blocks(calls)
        if header.is_step or is_batch:
            wholes, arguments = [*map(self._dag_runs.whole, calls)], [*map(self.arguments_of, calls)]
        else:
            wholes, arguments = calls, [*map(_arguments_of, calls)]
        if self._inputs.of:
            arguments = [
                own + self._inputs.serialized(call, ip, now) if call.inputs else own
                for own, call in zip(arguments, calls, strict=True)
            ]
        message = pb.Run(ids=[*map(_id_of, wholes)], arguments=arguments)
        if any(map(_failures_of, wholes)):
            message.failures.extend(map(_failures_of, wholes))
        if is_batch:
            message.headers.extend([call.header.raw for call in calls])
        return message


@lru_cache(maxsize=256)
def constant_part(
    header: Header | None, functions: tuple[str, ...], codes: tuple[int, ...], is_pinned: bool
) -> bytes:
    """Return the serialized fields that all calls of a message share. A batch has no common header."""
    return pb.Run(
        header=header.raw if header else b"",
        functions=functions,
        codes=codes,
        takes_blobs=True,
        is_pinned=is_pinned,
    ).SerializeToString()


def _run_of_blocks(calls: list[Call]) -> pb.Run:
    run = pb.Run()
    for call in calls:
        run.ids.extend(blocks.ids_from(call.id, call.count))
        run.arguments.extend(blocks.items_in(call.arguments))
    if any([call.failures for call in calls]):
        run.failures.extend([call.failures for call in calls for _ in range(call.count)])
    return run
