"""Loads the values and definitions of a function's message (see `variables.py`) into a *namespace*.

A namespace has one run's script: its global variables, functions and classes. What it has got from an earlier
message is not loaded again. The pickles of a message refer to each other, so each loads when it is needed.
"""

from __future__ import annotations

import hashlib
import itertools
import operator
import pickle
from collections.abc import Container, Hashable, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import CodeType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from ray_sched.code import identities
from ray_sched.code.bindings import MISSING, OF_SCRIPT, Binding, Place, look_up
from ray_sched.code.changed_code import behavior_of
from ray_sched.code.contents import Walk, has_state
from ray_sched.code.hashes import hash_of
from ray_sched.core.catalog.registry import RUN
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.pickling import PickledCall
from ray_sched.serialization.unpickling import Version
from ray_sched.serialization.values import from_value, stored_value
from ray_sched.wire import cloudburst_pb2 as cb

# The first byte of a variable's stamp:
VALUE: Final = b"@"
"""The variable's count of changes follows, and the key of its value."""
RENEWED: Final = b"*"
"""Like `VALUE`, for what a nested call's caller has changed. Each call gets it, whatever earlier ones did."""
ORIGINAL: Final = b"."
"""The variable has what the import of its module has given it. A script's variable has no value."""
NOT_SENT: Final = b"!"
"""The value cannot be sent. The name of its type follows, and its hash if it is only too large."""
MEMBERS: Final = b"#"
"""The entry is a note. Without a name, it is about a class or function of which all variables are listed."""

# The suffixes in the names of notes:
CHECKSUM: Final = "?"
"""After `Place.owner`: the note has the definition's checksums."""
PARTS: Final = "!"
"""After `Place.name`: the note has `hash_of_parts` of a value that is not sent."""

clock: Final = itertools.count(1)
"""Orders the events in a process, and numbers its objects."""
received_digests: Final = WeakKeyDictionary[Any, str]()
"""On an executor: the `SentDefinition.digest` of each definition."""


def stamp(count: int, key: str, *, is_renewed: bool = False) -> bytes:
    return (RENEWED if is_renewed else VALUE) + f"{count} {key}".encode()


def is_too_large(stamp: bytes) -> bool:
    """Return whether only the hash of a variable is sent."""
    return stamp[:1] == NOT_SENT and b" " in stamp


class SentBinding(NamedTuple):
    """A variable in a message."""

    place: Place
    stamp: bytes
    changes: int = 0
    """How often the program had changed it."""
    key: str = ""
    """That of its value; "" if the stamp is a mark."""


class SentVariables:
    """The variables, values and definitions of one function."""

    def __init__(self, message: cb.Value) -> None:
        sent = {each.name: each.value for each in (*message.variables, *message.mirror.variables)}
        self.run = sent.pop(RUN, b"").decode()
        self.is_from_executor = message.mirror.is_from_executor
        self.is_alone = message.mirror.is_alone or not message.HasField("mirror")
        """Whether the function needs a namespace of its own."""
        self.values = {each.key: each for each in message.mirror.values}
        self.definitions = {each.identity: each for each in message.mirror.definitions}
        self.with_function: dict[str, str] = {}
        """Up to 0.8.0: the keys of the values that are in the function's pickle, each with its name there."""
        self.only_reads = message.mirror.only_reads
        self.has_script = bool(message.mirror.variables) or any(name.startswith("__main__:") for name in sent)
        self.has_caches = message.mirror.has_caches or not message.HasField("mirror")
        if not message.HasField("mirror"):
            sent = self._from_former_form(sent)
        self.notes = {name: text[1:].decode() for name, text in sent.items() if text[:1] == MEMBERS}
        self.entries: dict[Place, list[SentBinding]] = {}
        """By the place of their holder. Those whose values have no code come first."""
        for name in self.notes:
            if name.endswith("/") and not name.endswith(f"{CHECKSUM}/"):
                self.entries[Place.parse(name)] = []
        entries = [_entry(name, stamp) for name, stamp in sent.items() if name not in self.notes]
        self.renews = any(entry.stamp[:1] == RENEWED for entry in entries)
        self.counts = {entry.place: entry.changes for entry in entries if entry.key}
        for entry in sorted(entries, key=self.has_code):
            self.entries.setdefault(entry.place._replace(name=""), []).append(entry)

    def has_code(self, entry: SentBinding) -> bool:
        return entry.key in self.values and self.values[entry.key].has_code

    def _from_former_form(self, sent: Mapping[str, bytes]) -> dict[str, bytes]:
        """Translate the variables of a function that a release up to 0.8.0 has stored.

        Such an entry is a pickle or a mark. An entry whose name joins others with `&` is a list of their
        values, and they have the mark `&`. The mark `=` names a variable with the same object, and `+` says
        that the value is in the function's pickle.
        """
        bodies = {name: body for name, body in sent.items() if body[:1] == pickle.PROTO}
        keys = {name: hashlib.sha256(name.encode() + body).hexdigest() for name, body in bodies.items()}
        for group in [name for name in bodies if "&" in name]:
            for position, name in enumerate(group.split("&")):
                keys[name] = f"{keys[group]}-{position}"
                item = PickledCall(operator.getitem, PickledCall(object_at, keys[group], None), position)
                bodies[name] = pickle.dumps(item)
        for name, body in bodies.items():
            home = "" if "&" in name else name
            self.values[keys[name]] = cb.SentValue(body=body, home=home, has_state=True, has_code=True)
        for name in [name for name, mark in sent.items() if mark == b"+"]:
            keys[name] = f"{id(self)}-{name}"
            self.with_function[keys[name]] = name
        homes = {name: mark[1:].decode() if mark[:1] == b"=" else name for name, mark in sent.items()}
        return {
            name: stamp(0, keys[home]) if home in keys else sent[home]
            for name, home in homes.items()
            if "&" not in name
        }


