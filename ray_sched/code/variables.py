"""Sends the values that the program's modules, classes and functions have now.

Executors import the program's modules from their source files. So what the program has set since, as in
`settings.debug = True`, is sent with the function or the argument that uses it. Each variable is a name (see
`Place`) and a pickle, or one of the marks below. `executor/code/module_variables.py` sets them.
"""

from __future__ import annotations

import hashlib
import pickle
from collections.abc import Callable, Mapping
from typing import Any, Final

from ray_sched import pickling
from ray_sched.code.captured import CONSTANTS, Captured, Place, is_code, is_defined_at
from ray_sched.code.changed_code import UNIT, warn_of_unpicklable, with_changed_code
from ray_sched.code.contents import count_assignments
from ray_sched.code.hashes import hash_of, hash_of_parts
from ray_sched.code.large_variables import Piece, Pieces
from ray_sched.serialization.values import PROTOCOL

DEFINED: Final = b"."
"""The value is what the source file defines. For code with caches, a hash of its variables follows."""
SAME_AS: Final = b"="
"""The value is the same object as that of the variable whose name follows."""
MEMBERS: Final = b"#"
"""Precedes the names of the sent attributes of a class or function. Others keep their imported values."""
NOT_SENT: Final = b"!"
"""The value cannot be sent. The name of its type follows, and its hash if it is only too large."""
CHECKSUM: Final = "?"
"""A suffix of `Place.owner`: the entry has the definition's checksums, after a `MEMBERS` mark.

Executors up to version 0.5 ignore such entries.
"""
PARTS: Final = "!"
"""A suffix of `Place.name`: the entry has `hash_of_parts` of an unsent value, after a `MEMBERS` mark.

Executors up to version 0.6 ignore such entries.
"""

MAX_BYTES: Final = 100_000_000
MAX_PIECE_BYTES: Final = 2_000_000_000
"""The limit for the large arrays of a variable. Above it, executors rely on their own import."""

set_on_executor: Callable[[Mapping[str, bytes]], None] | None = None
"""Sets the variables that come with an argument. It is None unless this process is an executor."""


def is_too_large(sent: bytes) -> bool:
    """Return whether only the hash of a variable is sent."""
    return sent[:1] == NOT_SENT and b" " in sent


def _homes(captured: Captured) -> dict[int, Place]:
    """Map the id of each mutable object to one variable that holds it, so that aliases stay one object."""
    places = sorted(captured.variables, key=lambda place: (bool(place.owner), place), reverse=True)
    return {
        id(value): place
        for place in places
        if type(value := captured.variables[place]) not in CONSTANTS
        and not is_code(value)
        and place.name not in UNIT
        and not is_defined_at(place, value)
        and not pickling.installed_variable(value)
    }


def references_of(captured: Captured, sent: Mapping[str, bytes]) -> pickling.References:
    """Return the objects that a function's pickle refers to by name, because they are sent as variables."""
    return {
        key: (place.module, place.name)
        for key, place in _homes(captured).items()
        if not place.owner and sent[str(place)][:1] != NOT_SENT
    }


def pickle_variables(
    captured: Captured, large: list[Piece] | None = None, max_bytes: int = MAX_BYTES
) -> dict[str, bytes]:
    """Return the variables by name. Large pieces of their pickles are added to `large`, if that is given."""
    homes, assignments = _homes(captured), count_assignments(captured)
    sent: dict[Place, bytes] = {}
    members: dict[Place, list[str]] = {owner: [] for owner in sorted(captured.owners)}
    for place in sorted(captured.variables):
        value = captured.variables[place]
        if place.owner:
            members[place._replace(name="")].append(place.name)
        if (home := homes.get(id(value), place)) != place:
            sent[place] = SAME_AS + str(home).encode()
        elif is_defined_at(place, value):
            sent[place] = DEFINED
        else:
            sent[place] = _pickled(value, large, max_bytes, assignments.get(captured.key_of(place), 0))
    unpicklable = [place for place, each in sent.items() if each[:1] == NOT_SENT and not is_too_large(each)]
    warned = warn_of_unpicklable({place: captured.variables[place] for place in unpicklable})
    for place in unpicklable:
        if place.module not in warned and (parts := hash_of_parts(captured.variables[place])):
            sent[place._replace(name=place.name + PARTS)] = MEMBERS + parts.encode()
    for cached in captured.cached:
        owner, _, name = getattr(cached, "__qualname__", "").rpartition(".")
        where = Place(cached.__module__, owner, name)
        if pickling.home_of(cached) and sent.get(where, DEFINED)[:1] == DEFINED:
            used = sorted(with_changed_code(Captured(cached)).variables.keys() & sent.keys())
            pickles = [sent[homes.get(id(captured.variables.get(place)), place)] for place in used]
            values = b"".join(each for each in pickles if each[:1] != DEFINED)
            sent[where] = DEFINED + hashlib.sha256(values).digest()[:8]
    sent.update({owner: MEMBERS + ",".join(names).encode() for owner, names in members.items()})
    for place, checksums in sorted(captured.checksums.items()):
        sent[place._replace(owner=place.owner + CHECKSUM)] = MEMBERS + ",".join(sorted(checksums)).encode()
    return {str(place): value for place, value in sent.items()}


def _pickled(value: Any, large: list[Piece] | None, max_bytes: int, assignments: int) -> bytes:
    own: list[Piece] = []
    not_sent = NOT_SENT + type(value).__name__.encode()
    try:
        file = None if large is None else Pieces(own)
        on_buffer = file.on_buffer if file else None
        sent = pickling.installed_variable(value) or value
        body = pickling.ByName(5, on_buffer, file).dumps(sent)
        if len(body) > max_bytes or sum(len(piece.content) for piece in own) > MAX_PIECE_BYTES:
            return not_sent + b" " + hash_of(value).encode()
    except Exception:  # for example, a lock
        return not_sent
    if large is not None:
        large += own
    return pickling.with_number(assignments, body)


def prefix_for(sent: Mapping[str, bytes]) -> bytes:
    """Return bytes to put before the pickle of an argument, so that loading it sets these variables."""
    argument = pickling.bytes_opcode(pickle.dumps(sent, PROTOCOL))
    return pickling.function_opcodes(_set, len) + argument + pickle.TUPLE1 + pickle.REDUCE + pickle.POP


def _set(pickled: bytes) -> None:
    """Set the variables of an argument. Pickles refer to this function by its name."""
    if set_on_executor is not None:
        set_on_executor(pickle.loads(pickled))
