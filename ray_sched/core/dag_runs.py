"""Runs a DAG with branches: each function is a call of its own, a *step*, made when its inputs are there.

The DAG's call is held meanwhile, and ends when all sinks have their results, or with the first error. Its
caller gets the result of the first sink without waiting for the others. Each sink's result is written to the
call's store key, so the last one stays.

A MULTIEXEC function gets one step for each input in turn, until a step has a valid result.

The steps in the table are the whole state, so a restarted Ingress goes on from them. A step has no arguments
of its own there: it gets those of its function and the results of the steps before it when it is sent.
Large results stay on their machines. They are inputs of the next step, as those of other calls are.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Final, NamedTuple

from ray_sched.core.calls.call import Call, Header, Holder
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.calls.notices import Notices, ToAdmit
from ray_sched.core.calls.states import EXPAND, QUEUED, SENT, Ended, RunsSteps, Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.limits.rules import Rules
from ray_sched.core.values.holds import Holds
from ray_sched.serialization.values import pickle_of_input
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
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

    def restore_ended(self, step: Call) -> DagRun:
        """After a restart, return a `DagRun` for a step that still runs although its attempt has ended.

        Its only purpose is to hold the DAG's lock and limit slot. It has a placeholder for the DAG call.
        """
        if (name := position_of(step).run) in self.by_name:
            return self.by_name[name]
        id, serial = name.rsplit("/", 1)
        fields = pb.CallHeader(name=step.header.fields.step.dag, is_dag=True, options=step.header.options)
        call = Call(id, Header(fields.SerializeToString()), b"", step.came_at)
        call.state = Ended(pb.Outcome.CANCELLED)
        run = self._add(call, plan_of(cb.Dag()), int(serial))
        run.has_failed = True
        return run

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
        if self._rules.paused and after is not None:  # a DAG that has begun is finished
            self._rules.wake(run.steps.values())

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


ALL_INPUTS: Final = -1
STAY_BYTES: Final = 1 << 16
"""A result for the next functions stays on its machine if it has at least this size."""
MAX_HEADERS: Final = 10_000


class StepPosition(NamedTuple):
    """The parts of a step's id."""

    run: str
    """The `DagRun.name` of the step's attempt."""
    function: int
    source: int
    """The function whose result the step gets, or `ALL_INPUTS`."""


def position_of(step: Call) -> StepPosition:
    run, function, source = step.id.rsplit("/", 2)
    return StepPosition(run, int(function), int(source))


def has_blob_for_next(step: Call) -> bool:
    """Return whether a step owns a large result. The result of a sink belongs to the DAG call."""
    return step.header.fields.step.has_next and answer_forms.is_blob(step.answer)