def _entry(name: str, stamp: bytes) -> SentBinding:
    if stamp[:1] not in (VALUE, RENEWED):
        return SentBinding(Place.parse(name), stamp)
    count, _, key = stamp[1:].decode().partition(" ")
    return SentBinding(Place.parse(name), stamp, int(count), key)


@dataclass(eq=False)
class LoadedPart:
    """A value, a definition, a cell or a dictionary of global variables. It keeps alive what it refers to."""

    obj: Any = None
    objects: list[Any] = field(default_factory=list)
    """Of a value: those that other pickles may refer to."""
    values: list[LoadedPart] = field(default_factory=list)
    holders: list[LoadedPart] = field(default_factory=list)
    """The definitions, cells and dictionaries that it refers to."""
    found: Version = field(default_factory=Version)
    """The functions and classes that its pickles have created."""
    namespace: Namespace | None = None
    """None if it contains nothing of a script."""
    key: Hashable = None
    """Of a value: its key in `Namespace.values`."""
    number: int = field(default_factory=clock.__next__)
    has_state: bool = False
    has_code: bool = False
    size_bytes: int = 0
    """Of a value: as in its `SentValue`."""
    checksum: bytes = b""
    """Of a value: what it had before any call."""
    is_discarded: bool = False
    digest: str = ""
    code: str = ""
    """Of a definition: as in the `SentDefinition` whose state it has."""
    attributes: Iterable[str] = ()
    """Of a class: the names that its state has set."""
    token: object = None
    variables: Any = None
    """Of a holder: what the process knows about its bindings."""

    @property
    def is_valid(self) -> bool:
        return not self.is_discarded and all(each.is_valid for each in self.values)


class Namespace:
    def __init__(self, name: str = "") -> None:
        self.name = name
        """The run that has sent it; "" if only one function uses it."""
        self.holders = WeakValueDictionary[str, LoadedPart]()
        self.values = WeakValueDictionary[Hashable, LoadedPart]()
        self.named: dict[str, LoadedPart] = {}
        """Keeps the script's global variables and its named definitions alive."""
        self.classes = WeakValueDictionary[str, Any]()
        self.aliases: dict[tuple[str, str], Any] = {}
        """The type aliases. Several pickles may contain the same one, or the same local class of a module."""


_loader: Final[ContextVar[tuple[Loader, LoadedPart]]] = ContextVar("loader")
"""The loader that runs in this thread, and what it is loading."""


def holder_of(identity: str) -> Any:
    """Return a definition, a cell, or a dictionary of global variables. Pickles refer to this function."""
    loader, loading = _loader.get()
    loading.holders.append(holder := loader.holder(identity))
    loading.namespace = loader.namespace
    return holder.obj


def object_at(key: str, position: int | None) -> Any:
    """Return one of the objects in a value, or the value itself. Pickles refer to this function."""
    loader, loading = _loader.get()
    if (value := loader.value(key)) not in loading.values:
        loading.values.append(value)
        loading.namespace = loading.namespace or value.namespace
    return value.obj if position is None else value.objects[position]


