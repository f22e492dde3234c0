"""Sends the values that the program's modules, classes and functions have now.

Executors import the program's modules from their source files. So what the program has set since, as in
`settings.debug = True`, is sent with the function that uses it. Each variable is a name (see `Place`) and a
pickle, or one of the marks below. `executor/code/module_variables.py` sets them.

Variables that have an object in common are in one pickle. If the script has that object, too, or a variable
has a definition of the script, that is the function's pickle.
"""

from __future__ import annotations

import enum
import hashlib
import logging
import operator
import pickle
from collections.abc import Callable, Collection, Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from ray_sched.code.byte_code import assigned_cells, codes_in, uses_of
from ray_sched.code.captured import CONSTANTS, Captured, Place, VariableKey, is_code, is_defined_at
from ray_sched.code.changed_code import UNIT, warn_of_unpicklable
from ray_sched.code.hashes import hash_of, hash_of_parts
from ray_sched.code.large_variables import Piece, Pieces
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import pickling
from ray_sched.serialization.own_modules import is_own

DEFINED: Final = b"."
"""The value is what the source file defines."""
SAME_AS: Final = b"="
"""The value is the same object as that of the variable whose name follows."""
GROUPED: Final = b"&"
"""The value is in the entry of a `GROUP`. Its `stamp_of` follows."""
WITH_SCRIPT: Final = b"+"
"""The value is in the function's pickle."""
MEMBERS: Final = b"#"
"""Precedes the names of the sent attributes of a class or function. Others keep their imported values."""
NOT_SENT: Final = b"!"
"""The value cannot be sent. The name of its type follows, and its hash if it is only too large."""
GROUP: Final = "&"
"""Joins the names of variables that have an object in common. The entry is the pickle of their values."""
CHECKSUM: Final = "?"
"""A suffix of `Place.owner`: the entry has the definition's checksums, after a `MEMBERS` mark."""
PARTS: Final = "!"
"""A suffix of `Place.name`: the entry has `hash_of_parts` of an unsent value, after a `MEMBERS` mark."""
OF_SCRIPT: Final = "~"
"""A suffix of `Place.name`: only the script's code names this variable. The entry is a `MEMBERS` mark."""
IN_SCRIPT: Final = "__main__:"
"""Precedes a name of the script that the version has. The entry is a `MEMBERS` mark."""

MUTABLE: Final = "*"
"""The name of an entry that is there if calls may change the variables."""

MAX_BYTES: Final = 100_000_000
MAX_PIECE_BYTES: Final = 2_000_000_000
"""The limit for the large arrays of a variable. Above it, executors rely on their own import."""

Memo = Mapping[int, tuple[int, Any]]
set_on_executor: Callable[[Mapping[str, bytes]], None] | None = None
"""Does the work of `_set`. It is None unless this process is an executor."""


def is_too_large(sent: bytes) -> bool:
    """Return whether only the hash of a variable is sent."""
    return sent[:1] == NOT_SENT and b" " in sent


def stamp_of(sent: bytes) -> bytes:
    """Return what identifies a variable's value, whether it is sent alone or in a group."""
    return sent[1:] if sent[:1] == GROUPED else hashlib.sha256(sent).digest()[:16]


def has_identity(value: Any) -> bool:
    """Return whether code could tell an object from its copy. For a date or a path, it would not try."""
    kind: Any = type(value)
    has_own_hash = kind.__hash__ is not None and kind.__hash__ is not object.__hash__  # a mock records `==`
    is_value = has_own_hash and not is_own(str(kind.__module__))
    return not is_value and not issubclass(kind, enum.Enum) and not is_code(value)


def _has_state(value: Any) -> bool:
    """Return whether a call can change an object. A logger or a client is the same in all versions."""
    kind = type(value)
    is_shared = issubclass(kind, logging.Logger) or str(kind.__module__).startswith("ray_sched.")
    return has_identity(value) and kind is not object and not is_shared


def _overlap(one: Memo, other: Memo) -> bool:
    return any(has_identity(one[key][1]) for key in one.keys() & other.keys())


