"""The options of a call: `function.options(retries=3)`.

Each option is declared once, as a field of `Options`. The checks, the message, HTTP, OpenAPI, Dask's
keywords, the actor handle, the names that a group announces and the manual's table follow from that.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from datetime import datetime
from functools import cached_property
from typing import Any, Final, NamedTuple, TypedDict, TypeVar

from ray_sched.client.calls.option_values import (
    Bytes,
    Errors,
    Flag,
    Handlers,
    Name,
    Number,
    Span,
    Time,
    Values,
)
from ray_sched.errors import InvalidArgumentError, InvalidDagError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import is_too_long, parse, too_long
from ray_sched.wire.sizes import MAX_CALL_CPUS, MAX_CALL_KEY_BYTES, MAX_CALL_THREADS, MAX_NAME_BYTES

T = TypeVar("T")

OF_FUNCTIONS: Final = "ray_sched/options/"
"""Prefix of the store key for the `CallOptions` that `@ray_sched.function` has set for a function."""

_SECONDS: Final = Number(0, 1e9, "a number of seconds from 0 to 1e9")


class Where(enum.Flag):
    """Where an option can be given, besides `options`, the decorator and the actor handle."""

    NOWHERE = 0
    HTTP = enum.auto()
    """The option can be a parameter of an HTTP request."""
    DASK = enum.auto()
    """The option can be a keyword of Dask's `compute`."""
    BY_NAME = enum.auto()
    """Callers that know only a function's name get the option from its decorator."""
    ALL = HTTP | DASK | BY_NAME


class Option(NamedTuple):
    values: Values
    wire_name: str
    """The option's field in `CallOptions`."""
    places: Where
    meaning: str
    """The option's description for the manual. OpenAPI gets the first sentence."""


def _option(default: T, values: Values, wire_name: str, places: Where, meaning: str) -> T:
    return field(default=default, metadata={"option": Option(values, wire_name, places, meaning)})


class Changes(TypedDict, total=False):
    """The options that `function.options` takes, for type checkers. A test compares them to `Options`."""

    retries: int
    retry_on: type[BaseException] | tuple[type[BaseException], ...]
    retry_delay_s: float | tuple[float, float] | None
    on_failure: Callable[..., Any] | str | None
    time_limit_s: float | None
    priority: int
    key: str | None
    key_ttl_s: float | None
    detached: bool
    executor: str | None
    delay_s: float | None
    at: datetime | None
    limit: str | None
    lock: str | None
    max_waiting: int | None
    affinity: str | None
    threads: int | None
    num_cpus: float | None
    memory: int | str | None