def with_objects(value: Any, objects: list[Any]) -> Any:
    """Return a value, and note the objects that it owns. Pickles refer to this function."""
    _loader.get()[1].objects = objects
    return value


class Loader:
    """Loads one message, and assigns the script's variables. The methods raise what unpickling raises.

    The variables of modules stay as they are. An executor's process uses a subclass that sets them.
    """

    def __init__(self, sent: SentVariables, namespace: Namespace) -> None:
        self.sent = sent
        self.namespace = namespace
        self.values: dict[str, LoadedPart] = {}
        self.holders: dict[str, LoadedPart] = {}

    def load_variables(self) -> None:
        """Load all definitions, and assign all variables.

        Unpickling a value may run the program's code, which reads other variables. So the values without code
        come first, and a value that misses a variable gets another try after the others.
        """
        entries = []
        for place, of_holder in self.sent.entries.items():
            definition = self.sent.definitions.get(place.module.removeprefix(OF_SCRIPT))
            if not place.module.startswith(OF_SCRIPT) or (definition and definition.is_globals):
                entries += [entry for entry in of_holder if entry.key not in self.sent.with_function]
        for entry in entries:
            if not self.sent.has_code(entry):
                self.assign(entry)
        for identity in self.sent.definitions:
            self.holder(identity)
        later = [entry for entry in entries if self.sent.has_code(entry) and not self._try(entry)]
        for entry in [entry for entry in reversed(later) if not self._try(entry)]:
            self.assign(entry)

    def _try(self, entry: SentBinding) -> bool:
        with suppress(NameError, AttributeError):
            self.assign(entry)
            return True
        return False

    def load_function(self, body: bytes, version: Version) -> LoadedPart:
        """Load the function after `load_variables`, and add the message's definitions to its `version`."""
        loaded = LoadedPart(found=version)
        loaded.obj = self._unpickle(body, loaded)
        loaded.holders += self.holders.values()
        for each in reached_from([*self.holders.values(), *self.values.values()]):
            version.include(each.found)
        version.copies, version.namespace = WeakValueDictionary(), self.namespace
        return loaded

    def assign(self, entry: SentBinding) -> None:
        if (binding := self.script_binding(entry)) is not None and entry.key:
            binding.set(self.value(entry.key).obj)

    def script_binding(self, entry: SentBinding) -> Binding | None:
        """Return None for a module's variable, and for an attribute of a class that this process has made."""
        if not entry.place.module.startswith(OF_SCRIPT):
            return None
        holder = self.holder(entry.place.module.removeprefix(OF_SCRIPT))
        return Binding(holder.obj, entry.place.name) if holder.namespace else None

    def _unpickle(self, body: bytes, loaded: LoadedPart) -> Any:
        loaded.found.copies, loaded.found.aliases = self.namespace.classes, self.namespace.aliases
        loaded.found.object_at = object_at
        with using(_loader, (self, loaded)), unpickling.loading(loaded.found):
            return unpickling.load(body)

    # --- values ---

    def value(self, key: str) -> LoadedPart:
        if key not in self.values and (loaded := self.find_value(key)) is not None:
            self.values[key] = loaded
        if key not in self.values:
            sent = self.sent.values[key]
            size_bytes = len(sent.body) + sent.data_bytes
            loaded = LoadedPart(has_state=sent.has_state, has_code=sent.has_code, size_bytes=size_bytes)
            loaded.obj = self._unpickle(sent.body, loaded)
            if key not in self.values:  # otherwise a definition in it has needed it, and has that copy
                self.values[key] = loaded
                self.add_value(key, loaded)
        return self.values[key]

    def find_value(self, key: str) -> LoadedPart | None:
        """Return a value that an earlier message has brought."""
        return None

    def add_value(self, key: str, loaded: LoadedPart) -> None:
        if home := self.sent.values[key].home:
            use_imported(loaded, look_up(Place.parse(home)))

    # --- definitions ---

    def holder(self, identity: str) -> LoadedPart:
        if identity in self.holders:
            return self.holders[identity]
        sent = self.sent.definitions[identity]
        if (holder := self.namespace.holders.get(identity)) is None:
            make, arguments = self._unpickle(sent.skeleton, holder := LoadedPart())
            if identity in self.holders:  # its base class or its cell has needed it
                return self.holders[identity]
            self._create(holder, identity, make(*arguments))
        self.holders[identity] = holder
        if holder.namespace and not sent.is_globals:
            entries = self.sent.entries.get(Place(OF_SCRIPT + identity, "", ""), [])
            if not self.has_state(holder, sent):
                self._set_state(holder, sent, [Binding(holder.obj, each.place.name) for each in entries])
            self.assign_all(holder, entries)
        return holder

    def assign_all(self, holder: LoadedPart, entries: list[SentBinding]) -> None:
        for entry in entries:
            self.assign(entry)

    def _create(self, holder: LoadedPart, identity: str, obj: Any) -> None:
        holder.obj = obj
        self.namespace.holders[identity] = holder
        is_class = issubclass(type(obj), type)
        holder.namespace = None if is_class and obj not in pickling.received_classes else self.namespace
        if holder.namespace is None:
            return
        holder.token = identities.note_received(obj, identity)
        if type(obj) is pickling.CACHED and self.sent.definitions[identity].is_named:
            pickling.from_script.add(obj)
            holder.found.named[obj.__qualname__] = obj
        self.namespace.named.update(dict.fromkeys(holder.found.named, holder))
        if identity == identities.SCRIPT:
            self.namespace.named[identity] = holder

    def has_state(self, holder: LoadedPart, sent: cb.SentDefinition) -> bool:
        """Return whether a definition is as the message has it, apart from its bindings."""
        if not sent.state or holder.digest != sent.digest:
            return not sent.state
        return all(self.value(key) in holder.values for key in sent.values)

    def before_change(self) -> None:
        """Called before something is replaced that a running call may use."""

    def _set_state(self, holder: LoadedPart, sent: cb.SentDefinition, bindings: list[Binding]) -> None:
        """Complete a new definition, or patch one that the program has changed. Its data stays."""
        definition, present = holder.obj, []
        if holder.digest:
            self.before_change()
            present = [(each, value) for each in bindings if (value := each.get()) is not MISSING]
        set_state, state = self._unpickle(sent.state, holder)
        for name in set(holder.attributes).difference(state[0]).intersection(vars(definition)):
            delattr(definition, name)
        holder.attributes = [name for name, value in state[0].items() if value is not None]
        set_state(definition, state)
        for binding, value in present:
            binding.set(value)
        holder.values = [*map(self.value, sent.values)]
        holder.holders = [*dict.fromkeys(holder.holders)]
        holder.digest = received_digests[definition] = sent.digest
        holder.code = sent.code


