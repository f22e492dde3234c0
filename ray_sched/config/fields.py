"""The list of all settings, and the errors that name one."""

from __future__ import annotations

import dataclasses
import difflib
import functools
from collections.abc import Iterable, Iterator
from typing import Any, Final, get_type_hints

from ray_sched.config import Config, Constants, KindConfig
from ray_sched.errors import ConfigError

VARIABLE_PREFIX: Final = "RAY_SCHED_"


@dataclasses.dataclass(frozen=True)
class Field:
    """A setting."""

    name: str
    """The name with its section, such as `executor.count`."""
    type: Any
    default: Any
    help: str
    choices: tuple[str, ...]
    minimum: float | None
    maximum: float | None
    kind: str

    @property
    def variable(self) -> str:
        return VARIABLE_PREFIX + self.name.replace(".", "_").upper()


@functools.cache
def fields() -> tuple[Field, ...]:
    """Return all settings."""
    return tuple(_fields(Config, ""))


def fields_of_kind(name: str) -> Iterator[Field]:
    """Return the settings of a kind of executor."""
    yield from _fields(KindConfig, f"executor.kinds.{name}.")


def _fields(tree: type[Any], prefix: str) -> Iterator[Field]:
    types = get_type_hints(tree)
    for field in dataclasses.fields(tree):
        kind = types[field.name]
        if field.metadata:
            default = {} if field.default is dataclasses.MISSING else field.default
            yield Field(prefix + field.name, kind, default, **field.metadata)
        elif dataclasses.is_dataclass(kind) and kind is not Constants:
            yield from _fields(types[field.name], f"{prefix}{field.name}.")


def no_setting(source: str, name: str, known: Iterable[str]) -> ConfigError:
    close = difflib.get_close_matches(name, list(known), n=1)
    hint = f"did you mean {close[0]}?" if close else f"expected one of: {', '.join(sorted(known))}"
    return ConfigError(f"{source}: unknown setting {name}; {hint}")


def not_allowed(source: str, name: str, value: Any, allowed: object) -> ConfigError:
    return ConfigError(f"{source}: {name} must be {allowed}, got {value!r:.500}")
