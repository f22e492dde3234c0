"""The preview of a call's arguments, which the page shows and a failed job retains.

A preview calls no `__repr__` and no property of the user's: these could take long, or query a database. Its
time is bounded by its size. A record shows only the fields that its generated `repr` would show, and a row of
an ORM only its primary key. Any other object is just the name of its class, because it may hide a secret.
"""

from __future__ import annotations

import dataclasses
import enum
import re
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import date, datetime, time, timedelta
from functools import partial
from itertools import chain, islice, repeat
from pathlib import PosixPath, PurePosixPath
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary

from ray_sched.executor.run.invocation import is_plain
from ray_sched.serialization.lazy_annotations import read_signature

MAX_TEXT: Final = 40
"""The characters that are shown of a long string."""
MAX_WHOLE_TEXT: Final = 100
"""A job shows a string up to this length in full, so that a search finds an address or an id."""
MAX_PREVIEW: Final = 1000
"""The most characters of all arguments."""
MAX_ARGUMENTS: Final = 16
HIDDEN: Final = "<hidden>"

_SECRET: Final = re.compile(
    r"passw|passphrase|pwd|secret|token(?!iz)|credential|auth(?!or)|authori[sz]ation|cookie|bearer|jwt"
    r"|(api|access|private|session|sign|signing|crypt|cryption|hmac|master|ssh|license).?key|(?<![a-z])pass\b"
)
_URL_USER: Final = re.compile(r"(?:[^/:\s]*:(?!\d+/)\S*|[^/\s]*)@")
"""The user and the password after "://". The user may be a token, and the password may have a slash."""
_MAX_URL: Final = 4096
_SECRET_IN_TEXT: Final = re.compile(rf"(?:{_SECRET.pattern})\w*=|\bbearer ", re.IGNORECASE)
_NUMBERS: Final = (float, bool, type(None))
_BRACKETS: Final[dict[type, str]] = {list: "[]", tuple: "()", set: "{}", frozenset: "{}"}
_AS_TEXT: Final = {("uuid", "UUID"), ("decimal", "Decimal"), ("numpy", "int64"), ("numpy", "float64")}
"""Classes by module and name, so that an executor need not import them."""
_MAX_NUMBER_BYTES: Final = 256
_TIME_ZONE_PACKAGES: Final = ("datetime", "zoneinfo", "pytz", "dateutil", "pydantic_core")

Items = Iterable[tuple[str, Any]]
"""Values with their labels, such as "order=". The items of a list have empty labels."""
Reader = Callable[[Any], Items]
_readers: Final[WeakKeyDictionary[type, Reader | None]] = WeakKeyDictionary()
_labels: Final[WeakKeyDictionary[Callable[..., Any], Sequence[str]]] = WeakKeyDictionary()


def in_short(
    function: Callable[..., Any], arguments: Sequence[Any], keywords: Sequence[str], is_for_job: bool = False
) -> str:
    """Return the preview of a call's arguments. `function` is the loaded function, which takes a library.

    That of a job has more details, because operators search it.
    """
    preview, levels = (_OF_JOBS, 3) if is_for_job else (_OF_CALLS, 1)
    secrets = _secret_labels(function)
    if (
        len(arguments) == 1
        and not (keywords or secrets)
        and (text := _scalar(arguments[0], preview.whole_text))
    ):
        return text
    positional = islice(chain(secrets, repeat("")), len(arguments) - len(keywords))
    labels = chain(positional, map(_label, keywords))
    text = preview.of_items(zip(labels, arguments, strict=False), MAX_ARGUMENTS, levels, MAX_PREVIEW)
    if len(text) > MAX_PREVIEW:
        text = text[: MAX_PREVIEW - 3] + "..."
    return text.encode(errors="replace").decode()


