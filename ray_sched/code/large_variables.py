"""Large variables of functions are sent once, however many functions refer to them.

Pickle writes the content of each large array, text or bytes object as a piece of its own. Such a piece is
stored like a function without a public name, under its hash. The function's pickle only names it.
"""

from __future__ import annotations

import pickle
from collections import deque
from contextlib import suppress
from typing import Any, Final, NamedTuple

from ray_sched.blobs.reader import Kind, NowhereError, Ref
from ray_sched.blobs.shared_files import digest
from ray_sched.core.catalog.registry import FUNCTIONS, GENERATED_MARK
from ray_sched.errors import FunctionNotFoundError
from ray_sched.runtime import nesting
from ray_sched.serialization import unpickling
from ray_sched.serialization.values import PROTOCOL

LARGE_BYTES: Final = 1 << 20
LATEST_BYTES: Final = 1 << 27


class Piece(NamedTuple):
    name: str
    content: bytes


_latest: deque[Piece] = deque()
"""The latest pieces. Comparing bytes with them takes a tenth of the time of hashing."""


class Pieces:
    """A file-like target for a pickler. It moves the large pieces of the pickle to the list `large`."""

    def __init__(self, large: list[Piece]) -> None:
        self._large = large
        self._pieces: list[bytes | str] = []
        self._buffers: list[str] = []

    @classmethod
    def of(cls, body: bytes, large: list[Piece]) -> bytes:
        """Add a whole pickle to `large`, and return a small one that loads it."""
        (pieces := cls(large)).write(body)
        return pieces.getvalue()

    def on_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        """Return whether an array of protocol 5 stays in the pickle. Executors map the others."""
        if len(view := buffer.raw()) < LARGE_BYTES:
            return True
        self._buffers.append(self._add(view))
        return False

    def write(self, content: Any) -> None:
        view = pickle.PickleBuffer(content).raw()
        if len(view) < LARGE_BYTES:
            self._pieces.append(bytes(view))
        else:
            self._pieces.append(self._add(view))

    def _add(self, view: memoryview) -> str:
        for piece in _latest.copy():
            if len(piece.content) == len(view) and piece.content.startswith(view):
                self._large.append(piece)
                return piece.name
        content = bytes(view)
        self._large.append(piece := Piece(f"data{GENERATED_MARK}{digest(content)}", content))
        _latest.appendleft(piece)
        # All columns of a data frame stay, whatever their size. The next call compares them again.
        others = [each for each in _latest.copy() if each not in self._large]
        while others and sum(len(each.content) for each in _latest.copy()) > LATEST_BYTES:
            with suppress(ValueError, IndexError):  # another thread has changed them
                _latest.remove(others.pop())
        return piece.name

    def getvalue(self) -> bytes:
        small = [piece for piece in self._pieces if isinstance(piece, bytes)]
        return (
            b"".join(small)
            if len(small) == len(self._pieces) and not self._buffers
            else pickle.dumps(self, PROTOCOL)
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return _assembled, (self._pieces, self._buffers)


def _assembled(pieces: list[bytes | str], buffers: list[str]) -> Any:
    whole = b"".join(_read(piece) if isinstance(piece, str) else piece for piece in pieces)
    contents = [*map(_read, buffers)]
    return unpickling.load(whole, [bytearray(each) if each.readonly else each for each in contents])


def _read(name: str) -> memoryview:
    home = nesting.thread_home()
    if home is None or home.open is None:
        raise FunctionNotFoundError("only executors can load a function with large variables")
    try:
        return home.open(Ref(Kind.VARIABLE, name, key=FUNCTIONS + name)).parts[-1]
    except NowhereError:
        raise FunctionNotFoundError("the store has lost a large variable of the function") from None