@dataclass(frozen=True)
class Options:
    """How a call is run. The constructor raises InvalidArgumentError for an invalid value.

    Stored functions contain pickles without the newer fields, so each field needs a default.
    """

    retries: int = _option(
        0,
        Number(0, 2**32 - 1, "an integer >= 0", is_whole=True, caps=True),
        "retries",
        Where.ALL,
        "The maximum number of retries after a failed attempt. See [Retries](#retries-and-backoff). "
        "Default: 0.",
    )
    retry_on: tuple[type[BaseException], ...] = _option(
        (Exception,),
        Errors(),
        "retry_on",
        Where.DASK | Where.BY_NAME,
        "The exception classes that trigger a retry. Default: all.",
    )
    retry_delay_s: tuple[float, ...] | None = _option(
        None,
        Span(_SECONDS, "a number of seconds from 0 to 1e9, or a pair (initial, maximum) of such numbers"),
        "retry_delay_s",
        Where.ALL,
        "The initial retry delay in seconds, or a pair of the initial and the maximum delay. See "
        "[Backoff](#backoff).",
    )
    on_failure: Any = _option(  # noqa: RUF009  # it returns a field
        None,
        Handlers(),
        "on_failure",
        Where.BY_NAME,
        "A failure handler: a function that is called when the [last attempt of a "
        "job](jobs.md#failure-handlers) has failed. It is ignored for calls that are not jobs.",
    )
    time_limit_s: float | None = _option(
        None,
        Number(0.001, 4e6, "a number of seconds from 0.001 to 4e6", wire_factor=1000),
        "time_limit_ms",
        Where.ALL,
        "The timeout for each attempt, in seconds. See [Timeouts](#timeouts).",
    )
    priority: int = _option(
        0,
        Number(-(2**31) + 2, 2**31 - 2, "an integer from -2147483646 to 2147483646", is_whole=True),
        "priority",
        Where.ALL,
        "Waiting calls with a higher priority start first. To prevent starvation, the lower priorities "
        "together get an eighth of the executors' time. Default: 0; for a nested call, that of its caller.",
    )
    key: str | None = _option(
        None,
        Name(),
        "key",
        Where.NOWHERE,
        "An [idempotency key](#idempotency-keys). Calls of a function with the same key are deduplicated.",
    )
    fingerprint: str = ""
    """Internal: with an idempotency key, the function's hash (see `uploads/fingerprints.py`)."""
    key_ttl_s: float | None = _option(
        None,
        _SECONDS,
        "key_ttl_s",
        Where.HTTP | Where.BY_NAME,
        "The time to live of the idempotency key after its call has finished, in seconds. With 0, the key "
        "is [released when the call starts](#key-expiration). Default: one hour.",
    )
    note: bytes = b""
    """Internal: `CallHeader.note`."""
    queue: str = ""
    """Internal: `CallHeader.queue`."""
    database: bytes = b""
    """Internal: `CallHeader.database`."""
    detached: bool = _option(
        False,
        Flag(),
        "detached",
        Where.NOWHERE,
        "Run the call as a background [job](jobs.md). It continues if your program exits or crashes, and "
        "its result is retained.",
    )
    executor: str | None = _option(
        None,
        Name('the name of an executor kind, such as "gpu"'),
        "kind",
        Where.DASK,
        'The [kind](executors.md#kinds) (executor pool) that runs the call, such as `"gpu"`.',
    )
    delay_s: float | None = _option(
        None,
        _SECONDS,
        "delay_s",
        Where.HTTP,
        "Run the call as a delayed job that starts after this many seconds.",
    )
    at: datetime | None = _option(  # noqa: RUF009  # it returns a field
        None,
        Time(),
        "at_unix_s",
        Where.NOWHERE,
        "Run the call as a delayed job that starts at this timezone-aware `datetime`. With a time in the "
        "past, it starts immediately.",
    )
    limit: str | None = _option(
        None,
        Name(),
        "limit",
        Where.ALL,
        "The name of a concurrency limit or rate limit. See [Limits](limits.md).",
    )
    lock: str | None = _option(
        None,
        Name(),
        "lock",
        Where.HTTP | Where.BY_NAME,
        "The name of a mutex. Calls with the same lock run one at a time, in the order in which they were "
        "accepted. See [Locks](limits.md#locks).",
    )
    max_waiting: int | None = _option(
        None,
        Number(1, 2**32 - 1, "an integer >= 1", is_whole=True, caps=True),
        "max_waiting",
        Where.BY_NAME,
        "The maximum queue length: the call is rejected if this many calls of its function are already "
        "waiting. See [Back-pressure](http.md#back-pressure-and-load-shedding).",
    )
    affinity: str | None = _option(
        None,
        Name(),
        "affinity",
        Where.HTTP | Where.BY_NAME,
        "A placement hint: calls with the same value prefer the same executor. See [Affinity](#affinity).",
    )
    threads: int | None = _option(
        None,
        Number(1, MAX_CALL_THREADS, f"an integer from 1 to {MAX_CALL_THREADS}", is_whole=True),
        "threads",
        Where.BY_NAME,
        "The number of these calls that an executor runs at once, each in a [thread](executors.md#threads). "
        "Default: 1, or the app's `--threads`.",
    )
    num_cpus: float | None = _option(
        None,
        Number(0.001, MAX_CALL_CPUS, f"a number from 0.001 to {MAX_CALL_CPUS}"),
        "num_cpus",
        Where.ALL,
        "The number of CPUs that the call holds on one node. See [Call sizes](sizes.md). "
        "Default: those of one executor.",
    )
    memory: int | str | None = _option(
        None,
        Bytes(),
        "memory",
        Where.ALL,
        'The memory that is reserved for the call: bytes, or a size such as `"8GB"`. It is no limit. See '
        "[Call sizes](sizes.md).",
    )
    declared: tuple[str, ...] = ()
    """Internal: the options that come from a decorator, so that a release may replace them."""
    cleared: tuple[str, ...] = ()
    """Internal: the options that the caller has reset to their defaults, overriding a release."""

    def __post_init__(self) -> None:
        for name, option in DECLARED.items():
            value, default = getattr(self, name), getattr(Options, name)
            if value is default:
                continue
            if not option.values.allows(value):
                raise InvalidArgumentError(f"{name} must be {option.values.expected}, got {value!r}")
            object.__setattr__(self, name, option.values.normal(value))
        if self.key and is_too_long(self.key, MAX_CALL_KEY_BYTES):
            raise too_long("the idempotency key", self.key, MAX_CALL_KEY_BYTES)
        if self.affinity and is_too_long(self.affinity, MAX_NAME_BYTES):
            raise too_long("the affinity value", self.affinity, MAX_NAME_BYTES)
        if self.at is not None and self.delay_s is not None:
            raise InvalidArgumentError("delay_s and at are mutually exclusive")
        if (self.threads or 1) > 1 and self.size:
            raise InvalidArgumentError(
                "a call with num_cpus or memory has its executor to itself, so it cannot have threads"
            )
        if self.is_delayed:
            object.__setattr__(self, "detached", True)

    @property
    def is_delayed(self) -> bool:
        return self.delay_s is not None or self.at is not None

    @property
    def size(self) -> dict[str, Any]:
        """The options `num_cpus` and `memory`, as far as they are set."""
        return {name: value for name in ("num_cpus", "memory") if (value := getattr(self, name))}

    @cached_property
    def of_job(self) -> Options:
        return replace(self, detached=True)

    def chosen(self) -> list[str]:
        """Return the names of the options that do not have their defaults."""
        return [name for name in NAMES if getattr(self, name) != getattr(Options, name)]

    def changed(self, changes: Changes) -> Options:
        """Return a modified copy. Raises InvalidArgumentError, and TypeError for an unknown name."""
        for name in changes:
            if name not in DECLARED:
                raise TypeError(f"unknown option {name!r}: expected one of {', '.join(NAMES)}")
        start = {"delay_s": None, "at": None} if "delay_s" in changes or "at" in changes else {}
        defaults = [name for name, value in changes.items() if _is_default(name, value)]
        cleared = [name for name in self.cleared if name not in changes]
        cleared += [name for name in defaults if Where.BY_NAME in DECLARED[name].places]
        declared = tuple(name for name in self.declared if name not in changes)
        given: dict[str, Any] = {**start, **changes}
        return replace(self, **given, declared=declared, cleared=tuple(sorted(cleared)))

    def of_decorator(self) -> Options:
        """Return these options, marked as set by a function's decorator."""
        chosen = [*self.chosen(), "retry_on"] if self.retries else self.chosen()
        declared = tuple(name for name in options_in(Where.BY_NAME) if name in chosen)
        return replace(self, declared=declared, cleared=()) if chosen else DEFAULTS

    @property
    def values(self) -> Options:
        """These options without `declared` and `cleared`, which only record where options were set."""
        return replace(self, declared=(), cleared=())

    def header(self, name: str) -> pb.CallHeader:
        """Return the header of a call with these options."""
        return pb.CallHeader(
            name=name,
            options=self.message(),
            fingerprint=self.fingerprint,
            declared_options=[DECLARED[each].wire_name for each in self.declared],
            cleared_options=[DECLARED[each].wire_name for each in self.cleared],
        )

    def of_dag(self, changes: Changes) -> Options:
        """Return the `changed` options for the call of a DAG. Raises InvalidDagError."""
        if "executor" in changes:
            raise InvalidDagError(
                "a DAG does not take the option `executor`: set it on each of its functions"
            )
        if "threads" in changes:
            raise InvalidDagError("a DAG does not take the option `threads`: call its functions directly")
        return self.changed(changes) if changes else self

    @classmethod
    def of_function(cls, stored: bytes | None) -> Options:
        """Parse a function's stored default options, for callers that know only its name.

        `stored` is the function's value under the prefix `OF_FUNCTIONS`. Raises BadMessageError.
        """
        message = parse(pb.CallOptions, stored or b"")
        present = {each.name: value for each, value in message.ListFields()}
        given: dict[str, Any] = {}
        for name, option in options_in(Where.BY_NAME).items():
            if option.wire_name in present:
                given[name] = option.values.from_wire(present[option.wire_name])
        options = cls(**given)
        return DEFAULTS if options == DEFAULTS else options  # calls with this very object are faster

    def message(self) -> pb.CallOptions:
        given = {}
        for name in self.chosen():
            option = DECLARED[name]
            given[option.wire_name] = option.values.to_wire(getattr(self, name))
        message = pb.CallOptions(**given)
        # an empty list would also retry errors that are no `Exception`
        if self.retries and not message.retry_on:
            message.retry_on.extend(Errors().to_wire(self.retry_on))
        return message


DECLARED: Final[dict[str, Option]] = {
    each.name: each.metadata["option"] for each in fields(Options) if each.metadata
}
NAMES: Final = tuple(DECLARED)
DEFAULTS: Final = Options()


def options_in(place: Where) -> dict[str, Option]:
    """Return the options that can be given in a place, by name."""
    return {name: option for name, option in DECLARED.items() if place in option.places}


def _is_default(name: str, value: object) -> bool:
    default = getattr(Options, name)
    return type(value) is type(default) and value == default


def by_name(stored: bytes) -> bytes:
    """Reduce serialized `CallOptions` to the options that apply when a function is called by name."""
    message = parse(pb.CallOptions, stored)
    for option in DECLARED.values():
        if Where.BY_NAME not in option.places:
            message.ClearField(option.wire_name)  # type: ignore[arg-type]
    return message.SerializeToString()
