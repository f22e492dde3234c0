"""Rules of an executor's queue that the transcripts in tests/scenarios/executor_*.txt do not show."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.runs.events import (
    AnswerPin,
    DepartArrived,
    DropDuplicate,
    Effect,
    Event,
    Fail,
    Finished,
    KeysExist,
    Leave,
    Loaded,
    PinArrived,
    ReportPins,
    Run,
    ScheduleArrived,
    Tick,
    TriggerArrived,
)
from ray_sched.core.runs.requests import CloudburstRequest, DagRequest
from ray_sched.core.runs.run_queue import ExecutorQueue
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal


def new_queue(limit: int = 100, depart_linger_s: float = 0.0) -> ExecutorQueue:
    return ExecutorQueue(
        max_functions=0,
        batch_size=3,
        schedule_timeout_s=10.0,
        trigger_timeout_s=5.0,
        depart_timeout_s=2.0,
        depart_linger_s=depart_linger_s,
        limit=limit,
    )


def schedule(
    call: str, function: str = "f", triggers: Iterable[str] = ("BEGIN",), *, multi: bool = False
) -> cb.DagSchedule:
    message = cb.DagSchedule(id=call, target_function=function, triggers=triggers)
    message.dag.functions.add(name=function, type=cb.MULTIEXEC if multi else cb.REGULAR)
    message.arguments[function].values.add(body=b"own")
    message.arguments["other"].values.add(body=b"not ours")
    return message


def trigger(call: str, function: str = "f", source: str = "BEGIN") -> cb.DagTrigger:
    message = cb.DagTrigger(id=call, target_function=function, source=source)
    if source != "BEGIN":
        message.arguments.values.add(body=source.encode())
    return message


def pin(name: str) -> internal.PinFunction:
    return internal.PinFunction(name=name, response_address="127.0.0.1")


def feed(queue: ExecutorQueue, *events: Event, now: float = 0.0) -> list[Effect]:
    return [effect for event in events for effect in queue.handle(event, now)]


def runs(queue: ExecutorQueue) -> list[Run]:
    """Run all that is ready, with success."""
    found = []
    while isinstance(work := queue.next_work(), Run):
        found.append(work)
        feed(queue, Finished(work, (True,) * len(work.requests)))
    return found


def bodies(run: Run) -> list[list[bytes]]:
    return [[value.body for value in request.arguments().values] for request in run.requests]


@given(data=st.data(), sources=st.lists(st.sampled_from("abcdef"), min_size=1, unique=True))
def test_the_order_of_arrival_changes_nothing(data: st.DataObject, sources: list[str]) -> None:
    events: list[Event] = [TriggerArrived(trigger("1", "f", source)) for source in sources]
    events += [TriggerArrived(trigger("1", "f", s)) for s in data.draw(st.lists(st.sampled_from(sources)))]
    events.append(ScheduleArrived(schedule("1", "f", sources), 1))
    queue = new_queue()
    found = []
    for event in data.draw(st.permutations(events)):
        feed(queue, event)
        found += runs(queue)
    (run,) = found
    assert bodies(run) == [[b"own", *(source.encode() for source in sources)]]
    assert queue.waiting == 0


@given(
    st.lists(
        st.tuples(st.sampled_from("st"), st.sampled_from("12"), st.sampled_from("fg"), st.sampled_from("ab")),
        max_size=40,
    ),
    st.booleans(),
)
def test_every_schedule_ends_exactly_once(steps: list[tuple[str, str, str, str]], multi: bool) -> None:
    queue = new_queue(limit=3)
    taken: list[int] = []
    ended: Counter[int] = Counter()

    def note(effects: list[Effect]) -> None:
        ended.update(effect.entry for effect in effects if isinstance(effect, (Fail, DropDuplicate)))

    for number, (kind, call, function, source) in enumerate(steps):
        if kind == "s":
            taken.append(number)
            event: Event = ScheduleArrived(schedule(call, function, ["a", "b"], multi=multi), number)
        else:
            event = TriggerArrived(trigger(call, function, source))
        note(queue.handle(event, float(number)))
        assert queue.waiting <= 3
        for run in runs(queue):
            ended.update(request.entry for request in run.requests)
    note(feed(queue, Tick(), now=1000.0))
    assert sorted(ended.elements()) == taken
    assert queue.waiting == 0


def test_a_pin_that_was_being_loaded_when_it_departed_is_refused() -> None:
    queue = new_queue()
    feed(queue, PinArrived(pin("f")))
    queue.next_work()
    feed(queue, DepartArrived())
    assert feed(queue, Loaded(pin("f"))) == [ReportPins(), AnswerPin(pin("f"), False)]
    assert queue.functions == ()


def test_a_departing_executor_stays_a_moment_if_calls_may_be_on_their_way() -> None:
    for is_last in (False, True):
        queue = new_queue(depart_linger_s=1.0)
        feed(queue, DepartArrived(is_last), now=10.0)
        assert (queue.next_work() == Leave()) is is_last
        feed(queue, Tick(), now=11.0)
        assert queue.next_work() == Leave()


def test_a_schedule_without_its_dag_runs() -> None:
    queue = new_queue()
    feed(queue, ScheduleArrived(cb.DagSchedule(id="1", target_function="f", triggers=["BEGIN"]), 1))
    feed(queue, TriggerArrived(trigger("1")))
    (run,) = runs(queue)
    assert isinstance(run.requests[0], DagRequest)
    assert run.requests[0].arguments().values == []


def test_at_most_a_thousand_pins_wait() -> None:
    queue = new_queue()
    assert feed(queue, *(PinArrived(pin(f"f{number}")) for number in range(1000))) == []
    assert feed(queue, PinArrived(pin("late"))) == [
        ReportPins(),
        AnswerPin(pin("late"), False, cb.NO_RESOURCES),
    ]
    queue.next_work()
    assert feed(queue, PinArrived(pin("late"))) == []


def test_only_deeper_calls_run_while_a_function_waits() -> None:
    queue = new_queue()
    for entry, depth in enumerate((0, 2, 1)):
        feed(queue, CloudburstRequest.of_call(cb.FunctionCall(name="f", depth=depth), entry))
    assert queue.queued_from(1) == 2
    deep = queue.next_work(2)
    assert isinstance(deep, Run)
    assert deep.requests[0].entry == 1
    assert queue.next_work(2) is None
    assert [run.requests[0].entry for run in runs(queue)] == [0, 2]


def test_a_call_without_its_keys_lets_others_run_and_keeps_a_departing_executor() -> None:
    queue = new_queue()
    feed(
        queue,
        CloudburstRequest.of_call(cb.FunctionCall(name="waits"), 1),
        CloudburstRequest.of_call(cb.FunctionCall(name="next"), 2),
    )
    run = queue.next_work()
    assert isinstance(run, Run) and run.requests[0].function == "waits"
    feed(queue, Finished(run, (False,)), DepartArrived())
    assert [run.requests[0].function for run in runs(queue)] == ["next"]
    assert (queue.waiting, queue.next_work()) == (1, None)
    feed(queue, KeysExist(run.requests[0]))
    assert [run.requests[0].function for run in runs(queue)] == ["waits"]
    assert (queue.waiting, queue.next_work()) == (0, Leave())
