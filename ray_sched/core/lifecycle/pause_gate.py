"""Decides which calls `ray-sched pause` holds. They wait in `Rules`, as calls without a free slot do.

A pause has a name. It covers the calls whose app, function, DAG, limit or Django queue has that name.
`ALL_JOBS` covers every job. Work that has started can still finish:

- A DAG continues once one of its functions has ended.
- A nested call passes while a less deeply nested call under the same pause runs, because that one may wait
  for it. A job never passes this way.
"""

from __future__ import annotations

from collections.abc import Iterator

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.catalog.known_functions import KnownFunctions
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.limits.limits import ALL_JOBS
from ray_sched.errors import NoResourcesError
from ray_sched.wire import kinds


class PauseGate:
    def __init__(self, data: CallData, known: KnownFunctions) -> None:
        self._paused = data.rules.paused
        self._known = known
        self._plans = data.plans
        self._sessions = data.sessions
        self._dag_runs = data.dag_runs

    def covering(self, header: Header) -> list[str]:
        """Return the pauses that cover the calls with this header."""
        return [name for name in self._names_of(header) if name in self._paused]

    def holding(self, call: Call) -> str:
        """Return a pause that keeps a call from starting; "" if there is none."""
        if call.header.is_step and self._dag_runs.of_step(call).has_ended_step:
            return ""
        header = self._dag_runs.whole(call).header
        for name in self.covering(header):
            if header.is_job or not self._may_be_awaited(call, name):
                return name
        return ""

    def _names_of(self, header: Header) -> Iterator[str]:
        plan = self._plans.of(header.name, header.target.generation) if header.is_dag else None
        for name in (header.name, *((*plan.names, *plan.dag.traced) if plan else ())):
            if self._known.is_deployed(name):
                yield kinds.app_of(self._known.kinds[name])
            yield name.partition(GENERATED_MARK)[0]
        yield header.limit
        yield header.fields.queue
        if header.is_job:
            yield ALL_JOBS

    def _may_be_awaited(self, call: Call, pause: str) -> bool:
        depth = call.header.depth
        outer = (each for each in self._sessions.sent_calls() if each.header.depth < depth)
        return depth > 0 and any(pause in self.covering(self._dag_runs.whole(each).header) for each in outer)


def paused_error(pause: str) -> NoResourcesError:
    what = "all jobs are" if pause == ALL_JOBS else f"{pause!r} is"
    return NoResourcesError(f"{what} paused: try again later")