class _Preview:
    """Shows up to `width` items of each collection or record, and strings up to `whole_text` in full."""

    def __init__(self, width: int, whole_text: int) -> None:
        self._width = width
        self.whole_text = whole_text

    def of_items(self, items: Items, most: int, levels: int, characters: int) -> str:
        shown: list[str] = []
        for label, value in items:
            if len(shown) == most or characters <= 0:
                shown.append("...")
                break
            if label and _is_secret(label, value):
                text = HIDDEN
            else:  # a large value leaves half of the characters to those after it
                text = _scalar(value, self.whole_text) or self._of_object(value, levels, characters // 2)
            shown.append(label + text)
            characters -= len(shown[-1]) + 2
        return ", ".join(shown)

    def _of_object(self, value: Any, levels: int, characters: int) -> str:
        try:
            text = _standard_value(value) or (levels and self._of_parts(value, levels - 1, characters))
        except Exception:  # an odd object must not fail its call
            text = ""
        return text or f"<{type(value).__name__}>"

    def _of_parts(self, value: Any, levels: int, characters: int) -> str:
        """Return the preview of a collection or a record; "" for any other object."""
        kind = type(value)
        items: Items
        if brackets := _BRACKETS.get(kind):
            if kind in (list, tuple) and len(value) == 2 and _is_secret(name := _scalar(value[0]), value[1]):
                return f"{brackets[0]}{name}, {HIDDEN}{brackets[1]}"  # such as an HTTP header
            items = zip(repeat(""), value)
            opening = brackets[0]
            closing = ",)" if kind is tuple and len(value) == 1 else brackets[1]
        elif kind in (dict, OrderedDict, defaultdict):
            items = ((f"{_scalar(key) or self._of_object(key, 0, 0)}: ", each) for key, each in value.items())
            opening, closing = "{", "}"
        else:
            if kind not in _readers:
                _readers[kind] = _reader_of(kind)
            if (reader := _readers[kind]) is None:
                return ""
            items = reader(value)
            opening, closing = f"{kind.__name__}(", ")"
        return opening + self.of_items(items, self._width, levels, characters) + closing


_OF_CALLS: Final = _Preview(3, MAX_TEXT)
_OF_JOBS: Final = _Preview(16, MAX_WHOLE_TEXT)


def _label(name: str) -> str:
    return name[:MAX_TEXT] + "..." * (len(name) > MAX_TEXT) + "="


def _secret_labels(function: Callable[..., Any]) -> Sequence[str]:
    """Return a label for each positional parameter, which is empty unless the name is that of a secret.

    The sequence is empty if the function has no such parameter.
    """
    try:
        return _labels[function]
    except KeyError:
        return _labels.setdefault(function, _read_secret_labels(function))
    except TypeError:  # the object has no hash, or no weak references
        return _read_secret_labels(function)


def _read_secret_labels(function: Any) -> Sequence[str]:
    try:
        signature = read_signature(function.function if is_plain(function) else partial(function, None))
    except Exception:  # some callables have none
        return ()
    labels: list[str] = []
    for each in signature.parameters.values():
        label = _label(each.name) if _SECRET.search(each.name.lower()) else ""
        if each.kind is each.VAR_POSITIONAL:
            labels += [label] * MAX_ARGUMENTS
        elif each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD):
            labels.append(label)
    return labels if any(labels) else ()


def _scalar(value: Any, whole_text: int = MAX_TEXT) -> str:
    """Return the preview of a built-in number or string; "" for any other object."""
    kind = type(value)
    if (kind is int and value.bit_length() <= 128) or kind in _NUMBERS:
        return repr(value)
    if kind in (str, bytes):
        text = value if kind is str else value[:_MAX_URL].decode("latin-1")
        shown = whole_text if len(value) <= whole_text else MAX_TEXT
        start = text[:shown]
        if "://" in start or "=" in start or "earer " in start:
            text = _without_secrets(text[:_MAX_URL], shown)
            value = text if kind is str else text.encode("latin-1")
        return repr(value[:shown]) + "..." * (len(value) > shown)
    return ""


def _is_secret(name: str, value: Any) -> bool:
    if "..." in name and type(value) in (str, bytes):  # the rest of the name is unknown
        return True
    name = name.lower()
    if type(value) is int:  # a count, such as max_tokens
        name = name.replace("tokens", "")
    return _SECRET.search(name) is not None


