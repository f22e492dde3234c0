"""The states of a call, and the events that lead from one to the next.

The calls of a batch share one object for their state, so nobody may change a state. Times are seconds of the
node's monotonic clock.

A *step* is the call of one function of a DAG. A *row* is a job's record in SQLite.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar, Final, NamedTuple

from ray_sched.core.executors.executor import Address
from ray_sched.wire.calls_pb2 import Cancellation, Outcome

QUEUED, SENT, HELD, DONE, FORGOTTEN = "queued", "sent", "held", "done", "forgotten"
"""The phases: how clients, reports and the journal name groups of states."""

Detail = tuple[object, ...] | None
"""The fields of a state, as the journal has them. `records.py` reads them."""
Candidates = tuple[int, int]
"""How many executors were available for a function, and how many overloaded, as `ExecutorPool.sizes`."""


@dataclass(slots=True)
class Queued:
    """The call waits for an executor with capacity. Only these calls make a cluster grow."""

    phase: ClassVar[str] = QUEUED
    detail: ClassVar[Detail] = None


@dataclass(slots=True)
class Sent:
    """The call is on its way to a native executor, or there."""

    phase: ClassVar[str] = SENT
    executor: Address
    session: int
    candidates: tuple[Candidates]
    process: str = ""
    """The key of the executor's process that has the call."""
    rule: str = field(default="", compare=False)
    """Why the policy has chosen the executor. This is not in the journal."""

    @property
    def executors(self) -> tuple[Address]:
        """The executor as a tuple, like `HandedOver.executors`."""
        return (self.executor,)

    @property
    def detail(self) -> Detail:
        return (self.executor,), self.session, self.candidates, self.process


@dataclass(slots=True)
class HandedOver:
    """The call is with Cloudburst executors, one for each function. They do not report its end."""

    phase: ClassVar[str] = SENT
    executors: tuple[Address, ...]
    candidates: tuple[Candidates, ...]

    @property
    def detail(self) -> Detail:
        return self.executors, 0, self.candidates


@dataclass(slots=True)
class Held:
    """The call waits for something other than an executor. Each reason is a subclass."""

    phase: ClassVar[str] = HELD
    reason: ClassVar[str]
    """The name of the subclass in the journal."""

    @property
    def detail(self) -> Detail:
        return self.reason, *map(self.__getattribute__, self.__match_args__)


@dataclass(slots=True)
class Delayed(Held):
    """The call waits for its next attempt, or a job for its first."""

    reason: ClassVar[str] = "pause"
    until: float
    error: str | None = None
    """The error of the attempt that has just failed."""
    cause: str = field(default="", compare=False)
    """What the call waits for, if that is not a time. It is not journalled."""

    @property
    def detail(self) -> Detail:
        return (self.reason, self.until) if self.error is None else (self.reason, self.until, self.error)


@dataclass(slots=True)
class NeedsArguments(Held):
    """The call waits until its client sends arguments that need no files."""

    reason: ClassVar[str] = "arguments"
    until: float


@dataclass(slots=True)
class NeedsInputs(Held):
    """The call waits for the results of other calls: see `core/values/inputs.py`."""

    reason: ClassVar[str] = "inputs"


@dataclass(slots=True)
class NeedsRules(Held):
    """The call waits for its lock and its limit, or for a resume: see `core/limits/rules.py`."""

    reason: ClassVar[str] = "rules"


@dataclass(slots=True)
class RunsSteps(Held):
    """The functions of a DAG run as calls of their own: see `core/dag_runs.py`."""

    reason: ClassVar[str] = "steps"
    serial: int
    dag: bytes


@dataclass(slots=True)
class Ended:
    """The call has a result or an error, which somebody still needs."""

    phase: ClassVar[str] = DONE
    kind: int
    """An `Outcome.Kind`: DONE, FAILED, CANCELLED or NOT_RUN. A step may also have MAY_RETRY or INVALID."""
    error: str = ""

    @property
    def detail(self) -> Detail:
        return self.kind, self.error


@dataclass(slots=True)
class Forgotten:
    """The call has left the table."""

    phase: ClassVar[str] = FORGOTTEN
    detail: ClassVar[Detail] = None


State = Queued | Sent | HandedOver | Held | Ended | Forgotten
IN_QUEUE: Final = Queued()
SUCCEEDED: Final = Ended(Outcome.DONE)
GONE: Final = Forgotten()

SEND, HAND_OVER, RETURN, EXPAND, RETRY = "send", "hand over", "return", "expand", "retry"
HOLD, RELEASE, CANCEL, STREAM, END, STORE = "hold", "release", "cancel", "stream", "end", "store"
GIVE_UP, REMAKE, FORGET, SHELVE = "give up", "remake", "forget", "shelve"


class Move(NamedTuple):
    """The states in which an event may happen, and the state that follows."""

    before: tuple[type[State], ...]
    after: type[State]


TRANSITIONS: Final = {
    SEND: Move((Queued,), Sent),
    HAND_OVER: Move((Queued,), HandedOver),
    RETURN: Move((Sent, HandedOver), Queued),  # it has not started, or goes on as its continuation
    EXPAND: Move((Queued,), RunsSteps),
    RETRY: Move((Sent, Held), Delayed),  # an attempt has failed
    HOLD: Move((Queued, Sent, Held), Held),
    RELEASE: Move((Held,), Queued),
    CANCEL: Move((Sent,), Sent),  # it stays there until its executor has stopped it
    STREAM: Move((Sent,), Sent),  # its caller has got an item
    GIVE_UP: Move((HandedOver,), HandedOver),  # an error is stored, unless there is a result
    END: Move((Queued, Held, Sent, HandedOver, Ended), Ended),  # a call ends again if its result is lost
    # The store has the result. For a job, or a call with an idempotency key, only the store has it.
    STORE: Move((Ended,), Ended),
    REMAKE: Move((Ended,), NeedsInputs),  # its large result is lost; this counts as a failed attempt
    FORGET: Move((Ended, HandedOver), Forgotten),
    SHELVE: Move((Delayed,), Forgotten),  # a job that is not nearly due: its row is enough
}
MARKS: Final = (CANCEL, STREAM, GIVE_UP)
"""Events that keep the state, and are noted in `Call.marks`. A call with a mark is not repeated."""
RECALLED: Final = "recalled"
"""The mark of an ended call that was read from its row. It lacks arguments, so it is never written back."""


@dataclass(slots=True, eq=False)
class Transition:
    """An entry of a call's history. The calls of a batch share it."""

    event: str
    at: float
    state: State
    """The state after the event."""
    before: Transition | None
    scope: Cancellation.Scope | None = None
    """Only for CANCEL."""
