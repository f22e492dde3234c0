"""Defines `Call`, the record of a function call or DAG call, and the `Header` that a batch of calls shares.

A *step* is one function of a DAG that runs as a separate call. A *run* is one delivery of a call to an
executor. A *row* is the SQLite record of a job, which the *ledger* writes (`core/jobs`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Final, NamedTuple, Protocol

from ray_sched.core.calls.dag_ids import DagId
from ray_sched.core.calls.destination import ONCE, Destination
from ray_sched.core.calls.states import (
    END,
    EXPAND,
    IN_QUEUE,
    SEND,
    Delayed,
    Ended,
    HandedOver,
    State,
    Transition,
)
from ray_sched.core.executors.executor import SharingKey
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import is_blob
from ray_sched.wire.codec import parse

MAX_CACHED_BYTES: Final = 10_000
EXACT_UP_TO: Final = 16
NO_SIZES: Final = "supports neither num_cpus nor memory"
KEPT_PRINTS: Final = 50
"""How many of the last printed lines of a failed job are kept."""

CallerId = bytes | str
"""What identifies a program when programs take turns.

That is the start of its calls' ids, which nested calls and jobs share (`programs.py`). Other clients are
known by their address for results, or by their connection.
"""
ID_LENGTH: Final = 16
"""The length of a program's id."""


class Holder(StrEnum):
    """A reason why a call must stay in the `CallTable`. `ray-sched why` shows the values."""

    CALLER = "a result that its client has not acknowledged"
    FUTURE = "the future of its large result"
    CALL = "a call that needs its result"
    DAG = "the DAG of which it is a step"
    KEY = "its key"
    ROW = "its row, which is not persisted yet"
    JOB = "a job whose row needs its result"
    WRITE = "a write of its result to the store"
    EXECUTOR = "a Cloudburst executor"
    TIME = "its retention period"


@dataclass(slots=True)
class Result:
    """What a call has ended with."""

    answer: bytes
    """What the caller gets: see `wire/answer_forms.py`."""
    is_kept: bool = False
    """True if the result is stored even if no option of the call asks for that."""
    lattice_type: int = 0
    stored: bytes = b""
    """What the store gets, if that is not `answer`. It is a lattice if there is a `lattice_type`."""
    is_written: bool = False
    """True if the executor has stored the result. This is not in the journal: a second write does no harm."""


NO_RESULT: Final = Result(b"")


@dataclass(slots=True)
class AttemptNotes:
    """What executors have reported during a call's present attempt. This is not in the journal."""

    work: cb.WorkDone | None = None
    arguments: str = ""
    """A short text of a job's arguments. Later attempts inherit it."""
    prints: deque[str] = field(default_factory=lambda: deque(maxlen=KEPT_PRINTS))
    """The last lines that a job has printed."""
    earlier: cb.RemoteError | None = None
    """The traceback and the last lines of the job's previous attempt, which has failed."""

    def after_failure(self, traceback: str) -> AttemptNotes:
        """Return the notes with which a job's next attempt begins."""
        earlier = cb.RemoteError(traceback=traceback, prints=self.prints)
        return AttemptNotes(arguments=self.arguments, earlier=earlier)

    def for_pending_row(self) -> bytes:
        """Return the arguments and the previous attempt's failure, as a serialized error value."""
        error = cb.RemoteError(arguments=self.arguments)
        if self.earlier is not None:
            error.MergeFrom(self.earlier)
        return cb.Value(error=error).SerializeToString()

    def add(self, progress: cb.Progress) -> None:
        if progress.HasField("work"):
            self.work = cb.WorkDone.FromString(progress.work.SerializeToString())  # not the whole report
        self.arguments = self.arguments or progress.arguments
        self.prints += progress.lines

    def for_error(self) -> bytes:
        """Return the arguments and printed lines, serialized for appending to a failed job's error."""
        error = cb.RemoteError(arguments=self.arguments, prints=self.prints)
        return cb.Value(error=error).SerializeToString()


class Queue(Protocol):
    """What a call needs to know of the `CallQueue` in which it waits."""

    kind: str


