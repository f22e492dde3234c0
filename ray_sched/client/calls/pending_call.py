"""The client's record of a call that has no result yet, its state machine, and the table of these calls.

    NEW --send--> SENT --accept--> ACCEPTED
                  |  ^                |
         back off |  | send           | back off
                  v  |                |
                 BACKOFF <------------+

That is the usual path, and a retry. `TRANSITIONS` is complete. The state says who is responsible for the
call: the scheduler while it is ACCEPTED, and the client in all other states. So a program does not exit while
a call is in another state (`shutdown.py`).

There is no final state. A result, an error or a cancellation can end a call in any state, and removes it from
`PendingCalls`. From then on, only its future exists. A call that wants no result ends with the reply to its
latest send, so that reply is no event (`Sender._hand_over`).

A *reply* accepts or refuses a call; an *answer* has its outcome. They race with each other and with timers,
in several threads, so an event may come too late. The table marks these cases as STALE, and `apply` tells its
caller to drop the event. A case that the table lacks is a bug, and raises an error.
"""

from __future__ import annotations

import contextvars
import enum
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple

from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.streams import Items
from ray_sched.client.values.argument_routes import FILES, MESSAGE, ArgumentRoute
from ray_sched.client.values.arguments import NO_DEPENDENCIES, ArgumentDependencies
from ray_sched.core.calls.table import IllegalTransitionError
from ray_sched.errors import NotRunningError, TimedOutError
from ray_sched.kvs.lattices import Lattice
from ray_sched.runtime.needs import Needs
from ray_sched.wire import calls_pb2 as pb

# States and events are strings, because hashing an enum member would cost each call Python instructions.
State = Literal["new", "waiting", "sent", "accepted", "backoff", "superseded"]
Event = Literal["send", "watch", "back off", "defer", "accept", "refuse", "time out", "report", "miss"]

NEW: Final = "new"
"""No scheduler has heard of the call from this client."""
WAITING: Final = "waiting"
"""The call waits in the client: for the futures among its arguments, or for another session."""
SENT: Final = "sent"
"""The call is in a batch or in flight. The scheduler may have it, but has not replied."""
ACCEPTED: Final = "accepted"
"""The scheduler has the call. The client only waits for its result."""
BACKOFF: Final = "backoff"
"""The call was refused or has failed. It is sent again after a delay, or when its function is registered.

`Resend` has the reasons that apply only a limited number of times. A full queue is not one of them."""
SUPERSEDED: Final = "superseded"
"""The state that a reply finds if the call was sent again after its request. No call stays in this state."""
STALE: Final = None
"""The event has lost a race, and must have no effect."""

# The call has been sent again, or will be. The reply to that message decides.
_TOO_LATE: Final[dict[State, None]] = {SUPERSEDED: STALE, WAITING: STALE, BACKOFF: STALE}

TRANSITIONS: Final[dict[Event, dict[State, State | None]]] = {
    # --- what the client does ---
    # From SENT: it is resent at once, after a fail-over or with what a refusal has asked for.
    # From ACCEPTED: a restarted scheduler has lost it, and its idempotency key makes a resend safe.
    "send": {NEW: SENT, WAITING: SENT, SENT: SENT, ACCEPTED: SENT, BACKOFF: SENT},
    # The client wants the result of an existing call, so it has nothing to send.
    "watch": {NEW: ACCEPTED},
    # From SENT: the queue is full, or the scheduler lacks the DAG or an input.
    # From ACCEPTED: the answer was an error after which the client retries (see `Resend`).
    # From BACKOFF: its function is registered now. From WAITING: there is no other session for it.
    "back off": {SENT: BACKOFF, ACCEPTED: BACKOFF, BACKOFF: BACKOFF, WAITING: WAITING},
    # The scheduler cannot get an input, so the client waits for that. Or the call changes its session.
    "defer": {NEW: WAITING, WAITING: WAITING, SENT: WAITING, ACCEPTED: WAITING, BACKOFF: WAITING},
    # --- the reply to a "send". In ACCEPTED, a "report" has overtaken it. ---
    "accept": {SENT: ACCEPTED, ACCEPTED: ACCEPTED, **_TOO_LATE},
    # This includes a connection that has moved or closed. `Sender.on_refused` resends the call, or fails it.
    "refuse": {SENT: SENT, ACCEPTED: ACCEPTED, **_TOO_LATE},
    "time out": {SENT: SENT, ACCEPTED: STALE, **_TOO_LATE},
    # --- other news from the scheduler ---
    # It has sent progress or an answer, or has listed the call in a lookup.
    # From WAITING: a resend waits for its inputs, but the first message has arrived after all.
    "report": {SENT: ACCEPTED, ACCEPTED: ACCEPTED, WAITING: ACCEPTED, BACKOFF: STALE, SUPERSEDED: STALE},
    # A lookup has not listed the call. `Finder` resends it, or reads its result from the store.
    "miss": {SENT: SENT, ACCEPTED: ACCEPTED, **_TOO_LATE},
}
"""For each event: the states in which it may happen, and the state that follows."""