class _Pickled(NamedTuple):
    sent: bytes
    large: Collection[Piece] = ()
    memo: Memo = MappingProxyType({})
    has_script: bool = False
    """Whether it contains a definition of the script."""


def _pickled(value: Any, count: int, *, may_split: bool) -> _Pickled:
    large: list[Piece] = []
    met: list[Any] = []
    not_sent = NOT_SENT + type(value).__name__.encode()
    try:
        file = Pieces(large) if may_split else None
        pickler = pickling.ByName(5, file.on_buffer if file else None, file)
        sent = pickling.installed_variable(value) or value
        with using(pickling.met_code, met):
            body = pickler.dumps(pickling.PickledCall(operator.getitem, (sent, count), 0) if count else sent)
        if len(body) > MAX_BYTES or sum(len(piece.content) for piece in large) > MAX_PIECE_BYTES:
            return _Pickled(not_sent + b" " + hash_of(value).encode())
    except Exception:  # for example, a lock
        return _Pickled(not_sent)
    has_script = any(getattr(each, "__module__", "") in ("__main__", None) for each in met)
    return _Pickled(body, large, {} if type(value) in CONSTANTS else pickler.memo.copy(), has_script)


class ModuleValues:
    """The variables of modules that one version uses. `counts` are their `ChangeCounts`."""

    def __init__(self, captured: Captured, counts: Mapping[VariableKey, int], *, may_split: bool) -> None:
        self._captured = captured
        self._may_split = may_split
        values = captured.variables
        self._homes = {
            id(value): place
            for place in sorted(values, key=lambda place: (bool(place.owner), place), reverse=True)
            if type(value := values[place]) not in CONSTANTS
            and not is_code(value)
            and place.name not in UNIT
            and not is_defined_at(place, value)
            and not pickling.installed_variable(value)
        }
        """For the id of each mutable object, one variable that holds it."""
        self._pickles: dict[Place, _Pickled] = {}
        for place in sorted(values):
            if (home := self._homes.get(id(values[place]), place)) != place:
                self._pickles[place] = _Pickled(SAME_AS + str(home).encode())
            elif is_defined_at(place, values[place]):
                self._pickles[place] = _Pickled(DEFINED)
            else:
                count = counts.get(captured.key_of(place), 0)
                self._pickles[place] = _pickled(values[place], count, may_split=may_split)
        self._groups: list[tuple[list[Place], dict[int, Any]]] = []
        """The variables that have objects in common, and all their objects."""
        for place, each in self._pickles.items():
            if each.memo:
                self._add_to_groups(place, each.memo)
        self._with_script = {
            place
            for places, _ in self._groups
            if any(self._pickles[each].has_script for each in places)
            for place in places
        }

    def _add_to_groups(self, place: Place, memo: Memo) -> None:
        places, objects = [place], {**memo}
        for other in [each for each in self._groups if _overlap(memo, each[1])]:
            self._groups = [each for each in self._groups if each is not other]
            places += other[0]
            objects.update(other[1])
        self._groups.append((sorted(places), objects))

    @property
    def with_script(self) -> dict[str, Any]:
        """The values that belong into the function's pickle."""
        return {str(place): self._captured.variables[place] for place in sorted(self._with_script)}

    @property
    def references(self) -> pickling.References:
        """The objects that the function's pickle refers to by name, because they are sent as variables."""
        return {
            key: (place.module, place.name)
            for key, place in self._homes.items()
            if not place.owner
            and place not in self._with_script
            and self._pickles[place].sent[:1] != NOT_SENT
        }

    @property
    def mutable_parts(self) -> tuple[bool, bool]:
        """Whether a call may change the version's script, and whether it may change these variables."""
        captured = self._captured
        assigns = any(uses_of(each.__code__).assigned for each in captured.functions)
        assigns = assigns or bool(assigned_cells(captured.functions))
        in_modules = [value for _, objects in self._groups for _, value in objects.values()]
        return (
            assigns or any(map(_has_state, (*captured.small, *captured.not_small))),
            (assigns and bool(self._pickles or captured.owners)) or any(map(_has_state, in_modules)),
        )

    def join_script(self, pickler: pickle.Pickler) -> bool:
        """Move the variables whose objects a pickler has met to `with_script`. Return whether any are new."""
        before, memo = len(self._with_script), pickler.memo.copy() if self._groups else {}  # type: ignore[attr-defined]
        self._with_script.update(*[places for places, objects in self._groups if _overlap(memo, objects)])
        return len(self._with_script) > before

    def entries(self, large: list[Piece]) -> dict[str, bytes]:
        """Return the variables by name. Large pieces of their pickles are added to `large`."""
        captured, pickles = self._captured, {**self._pickles}
        if not (pickles or captured.owners or captured.checksums):  # as for most functions of a script
            return {}
        groups = {}
        for places, _ in self._groups:
            if places[0] in self._with_script:
                pickles.update(dict.fromkeys(places, _Pickled(WITH_SCRIPT)))
            elif len(places) > 1:
                group = _pickled([captured.variables[each] for each in places], 0, may_split=self._may_split)
                if group.sent[:1] == NOT_SENT:
                    raise ValueError(
                        f"{', '.join(map(str, places))} share an object, and are too large together"
                    )
                groups[GROUP.join(map(str, places))] = group.sent
                large += group.large
                pickles.update({each: _Pickled(GROUPED + stamp_of(pickles[each].sent)) for each in places})
        large += [piece for each in pickles.values() for piece in each.large]
        sent = {place: each.sent for place, each in pickles.items()}
        notes = self._notes(
            [place for place, each in sent.items() if each[:1] == NOT_SENT and not is_too_large(each)]
        )
        sent.update({place: MEMBERS + text.encode() for place, text in notes.items()})
        return {str(place): value for place, value in sent.items()} | groups

    def _notes(self, unpicklable: list[Place]) -> dict[Place, str]:
        """Return the texts of the entries with a `MEMBERS` mark."""
        captured = self._captured
        warned = warn_of_unpicklable({place: captured.variables[place] for place in unpicklable})
        notes = {
            place._replace(name=place.name + PARTS): parts
            for place in unpicklable
            if place.module not in warned and (parts := hash_of_parts(captured.variables[place]))
        }
        notes |= {place._replace(name=place.name + OF_SCRIPT): "" for place in self._of_script()}
        in_script = [name for name, _ in captured.values if self._pickles and name.startswith(IN_SCRIPT)]
        notes |= {Place.parse(name.partition("/")[0]): "" for name in sorted(in_script)}
        members: dict[Place, list[str]] = {owner: [] for owner in sorted(captured.owners)}
        for place in self._pickles:
            if place.owner:
                members[place._replace(name="")].append(place.name)
        notes |= {owner: ",".join(names) for owner, names in members.items()}
        for place, checksums in sorted(captured.checksums.items()):
            notes[place._replace(owner=place.owner + CHECKSUM)] = ",".join(sorted(checksums))
        return notes

    def _of_script(self) -> list[Place]:
        """Return the small variables that the script's code names, and that no module's code does."""
        captured, in_script, in_modules = self._captured, set[str](), set[str]()
        for function in captured.functions if captured.variables else ():
            names = in_script if pickling.is_script(function.__globals__) else in_modules
            names.update(*[code.co_names for code in codes_in(function.__code__)])
        small = {*map(id, captured.small)}
        held = {id(value) for name, value in captured.values if name.startswith("__main__:")} & small
        return [
            place
            for place, value in sorted(captured.variables.items(), key=operator.itemgetter(0))
            if (type(value) in CONSTANTS or id(value) in small)
            and (place.name in in_script or id(value) in held)
            and place.name not in in_modules
        ]


def _set(pickled: bytes) -> None:
    """Set the variables of an argument. Only stored jobs use this: see `serialization/moved.py`."""
    if set_on_executor is not None:
        set_on_executor(pickle.loads(pickled))
