"""Sends calls to native executors, in `Run` messages.

A message has two parts. The constant part is the same for many messages, so it is serialized only once.

A *step* is the call of one function of a DAG.
"""

from __future__ import annotations

from functools import lru_cache
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import SEND, Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.executors.availability import LONG_US
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.program_processes import ProgramProcesses
from ray_sched.core.scheduling.targets import ResolvedTarget
from ray_sched.core.values.inputs import Inputs
from ray_sched.wire import blocks
from ray_sched.wire import calls_pb2 as pb

SLOW_JSON_BYTES: Final = 1 << 20
"""No further call is queued on an executor behind an HTTP call of this size.

The executor cannot return queued calls while it parses JSON.
"""
_id_of: Final = attrgetter("id")
_arguments_of: Final = attrgetter("arguments")
_failures_of: Final = attrgetter("failures")


class RunSender:
    def __init__(
        self,
        table: CallTable,
        executors: ExecutorTable,
        sessions: Sessions,
        dag_runs: DagRuns,
        inputs: Inputs,
        processes: ProgramProcesses,
    ) -> None:
        self.sent = 0
        """How many calls were sent."""
        self._table = table
        self._executors = executors
        self._sessions = sessions
        self._dag_runs = dag_runs
        self._inputs = inputs
        self._processes = processes

    def send(
        self,
        calls: list[Call],
        resolved: ResolvedTarget,
        executor: Executor,
        rule: str,
        run_us: int,
        now: float,
        *,
        is_batch: bool = False,
    ) -> None:
        """Send calls that are in no queue in one message. `run_us` is the expected run time of each.

        They have one header, unless they are a batch. `rule` says why they go to this executor.
        """
        header = calls[0].header
        executors = self._executors
        session = self._sessions.by_address[executor.address]
        # First, because this may raise an error, and then nothing must have changed.
        message = self._own_part(calls, executor.ip, is_batch, now)
        constant = _constant_part(
            None if is_batch else header, resolved.functions, resolved.codes, resolved.is_pinned
        )
        link = self._processes.link_for(session, resolved, calls[0]) if session.has_processes else session.own
        numbers = self._sessions.send(session, link, calls, constant, message)
        candidates = (executors.with_capacity[executor.kind].sizes,)
        sent = Sent(executor.address, session.id, candidates, link.key, rule)
        self._table.transition(calls, SEND, now, sent, runs=numbers)
        count = session.sent + 1 - numbers[0]  # each item of a block has a number
        self.sent += count
        if executors.limits_calls:
            executors.note_calls([executor] * (count if is_batch else len(resolved.functions)))
        if header.is_from_http and (
            header.has_files or max(map(len, map(_arguments_of, calls))) >= SLOW_JSON_BYTES
        ):
            run_us = LONG_US
        executors.add_runs(executor, run_us, count, now, is_batch)
        if not link.pid:  # the start of the process is no part of a round trip
            executors.skip_round_trip(executor)
        executor.client = calls[0].turn
        executors.set_last_executor(header.name, executor)

    def arguments_of(self, call: Call) -> bytes:
        return self._dag_runs.of_step(call).arguments_of(call) if call.header.is_step else call.arguments

    def bytes_of(self, call: Call) -> int:
        """Return the size of a call's arguments and inputs."""
        return len(self.arguments_of(call)) + call.input_bytes

    def _own_part(self, calls: list[Call], ip: str, is_batch: bool, now: float) -> pb.Run:
        """Return the fields that differ between calls, for an executor at `ip`.

        A step has the id of its DAG call.
        """
        header = calls[0].header
        if header.is_of_map and any([call.count > 1 for call in calls]):
            return _run_of_blocks(calls)
        if header.is_step or is_batch:
            wholes = [*map(self._dag_runs.whole, calls)]
            arguments = [*map(self.arguments_of, calls)]
        else:
            wholes = calls
            arguments = [*map(_arguments_of, calls)]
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
def _constant_part(
    header: Header | None, functions: tuple[str, ...], codes: tuple[int, ...], is_pinned: bool
) -> bytes:
    """Return the serialized fields that all calls of a message share. A batch has no common header."""
    return pb.Run(
        header=header.raw if header else b"",
        functions=functions,
        codes=codes,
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
