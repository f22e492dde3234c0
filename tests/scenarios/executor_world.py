"""What an executor runs next: the real `ExecutorQueue`, with simulated functions that run until `finish`."""

from __future__ import annotations

from ray_sched.client.request_builders import check_consistency
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.runs.requests import CloudburstRequest, DagRequest
from ray_sched.core.runs.run_queue import (
    AnswerPin,
    CountDropped,
    DepartArrived,
    DropDuplicate,
    Event,
    ExecutorQueue,
    Fail,
    Finished,
    Leave,
    Loaded,
    LoadFunction,
    PinArrived,
    ReportPins,
    Run,
    ScheduleArrived,
    Tick,
    TriggerArrived,
    UnpinArrived,
)
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from tests.scenarios.language import Words, dag, values, values_text

DEFAULTS = {
    "max_functions": 1,
    "batch_size": 20,
    "schedule_timeout_s": 600,
    "trigger_timeout_s": 60,
    "depart_timeout_s": 30,
    "depart_linger_s": 0,
    "limit": 1000,
}


class ExecutorWorld:
    """Each method `do_...` is a command."""

    def __init__(self) -> None:
        self.do_config()

    def command(self, line: str) -> list[str]:
        """Carry out one line of a transcript; returns the output."""
        verb, *words = line.split()
        self._output: list[str] = []
        getattr(self, f"do_{verb}")(*words)
        return self._output

    def do_config(self, *words: str) -> None:
        """`config batch_size=3 missing=f`: start a new executor. The function f does not exist."""
        given = Words(words)
        self._missing = given.listed("missing")
        settings = {name: int(given.take(name, str(value))) for name, value in DEFAULTS.items()}
        given.finish()
        self._queue = ExecutorQueue(**settings)
        self._now = 0.0
        self._entries = 0
        self._running: Run | None = None
        self._has_left = False

    # --- messages to the executor ---

    def do_pin(self, function: str, *flags: str) -> None:
        self._handle(PinArrived(internal_pb2.PinFunction(name=function, batching="batching" in flags)))

    def do_unpin(self, function: str) -> None:
        self._handle(UnpinArrived(function))

    def do_schedule(self, call_id: str, function: str, *words: str) -> None:
        """`schedule c1 g pipeline f->g g=5`: run g for the call c1."""
        given = Words(words)
        consistency = check_consistency(given.take("consistency", "normal"))
        (planned,) = [each for each in plan_of(dag(given)).functions if each.name == function]
        schedule = cb.DagSchedule.FromString(planned.schedule)
        schedule.id, schedule.consistency = call_id, consistency
        schedule.arguments[function].values.extend(values(given.take(function)))
        given.finish()
        self._handle(ScheduleArrived(schedule, self._entry()))

    def do_trigger(self, call_id: str, function: str, _: str, source: str, arguments: str = "") -> None:
        """`trigger c1 g from f 5`"""
        trigger = cb.DagTrigger(id=call_id, target_function=function, source=source)
        trigger.arguments.values.extend(values(arguments))
        self._handle(TriggerArrived(trigger))

    def do_call(self, function: str, key: str) -> None:
        self._handle(
            CloudburstRequest.of_call(cb.FunctionCall(name=function, response_key=key), self._entry())
        )

    def do_depart(self) -> None:
        self._handle(DepartArrived())

    def do_later(self, duration: str) -> None:
        self._now += float(duration.removesuffix("s"))
        self._handle(Tick())

    def _entry(self) -> int:
        self._entries += 1
        return self._entries

    # --- what it does ---

    def do_finish(self) -> None:
        self._end(True)

    def do_invalid(self) -> None:
        """The function is done, and has one of its `invalid` results."""
        self._end(False)

    def _end(self, is_valid: bool) -> None:
        run, self._running = self._running, None
        assert run is not None, "nothing runs"
        self._handle(Finished(run, (is_valid,) * len(run.requests)))

    def _handle(self, event: Event) -> None:
        for effect in self._queue.handle(event, self._now):
            match effect:
                case AnswerPin(pin, success, error):
                    why = f" ({cb.CloudburstError.Name(error)})" if error else ""
                    self._say(f"{'accepts' if success else 'rejects'} the pin of {pin.name}{why}")
                case ReportPins():
                    leaving = ", and leaves" if self._queue.departing else ""
                    self._say(f"reports {' '.join(self._queue.functions) or 'no functions'}{leaving}")
                case Fail(schedule, _, reason, is_source):
                    self._say(f"{schedule.id} fails{' before its first run' if is_source else ''}: {reason}")
                case DropDuplicate(entry):
                    self._say(f"arrival {entry} is not run")
                case CountDropped(kind):
                    self._say(f"dropped: {kind}")
        while self._running is None and not self._has_left and (work := self._queue.next_work()) is not None:
            match work:
                case LoadFunction(pin):
                    error = cb.FUNC_NOT_FOUND if pin.name in self._missing else cb.NO_CLOUDBURST_ERROR
                    self._handle(Loaded(pin, error))
                case Run(requests, batched):
                    self._running, function = work, requests[0].function
                    calls = [
                        f"{request.id}({values_text(request.arguments().values)})"
                        if isinstance(request, DagRequest)
                        else request.id
                        for request in requests
                    ]
                    self._say(f"runs {function} for {' '.join(calls)}{' in one batch' if batched else ''}")
                case Leave():
                    self._has_left = True
                    self._say("ends")

    def _say(self, text: str) -> None:
        self._output.append(text)