def reached_from(first: list[LoadedPart]) -> Iterable[LoadedPart]:
    """Return some loaded objects with all values that they refer to."""
    found = dict.fromkeys(first)
    while first:
        first = [value for each in first for value in each.values if value not in found]
        found.update(dict.fromkeys(first))
    return found


def use_imported(loaded: LoadedPart, imported: Any, taken: Container[int] = ()) -> bool:
    """Replace a value by the equal one that an import has made, unless one of its objects is `taken`.

    So sentinels keep their identity, and so do objects to which an unpicklable object refers.
    """
    if loaded.namespace is not None or not is_equal(imported, loaded.obj):
        return False
    copies, originals = (Walk(each).lasting_objects() for each in (loaded.obj, imported))
    if len(copies) != len(originals):
        return False
    of_others = {id(obj) for value in loaded.values for obj in value.objects}
    pairs = {id(copy): original for copy, original in zip(copies, originals, strict=True)}
    for key, original in pairs.items():
        # The program may have replaced an object by an equal one, in only one of its places.
        if id(original) != key if key in of_others else id(original) in taken and has_state(original):
            return False
    loaded.objects = [pairs.get(id(each), each) for each in loaded.objects or copies]
    loaded.obj = imported
    return True


def is_equal(present: Any, sent: Any) -> bool:
    if present is MISSING or type(present) is not type(sent):
        return False
    if type(sent) is CodeType:  # the imported code has the file and the lines for tracebacks
        return behavior_of(present) == behavior_of(sent)
    code: list[Any] = []
    try:
        is_alike = present is sent or hash_of(present) == hash_of(sent, code.append)
    except Exception:  # it cannot be pickled
        return False
    # A hash does not cover the variables of the script, and no import yields the script's code.
    return is_alike and not any(each.__module__ == identities.SCRIPT for each in code)


def load_stored(body: bytes) -> Any:
    """Return a stored function, with a namespace of its own. Raises what `stored_value` and pickles raise."""
    value = stored_value(body)
    if value.body or not value.named:
        return from_value(value)
    if not value.HasField("mirror"):
        return unpickling.load(value.named)
    loader = Loader(SentVariables(value), Namespace())
    loader.load_variables()
    return loader.load_function(value.named, Version()).obj