class Target(NamedTuple):
    """The function or DAG that a call runs. Calls with one target are resolved and counted together."""

    name: str
    is_dag: bool
    kind: str
    """The kind of executor that the caller has chosen, if any."""
    is_step: bool
    step_of: str
    """For a step: the name of its DAG."""
    is_batching: bool
    """True for a step whose DAG says that the function takes batches."""
    generation: int
    """The generation of the DAG, or of a step's DAG."""
    releases: tuple[str, ...]
    """For a nested call that is no job: `OuterCall.releases`."""


class Size(NamedTuple):
    """What a call holds of its node: see `core/scheduling/sizes.py`. A value that is not stated is 0."""

    cpus: float
    memory: int


class Header:
    """A parsed `CallHeader`.

    The fields that every call needs are also attributes, which are faster to read.
    """

    def __init__(self, raw: bytes) -> None:
        """Parse a serialized `CallHeader`. Raises BadMessageError."""
        self.raw = raw
        self.fields = fields = parse(pb.CallHeader, raw)
        self.options = options = fields.options
        self.name, self.is_dag, self.depth = fields.name, fields.is_dag, fields.depth
        self.key, self.kind = options.key, options.kind
        self.priority = options.priority or fields.outer.priority
        is_stoppable = options.time_limit_ms  # by ending its process, which its caller should not share
        self.made_on = (fields.outer.ip, fields.outer.tid) if fields.outer.ip and not is_stoppable else None
        """The executor of the function that has made the calls, if they should run there."""
        self.size = Size(options.num_cpus, options.memory) if options.num_cpus or options.memory else None
        self.line: Hashable = self.name if self.size is None else (self.name, *map(_magnitude, self.size))
        """A program's calls with equal values keep their order. Those of other sizes may fill the gaps."""
        self.retries, self.max_waiting = options.retries, options.max_waiting
        self.caller, self.reply_to = fields.caller, fields.reply_to
        self.result_key, self.has_locations = fields.result_key, bool(fields.locations)
        self.has_futures, self.can_send_values = fields.has_futures, fields.can_send_values
        self.is_step = fields.HasField("step")
        step = fields.step
        generation = fields.generations.get(step.dag or self.name, 0) if fields.generations else 0
        releases = () if options.detached else tuple(fields.outer.releases)
        self.target = Target(
            self.name, self.is_dag, self.kind, self.is_step, step.dag, step.batching, generation, releases
        )
        self.has_files = fields.has_files and not self.is_step
        """True if the calls may hold large arguments. A step does not: it gets those of its DAG call."""
        self.is_continued = bool(fields.continuation.name)
        is_causal, writer = fields.consistency != cb.NORMAL, fields.client_id or "base"
        to = Destination(
            "", fields.response_address, fields.result_key, is_causal, writer, False, self.reply_to
        )
        self.to = to = to.continued(fields.continuation)
        """Where the caller waits for the result. The store key is empty unless the caller has chosen one."""
        self.is_stored = not to.address and bool(to.key or not to.reply_to)
        """True if the caller may read the result from the store. Then the write comes before the answer."""
        self.has_own_result = bool(to.key and self.caller and fields.takes_own_result)
        """True if the caller has chosen a store key, but gets the result itself. Calls may share a key."""
        self.detached = options.detached
        self.is_kept = bool(self.key or self.detached)
        """True if other programs may ask for the result."""
        self.least_kept_s = options.key_ttl_s if options.key else 0.0
        """The call's row and result are kept for at least this time: as long as its idempotency key."""
        self.is_job = self.detached and not self.is_step
        self.is_delayed = bool(options.delay_s or options.at_unix_s) and not self.is_step
        self.limit, self.lock = ("", "") if self.is_step else (options.limit, options.lock)
        self.is_ruled = bool(self.limit or self.lock)
        self.affinity = options.affinity
        self.has_preferences = bool(self.affinity or self.lock or self.has_locations or self.made_on)
        """True if the calls prefer executors because of an affinity, a lock, locations or their caller."""
        self.is_from_http = fields.as_json
        self.is_cloudburst = not (self.reply_to or fields.as_json or options.ByteSize())
        """True if a Cloudburst client has made the call."""
        is_at_id = self.is_stored and not (to.key or is_causal or self.is_continued or self.is_step)
        self.executor_may_store = fields.executor_may_store and self.is_cloudburst and is_at_id
        """True if the result may be in the store before the Ingress knows it. No error may replace it."""
        self.is_followed = self.is_kept or self.is_ruled
        """True if the ledger or the limits must see the call's transitions."""
        self.is_of_map, self.chunk_size = fields.HasField("chunk_size"), fields.chunk_size
        self.is_indexed = self.is_kept or self.has_files or self.is_of_map
        """True if the `CallTable` has to add the calls to one of its secondary indexes."""
        self.turn: CallerId = fields.client_id or self.reply_to
        self.promise = _promise_of(self)
        """Why a Cloudburst executor cannot honor the options of these calls; "" if it can."""
        self.is_checked = False
        self.derived: dict[tuple[bytes, int, bool], Header] = {}
        """A cache of the headers of the call's steps: see `DagRun.header_of`."""

    @cached_property
    def dags(self) -> tuple[DagId, ...]:
        """The DAGs that the calls need: their own, and those of their continuations."""
        if not self.is_dag:
            return (DagId(self.target.step_of, self.target.generation),) if self.is_step else ()
        names, continuation = [self.name], self.fields.continuation
        while continuation.name:
            names.append(continuation.name)
            continuation = continuation.call.continuation
        return tuple([DagId(name, self.fields.generations.get(name, 0)) for name in names])

    @cached_property
    def sharing_key(self) -> SharingKey:
        """The properties that decide with which other calls these calls can share an executor's process."""
        return self.name, self.is_dag, bool(self.options.time_limit_ms), self.depth

    def key_of(self, call_id: str) -> str:
        """Return the store key at which the caller expects a call's result."""
        return self.to.key or self.place_of(call_id)

    def place_of(self, call_id: str) -> str:
        """Return the store key that retains a call's result. A kept call has its own, which nobody shares."""
        return ONCE + call_id if self.is_kept else self.to.key or call_id

    def parse_arguments(self, arguments: bytes) -> list[cb.Arguments]:
        """Return the arguments of a call's functions. Raises BadMessageError."""
        if self.is_dag:
            return [*parse(cb.DagCall, arguments).function_args.values()]
        return [parse(cb.Arguments, arguments)]

    def with_depth(self, depth: int) -> Header:
        fields = pb.CallHeader.FromString(self.raw)
        fields.depth = depth
        return header_of(fields.SerializeToString())

    def destination(self, call_id: str) -> Destination:
        return self.to._replace(call_id=call_id, key=self.key_of(call_id))


