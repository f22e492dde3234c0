"""The one record of a call, for functions and DAGs alike, and the header that the calls of a batch share."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.destination import ONCE, Destination
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

HELD: Final = "held"
"""The call waits for something other than an executor. Its `detail` begins with one of the reasons below."""
QUEUED: Final = "queued"
"""The call waits for an executor with room. Only these calls make a cluster grow."""
SENT: Final = "sent"
"""The call is on its way to an executor, or there. Its `detail` is a `Sent`."""
DONE: Final = "done"
"""The call has a result or an error, which somebody still needs. Its `detail` is an `Ended`."""

PAUSE: Final = "pause"
"""Held until its next attempt, or a job until its first. The time follows, and the last error if any."""
ARGUMENTS: Final = "arguments"
"""Held until its client sends arguments that need no files. The deadline follows."""
INPUTS: Final = "inputs"
"""Held until the calls whose results it needs have them: see `inputs.py`."""
RULES: Final = "rules"
"""Held until it gets its lock and its limit: see `placement/rules.py`."""
STEPS: Final = "steps"
"""Held while the functions of a DAG with branches run, as calls of their own. A serial number and the DAG
follow."""

MAX_CACHED_BYTES: Final = 10_000

CallerId = bytes | str
"""Who takes turns in the queue: a client's address for results, or its connection."""


class Sent(NamedTuple):
    """The table has these fields as a plain tuple, because the journal takes no other."""

    executors: tuple[tuple[str, int], ...]
    """One; for a DAG on original executors, that of each function."""
    session: int
    """The executor's; 0 for original executors, which do not report what becomes of a call."""
    candidates: tuple[tuple[int, int], ...]
    """For each of `executors`: how many were available, and how many overloaded."""


class Ended(NamedTuple):
    """A plain tuple in the table, as `Sent` is."""

    kind: int
    """An `Outcome.Kind`: DONE, FAILED, CANCELLED or NOT_RUN."""
    error: str


class Header:
    """A parsed `CallHeader`. It has the fields that each call needs as attributes, which are faster."""

    def __init__(self, raw: bytes) -> None:
        """Raises BadMessageError."""
        self.raw = raw
        self.fields = fields = parse(pb.CallHeader, raw)
        self.options = options = fields.options
        self.name, self.is_dag, self.depth = fields.name, fields.is_dag, fields.depth
        self.priority, self.key, self.kind = options.priority, options.key, options.kind
        self.retries = options.retries
        self.caller, self.reply_to = fields.caller, fields.reply_to
        self.is_step = fields.HasField("step")
        self.is_continued = bool(fields.continuation.name)
        is_causal, writer = fields.consistency != cb.NORMAL, fields.client_id or "base"
        to = Destination(
            "", fields.response_address, fields.result_key, is_causal, writer, False, self.reply_to
        )
        self.to = to = to.continued(fields.continuation)
        """Where the caller waits. Its key is empty unless the caller has chosen one."""
        self.is_stored = not to.address and bool(to.key or not to.reply_to)
        """Whether the caller may read the result from the store. Then it is stored before it is answered."""
        self.is_kept = bool(options.key or options.detached)
        """Whether other programs may ask for the result."""
        self.is_job = options.detached and not self.is_step
        self.is_delayed = bool(options.delay_s or options.at_unix_s) and not self.is_step
        self.limit, self.lock = ("", "") if self.is_step else (options.limit, options.lock)
        self.is_ruled = bool(self.limit or self.lock)
        self.is_original = not (self.reply_to or to.reply_to or fields.as_json or options.ByteSize())
        """True if an original client has made the call."""
        self.is_followed = self.is_kept or self.is_ruled
        """Whether others are told of its transitions."""
        self.turn: CallerId = fields.client_id or self.reply_to
        self.is_checked = False
        self.derived: dict[Any, Header] = {}
        """The headers of its steps."""

    def key_of(self, call_id: str) -> str:
        """Return the key at which a call's result is stored, if it is."""
        return self.to.key or (ONCE + call_id if self.is_kept else call_id)

    def parse_arguments(self, arguments: bytes) -> list[cb.Arguments]:
        """Return the arguments of a call's functions. Raises BadMessageError."""
        if self.is_dag:
            return [*parse(cb.DagCall, arguments).function_args.values()]
        return [parse(cb.Arguments, arguments)]

    def destination(self, call_id: str) -> Destination:
        return self.to._replace(call_id=call_id, key=self.key_of(call_id))


_cached_header: Final = lru_cache(maxsize=1024)(Header)


def header_of(raw: bytes) -> Header:
    """Return the same object for equal bytes, usually. Raises BadMessageError."""
    return _cached_header(raw) if len(raw) <= MAX_CACHED_BYTES else Header(raw)


class Call:
    """Only `CallTable` changes the fields up to `inputs`. Times are seconds of the node's monotonic clock."""

    __slots__ = (  # noqa: RUF023  # in the order of their meaning
        "id", "header", "arguments", "came_at", "state", "detail", "value", "failures", "marks", "events",
        "inputs", "turn", "queue", "holds", "input_bytes",
    )  # fmt: skip

    def __init__(
        self, id: str, header: Header, arguments: bytes, came_at: float, turn: CallerId = b""
    ) -> None:
        self.id = id
        self.header = header
        self.arguments = arguments
        """Serialized, as in `Batch`. Empty once they cannot be needed again."""
        self.came_at = came_at
        self.state = QUEUED
        self.detail: Any = None
        """What belongs to the state. The calls of a batch share it."""
        self.value: Any = None
        """If SENT, the number of its run. If DONE, its answer; or that, a lattice's type, and what to
        store."""
        self.failures = 0
        """Attempts that count against `retries`."""
        self.marks: tuple[str, ...] = ()
        """The events of `table.MARKS` that have happened to it."""
        self.events: Any = None
        """Its latest transition: the one before it, the time, the event, and the detail."""
        self.inputs: tuple[str, ...] = ()
        """The ids of the calls whose results it needs."""
        self.turn = header.turn or turn
        self.queue: Any = None
        """The queue in which it waits."""
        self.holds = 0
        """How many parts of the Ingress still need it."""
        self.input_bytes = 0
        """What its inputs add to each run."""

    @property
    def is_over(self) -> bool:
        """Whether it is DONE, or with original executors, which do not report its end."""
        return self.state == DONE or (self.state == SENT and not self.detail[1])

    @property
    def answer(self) -> bytes:
        """What its caller gets, if it is DONE."""
        answer: bytes = self.value if type(self.value) is bytes else self.value[0]
        return answer

    @property
    def parts(self) -> tuple[bytes, int, bytes]:
        """If it is DONE: its answer, the type of the lattice to store, and what to store if that differs."""
        return (self.value, 0, b"") if type(self.value) is bytes else self.value

    def history(self) -> Iterator[tuple[float, str, Any]]:
        """Yield the time, the event and the detail of each transition, the latest first."""
        events = self.events
        while events is not None:
            events, at, event, detail = events
            yield at, event, detail

    def sent_at(self) -> float | None:
        """Return when its latest attempt began; None if there was none."""
        return next((at for at, event, _ in self.history() if event in ("send", "expand")), None)
