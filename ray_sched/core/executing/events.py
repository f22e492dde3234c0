"""What an executor's queue takes and gives: events, work, and effects.

Objects that are made for each call are not frozen, because making a frozen object takes three times as long.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

from ray_sched.core.calls.destination import ONCE, Destination
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

# --- events: what has happened ---


class PinArrived(NamedTuple):
    pin: internal.PinFunction


class Loaded(NamedTuple):
    """The function of a pin was loaded, or could not be loaded because of `error`."""

    pin: internal.PinFunction
    error: cb.CloudburstError = cb.NO_CLOUDBURST_ERROR


class UnpinArrived(NamedTuple):
    function: str


@dataclass(slots=True)
class ScheduleArrived:
    schedule: cb.DagSchedule
    entry: int
    """Its number in the journal."""
    answer_to: Destination | None = None
    """`Destination.of_error`, if the sender of the event knows it."""


@dataclass(slots=True)
class TriggerArrived:
    trigger: cb.DagTrigger


@dataclass(slots=True)
class CallArrived:
    call: cb.FunctionCall
    entry: int
    """Its number in the journal."""
    answer_to: Destination | None = None
    """`Destination.of_call`, if the sender of the event knows it."""


@dataclass(slots=True)
class Finished:
    """`ended` says for each request whether it is done. A request of a MULTIEXEC function is not done if
    the result was invalid. Others are not done if they wait for `KeysExist`."""

    run: Run
    ended: tuple[bool, ...]


@dataclass(slots=True)
class KeysExist:
    """A request can run whose arguments refer to keys that did not exist before."""

    request: RunRequest


@dataclass(frozen=True)
class DepartArrived:
    """The executor shall finish its work and leave. `is_last`: no further calls are on their way."""

    is_last: bool = False
    is_message: bool = False
    """Whether it came to the depart port, and not from the executor's own group."""


@dataclass(frozen=True)
class Tick:
    """Time has passed."""


Event = (
    PinArrived
    | Loaded
    | UnpinArrived
    | ScheduleArrived
    | TriggerArrived
    | CallArrived
    | Finished
    | KeysExist
    | DepartArrived
    | Tick
)


# --- work: what the executor does next ---


@dataclass(slots=True)
class CallRequest:
    call: cb.FunctionCall
    entry: int
    answer_to: Destination
    is_long: bool = False
    """Whether it ran for so long that its result is kept."""
    missed_at: float = 0.0
    """When a key was found missing to which an argument refers, in seconds of the monotonic clock."""
    shown: str = ""
    """Its arguments in short."""
    error: tuple[str, str] = ("", "")
    """Its error and the traceback."""
    items: int = 0
    """How many items of its generator were sent."""
    is_streamed: bool = False
    shared_bytes: int = 0
    """The size of its result, if that is in shared memory."""
    has_next: ClassVar[bool] = False
    following: ClassVar[tuple[str, ...]] = ()

    @property
    def id(self) -> str:
        return self.call.id or self.call.response_key

    @property
    def depth(self) -> int:
        return self.call.depth

    @property
    def prints(self) -> int:
        return self.call.prints

    @property
    def origin(self) -> str:
        """Where the caller has large arguments, and takes a large result."""
        return self.call.arguments.origin

    @property
    def code(self) -> int:
        """When the function was last registered, as far as the scheduler knows."""
        return self.call.code

    @property
    def function(self) -> str:
        return self.call.name

    @property
    def names(self) -> tuple[str, ...]:
        """The names under which `ray-sched why` finds the request."""
        return self.call.id, self.call.response_key, self.call.name

    @property
    def arguments(self) -> list[cb.Value]:
        return self.call.arguments.values[:]

    @property
    def is_temporary(self) -> bool:
        return self.call.temporary

    @property
    def once(self) -> str:
        """The caller's key; "" if there is none."""
        return self.call.once

    @property
    def time_limit_s(self) -> float:
        """0 if there is none."""
        return self.call.time_limit_ms / 1000


@dataclass(slots=True)
class Sink:
    """A function that gets the result."""

    function: str
    place: str