def event_of(refusal: object) -> Event:
    """Return the event for a reply that does not accept a call, or for the error in place of a reply."""
    return "time out" if type(refusal) is TimedOutError else "refuse"


class Resend(enum.Enum):
    """A reason to send a call again that applies only a limited number of times."""

    REGISTERED = enum.auto()
    """Its function or DAG was unknown, and was registered again. Once."""
    CODE_RESENT = enum.auto()
    """The store was down, and the executor lacked some code. Up to `MAX_CODE_RESENDS` times."""
    LIMIT_CREATED = enum.auto()
    """Its limit was unknown, and was created again. Once."""
    MOVED = enum.auto()
    """Its connection moved before the reply. From then on, it may go to no other scheduler."""
    EARLY = enum.auto()
    """It arrived before an input that another client sends. Up to `EARLY_REFUSALS` times."""
    NOT_RUN = enum.auto()
    """It, or an input, shared an idempotency key with a call that did not run. Once."""
    FAILED = enum.auto()
    """An attempt failed on a Cloudburst executor, so no scheduler retries it. Up to `retries` times."""


class Mode(NamedTuple):
    """What the caller waits for."""

    wants_result: bool = True
    """If False, the future ends with the call's id as soon as the call is accepted."""
    retries_if_full: bool = True
    """Whether a full queue leads to BACKOFF, instead of QueueFullError."""
    blocks_caller: bool = False
    """Whether the caller blocks until the call is accepted, even in an event loop."""


class KeyComparison(NamedTuple):
    """What a call with an idempotency key needs until its arguments are compared (`idempotency_keys.py`)."""

    dependencies: ArgumentDependencies
    """All its futures and files. The call's own `dependencies` lose the futures that are resolved."""
    stand_ins: dict[bool, Future[Any]]
    """The calls that compare its arguments on an executor, by whether they are jobs."""


Outcome = bytes | Lattice | LargeResult | Callable[[], Lattice]
"""What `Future.set_result` takes."""
Check = Callable[["PendingCall", Outcome], None]


class PendingCall:
    """A call without a result. The class attributes are defaults, so a plain call does not pay for them."""

    # --- the request ---
    options: Options = DEFAULTS
    mode = Mode()
    dependencies: ArgumentDependencies = NO_DEPENDENCIES
    values: Needs | None = None
    """For items of a map: the shared values that they have in common."""
    large: SentArguments | None = None
    """Set when the call is sent, if it has large arguments."""
    sent_inputs: pb.InputIds | None = None
    """The inputs that the scheduler has to add to `sent_arguments`. It is set after them: see `inputs.py`."""

    # --- its progress ---
    state: State = NEW
    """It follows `TRANSITIONS`. An item that leaves a `PendingBlock` starts in the state of its block."""
    sends = 0
    """How often the call was sent."""
    sent_at = 0.0
    """The monotonic time of the latest "send"."""
    resends: tuple[Resend, ...] = ()
    cancel_buffer: list[bytes | Lattice | LargeResult] | None = None
    """A list while `cancel` waits for the scheduler. It collects results, for the case that this fails."""

    # --- its output besides the result ---
    items: Items | None = None
    """The buffer for the items of its generator."""
    context: contextvars.Context | None = None
    """The context in which the call was made, if its prints are shown."""
    printed: dict[str, PrintedLines] | None = None

    # --- only with an idempotency key ---
    joined = ""
    """The id of the earlier call with the same key, once the scheduler has named it."""
    comparison: KeyComparison
    check: Check | None = None
    """Gets the result, compares the arguments, and ends the call."""

    def __init__(
        self,
        future: Future[Any],
        header: bytes,
        arguments: bytes,
        timeout_s: float,
        register: Register | None,
    ) -> None:
        self.future = future
        self.header = header
        """A serialized `CallHeader`; empty for a call that was looked up, and not made here."""
        self.arguments = arguments
        self.timeout_s = timeout_s
        """How long to wait for the scheduler's reply."""
        self.register = register
        """Registers its function or DAG if that is due; None if its name is all that is known."""

    def on_send(self, now: float) -> None:
        """Apply "send", which supersedes all earlier requests about the call."""
        self.sends += 1
        self.sent_at = now
        self.state = TRANSITIONS["send"][self.state]  # type: ignore[assignment]  # never STALE

    def apply(self, event: Event, sends: int | None = None) -> bool:
        """Make the transition for an event. Return False if the event is stale.

        For a reply, `sends` is the value of `self.sends` at the time of its request.
        Raises IllegalTransitionError if the event is illegal. The call is then unchanged, and still pending.
        """
        state = self.state if sends == self.sends or sends is None else SUPERSEDED
        try:
            after = TRANSITIONS[event][state]
        except KeyError:
            raise IllegalTransitionError(
                f"call {self.future.id} is {state}, so {event!r} is illegal"
            ) from None
        if after is None:
            return False
        self.state = after
        return True

    @property
    def is_accepted(self) -> bool:
        return self.state == ACCEPTED

    @property
    def is_own(self) -> bool:
        """Whether this client has made the call."""
        return bool(self.header)

    @property
    def sent_arguments(self) -> bytes:
        return self.arguments if self.large is None else self.large.message

    def change_header(self, **fields: Any) -> None:
        """Give the call a header of its own, with these fields. Empty values change nothing."""
        header = pb.CallHeader.FromString(self.header)
        header.MergeFrom(pb.CallHeader(**fields))
        self.header = header.SerializeToString(deterministic=True)

    def clear_in_header(self, *fields: Any) -> None:
        """Give the call a header of its own, without these fields."""
        header = pb.CallHeader.FromString(self.header)
        for name in fields:
            header.ClearField(name)
        self.header = header.SerializeToString(deterministic=True)

    def on_adopted(self, table: PendingCalls) -> None:
        """Forget what has happened at the previous scheduler. The call is in this table now."""
        self.large = None
        self.resends = tuple(each for each in self.resends if each is Resend.FAILED)


