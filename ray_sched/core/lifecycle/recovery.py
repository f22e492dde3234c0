"""Rebuilds queues, sessions and indexes after an Ingress restart, from the calls in the replayed journal."""

from __future__ import annotations

from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import (
    CANCEL,
    END,
    FORGET,
    GONE,
    Delayed,
    Ended,
    HandedOver,
    NeedsArguments,
    NeedsInputs,
    NeedsRules,
    Queued,
    RunsSteps,
    Sent,
)
from ray_sched.core.dag_runs import has_blob_for_next, position_of
from ray_sched.core.lifecycle.admission import Admission
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.slices import Work, in_slices
from ray_sched.wire import answer_forms
from ray_sched.wire.calls_pb2 import Outcome


class Recovery:
    def __init__(self, data: CallData, admission: Admission, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._data = data
        self._table = data.table
        self._admission = admission

    def restore(self, now: float) -> Work[None]:
        """Rebuild the state of all parts from the table, in slices. See `CallOwner.restore`."""
        calls = [*self._table.calls.values()]
        for restore in self._indexes, self._steps, self._executors, self._inputs_and_blobs, self._answers:
            yield from restore(calls, now)
        for call in calls:
            self._wait_again(call, now)
            yield 1

    def _indexes(self, calls: list[Call], now: float) -> Work[None]:
        for call in calls:
            call.came_at = min(call.came_at, now)  # the machine may have restarted, and its clock with it
            if isinstance(call.state, RunsSteps):
                self._data.dag_runs.restore(call, call.state)
            if call.header.key and not call.header.is_step and CANCEL not in call.marks:
                self._data.results.keys.restore(call)
            yield 1

    def _steps(self, calls: list[Call], now: float) -> Work[None]:
        """Attach the restored steps (calls of single functions) to their DAG calls, ordered by end time."""
        steps = [call for call in calls if call.header.is_step]
        current = {**self._data.dag_runs.by_name}
        for step in sorted(steps, key=lambda step: step.changed_at if step.has_ended else now):
            options = step.header.options
            if (run := current.get(position_of(step).run)) is not None:
                run.add(step)
                if step.has_ended:
                    run.on_ended(step)
            elif isinstance(step.state, Sent) and (options.lock or options.limit):
                self._data.dag_runs.restore_ended(step).add(step)
            else:
                self._forget_step(step, now)
            yield 1

    def _forget_step(self, step: Call, now: float) -> None:
        """Remove a step whose DAG has ended."""
        if not step.has_ended:
            self._table.transition([step], END, now, Ended(Outcome.CANCELLED))
        self._table.transition([step], FORGET, now, GONE)

    def _executors(self, calls: list[Call], now: float) -> Work[None]:
        self._data.sessions.restore([call for call in calls if isinstance(call.state, Sent)], now)
        self._dispatcher.restore()
        self._data.handed_over.restore([call for call in calls if isinstance(call.state, HandedOver)], now)
        yield len(calls)

    def _inputs_and_blobs(self, calls: list[Call], now: float) -> Work[None]:
        known = self._table.calls
        for call in calls:
            self._data.given.follow(call, now)
            if not call.has_ended:
                if call.inputs and call.id in known:
                    self._data.inputs.take(call)
            elif has_blob_for_next(call):
                self._data.blobs.add(call, (), now)
            elif not call.header.is_step and answer_forms.is_blob(call.answer):
                self._data.blobs.add(call, [known[id] for id in call.inputs if id in known], now)
            yield 1

    def _answers(self, calls: list[Call], now: float) -> Work[None]:
        self._data.results.repeat_items(now)
        for some in in_slices(calls):
            self._data.results.restore(
                [call for call in some if call.has_ended and not call.header.is_step], now
            )
            yield len(some)

    def _wait_again(self, call: Call, now: float) -> None:
        match call.state:
            case Queued() | NeedsRules() if call.queue is None:
                self._admission.admit(call, now)
            case NeedsInputs():
                self._data.inputs.due.append(call)
            case NeedsArguments():  # after its next run, the client is asked again
                self._data.delays.delay(call, now, now)
            case Delayed(until) if call.header.is_job:
                self._data.delays.delay(call, until, now)
            case Delayed(until):  # the clock may have begun anew with the machine
                self._data.delays.delay(call, until - max(0.0, call.changed_at - now), now)
