"""The events that an executor's queue (`run_queue.py`) handles, and the work and effects that it returns.

In the Cloudburst protocol, a *schedule* announces one function of a DAG call, and a *trigger* brings the
result of a preceding function. A MULTIEXEC function runs for each trigger until it has a valid result.

Objects that are made for each call are not frozen, because making a frozen object takes three times as long.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.core.runs.requests import RunRequest
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

MOVED_PIN: Final = "moved"
"""The `request` of a pin that has moved to the process of a newer registration, which may have had calls."""

# --- events: what has happened. A `RunRequest` is one, too. ---


class PinArrived(NamedTuple):
    pin: internal.PinFunction


class Loaded(NamedTuple):
    """The function of a pin was loaded, or could not be loaded because of `error`."""

    pin: internal.PinFunction
    error: cb.CloudburstError = cb.NO_CLOUDBURST_ERROR
    reason: str = ""


class UnpinArrived(NamedTuple):
    function: str


@dataclass(slots=True)
class ScheduleArrived:
    schedule: cb.DagSchedule
    entry: int
    """Its number in the file of unfinished calls."""


@dataclass(slots=True)
class TriggerArrived:
    trigger: cb.DagTrigger


@dataclass(slots=True)
class Finished:
    """`ended` says for each request whether it is done. A request of a MULTIEXEC function is not done if
    the result was invalid. Others are not done if they wait for `KeysExist`."""

    run: Run
    ended: Sequence[bool]


@dataclass(slots=True)
class KeysExist:
    """The store keys that a request's arguments refer to exist now, so the request can run."""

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
    | RunRequest
    | Finished
    | KeysExist
    | DepartArrived
    | Tick
)


# --- work: what the executor does next ---


@dataclass(slots=True)
class Run:
    """Run a function for these requests. There are several only if `batched`."""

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
    reason: str = ""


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