class SentArguments:
    """Where the scheduler finds the large arguments of a call. This may outlive the call and its future."""

    def __init__(self, call: PendingCall, stored_bytes: int) -> None:
        self.stored_bytes = stored_bytes
        """An argument without a file may go to the store if it has this size or more."""
        # Copies, because a reference to the call would keep its future, and with that its large result.
        self.id = call.future.id
        self.what = call.future.what
        self.timeout_s = call.timeout_s
        self.header = call.header
        self.files = call.dependencies.files
        self.size = call.dependencies.size
        """The bytes in files."""
        self.own = self.message = call.arguments
        """The arguments as they were made, and as they were last sent."""
        self.has_files = self.needs_program = call.dependencies.has_files
        """Whether `own` names the files, and whether the scheduler may have a message that does."""
        self.route: ArgumentRoute = FILES if self.has_files else MESSAGE
        self.keys: list[str] = []
        """The store keys of the arguments that are in the store."""
        self.is_freed = False


class PendingCalls:
    """A client's pending calls. Thread-safe: only the thread that removes a call ends its future."""

    def __init__(self) -> None:
        self.unfinished: dict[Future[Any], PendingCall] = {}
        """All calls that this client has made, also those that wait here."""
        self.sent: dict[str, PendingCall] = {}
        """The calls that the scheduler may have, by id or by the name with which they were looked up."""
        self.on_failure: Callable[[PendingCall, BaseException], None] = lambda call, error: None

    def withdraw(self, call: PendingCall, event: Literal["back off", "defer"]) -> None:
        """Take a call back from the scheduler, to send it again later. Answers no longer reach it."""
        self.sent.pop(call.future.id, None)
        call.apply(event)

    def finish(self, call: PendingCall, result: Outcome) -> None:
        """End a call with its result, or let its `check` do so."""
        if call.check is not None:
            call.check(call, result)
        elif self.remove(call):
            call.future.set_result(result)

    def end(self, call: PendingCall, result: Outcome) -> None:
        """End a call with its result, without its `check`."""
        if self.remove(call):
            call.future.set_result(result)

    def fail(self, call: PendingCall, error: BaseException) -> None:
        if self.remove(call):
            self.on_failure(call, error)
            call.future.set_exception(error)

    def remove(self, call: PendingCall) -> bool:
        """Forget a call. Returns whether it was pending: then the caller has to end its future."""
        if call.future.keyed is not None and call.mode.wants_result:
            # These reference cycles would keep large inputs until the next garbage collection.
            call.check = call.future.keyed = None
        was_sent = self.sent.pop(call.future.id, None) is not None
        return self.unfinished.pop(call.future, None) is not None or (was_sent and not call.is_own)

    def fail_sent(self, reason: str, error: type[NotRunningError] = NotRunningError) -> None:
        for call in [*self.sent.values()]:
            self.fail(call, error(f"call {call.future.what}: {reason}"))
