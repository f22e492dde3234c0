"""Counters, sets and dictionaries in the key-value store. Concurrent updates are merged, so none is lost.

A counter is a vector clock. Each writer has its own entries, which only grow, and the store keeps the highest
value of each. A set is a set lattice. A dictionary is a set of its keys, and one store key for each value,
where the last write wins.

A writer may write its earlier sums again after a counter was deleted. So each entry names a random
generation, and counts only while a second store key has that generation. That key is deleted with the
counter. It holds a set, because several writers may create a counter at once. Entries of 0.7 name none, and
always count.
"""

from __future__ import annotations

import contextlib
import numbers
import os
from collections import Counter as Counts
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any, ClassVar, Final

from ray_sched.basics.locks import new_lock
from ray_sched.basics.plain_numbers import plain_number
from ray_sched.client.dictionary_migration import MIGRATED, key_in_0_2, migrate_dictionary
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.errors import BadMessageError, InvalidArgumentError, LatticeMismatchError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice, SingleCausal, type_name
from ray_sched.kvs.objects import set_lattice
from ray_sched.runtime.needs import collecting
from ray_sched.serialization.values import dumps, from_value, loads
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name, parse

DIGIT_BITS: Final = 16
"""The entries of a clock have 32 bits. So a number is added in digits of 16 bits, each to its own entry."""
HIGHEST: Final = 2**32 - 1
_HINT_TEXT: Final = "a counter: read it with client.counter(key).value"
HINT: Final = dumps(_HINT_TEXT)
"""The value at a counter's store key, beside the clock."""
GENERATIONS: Final = "/~generations"
"""The suffix of a counter's second store key."""
_GENERATION_OF_0_7: Final = "/~generation"
REMEMBERED_DICTIONARIES: Final = 10_000


class _Writer:
    """The entries that one client or executor has in one generation of a counter."""

    def __init__(self, generation: str) -> None:
        self.generation = generation
        self._name = os.urandom(8).hex()
        self._totals: Counts[str] = Counts()

    def add(self, number: int) -> dict[str, int]:
        """Add a number, and return the entries that have changed."""
        sign, rest, place = "+" if number >= 0 else "-", abs(number), 0
        changed = {}
        while rest:
            digit = rest & (1 << DIGIT_BITS) - 1
            entry = f"{self.generation}:{self._name}{sign}{place}"
            if self._totals[entry] + digit > HIGHEST:  # continue with new entries
                self._name = os.urandom(8).hex()
                continue
            if digit:
                self._totals[entry] += digit
                changed[entry] = self._totals[entry]
            rest >>= DIGIT_BITS
            place += 1
        return changed


