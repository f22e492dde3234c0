"""Reads the JSON that people write. For the body of an HTTP request, also finds its arguments.

Python's parser blocks all threads of its process, and can need 25 times the memory of its input. So only a
small body is parsed in the server. For a larger one, this file runs as a program with a limit on its memory.
An executor later makes the same objects, so the limit protects it, too.

This file imports only from the standard library.
"""

from __future__ import annotations

import gc
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

MAX_ARGUMENTS: Final = 10_000
MEMORY_PER_BYTE: Final = 8
FREE_MEMORY_BYTES: Final = 64 << 20
"""The memory that the objects of any body may take, in addition to `MEMORY_PER_BYTE`."""
SMALL_BYTES: Final = 2 << 20
_SMALL_VALUES: Final = 50_000
_SPACE: Final = re.compile(r"[ \t\n\r]*")

Place = tuple[str, str | None, int, int]
"""An argument: its function in a DAG or "", its name if it has one, and its start and end in the body."""


class BodyError(Exception):
    """The body is refused with an HTTP status."""

    def __init__(self, status: int, detail: str) -> None:
        super().__init__(status, detail)
        self.status, self.detail = status, detail


def are_small(texts: Sequence[bytes]) -> bool:
    """Return whether JSON texts take only milliseconds and a few megabytes to parse."""
    size = sum(map(len, texts))
    if not _SMALL_VALUES < size <= SMALL_BYTES:
        return size <= _SMALL_VALUES
    return sum(text.count(mark) for text in texts for mark in (b",", b"[", b"{")) <= _SMALL_VALUES


def places_in(body: bytes, is_for_dag: bool) -> list[Place]:
    """Return the *place* of each argument in a UTF-8 body: its name and byte range. Raises BodyError.

    The body of a function is an array of arguments, or an object with their names. That of a DAG is an array,
    or an object with an array for each function. There, an empty place stands before each function's ones.
    """
    try:
        return _Reader(body.decode("utf-8", "surrogatepass")).places(is_for_dag)
    except (ValueError, RecursionError) as error:
        raise BodyError(400, f"the body cannot be read as JSON: {error}") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Return a JSON object. Raises ValueError if a name is there twice: one of its values would be lost."""
    found = dict(pairs)
    if len(found) < len(pairs):
        [(name, _)] = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"duplicate key {name[:100]!r}")
    return found


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_object)


def parse_json(text: str | bytes, parse_float: Callable[[str], Any] = float) -> Any:
    """Return the value of a JSON text. Raises ValueError, also for a duplicate key."""
    try:
        return json.loads(text, object_pairs_hook=_object, parse_float=parse_float)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def is_structure(text: str) -> bool:
    """Return whether a text begins like an object or an array with quotes, so it is not meant as a string."""
    return re.match(r"""\s*[\[{][\[{\s]*["']""", text) is not None


class _Reader:
    """Reads the outer levels of a body, and leaves each argument to Python's parser."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._at = 0
        self._places: list[Place] = []
        self._values: list[Any] = []
        """The parsed arguments. They are held to use as much memory as they will on the executor."""
        self._counted = self._counted_bytes = 0

    def places(self, is_for_dag: bool) -> list[Place]:
        first = self._next()
        if first not in ("[", "{"):
            _DECODER.decode(self._text)
            raise _wrong_shape(is_for_dag)
        for name in self._members():
            if name is None or not is_for_dag:
                self._argument("", name)
            elif self._next() == "[" and name:
                self._add((name, None, 0, 0))
                for _ in self._members():
                    self._argument(name, None)
            else:
                self._value()
                raise _wrong_shape(is_for_dag)
        if self._next():
            raise json.JSONDecodeError("Extra data", self._text, self._at)
        return self._places

    def _members(self) -> Iterator[str | None]:
        """Yield the name or None before each value of an object or array. The caller reads the value."""
        closing = "]" if self._take("[{") == "[" else "}"
        names: list[tuple[str, None]] = []
        if self._next() == closing:
            self._take(closing)
            return
        while True:
            if closing == "}":
                self._expect('"')
                names.append((self._value(), None))
                self._take(":")
            yield names[-1][0] if names else None
            if self._take("," + closing) == closing:
                _object(names)
                return

    def _argument(self, function: str, name: str | None) -> None:
        self._next()
        start = self._byte_offset()
        self._values.append(self._value())
        self._add((function, name, start, self._byte_offset()))

    def _add(self, place: Place) -> None:
        self._places.append(place)
        if len(self._places) > MAX_ARGUMENTS:
            raise BodyError(
                422,
                f"a call takes at most {MAX_ARGUMENTS} arguments: put a list into one, as in [[1, 2]]",
            )

    def _value(self) -> Any:
        value, self._at = _DECODER.raw_decode(self._text, self._at)
        return value

    def _next(self) -> str:
        """Skip spaces, and return the next character; "" at the end."""
        self._at = _SPACE.match(self._text, self._at).end()  # type: ignore[union-attr]
        return self._text[self._at : self._at + 1]

    def _expect(self, allowed: str) -> str:
        if not (found := self._next()) or found not in allowed:
            raise json.JSONDecodeError(f"Expecting {' or '.join(map(repr, allowed))}", self._text, self._at)
        return found

    def _take(self, allowed: str) -> str:
        found = self._expect(allowed)
        self._at += 1
        return found

    def _byte_offset(self) -> int:
        if self._text.isascii():
            return self._at
        while self._counted < self._at:
            piece = self._text[self._counted : min(self._at, self._counted + SMALL_BYTES)]
            self._counted += len(piece)
            self._counted_bytes += len(piece.encode("utf-8", "surrogatepass"))
        return self._counted_bytes


def _wrong_shape(is_for_dag: bool) -> BodyError:
    if is_for_dag:
        return BodyError(422, 'the arguments must be a JSON object: {"function": [argument, ...], ...}')
    return BodyError(422, "the arguments must be a JSON array, or an object of keyword arguments")


def _main(size: int, is_for_dag: bool) -> None:
    """Read a body from the input, and print its `places`, or the `status` and `detail` of its refusal."""
    import resource  # clients import this file, too, and Windows has no such module

    gc.disable()
    body = sys.stdin.buffer.read(size)
    allowed = FREE_MEMORY_BYTES + MEMORY_PER_BYTE * size
    with open("/proc/self/statm") as file:
        limit = int(file.read().split()[0]) * resource.getpagesize() + allowed
    before = resource.getrlimit(resource.RLIMIT_AS)
    if before[0] == resource.RLIM_INFINITY or limit < before[0]:
        resource.setrlimit(resource.RLIMIT_AS, (limit, before[1]))
    try:
        answer: dict[str, Any] = {"places": places_in(body, is_for_dag)}
    except BodyError as error:
        answer = {"status": error.status, "detail": error.detail}
    except MemoryError:
        resource.setrlimit(resource.RLIMIT_AS, before)
        detail = f"the values of this JSON body need more than {allowed} bytes of memory: send them as a file"
        answer = {"status": 413, "detail": detail}
    json.dump(answer, sys.stdout)


if __name__ == "__main__":
    _main(int(sys.argv[1]), sys.argv[2] == "True")