def _without_secrets(text: str, shown: int) -> str:
    """Hide the credentials of a URL, and all that follows a mark such as "password=" or "Bearer "."""
    scheme, _, rest = text.partition("://")
    if user := _URL_USER.match(rest):
        text = f"{scheme}://{HIDDEN}@{rest[user.end() :]}"
    mark = _SECRET_IN_TEXT.search(text, 0, shown)
    return text[: mark.end()] + HIDDEN if mark else text


def _standard_value(value: Any) -> str:
    """Return the preview of an id, a decimal, a time, a path or an enum's member; "" for any other object."""
    kind = type(value)
    if kind in (datetime, time):
        is_known = type(value.tzinfo).__module__.partition(".")[0] in _TIME_ZONE_PACKAGES
        return str(value if is_known else value.replace(tzinfo=None))
    if kind in (date, timedelta):
        return str(value)
    if kind in (PosixPath, PurePosixPath):
        return "..." * (len(str(value)) > MAX_TEXT) + repr(str(value)[-MAX_TEXT:])
    if (kind.__module__, kind.__name__) in _AS_TEXT and sys.getsizeof(value) <= _MAX_NUMBER_BYTES:
        return str(value)
    if issubclass(kind, enum.Enum):
        return f"{kind.__name__}.{vars(value)['_name_']}"
    return ""


def _reader_of(kind: Any) -> Reader | None:
    """Return the function that reads the visible fields of a class's objects; None if they have none."""
    if _SECRET.search(kind.__name__.lower()):
        return None
    if (models := sys.modules.get("django.db.models")) and issubclass(kind, models.Model):
        return partial(_stored_fields, [kind._meta.pk.attname])
    if (sqlalchemy := sys.modules.get("sqlalchemy")) and (mapper := sqlalchemy.inspect(kind, raiseerr=False)):
        labels = [_label(column.name) for column in mapper.primary_key]
        # A commit expires the attributes of a row, but not its identity.
        return lambda row: zip(labels, sqlalchemy.inspect(row).identity or (), strict=False)
    if kind is SimpleNamespace:
        return lambda value: _stored_fields(vars(value), value)
    if issubclass(kind, tuple) and getattr(kind.__repr__, "__module__", "") == "collections":
        labels = [*map(_label, kind._fields)]
        return lambda value: zip(labels, tuple.__iter__(value), strict=False)
    names = _fields_in_repr(kind)
    return partial(_stored_fields, names) if names else None


def _fields_in_repr(kind: Any) -> list[str]:
    """Return the fields in the `repr` that dataclasses, attrs or Pydantic have made; none for another one."""
    owner = next(base for base in kind.__mro__ if "__repr__" in vars(base))
    method = getattr(owner.__repr__, "__wrapped__", owner.__repr__)
    if dataclasses.is_dataclass(owner) and "__create_fn__" in method.__qualname__:
        return [field.name for field in dataclasses.fields(owner) if field.repr]
    if "__attrs_attrs__" in vars(owner) and method.__code__.co_filename.startswith("<attrs"):
        return [field.name for field in owner.__attrs_attrs__ if field.repr is True]
    if owner.__module__ == "pydantic.main" and kind.__repr_args__ is owner.__repr_args__:
        shown = {name: field for name, field in kind.model_fields.items() if field.repr and not field.exclude}
        return [name for name in shown if _is_secret(name, "") or not _is_secret(shown[name].alias or "", "")]
    return []


def _stored_fields(names: Iterable[str], record: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields that are in a record's slots or dictionary. Others would have to be computed."""
    kind = type(record)
    stored = object.__getattribute__(record, "__dict__") if kind.__dictoffset__ else {}
    for name in names:
        if name in stored:
            yield _label(name), stored[name]
            continue
        slot = next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)
        if type(slot) is MemberDescriptorType:
            yield _label(name), slot.__get__(record)
