"""What an executor is asked to run: one function, or a chain of functions, for one call.

An Ingress sends such requests in batches, and gets their outcomes (`outcomes.py`). The messages of the
Cloudburst protocol become requests, too; the executor itself delivers their results.

A *chain* is a DAG without branches, which one executor can run as a whole. A *blob* is a large result that
stays on the machine that has made it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.call import MAX_CACHED_BYTES, Header
from ray_sched.core.calls.destination import SENT_WHOLE_BYTES, Destination
from ray_sched.core.catalog.dag_plans import BEGIN
from ray_sched.core.catalog.registry import check_receivers
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse
from ray_sched.wire.sizes import MAX_CALL_THREADS


class RunHeader(Header):
    """What the requests of a batch have in common. It is worked out once for all of them."""

    def __init__(
        self,
        raw: bytes,
        functions: tuple[str, ...],
        codes: tuple[int, ...],
        is_pinned: bool,
        is_run: bool,
    ) -> None:
        """Parse a header. Raises BadMessageError.

        `is_run` is False for a call of the Cloudburst protocol. The other arguments are fields of `Run`.
        """
        super().__init__(raw)
        fields = self.fields
        self.functions = functions or (self.name,)
        self.is_pinned = is_pinned
        self.last_position = len(self.functions) - 1
        self.codes = codes + (0,) * (len(self.functions) - len(codes))
        self.dag = self.name if self.is_dag else fields.step.dag
        """The DAG's name; empty for the call of a single function."""
        self.body, self.prints = fields.function, fields.prints
        self.traceparent = fields.traceparent or ("-" if fields.schedule else "")
        """The trace context. A scheduled job has no caller: its context is invalid, which starts a trace."""
        self.has_limit = bool(self.options.limit)
        self.is_for_job = self.options.detached
        """True for a job, and for its steps."""
        self.time_limit_s = self.options.time_limit_ms / 1000
        self.threads = 1 if self.size else min(self.options.threads, MAX_CALL_THREADS)
        self.num_cpus = self.options.num_cpus
        self.holds_places = self.is_ruled or self.size is not None
        """True if other calls wait for what a request holds, also while its stopped function goes on."""
        self.is_causal = fields.consistency != cb.NORMAL
        self.has_next, self.batching = fields.step.has_next, fields.step.batching
        self.invalid_results = fields.step.invalid_results[:]
        self.is_long = fields.step.is_long
        self.as_json = fields.as_json and not self.is_continued
        self.is_for_caller = bool(self.to.reply_to) and not (
            self.is_stored or self.is_kept or self.is_continued
        )
        """True if only the calling program reads the result. That program has its own modules and files."""
        has_extras = (
            self.is_causal or self.as_json or self.traceparent or self.has_limit or self.dag or self.num_cpus
        )
        self.is_plain_item = self.is_of_map and self.is_for_caller and not (has_extras or fields.stream)
        """True if the requests are items of a map that need nothing but their arguments."""
        self.stay_bytes = self._stay_bytes() if is_run else 0
        """A result of this size or more becomes a blob. With 0, no result does."""

    def _stay_bytes(self) -> int:
        if self.has_next:
            return self.fields.step.stay_bytes
        if self.is_continued or self.to.address:  # their readers need the bytes in a message
            return 0
        if self.is_stored:
            return self.fields.step.stay_bytes if self.is_step else SENT_WHOLE_BYTES
        return self.fields.stay_bytes


_cached_header: Final = lru_cache(maxsize=1024)(RunHeader)


def run_header(
    raw: bytes,
    functions: tuple[str, ...] = (),
    codes: tuple[int, ...] = (),
    is_pinned: bool = False,
    *,
    is_run: bool = True,
) -> RunHeader:
    make = _cached_header if len(raw) <= MAX_CACHED_BYTES else RunHeader
    return make(raw, functions, codes, is_pinned, is_run)


