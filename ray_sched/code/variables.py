"""Pickles a version of a function: the function, and separately each variable and definition that it reaches.

An executor's process assigns only the variables that differ from those that it has got before
(`executor/code/mirror.py`). So each variable is sent as a name (see `Place`) and a *stamp*. That names one of
the message's values, or is one of the marks below. `namespaces.py` loads the values and definitions.
"""

from __future__ import annotations

import builtins
import hashlib
import pickle
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import CellType, FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary

from ray_sched.code import identities, namespaces
from ray_sched.code.bindings import CELL, MISSING, OF_SCRIPT, UNIT, Binding, Place, content_of, parts_of
from ray_sched.code.byte_code import assigned_cells, uses_of
from ray_sched.code.captured import (
    CACHED,
    CONSTANTS,
    MAX_VARIABLE_BYTES,
    Captured,
    is_data,
    is_defined_at,
    is_module,
    is_special,
)
from ray_sched.code.changed_code import warn_of_unpicklable
from ray_sched.code.contents import ChangeCounts
from ray_sched.code.hashes import hash_of, hash_of_parts
from ray_sched.code.large_variables import LARGE_BYTES, Piece, Pieces
from ray_sched.code.namespaces import CHECKSUM, MEMBERS, NOT_SENT, ORIGINAL, PARTS, holder_of, object_at
from ray_sched.code.object_owners import ObjectOwners, OwnerValue
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import REDUCERS, initialized
from ray_sched.serialization.pickling import PickledCall
from ray_sched.wire import cloudburst_pb2 as cb

MAX_BYTES: Final = MAX_VARIABLE_BYTES
MAX_PIECE_BYTES: Final = 2_000_000_000
"""The limit for the large arrays of a module's variable. Above it, executors rely on their own import."""

set_on_executor: Callable[[Mapping[str, bytes]], None] | None = None
"""Does the work of `_set`. It is None unless this process is an executor."""
_plain_functions: Final = WeakKeyDictionary[FunctionType, tuple[object, cb.SentDefinition]]()
"""The latest pickles of functions that refer to no other code, each with what they were made from."""


@dataclass(eq=False)
class _Pickled:
    """One pickle, and what must be sent with it."""

    body: bytes = b""
    pieces: list[Piece] = field(default_factory=list)
    values: list[_Value] = field(default_factory=list)
    definitions: dict[str, Any] = field(default_factory=dict)
    """By identity, with the cells and the dictionaries of global variables. These have no variables yet."""
    bindings: list[tuple[str, Binding]] = field(default_factory=list)
    """The script's bindings, each with the identity of its holder."""
    code: list[Any] = field(default_factory=list)
    """Its `pickling.met_code`."""
    needs_modules: bool = False


@dataclass(eq=False)
class _Value:
    pickled: _Pickled
    key: str
    shared: OwnerValue | None = None
    positions: Mapping[int, int] = field(default_factory=dict)
    """By id: the number by which other pickles refer to each of its objects."""