def _magnitude(amount: float) -> float:
    """Return small amounts as they are, and others so that those within a factor of two may be equal."""
    return amount if amount <= EXACT_UP_TO else 2.0 ** math.frexp(amount)[1]


def _promise_of(header: Header) -> str:
    if header.size is not None:
        return NO_SIZES
    if header.options.time_limit_ms:
        return "cannot enforce time limits"
    if header.is_ruled:
        return "does not report completion, so it supports neither limits nor locks"
    if header.is_job:
        return "does not report completion, so it cannot run jobs"
    return "cannot stream results" if header.fields.stream else ""


_cached_header: Final = lru_cache(maxsize=1024)(Header)


def header_of(raw: bytes) -> Header:
    """Return the parsed header. Equal bytes usually give the same object. Raises BadMessageError."""
    return _cached_header(raw) if len(raw) <= MAX_CACHED_BYTES else Header(raw)


class Call:
    """A call, or a block of the items of a map.

    Only `CallTable` changes the fields up to `inputs`. Times are seconds of the node's monotonic clock.
    """

    __slots__ = (  # noqa: RUF023  # in the order of their meaning
        "id", "header", "arguments", "count", "came_at", "state", "run", "result", "failures", "marks",
        "latest", "inputs", "turn", "queue", "holders", "input_bytes", "notes",
    )  # fmt: skip

    def __init__(
        self, id: str, header: Header, arguments: bytes, came_at: float, turn: CallerId = b""
    ) -> None:
        self.id = id
        self.header = header
        self.arguments = arguments
        """The serialized arguments, as in `Batch`. Empty once the call cannot run again."""
        self.count = 1
        """The number of items, if this is a block of a map: see `wire/blocks.py`."""
        self.came_at = came_at
        self.state: State = IN_QUEUE
        self.run = 0
        """The number of the run while the call is `Sent`. A block's further items have the next numbers."""
        self.result = NO_RESULT
        """The result, while the call is `Ended`."""
        self.failures = 0
        """Attempts that count against `retries`."""
        self.marks: tuple[str, ...] = ()
        """The events of `states.MARKS` that have happened to the call, or `states.RECALLED`."""
        self.latest: Transition | None = None
        """The last entry of the call's history."""
        self.inputs: tuple[str, ...] = ()
        """The ids of the calls whose results this call needs."""
        self.turn: CallerId = (
            id[: ID_LENGTH - 1] if id[ID_LENGTH : ID_LENGTH + 1] == "-" else header.turn or turn
        )
        self.queue: Queue | None = None
        self.holders: dict[Holder, int] = {}
        """The number of holders of each kind. `Holds` releases them."""
        self.input_bytes = 0
        """The bytes that the call's inputs add to each run."""
        self.notes: AttemptNotes | None = None
        """What executors have reported about the present attempt. The table clears it when that ends."""

    def add_holder(self, holder: Holder) -> None:
        self.holders[holder] = self.holders.get(holder, 0) + 1

    def remove_holder(self, holder: Holder) -> None:
        """Remove one holder of this kind. Raises KeyError if the call has none."""
        if others := self.holders.pop(holder) - 1:
            self.holders[holder] = others

    @property
    def has_ended(self) -> bool:
        return isinstance(self.state, Ended)

    @property
    def has_succeeded(self) -> bool:
        return self.outcome == pb.Outcome.DONE

    @property
    def outcome(self) -> int | None:
        """The `Outcome.Kind` with which the call has ended; None in all other states."""
        return self.state.kind if isinstance(self.state, Ended) else None

    @property
    def is_over(self) -> bool:
        """True if the call has ended, or is with Cloudburst executors, which do not report its end."""
        return isinstance(self.state, (Ended, HandedOver))

    @property
    def is_provisional(self) -> bool:
        """True while a large result that must be stored exists only on the machine that has made it.

        If that machine fails, the attempt fails.
        """
        header, result = self.header, self.result
        if not (header.is_kept or header.is_stored) or header.is_step or self.latest_event != END:
            return False
        return is_blob(result.answer) and is_blob(result.stored or result.answer)

    @property
    def answer(self) -> bytes:
        return self.result.answer

    @property
    def work(self) -> cb.WorkDone | None:
        """The progress that the running function has reported; None if there is none."""
        return None if self.notes is None else self.notes.work

    @property
    def latest_event(self) -> str:
        """The event of the call's latest transition; "" if it has had none."""
        return "" if self.latest is None else self.latest.event

    @property
    def changed_at(self) -> float:
        """The time of the call's latest transition, or of its acceptance."""
        return self.came_at if self.latest is None else self.latest.at

    @property
    def last_error(self) -> str:
        """The error of the call's latest failed attempt, as far as its history has it."""
        delays = (each.state for each in self.history() if isinstance(each.state, Delayed))
        return next((delay.error for delay in delays if delay.error is not None), "")

    def history(self) -> Iterator[Transition]:
        """Yield the call's transitions, the latest first."""
        transition = self.latest
        while transition is not None:
            yield transition
            transition = transition.before

    def sent_at(self) -> float | None:
        """Return when the call's latest attempt began; None if there was none."""
        return next((each.at for each in self.history() if each.event in (SEND, EXPAND)), None)


def count_of(calls: Sequence[Call]) -> int:
    """Return the number of calls in records with one header. Each item of a block counts as a call."""
    return sum([call.count for call in calls]) if calls[0].header.is_of_map else len(calls)