class State:
    """The counters of one client or executor. Thread-safe."""

    def __init__(self, kvs: KvsClient, client: Callable[[], Any]) -> None:
        """`client` returns the client that pickles of counters, sets and dictionaries refer to."""
        self._kvs: Callable[[], KvsClient] = lambda: kvs
        self._client = client
        self._lock = new_lock()
        self._writers: dict[str, _Writer] = {}
        """This process's writer for each counter."""
        self.migrated: BoundedDict[str, None] = BoundedDict(REMEMBERED_DICTIONARIES)
        """The dictionaries that are known to need no migration."""

    @property
    def kvs(self) -> KvsClient:
        return self._kvs()

    def after_fork(self, kvs: Callable[[], KvsClient]) -> None:
        """Count as a new writer: two processes with the same entries would overwrite each other's counts."""
        self._kvs, self._lock, self._writers = kvs, new_lock(), {}

    def __reduce__(self) -> tuple[Any, ...]:
        return _state_of, (self._client(),)

    def add(self, key: str, number: int) -> None:
        if not number:
            return
        generations = _generations_in(self.kvs.get(key + GENERATIONS))
        if not generations:
            _of_type(key, self.kvs.get(key), SingleCausal, "counter")
            generations = {os.urandom(8).hex()}
            self.kvs.put(key + GENERATIONS, set_lattice(generations))
        with self._lock:
            writer = self._writers.get(key)
            if writer is None or writer.generation not in generations:
                writer = self._writers[key] = _Writer(min(generations))
            changed = writer.add(number)
        self.kvs.put(key, SingleCausal(changed, frozenset([HINT])))

    def total(self, key: str) -> int:
        found = self.kvs.get_many([key, key + GENERATIONS])
        held = _of_type(key, found[key], SingleCausal, "counter")
        generations = _generations_in(found[key + GENERATIONS])
        total = 0
        for entry, count in held.vector_clock.items() if held is not None else ():
            generation = entry.rpartition(":")[0]
            if not generation or generation in generations:
                _, sign, place = entry.rpartition("+" if "+" in entry else "-")
                total += (count if sign == "+" else -count) << DIGIT_BITS * int(place)
        return total

    def delete(self, key: str) -> bool:
        """Delete a value, counter, set or dictionary, with all its store keys. Return whether it existed."""
        held = self.kvs.get(key)
        if isinstance(held, SetLattice):
            with contextlib.suppress(BadMessageError):  # it is a set
                SharedDict(self, key).clear()
            self.kvs.remove(key + MIGRATED)
        self.kvs.remove(key)
        if isinstance(held, SingleCausal):  # last, so that no generation outlives its entries
            self.kvs.remove(key + GENERATIONS)
            self.kvs.remove(key + _GENERATION_OF_0_7)
        return held is not None

    def parts_of(self, key: str, held: Lattice | None) -> tuple[dict[str, Lattice], BadMessageError | None]:
        """Read the further store keys of a counter or dictionary, without a migration.

        Also returns the error of a member that does not load here, and whose entry is therefore unknown.
        """
        if is_counter(held):
            found = self.kvs.get_many([key + GENERATIONS, key + _GENERATION_OF_0_7])
            return {part: each for part, each in found.items() if each is not None}, None
        if not isinstance(held, SetLattice):
            return {}, None
        entries, parts, error = SharedDict(self, key), {key + MIGRATED}, None
        for member in held.values:
            with contextlib.suppress(BadMessageError):  # only a set can have this member
                value = parse(cb.Value, member)
                try:
                    entry = from_value(value)
                except BadMessageError as not_loaded:
                    error = not_loaded
                else:
                    parts.update((entries._key_of(entry), key_in_0_2(key, entry)))
        found = self.kvs.get_many(parts)
        return {part: each for part, each in found.items() if isinstance(each, LWW)}, error


def is_counter(held: Lattice | None) -> bool:
    """Return whether a lattice is a counter, and no other causal value."""
    return isinstance(held, SingleCausal) and any(_HINT_TEXT.encode() in value for value in held.values)


def _generations_in(held: Lattice | None) -> set[str]:
    return set(map(loads, held.values)) if isinstance(held, SetLattice) else set()


def _state_of(client: Any) -> State:
    state: State = client.state
    return state


class _AtKey:
    """A counter, set or dictionary at a store key."""

    _what: ClassVar[str]
    """How errors name it."""

    def __init__(self, state: State, key: str) -> None:
        self._state = state
        self.key = check_name(self._what, key)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.key!r})"


class Counter(_AtKey):
    """A counter in the key-value store. Programs and functions can increment it concurrently."""

    _what = "a counter"

    def add(self, number: int = 1) -> None:
        """Add an integer, which may be negative, and wait until it is stored.

        Raises InvalidArgumentError, KvsError.
        """
        number = plain_number(number)
        if isinstance(number, bool) or not isinstance(number, int):
            raise InvalidArgumentError(
                f"counter {self.key!r}: the increment must be an integer, got {number!r}"
            )
        self._state.add(self.key, number)

    @property
    def value(self) -> int:
        """The sum of all numbers that were added."""
        return self._state.total(self.key)


class SharedSet(_AtKey):
    """A set in the key-value store. Programs and functions can add to it concurrently.

    Its members can be any picklable, hashable objects.
    """

    _what = "a set"

    def add(self, *members: Any) -> None:
        """Add members, and wait until they are stored. Raises KvsError; TypeError if one is unhashable."""
        for member in members:
            hash(member)
        self._state.kvs.put(self.key, set_lattice(members))

    @property
    def value(self) -> set[Any]:
        """The members, as a Python set."""
        held = _of_type(self.key, self._state.kvs.get(self.key), SetLattice, "set")
        return set() if held is None else set(map(loads, sorted(held.values)))

    def __iter__(self) -> Iterator[Any]:
        return iter(self.value)

    def __len__(self) -> int:
        return len(self.value)

    def __contains__(self, member: object) -> bool:
        return member in self.value