class VersionPickler:
    """Makes one message. With `may_split`, large parts of its pickles become `pieces`."""

    def __init__(self, captured: Captured, changes: ChangeCounts, *, may_split: bool) -> None:
        self.pieces: list[Piece] = []
        self.needs_modules = False
        """Whether the reader has to import one of the program's modules."""
        self.may_split = may_split
        self.captured = captured
        self.changes = changes
        self.shared = ObjectOwners(captured, changes)
        self._values: dict[OwnerValue, _Value | Exception] = {}
        self._message = cb.Value()
        self._modules = {place.module for place in captured.variables}
        self._added_values: dict[str, cb.SentValue] = {}
        self._added: set[object] = set()
        """The definitions and the script's bindings that the message has."""

    def pickle(self, root: Any, *, keeps_state: bool, has_arguments: bool) -> cb.Value:
        """Return the message for a function. Raises what pickling it, or a script's variable, raises.

        A function usually gets a copy of an object that a variable has, too. It shares the object if it
        `keeps_state`, or `has_arguments` that contain one.
        """
        self._add_module_variables()
        for holder, name in self.captured.assigned:  # the function may refer to their objects
            if (variables := self.captured.namespaces.get(holder)) and not is_module(variables):
                self._find_shared(Binding(variables, name), Place(str(variables.get("__name__")), "", name))
        pickled = _Pickler.run(self, root, refers=keeps_state or has_arguments, is_function=True)
        self._add(pickled)
        for value in pickled.values if has_arguments else ():
            self._mark_as_renewed(value)
        self._message.named = pickled.body
        self._message.mirror.has_caches = bool(self.captured.caches)
        return self._message

    def _mark_as_renewed(self, value: _Value) -> None:
        self._added_values[value.key].is_renewed = True
        for each in value.pickled.values:
            self._mark_as_renewed(each)

    # --- values ---

    def _find_shared(self, binding: Binding, place: Place) -> OwnerValue | None:
        obj = binding.get()
        if obj is MISSING or type(obj) in CONSTANTS or pickling.installed_variable(obj):
            return None
        return self.shared.find(binding, place, obj)

    def _value_of(self, binding: Binding, place: Place) -> _Value:
        """Pickle the value of a variable. Raises what pickling it raises."""
        if (shared := self._find_shared(binding, place)) is None:
            obj = binding.get()
            if type(obj) in CONSTANTS and sys.getsizeof(obj) < LARGE_BYTES:
                return _constant(obj)
            pickled = _Pickler.run(self, pickling.installed_variable(obj) or obj)
            return _Value(pickled, _digest(pickled.body))
        if isinstance(value := self.pickle_shared(shared), Exception):
            raise value
        return value

    def pickle_shared(self, shared: OwnerValue) -> _Value | Exception:
        """Return a value with mutable objects, or the error of pickling it."""
        if shared not in self._values:
            objects = _OwnedObjects(shared)
            root = PickledCall(namespaces.with_objects, self.shared.roots[shared], objects)
            try:
                pickled = _Pickler.run(self, root, refers=bool(shared.uses), own=shared)
            except Exception as error:
                self._values[shared] = error
            else:
                key = f"{_digest(pickled.body)}-{_digest(shared.label.encode())}"
                self._values[shared] = _Value(pickled, key, shared, objects.positions)
        return self._values[shared]

    def _add_value(self, value: _Value, place: Place | None = None) -> None:
        home = place or (value.shared and value.shared.home)
        if (sent := self._added_values.get(value.key)) is None:
            pickled = value.pickled
            if self.may_split and len(pickled.body) >= LARGE_BYTES:  # later versions do not send it again
                pickled.body = Pieces.of(pickled.body, pickled.pieces)
            sent = self._added_values[value.key] = self._message.mirror.values.add(
                key=value.key,
                body=pickled.body,
                data_bytes=sum(len(piece.content) for piece in pickled.pieces),
                has_state=value.shared is not None and value.shared.has_state,
                has_code=bool(pickled.code) or any(each.pickled.code for each in pickled.values),
            )
            self._add(pickled)
        if home and not sent.home and home.module in self._modules and (value.shared or home.name in UNIT):
            sent.home = str(home)

    def _add(self, pickled: _Pickled) -> None:
        """Add all that a pickle refers to."""
        self.pieces += pickled.pieces
        self.needs_modules |= pickled.needs_modules
        for each in pickled.code:
            pickling.note_code(each)
        for value in pickled.values:
            self._add_value(value)
        for identity, definition in pickled.definitions.items():
            if identity not in self._added:
                self._added.add(identity)
                self._add_definition(identity, definition)
        for identity, binding in pickled.bindings:
            if binding.key not in self._added:
                self._added.add(binding.key)
                self._add_script_variable(identity, binding)

    # --- the script ---

    def _add_definition(self, identity: str, definition: Any) -> None:
        if type(definition) is dict:
            skeleton = pickle.dumps((dict, (definition,)), 5)
            self._message.mirror.definitions.add(identity=identity, skeleton=skeleton, is_globals=True)
            return
        make, arguments, state, set_state, names = _Pickler(self).take_apart(definition, found := _Pickled())
        found.bindings += [(identity, Binding(definition, name)) for name in names]
        self._add(found)
        # A script's function without cells, and with only constants such as `__file__` in its state.
        is_plain = found.definitions and not definition.__closure__
        is_plain = is_plain and CONSTANTS.issuperset(map(type, state[1]["__globals__"].values()))
        parts = (identity, arguments[2], _shallow_copy(state[1])) if is_plain else None
        if parts is not None and (earlier := _plain_functions.get(definition)) and earlier[0] == parts:
            self._message.mirror.definitions.append(earlier[1])
            return
        refers = issubclass(type(definition), type) and bool(self.shared.roots)
        first = _Pickler.run(self, (make, arguments), refers=refers)
        rest = _Pickler.run(self, (set_state, state), refers=refers) if set_state else _Pickled()
        # An executor's pickle of a definition differs from the program's, although the definition does not.
        digest = namespaces.received_digests.get(definition, "") if set_state and not rest.values else ""
        sent = cb.SentDefinition(
            identity=identity,
            skeleton=first.body,
            state=rest.body,
            digest=digest or _digest(rest.body),
            is_named=type(definition) is CACHED and pickling.is_named(definition),
            values=[value.key for value in rest.values],
            code=_digest(" ".join(sorted(rest.definitions)).encode()),
        )
        self._message.mirror.definitions.append(sent)
        if parts is not None and not (rest.code or first.pieces or rest.pieces or first.needs_modules):
            _plain_functions[definition] = parts, sent
        self._add(first)
        self._add(rest)

    def _add_script_variable(self, identity: str, binding: Binding) -> None:
        place = Place(OF_SCRIPT + identity, "", binding.name)
        if binding.get() is MISSING:
            self.changes.count(binding)
            stamp = ORIGINAL
        else:
            try:
                stamp = self._add_stamped(binding, self._value_of(binding, _home_of(binding) or place))
            except Exception:
                if not (stamp := self._add_received(binding)):
                    raise
        self._message.mirror.variables.add(name=str(place), value=stamp)

    def _add_stamped(self, binding: Binding, value: _Value, place: Place | None = None) -> bytes:
        """Add a variable's value, and return the variable's stamp."""
        self._add_value(value, place)
        version = unpickling.running()
        is_renewed = bool(version and version.variables and version.variables.has_changed(binding))
        if is_renewed:
            self._mark_as_renewed(value)
        return namespaces.stamp(self.changes.count(binding), value.key, is_renewed=is_renewed)

    def _add_received(self, binding: Binding) -> bytes:
        """Add the constant that a variable had before a call gave it an unpicklable value. Return its stamp.

        So a nested call opens a connection of its own. Returns b"" if the variable had no constant.
        """
        version = unpickling.running()
        slot = version and version.variables and version.variables.slot_of(binding)
        if not slot or type(slot.initial) not in CONSTANTS:
            return b""
        self._add_value(value := _constant(slot.initial))
        return namespaces.stamp(0, value.key)

    # --- modules ---

    def _add_module_variables(self) -> None:
        captured, stamps = self.captured, dict[Place, bytes]()
        # Global variables come first, so that they are the homes of their objects.
        for place in sorted(captured.variables, key=lambda place: (bool(place.owner), place)):
            obj, binding = captured.variables[place], captured.binding_at(place)
            if obj is MISSING or is_defined_at(place, obj):
                stamps[place] = ORIGINAL
                continue
            try:
                value = self._value_of(binding, place)
            except Exception:  # for example, a lock
                stamps[place] = self._add_received(binding) or NOT_SENT + type(obj).__name__.encode()
                continue
            pieces = value.pickled.pieces
            if len(value.pickled.body) > MAX_BYTES or sum(len(e.content) for e in pieces) > MAX_PIECE_BYTES:
                stamps[place] = NOT_SENT + f"{type(obj).__name__} {hash_of(obj)}".encode()
            else:
                stamps[place] = self._add_stamped(binding, value, place)
        stamps |= {place: MEMBERS + text.encode() for place, text in self._notes(stamps).items()}
        for place, stamp in stamps.items():
            self._message.variables.add(name=str(place), value=stamp)

    def _notes(self, stamps: Mapping[Place, bytes]) -> dict[Place, str]:
        """Return the texts of the entries with a `MEMBERS` mark."""
        captured = self.captured
        unpicklable = {
            place: captured.variables[place]
            for place, stamp in stamps.items()
            if stamp[:1] == NOT_SENT and not namespaces.is_too_large(stamp)
        }
        warned = warn_of_unpicklable(unpicklable)
        notes = {
            place._replace(name=place.name + PARTS): parts
            for place, obj in unpicklable.items()
            if place.module not in warned and (parts := hash_of_parts(obj))
        }
        notes |= dict.fromkeys(sorted(captured.owners), "")
        for place, checksums in sorted(captured.checksums.items()):
            notes[place._replace(owner=place.owner + CHECKSUM)] = ",".join(sorted(checksums))
        return notes


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:20]


