"""The attempts at DAGs whose functions run as calls of their own, by their calls and by their steps."""

from __future__ import annotations

import itertools

from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.notices import Notices, ToAdmit
from ray_sched.core.calls.states import EXPAND, QUEUED, SENT, Ended, RunsSteps, Sent
from ray_sched.core.calls.steps import DagRun, position_of
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.placement.limits import Rules
from ray_sched.core.values.holds import Holds
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse


class DagRuns:
    """The open `DagRun`s. `first_serial` differs in each process, so that the ids of steps differ, too."""

    def __init__(
        self, table: CallTable, holds: Holds, rules: Rules, notices: Notices, first_serial: int
    ) -> None:
        self.by_name: dict[str, DagRun] = {}
        """The runs by name. A run stays until its last step has ended, which may be after its call's end."""
        self.latest: dict[Call, DagRun] = {}
        """The latest run of each call, as long as it is in `by_name`."""
        self._table = table
        self._holds = holds
        self._rules = rules
        self._notices = notices
        self._serials = itertools.count(first_serial)

    # --- looking up ---

    def of_step(self, step: Call) -> DagRun:
        return self.by_name[position_of(step).run]

    def of_call(self, call: Call) -> DagRun | None:
        """Return the present attempt at a DAG call, if the attempt has steps."""
        state = call.state
        return self.by_name[f"{call.id}/{state.serial}"] if isinstance(state, RunsSteps) else None

    def whole(self, call: Call) -> Call:
        """Return the DAG call of a step, and any other call as it is."""
        return self.of_step(call).call if call.header.is_step else call

    def steps_of(self, call: Call) -> list[Call]:
        run = self.of_call(call)
        return [] if run is None else [*run.steps.values()]

    def phase_of(self, call: Call) -> str:
        """Return the phase as callers see it: a DAG counts as sent once one of its steps was."""
        if (run := self.of_call(call)) is None:
            return call.state.phase
        has_begun = any(isinstance(step.state, (Sent, Ended)) for step in run.steps.values())
        return SENT if has_begun else QUEUED

    # --- changing ---

    def begin(self, call: Call, plan: Plan, now: float) -> None:
        """Begin an attempt at a DAG. Raises BadMessageError."""
        serial = next(self._serials)
        run = self._add(call, plan, serial)
        self._table.transition([call], EXPAND, now, RunsSteps(serial, plan.raw))
        self.add_steps(run, None, now)

    def restore(self, call: Call, state: RunsSteps) -> None:
        self._add(call, plan_of(parse(cb.Dag, state.dag)), state.serial)

    def _add(self, call: Call, plan: Plan, serial: int) -> DagRun:
        run = DagRun(call, plan, serial)
        self.by_name[run.name] = self.latest[call] = run
        self._rules.linger(call)
        return run

    def add_steps(self, run: DagRun, after: Call | None, now: float) -> None:
        """Add the steps that can begin after one has ended, or the first ones."""
        for id, position in [*run.ready(after)]:
            [step] = self._table.add(run.header_of(position, now), [id], [b""], now, run.call.turn)
            run.add(step)
            self.set_inputs(run, step, now)
            self._notices.append(ToAdmit(step))

    def set_inputs(self, run: DagRun, step: Call, now: float) -> None:
        if inputs := run.inputs_of(step):
            self._table.set_inputs([step], [inputs], now)

    def remove(self, run: DagRun, now: float) -> None:
        """Forget a run whose steps have all ended."""
        del self.by_name[run.name]
        if self.latest.get(run.call) is run:
            del self.latest[run.call]
        self._holds.release(run.steps.values(), Holder.DAG, now)
        self._rules.stop_lingering(run.call, now)
