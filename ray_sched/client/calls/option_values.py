"""The sorts of values that options take: how each is checked, sent and described. See `client/options.py`."""

from __future__ import annotations

import abc
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Final

from ray_sched.basics.plain_numbers import plain_number
from ray_sched.config.sizes import bytes_in
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.runtime import needs
from ray_sched.wire import calls_pb2 as pb

MAX_HTTP_NAME: Final = 255
"""Characters of a name in an HTTP request."""
_LAST_S: Final = datetime(9999, 1, 1, tzinfo=UTC).timestamp()
_NO_ERRORS: Final = "none"


class Values(abc.ABC):
    expected: str
    """The allowed values, for the error "NAME must be ..., got VALUE"."""

    @abc.abstractmethod
    def allows(self, value: Any) -> bool:
        """Return whether a value is allowed. The option's default is allowed without this check."""

    def normal(self, value: Any) -> Any:
        """Return an allowed value in the form in which it is stored and compared."""
        return value

    def to_wire(self, value: Any) -> Any:
        return value

    def from_wire(self, value: Any) -> Any:
        return value

    def schema(self) -> dict[str, Any]:
        """Return the JSON schema of an HTTP parameter."""
        raise TypeError(f"an HTTP parameter cannot take {type(self).__name__}")


@dataclass(frozen=True)
class Number(Values):
    least: float
    most: float
    expected: str
    is_whole: bool = False
    caps: bool = False
    """If True, a higher number is allowed and counts as `most`."""
    wire_factor: int = 0
    """If not 0, the value is multiplied by this factor and sent as an integer."""

    def allows(self, value: Any) -> bool:
        value = plain_number(value)
        if isinstance(value, bool) or not isinstance(value, int if self.is_whole else (int, float)):
            return False
        return self.least <= value and (self.caps or value <= self.most)

    def normal(self, value: Any) -> Any:
        return plain_number(value)

    def to_wire(self, value: Any) -> Any:
        return int(value * self.wire_factor) if self.wire_factor else min(value, self.most)

    def from_wire(self, value: Any) -> Any:
        return value / self.wire_factor if self.wire_factor else value

    def schema(self) -> dict[str, Any]:
        return {"type": "integer" if self.is_whole else "number", "minimum": self.least, "maximum": self.most}


@dataclass(frozen=True)
class Span(Values):
    """A number, or a pair (low, high). It is stored as a tuple of one or two numbers."""

    number: Number
    expected: str

    def allows(self, value: Any) -> bool:
        numbers = [*self.normal(value)]
        return len(numbers) in (1, 2) and all(map(self.number.allows, numbers)) and numbers[0] <= numbers[-1]

    def normal(self, value: Any) -> Any:
        return tuple(map(plain_number, value if isinstance(value, (tuple, list)) else (value,)))

    def from_wire(self, value: Any) -> Any:
        return tuple(value)

    def schema(self) -> dict[str, Any]:
        return {"type": "array", "items": self.number.schema(), "minItems": 1, "maxItems": 2}


@dataclass(frozen=True)
class Name(Values):
    expected: str = "a non-empty string"

    def allows(self, value: Any) -> bool:
        return isinstance(value, str) and value != ""

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "minLength": 1, "maxLength": MAX_HTTP_NAME}


class Bytes(Values):
    expected = 'a number of bytes above 0, or a size such as "500MB" or "16GiB"'

    def allows(self, value: Any) -> bool:
        try:
            return isinstance(plain_number(value), (int, float, str)) and 0 < bytes_in(value) < 2**63
        except ValueError:
            return False

    def normal(self, value: Any) -> Any:
        return bytes_in(value)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^[1-9]([0-9]{0,17}|[0-9]{0,5}(\.[0-9]{1,3})?[kMGT]i?B)$"}


class Flag(Values):
    expected = "True or False"

    def allows(self, value: Any) -> bool:
        return isinstance(value, bool)


class Time(Values):
    expected = "a timezone-aware datetime, such as datetime.now(timezone.utc)"

    def allows(self, value: Any) -> bool:
        return isinstance(value, datetime) and value.utcoffset() is not None

    def normal(self, value: Any) -> Any:
        """Return the time in UTC. In their own zone, the two moments of a repeated hour are equal."""
        return self.from_wire(min(max(value.timestamp(), 1.0), _LAST_S))

    def to_wire(self, value: Any) -> Any:
        return value.timestamp()

    def from_wire(self, value: Any) -> Any:
        return datetime.fromtimestamp(value, UTC)


class Errors(Values):
    expected = "an exception class or a tuple of exception classes"

    def allows(self, value: Any) -> bool:
        return all(isinstance(error, type) for error in self.normal(value))

    def normal(self, value: Any) -> Any:
        return value if isinstance(value, tuple) else (value,)

    def to_wire(self, value: Any) -> Any:
        return [f"{error.__module__}:{error.__qualname__}" for error in value] or [_NO_ERRORS]

    def from_wire(self, value: Any) -> Any:
        """Return dummy exception classes with the sent names. The real modules must not be imported here."""
        names = (name.partition(":") for name in value if name != _NO_ERRORS)
        return tuple(type(name, (Exception,), {"__module__": module}) for module, _, name in names)


@dataclass(frozen=True)
class Handler:
    """A function for `on_failure`, as the group knows it."""

    name: str
    options: bytes = b""
    """Serialized `CallOptions`."""
    keeper: Callable[[], object] | None = field(default=None, compare=False, repr=False)
    """Keeps an unnamed function in the store."""

    def __reduce__(self) -> tuple[Any, ...]:
        if is_private(self.name):
            needs.note(FUNCTIONS + self.name, self.keeper)
        return Handler, (self.name, self.options)


class Handlers(Values):
    """The values of `on_failure`.

    A remote function makes a `Handler` of itself. For a Python function see `functions.with_handler`.
    """

    expected = "a function that takes the failed job, or the name of a registered function"

    def allows(self, value: Any) -> bool:
        return callable(value) or (isinstance(value, (str, Handler)) and value != "")

    def to_wire(self, value: Any) -> Any:
        if not isinstance(value, Handler):
            value = Handler(value) if isinstance(value, str) else value.as_handler()
        return pb.FailureHandler(function=value.name, options=pb.CallOptions.FromString(value.options))

    def from_wire(self, value: Any) -> Any:
        return Handler(value.function, value.options.SerializeToString())