class RunRequest:
    """A call that an Ingress owns. The class attributes are defaults, which most requests keep."""

    position = 0
    """The index in `header.functions` of the function that runs, or is next."""
    batch: object = None
    """The same object for all requests that an Ingress has sent as one batch."""
    given: tuple[Any, ...] = ()
    """In a chain: the result of the previous function, as the only item."""
    dependencies: Any = None
    """What a causal call has read."""
    missed_at = 0.0
    """When a store key that an argument refers to was found missing, in monotonic seconds."""
    shown = ""
    """A short text of the arguments."""
    note: pb.RunNote | None = None
    """What the Ingress gets with the outcome, for the timeline: see `noted`."""
    failures = 0
    """How many attempts of the call the Ingress has seen fail."""
    types: Any = None
    """For an HTTP call: the `FunctionTypes` of the present function, if it has annotations."""
    logged_error: BaseException | None = None
    """An error of the function for which a framework has logged a record already."""
    saved_result: bytes | None = None
    """The result, while it is on its way to the store."""
    is_started = False
    is_cancelled = False
    is_unloadable = False
    """True if the function was not called, because it or an argument could not be loaded."""
    is_unread = False
    """True if the caller has stopped reading the generator's items."""
    items: int | None = None
    """How many items of the generator were sent; None unless the call is streamed."""
    on_credit: Callable[[int], None] | None = None
    files: Mapping[str, Any] = MappingProxyType({})
    """In a chain: the opened files of the arguments, by name."""
    inputs: Mapping[str, Callable[[], Any]] = MappingProxyType({})
    """In a chain: the opened results of other calls, by id."""
    stored_json: Mapping[str, bytes] = MappingProxyType({})
    """For an HTTP call: the JSON of the arguments that came from the store, by name."""
    version: Any = None
    """The `Version` of the program's code with which its function runs."""
    earlier_versions: tuple[Any, ...] = ()
    """In a chain: those of earlier functions whose definitions may be in `given`."""
    _dag_call: cb.DagCall | None = None

    def __init__(
        self, id: str, header: RunHeader, arguments: bytes, owner: Any = None, number: int = 0
    ) -> None:
        self.id = id
        self.header = header
        self.function = header.functions[0]
        self.raw_arguments = arguments
        self.owner = owner
        """The `IngressSession` of `outcomes.py` that has sent the request; None for Cloudburst's protocol."""
        self.number = number
        self.names: tuple[str, ...] = id, self.function, header.dag, header.to.key
        """The names under which `ray-sched why` finds the request."""

    @property
    def attempt(self) -> int:
        """The number of the call's attempt, from 1."""
        return self.failures + self.header.fields.repetition + 1

    @property
    def is_first(self) -> bool:
        """True if no other function of the call has run before this one."""
        return not self.position and (not self.header.is_step or self.header.fields.step.is_first)

    def noted(self) -> pb.RunNote:
        """Return the `note`, to fill it in."""
        if self.note is None:
            self.note = pb.RunNote(run=self.number)
        return self.note

    def arguments(self) -> cb.Arguments:
        """Return the arguments of the present function, without `given`. Raises RaySchedError."""
        if not self.header.is_dag:
            return parse(cb.Arguments, self.raw_arguments)
        if self._dag_call is None:
            self._dag_call = parse(cb.DagCall, self.raw_arguments)
            if not self.header.is_cloudburst:  # the DAG may have been replaced while the call was queued
                check_receivers(self.header.dag, self.header.functions, self._dag_call.function_args)
        return self._dag_call.function_args[self.function]

    def has_own_arguments(self) -> bool:
        """Return whether the call has arguments for a later function of its chain."""
        assert self._dag_call is not None
        return self.function in self._dag_call.function_args

    def dag_inputs(self) -> Mapping[str, bytes]:
        """Return `DagCall.inputs` of a chain. Call `arguments` first."""
        assert self._dag_call is not None
        return self._dag_call.inputs

    def all_arguments(self) -> list[cb.Arguments]:
        """Return the arguments of all functions of a chain."""
        return self.header.parse_arguments(self.raw_arguments)

    def follow(self, result: Any) -> None:
        """Go on to the next function of the chain."""
        self.position += 1
        self.function, self.given = self.header.functions[self.position], (result,)
        self.names = self.id, self.function, *self.names[2:]


class CloudburstRequest(RunRequest):
    """A one-shot call of Cloudburst's protocol."""

    def __init__(self, header: pb.CallHeader, arguments: bytes, entry: int, answer_to: Destination) -> None:
        super().__init__(answer_to.call_id, run_header(header.SerializeToString(), is_run=False), arguments)
        self.entry = entry
        """The request's number in the file of unfinished calls."""
        self.answer_to = answer_to

    @classmethod
    def of_call(cls, call: cb.FunctionCall, entry: int) -> CloudburstRequest:
        header = pb.CallHeader(name=call.name, consistency=call.consistency, depth=call.depth)
        return cls(header, call.arguments.SerializeToString(), entry, Destination.of_call(call))


class Sink(NamedTuple):
    """A function that gets the result."""

    function: str
    place: str


class DagRequest(CloudburstRequest):
    """A function of a DAG call of Cloudburst's protocol."""

    def __init__(
        self, schedule: cb.DagSchedule, entry: int, triggers: tuple[cb.DagTrigger, ...] = ()
    ) -> None:
        name = schedule.target_function
        function = next((each for each in schedule.dag.functions if each.name == name), None)
        function = function or cb.Dag.FunctionReference()
        self.schedule = schedule
        self.triggers = triggers
        """The triggers, in the order of `schedule.triggers`. With MULTIEXEC there is only one."""
        self.is_multiexec = function.type == cb.MULTIEXEC
        places = schedule.locations
        self.sinks = [
            Sink(link.sink, places.get(link.sink, ""))
            for link in schedule.dag.connections
            if link.source == name
        ]
        step = pb.Step(
            dag=schedule.dag.name or "?", has_next=bool(self.sinks), batching=function.batching,
            invalid_results=function.invalid_results if self.is_multiexec else (),
            is_first=schedule.triggers == [BEGIN],
        )  # fmt: skip
        header = pb.CallHeader(name=name, consistency=schedule.consistency, depth=schedule.depth, step=step)
        super().__init__(header, b"", entry, Destination.of_error(schedule))
        self.names = names_of(schedule)

    def arguments(self) -> cb.Arguments:
        """Return the call's own arguments, then those from the triggers."""
        arguments = cb.Arguments()
        if self.function in self.schedule.arguments:
            arguments.MergeFrom(self.schedule.arguments[self.function])
        for trigger in self.triggers:
            arguments.MergeFrom(trigger.arguments)
            arguments.dependencies.extend(trigger.dependencies)
        return arguments


def names_of(schedule: cb.DagSchedule) -> tuple[str, ...]:
    """Return the names under which `ray-sched why` finds the schedule."""
    return schedule.id, schedule.target_function, schedule.output_key, schedule.dag.name