@dataclass(slots=True)
class DagRequest:
    """A function of a DAG call. In a whole chain, the same message serves one function after the other."""

    schedule: cb.DagSchedule
    reference: cb.Dag.FunctionReference
    entry: int
    names: tuple[str, ...]
    """The names under which `ray-sched why` finds the request."""
    sinks: tuple[Sink, ...]
    """Empty in a whole chain."""
    answer_to: Destination
    """Where the caller waits."""
    triggers: tuple[cb.DagTrigger, ...] = ()
    """In the order of `schedule.triggers`; a single one with MULTIEXEC."""
    following: tuple[str, ...] = ()
    """In a whole chain: the functions that are next."""
    given: tuple[Any, ...] = ()
    """In a whole chain: the result of the previous function, as the only item."""
    is_long: bool = False
    """As in `CallRequest`, and so are the next fields."""
    missed_at: float = 0.0
    shown: str = ""
    error: tuple[str, str] = ("", "")
    shared_bytes: int = 0

    @classmethod
    def of(cls, schedule: cb.DagSchedule, entry: int, answer_to: Destination) -> DagRequest:
        """Return the request for the schedule's function, before its triggers have arrived. In a whole chain,
        this is the first function."""
        target, links = schedule.target_function, schedule.dag.connections
        request = cls(schedule, _reference_of(schedule), entry, names_of(schedule), (), answer_to)
        if schedule.whole:
            next_after = {link.source: link.sink for link in links}
            while target := next_after.pop(target, ""):
                request.following += (target,)
        else:
            places = schedule.locations
            sinks = [link.sink for link in links if link.source == target]
            request.sinks = tuple(Sink(sink, places.get(sink, "")) for sink in sinks)
        return request

    def follow(self, given: tuple[Any, ...]) -> DagRequest:
        """Return the request for the next function of a whole chain. This one must not be used any more."""
        function, *following = self.following
        self.schedule.target_function = function
        id, _, *others = self.names
        names = id, function, *others
        return DagRequest(
            self.schedule, self.reference, self.entry, names, (), self.answer_to, (), tuple(following), given
        )

    @property
    def id(self) -> str:
        return self.schedule.id

    @property
    def depth(self) -> int:
        return self.schedule.depth

    @property
    def prints(self) -> int:
        return self.schedule.prints

    @property
    def origin(self) -> str:
        return next((each.origin for each in self.schedule.arguments.values()), "")

    @property
    def is_temporary(self) -> bool:
        key = self.schedule.output_key
        return not key or key.startswith(ONCE)

    @property
    def once(self) -> str:
        return self.schedule.once

    @property
    def time_limit_s(self) -> float:
        return self.schedule.time_limit_ms / 1000

    @property
    def code(self) -> int:
        schedule = self.schedule
        return schedule.codes.get(schedule.target_function, 0) if schedule.whole else schedule.code

    @property
    def function(self) -> str:
        return self.schedule.target_function

    @property
    def arguments(self) -> list[cb.Value]:
        """The call's own arguments, then those from the triggers."""
        given = self.schedule.arguments
        values = given[self.function].values[:] if self.function in given else []
        for trigger in self.triggers:
            values += trigger.arguments.values
        return values

    @property
    def has_next(self) -> bool:
        """Whether other functions of the call are triggered when this one is done."""
        return bool(self.sinks)


RunRequest = CallRequest | DagRequest


@dataclass(slots=True)
class Run:
    """Run a function for these requests. There are several only if `batched`."""

    function: str
    requests: tuple[RunRequest, ...]
    batched: bool


class LoadFunction(NamedTuple):
    """Load the function of a pin, then report `Loaded`."""

    pin: internal.PinFunction


@dataclass(frozen=True)
class Leave:
    """A departing executor has nothing left to do."""


Work = Run | LoadFunction | Leave


# --- effects: what follows from an event at once ---


class AnswerPin(NamedTuple):
    pin: internal.PinFunction
    success: bool
    error: cb.CloudburstError = cb.NO_CLOUDBURST_ERROR


@dataclass(frozen=True)
class ReportPins:
    """The pinned functions may have changed: report them to the schedulers."""


class Fail(NamedTuple):
    """A schedule did not get its triggers in time. If `is_source`, no other function can have answered the
    call."""

    schedule: cb.DagSchedule
    entry: int
    reason: str
    is_source: bool


class DropDuplicate(NamedTuple):
    """A schedule came twice: the second one is not run."""

    entry: int


class CountDropped(NamedTuple):
    """A message of this kind is not used: count it."""

    kind: str


Effect = AnswerPin | ReportPins | Fail | DropDuplicate | CountDropped


def _reference_of(schedule: cb.DagSchedule) -> cb.Dag.FunctionReference:
    """Return how the DAG describes the schedule's function."""
    for function in schedule.dag.functions:
        if function.name == schedule.target_function:
            return function
    return cb.Dag.FunctionReference(name=schedule.target_function)


def names_of(schedule: cb.DagSchedule) -> tuple[str, ...]:
    """Return the names under which `ray-sched why` finds the schedule."""
    return schedule.id, schedule.target_function, schedule.output_key, schedule.dag.name