class SharedDict(_AtKey, MutableMapping[Any, Any]):
    """A dictionary in the key-value store. Programs and functions can update it concurrently.

    The last write of an entry wins. Its keys are strings, numbers, or tuples of these. Equal keys, such as 1
    and 1.0, name the same entry.
    """

    _what = "a dict"

    def _key_of(self, entry: Any) -> str:
        """Return the store key of an entry."""
        normal = _normalized(entry)
        if not isinstance(normal, (str, int, numbers.Number, bytes, tuple, type(None))):
            raise InvalidArgumentError(
                f"dict {self.key!r}: a key must be a string or a number, got {entry!r}"
            )
        return f"{self.key}/{normal!r}"

    def _migrate(self) -> None:
        if self.key not in self._state.migrated:
            migrate_dictionary(self._state.kvs, self.key, self._key_of)
            self._state.migrated[self.key] = None

    def _all_stored(self) -> list[tuple[Any, str, LWW]]:
        """Return each entry with its store key and lattice."""
        self._migrate()
        held = _of_type(self.key, self._state.kvs.get(self.key), SetLattice, "dict")
        entries: dict[str, Any] = {}
        for entry in () if held is None else map(loads, sorted(held.values)):
            entries.setdefault(self._key_of(entry), entry)
        found = self._state.kvs.get_many(entries) if entries else {}
        return [(entries[key], key, each) for key in entries if isinstance(each := found[key], LWW)]

    def __setitem__(self, entry: Any, value: Any) -> None:
        with collecting() as needs:
            pickled = dumps(value)
        self._state.kvs.put_expiring(self._key_of(entry), pickled, 0, needs=needs)
        self._state.kvs.put(self.key, SetLattice(frozenset([dumps(entry)])))

    def __getitem__(self, entry: Any) -> Any:
        is_migrated = self.key in self._state.migrated
        held = self._state.kvs.get(self._key_of(entry))
        if held is None and not is_migrated:
            self._migrate()
            held = self._state.kvs.get(self._key_of(entry))
        if held is None:
            raise KeyError(entry)
        return loads(_of_type(self.key, held, LWW, "dict").value)

    def __delitem__(self, entry: Any) -> None:
        key = self._key_of(entry)
        self._migrate()
        if not self._state.kvs.existing([key]):
            raise KeyError(entry)
        self._state.kvs.remove(key)

    @property
    def value(self) -> dict[Any, Any]:
        """All entries, as a Python dictionary."""
        return {entry: loads(lattice.value) for entry, _, lattice in self._all_stored()}

    def clear(self) -> None:
        for _, key, _ in self._all_stored():
            self._state.kvs.remove(key)

    def __iter__(self) -> Iterator[Any]:
        return iter(self.value)

    def __len__(self) -> int:
        return len(self.value)

    def items(self) -> Any:
        return self.value.items()

    def values(self) -> Any:
        return self.value.values()


def _normalized(entry: Any) -> Any:
    """Return the simplest built-in value that equals a dictionary's key: "a" for NumPy's "a", 1 for 1.0."""
    if isinstance(entry, str):
        return str.__str__(entry)
    if isinstance(entry, bytes):
        return bytes(memoryview(entry))
    if isinstance(entry, tuple):
        return tuple(map(_normalized, entry))
    if type(entry).__module__ == "numpy" and type(entry).__name__ in ("bool", "bool_"):
        return int(entry)
    if isinstance(entry, numbers.Number):
        number: Any = entry
        for kind in (int, float):
            with contextlib.suppress(ArithmeticError, TypeError, ValueError):  # infinite, or not a number
                if (simple := kind(number.real)) == number:
                    return simple
    return entry


_KINDS: Final[dict[type[Lattice], str]] = {SingleCausal: "counter", SetLattice: "set", LWW: "plain value"}


def _of_type(key: str, lattice: Lattice | None, kind: Any, what: str) -> Any:
    if lattice is not None and not isinstance(lattice, kind):
        held = _KINDS.get(type(lattice)) or type_name(lattice.type)
        raise LatticeMismatchError(f"the store key {key!r} holds a {held}, not a {what}: use another key")
    return lattice
