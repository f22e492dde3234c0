"""Lets NumPy 1, which Cloudburst programs have, load the pickles of NumPy 2.

NumPy 2 has renamed `numpy.core` to `numpy._core`, and its pickles name that package. Both versions load the
old name. So it takes the place of the new one, in the finished pickle.
"""

from __future__ import annotations

import pickletools
import re
from typing import Final

_NAMED_MODULE: Final = re.compile(rb"\x8c.numpy\._core\.(?:multiarray|numeric)\x94", re.DOTALL)
"""A short string with the name of a module that pickles need, which is added to the memo."""
_FRAME_HEAD: Final = 9


def for_numpy_1(body: bytes) -> bytes:
    """Return a pickle with the names that all versions of NumPy load. Return other bytes as they are."""
    if b"numpy._core." not in body or not body.startswith(b"\x80"):
        return body
    found = {match.start() for match in _NAMED_MODULE.finditer(body)}
    try:
        places = _strings_at(body, found) if found else []
    except (ValueError, Warning):  # it only begins like a pickle
        return body
    if not places:
        return body
    renamed = bytearray(body)
    for place, frame in reversed(places):
        renamed[place + 1] -= 1
        del renamed[body.index(b"_", place + 2)]
        if frame:
            size = slice(frame + 1, frame + _FRAME_HEAD)
            renamed[size] = (int.from_bytes(renamed[size], "little") - 1).to_bytes(8, "little")
    return bytes(renamed)


def _strings_at(body: bytes, candidates: set[int]) -> list[tuple[int, int]]:
    """Return those `candidates` (offsets in a pickle) at which a module name starts, as opposed to data.

    Each comes with the offset of its pickle frame, or 0. Reading ends after the last candidate, which usually
    is near the start.
    """
    places, frame, frame_end, last = [], 0, 0, max(candidates)
    pending: tuple[int, int] | None = None
    since = 0
    for opcode, argument, place in pickletools.genops(body):
        assert place is not None
        since += 1
        if opcode.name == "FRAME":
            assert isinstance(argument, int)
            frame, frame_end, since = place, place + _FRAME_HEAD + argument, since - 1
        elif place in candidates:
            pending, since = (place, frame if place < frame_end else 0), 0
        elif pending and opcode.name == "STACK_GLOBAL":
            places.append(pending)
            pending = None
        elif since > 3:  # the module's memo, the function and its memo come before STACK_GLOBAL
            pending = None
        if place > last and pending is None:
            break
    return places