class DagRun:
    """One attempt at a DAG call. `serial` distinguishes it from the other attempts."""

    def __init__(self, call: Call, plan: Plan, serial: int) -> None:
        self.call = call
        self.plan = plan
        self.name = f"{call.id}/{serial}"
        self.steps: dict[str, Call] = {}
        self.depth = call.header.depth
        """The depth that the steps need. It grows if a nested call waits for the DAG."""
        self.open = 0
        """The number of steps that have not ended."""
        self.has_failed = False
        """True after a failure: no further steps begin. After a result, steps of slower branches still do."""
        self.is_answered = False
        """True if the caller was sent the first result while other sinks had none."""
        self._results: dict[int, Call] = {}
        """The step with the valid result of each function, in the order of their ends."""
        self.read_arguments()

    def read_arguments(self) -> None:
        self._header = self.call.header
        call = parse(cb.DagCall, self.call.arguments)
        self._given, self._inputs = call.function_args, cb.Arguments(inputs=call.inputs).SerializeToString()

    def add(self, step: Call) -> None:
        self.steps[step.id] = step
        step.add_holder(Holder.DAG)
        self.open += 1

    def on_ended(self, step: Call) -> None:
        self.open -= 1
        if step.has_succeeded:
            self._results[position_of(step).function] = step

    @property
    def has_ended_step(self) -> bool:
        return self.open < len(self.steps)

    @property
    def is_complete(self) -> bool:
        return all([sink in self._results for sink in self.plan.sinks])

    @property
    def first_sink(self) -> Call:
        """The step of the sink that had its result first. There must be one."""
        return next(step for position, step in self._results.items() if not self.plan.following[position])

    @property
    def needs_files(self) -> bool:
        """True if a function that may still run has arguments in files. The caller frees them when answered.

        A retry runs all functions again.
        """
        done = self._results if self.call.failures >= self.call.header.retries else ()
        to_run = (name for position, name in enumerate(self.plan.names) if position not in done)
        given = (self._given[name] for name in to_run if name in self._given)
        return any(value.shared and not value.blob.key for arguments in given for value in arguments.values)

    def ready(self, after: Call | None) -> Iterator[tuple[str, int]]:
        """Yield the ids and positions of the steps that can begin after the step `after`, or at the start."""
        plan = self.plan
        if after is None:
            candidates = [position for position, _ in plan.sources]
        else:
            position = position_of(after).function
            candidates = [*plan.following[position]] if position in self._results else [position]
        for position in candidates:
            inputs, prefix = plan.preceding[position], f"{self.name}/{position}/"
            if not inputs or plan.dag.functions[position].type != cb.MULTIEXEC:
                is_ready = all([each in self._results for each in inputs])
                sources = [ALL_INPUTS] if is_ready else []
            else:
                tried = [self.steps.get(f"{prefix}{each}") for each in inputs]
                is_due = position not in self._results and all([not step or step.has_ended for step in tried])
                sources = [each for each in self._results if each in inputs] if is_due else []
            if id := next(
                (prefix + str(each) for each in sources if prefix + str(each) not in self.steps), ""
            ):
                yield id, position

    def without_result(self) -> str:
        """Return the first function that has run and has no valid result."""
        positions = (position_of(step).function for step in self.steps.values())
        return next(self.plan.names[position] for position in positions if position not in self._results)

    def header_of(self, position: int, now: float) -> Header:
        plan, header = self.plan, self._header
        has_next = bool(plan.following[position])
        is_long = not has_next and now - (self.call.sent_at() or now) >= LONG_CALL_S
        known = plan.raw, position, is_long
        if (derived := header.derived.get(known)) is None:
            function, fields = plan.dag.functions[position], pb.CallHeader.FromString(header.raw)
            fields.name, fields.is_dag, fields.options.kind = (
                function.name,
                False,
                plan.functions[position].kind,
            )
            fields.options.MergeFrom(pb.CallOptions(num_cpus=function.num_cpus, memory=function.memory))
            invalid = function.invalid_results if function.type == cb.MULTIEXEC else ()
            step = pb.Step(
                dag=plan.name, has_next=has_next, batching=function.batching, invalid_results=invalid,
                is_first=not plan.preceding[position], is_long=is_long, stay_bytes=STAY_BYTES,
            )  # fmt: skip
            fields.step.MergeFrom(step)
            if len(plan.sinks) > 1 and not has_next:  # only a call that has ended can own a large result
                fields.stay_bytes = fields.step.stay_bytes = 0
            if len(header.derived) >= MAX_HEADERS:
                header.derived.clear()
            derived = header.derived[known] = Header(fields.SerializeToString())
        return derived

    def inputs_of(self, step: Call) -> tuple[str, ...]:
        """Return the ids of a step's inputs: large results before it, and those of the DAG call."""
        large = {each.id: None for each in self._before(step) if answer_forms.is_blob(each.answer)}
        is_given = self.plan.names[position_of(step).function] in self._given
        return (*large, *self.call.inputs) if is_given else tuple(large)

    def arguments_of(self, step: Call) -> bytes:
        """Return a step's `Arguments`. Protobuf reads concatenated messages as one."""
        name = self.plan.names[position_of(step).function]
        own = self._given[name].SerializeToString() + self._inputs if name in self._given else b""
        return b"".join([own, *map(_as_arguments, self._before(step))])

    def _before(self, step: Call) -> list[Call]:
        """Return the steps whose results a step gets."""
        _, position, source = position_of(step)
        return [self._results[each] for each in self.plan.preceding[position] if source in (each, ALL_INPUTS)]


def _as_arguments(step: Call) -> bytes:
    """Return the `Arguments` that a step gives to the next ones. A large result is their input."""
    if not answer_forms.is_blob(step.answer):
        return step.answer
    arguments = parse(cb.Arguments, answer_forms.blob_in(step.answer).arguments)
    first, *others = arguments.values or [arguments.values.add(whole=True)]
    if others:  # all come from one pickle, which only names the tuple
        first.joint = pickle_of_input(step.id)
        first.joined.extend(range(1, len(arguments.values)))
    else:
        first.input = step.id
    return arguments.SerializeToString()