def _shallow_copy(state: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a function's state for a later comparison. Annotations count by their identity."""
    return {
        name: [(key, id(each)) for key, each in part.items()] if name == "__annotations__" else part
        for name, part in state.items()
    }


def _constant(obj: Any) -> _Value:
    body = pickle.dumps(obj, 5)
    return _Value(_Pickled(body), _digest(body))


def _home_of(binding: Binding) -> Place | None:
    """Return where a later message can look up a variable of the script; None for a cell."""
    if type(binding.holder) is dict:
        return Place(str(binding.holder.get("__name__")), "", binding.name)
    path = getattr(binding.holder, "__qualname__", "")
    return Place(identities.SCRIPT, path, binding.name) if path else None


_BY_NAME: Final = frozenset(map(id, (holder_of, object_at, namespaces.with_objects, list, dict)))


class _OwnedObjects:
    """Is pickled after a value, as the list of the objects that other pickles may refer to."""

    def __init__(self, value: OwnerValue) -> None:
        self.value = value
        self.positions: dict[int, int] = {}


class _Pickler(pickling.ByName):
    """Writes one of a message's pickles. It names the script's definitions, and omits its variables."""

    def __init__(self, version: VersionPickler, own: OwnerValue | None = None) -> None:
        self.pickled = _Pickled()
        file = Pieces(self.pickled.pieces) if version.may_split else None
        super().__init__(5, file.on_buffer if file else None, file)
        self._version = version
        self._own = own
        self._is_function = False

    @staticmethod
    def run(
        version: VersionPickler, obj: Any, *, refers: bool = False, own: OwnerValue | None = None,
        is_function: bool = False,
    ) -> _Pickled:  # fmt: skip
        """Pickle an object. With `refers`, the pickle names the objects that other values than `own` own."""
        pickler = (_ReferringPickler if refers else _Pickler)(version, own)
        pickler._is_function = is_function
        with using(pickling.met_code, pickler.pickled.code):
            pickler.pickled.body = pickler.dumps(obj)
        pickler.pickled.needs_modules = pickler.needs_modules
        return pickler.pickled

    def reference_to(self, obj: Any) -> tuple[str, int] | None:
        """Return the key of the value that owns an object, and the object's position there."""
        if (owner := self._version.shared.owner(obj)) is None or owner is self._own:
            return None
        value = self._version.pickle_shared(owner)
        if isinstance(value, Exception) or id(obj) not in value.positions:
            return None
        if value not in self.pickled.values:
            self.pickled.values.append(value)
        return value.key, value.positions[id(obj)]

    def _stand_in(self, value: Any) -> Any:
        """Let a default value of the function be the object of a variable, such as a sentinel."""
        reference = self.reference_to(value) if self._is_function else None
        return super()._stand_in(value) if reference is None else PickledCall(object_at, *reference)

    def reducer_override(self, obj: Any) -> Any:
        if id(obj) in _BY_NAME:  # most pickles are small, so asking cloudpickle about these would dominate
            return NotImplemented
        if type(obj) is FunctionType and obj in pickling.made_by:  # only native executors read this pickle
            make, argument = pickling.made_by[obj]
            return make, (argument,)
        if type(obj) is _OwnedObjects:
            root = self._version.shared.roots[obj.value]
            memo = {id(root): (0, root)} if obj.value.owned == [id(root)] else self.memo.copy()
            objects = [memo[key][1] for key in obj.value.owned if key in memo]
            obj.positions.update({id(each): position for position, each in enumerate(objects)})
            return list, (objects,)
        if type(obj) is CellType:
            return self._reduce_cell(obj)
        if identities.is_definition(obj):
            pickling.note_code(obj)
            self.pickled.definitions[identity := identities.identify(obj)] = obj
            return holder_of, (identity,)
        return self._reduce(obj)

    def _reduce(self, obj: Any) -> Any:
        reduced = super().reducer_override(obj)
        has_code = type(obj) is FunctionType and type(reduced) is tuple and len(reduced) > 3
        return self._reduce_function(obj, reduced) if has_code else reduced

    def _reduce_cell(self, cell: CellType) -> Any:
        if identity := identities.cell_identity(cell):
            self.pickled.definitions[identity] = cell
            return holder_of, (identity,)
        is_assigned = self._is_function and id(cell) in assigned_cells(self._version.captured.functions)
        if is_assigned and (reference := self.reference_to(cell)):
            return object_at, reference
        content = content_of(cell)  # it comes as the state, because a function may be in its own cell
        return CellType, (), None if content is MISSING else (None, {"cell_contents": content})

    def _reduce_function(self, function: FunctionType, reduced: Any) -> Any:
        """Give a function its real cells, which other pickles may share, and the script's namespace."""
        make, (code, base, name, defaults, _), (attributes, state), *rest = reduced
        state = {**state, "__closure__": None}
        variables = function.__globals__
        if is_own(variables.get("__name__") or "") and not is_module(variables) and type(base) is dict:
            identity = identities.identify_holder(variables, function)
            self.pickled.definitions[identity] = base
            base = PickledCall(holder_of, identity)
            names = self._names_used_by(function, state["__globals__"])
            self.pickled.bindings += [(identity, Binding(variables, each)) for each in names]
            state["__globals__"] = {
                key: each for key, each in state["__globals__"].items() if is_special(key)
            }
        return make, (code, base, name, defaults, function.__closure__), (attributes, state), *rest

    def _names_used_by(self, function: FunctionType, present: Mapping[str, Any]) -> list[str]:
        """Return the global variables of a script's function, also those that calls have yet to create."""
        variables, uses = function.__globals__, uses_of(function.__code__)
        missing = {
            name
            for name in (*uses.global_paths, *uses.stored_globals)
            if name not in variables
            and (not hasattr(builtins, name) or self._version.changes.was_counted(Binding(variables, name)))
        }
        names = {*present, *missing, *self._version.captured.words.get(function.__code__, ())}
        return sorted(name for name in names if not is_special(name) and name not in initialized)

    def take_apart(self, definition: Any, found: _Pickled) -> tuple[Any, Any, Any, Any, list[str]]:
        """Return a definition's reduce value without its data, and the names of the bindings with that data.

        `found` gets what the definition refers to besides.
        """
        self.pickled = found
        if type(definition) is CellType:
            return CellType, (), None, None, [CELL]
        if type(definition) is CACHED:
            make, arguments = REDUCERS[CACHED](definition)
            return make, arguments, None, None, []
        make, arguments, (attributes, state), _, _, set_state = self._reduce(definition)
        found.needs_modules = self.needs_modules
        if type(definition) is FunctionType:
            names = [name for name in parts_of(definition) if not name.startswith(f"{CELL} ")]
            state["__defaults__"] = definition.__defaults__ and (None,) * len(definition.__defaults__)
            state["__kwdefaults__"] = definition.__kwdefaults__ and dict.fromkeys(definition.__kwdefaults__)
            return make, arguments, ({}, state), set_state, names
        attributes.pop("__slotnames__", None)  # the first pickle of an instance adds it
        names = [name for name in attributes if is_data(definition, name)]
        for name, member in state.get(pickling.ENUM_MEMBERS, {}).items():
            if type(value := definition[name]._value_).__hash__ is None:  # the program may change it in place
                member["_value_"] = value
        # Placeholders keep the order of the attributes.
        return make, arguments, (attributes | dict.fromkeys(names), state), set_state, names


class _ReferringPickler(_Pickler):
    """Asks for each object whether another value owns it. That is slow, so most pickles do without."""

    persistent_id = _Pickler.reference_to


def _set(pickled: bytes) -> None:
    """Set the variables of an argument. Only stored jobs use this: see `serialization/moved.py`."""
    if set_on_executor is not None:
        set_on_executor(pickle.loads(pickled))
