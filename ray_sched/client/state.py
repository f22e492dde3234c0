"""Counters, sets and dictionaries in the key-value store. Concurrent updates are merged, so none is lost.

A counter is a vector clock. Each writer has its own entries, which only grow, and the store keeps the highest
value of each. A set is a set lattice. A dictionary is a set of its keys, and one key of the store for each
value, where the last write wins.
"""

from __future__ import annotations

import threading
import uuid
from collections import Counter as Counts
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any, Final

from ray_sched.errors import BadMessageError, LatticeMismatchError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, SetLattice, SingleCausal, type_name
from ray_sched.kvs.objects import set_lattice
from ray_sched.serialization.values import dumps, loads
from ray_sched.wire.codec import check_name

DIGIT_BITS: Final = 16
"""The entries of a clock have 32 bits. So a number is added in digits of 16 bits, each to its own entry."""
HIGHEST: Final = 2**32 - 1
HINT: Final = dumps("a counter: read it with client.counter(key).value")
"""The value at a counter's key, beside the clock."""


class State:
    """The counters of one client or executor. Thread-safe."""

    def __init__(self, kvs: KvsClient, client: Callable[[], Any]) -> None:
        """`client` returns a client whose state this is, for pickles."""
        self.kvs = kvs
        self._client = client
        self._writer = uuid.uuid4().hex[:16]
        self._lock = threading.Lock()
        self._totals: dict[str, Counts[str]] = {}
        """The entries of this writer, by counter."""

    def __reduce__(self) -> tuple[Any, ...]:
        return _state_of, (self._client(),)

    def add(self, key: str, number: int) -> None:
        sign, rest, place = "+" if number >= 0 else "-", abs(number), 0
        changed = {}
        with self._lock:
            totals = self._totals.setdefault(key, Counts())
            while rest:
                digit = rest & (1 << DIGIT_BITS) - 1
                entry = f"{self._writer}{sign}{place}"
                if totals[entry] + digit > HIGHEST:  # continue as another writer
                    self._writer = uuid.uuid4().hex[:16]
                    continue
                if digit:
                    totals[entry] += digit
                    changed[entry] = totals[entry]
                rest >>= DIGIT_BITS
                place += 1
        if changed:
            self.kvs.put(key, SingleCausal(changed, frozenset([HINT])))

    def total(self, key: str) -> int:
        held = _of_type(key, self.kvs.get(key), SingleCausal, "counter")
        total = 0
        for entry, count in held.vector_clock.items() if held is not None else ():
            sign, place = ("+", entry.rpartition("+")[2]) if "+" in entry else ("-", entry.rpartition("-")[2])
            total += (count if sign == "+" else -count) << DIGIT_BITS * int(place)
        return total

    def forget(self, key: str) -> None:
        """Start from 0 again, because the key was deleted."""
        with self._lock:
            self._totals.pop(key, None)


def _state_of(client: Any) -> State:
    state: State = client.state
    return state


class Counter:
    """A number in the key-value store to which many programs and functions can add at the same time."""

    def __init__(self, state: State, key: str) -> None:
        self._state = state
        self.key = check_name("a counter", key)

    def add(self, number: int = 1) -> None:
        """Add a whole number, which may be negative, and wait until it is stored.

        Raises BadMessageError, KvsError.
        """
        if isinstance(number, bool) or not isinstance(number, int):
            raise BadMessageError(f"counter {self.key!r}: {number!r} is not a whole number")
        self._state.add(self.key, number)

    @property
    def value(self) -> int:
        """The sum of all numbers that were added."""
        return self._state.total(self.key)

    def __repr__(self) -> str:
        return f"Counter({self.key!r})"


class SharedSet:
    """A set in the key-value store to which many programs and functions can add at the same time.

    Its members can be any objects that can be pickled and hashed.
    """

    def __init__(self, state: State, key: str) -> None:
        self._state = state
        self.key = check_name("a set", key)

    def add(self, *members: Any) -> None:
        """Add members, and wait until they are stored. Raises KvsError, and TypeError if one has no hash."""
        for member in members:
            hash(member)
        self._state.kvs.put(self.key, set_lattice(members))

    @property
    def value(self) -> set[Any]:
        """The members, as a Python set."""
        held = _of_type(self.key, self._state.kvs.get(self.key), SetLattice, "set")
        return set() if held is None else set(map(loads, held.values))

    def __iter__(self) -> Iterator[Any]:
        return iter(self.value)

    def __len__(self) -> int:
        return len(self.value)

    def __contains__(self, member: object) -> bool:
        return member in self.value

    def __repr__(self) -> str:
        return f"SharedSet({self.key!r})"


class SharedDict(MutableMapping[Any, Any]):
    """A dictionary in the key-value store that many programs and functions can change at the same time.

    The last write of an entry wins. Its keys are strings, numbers, or tuples of these.
    """

    def __init__(self, state: State, key: str) -> None:
        self._state = state
        self.key = check_name("a dict", key)

    def _key_of(self, entry: Any) -> str:
        if not isinstance(entry, (str, int, float, bytes, tuple, type(None))):
            raise BadMessageError(f"dict {self.key!r}: {entry!r} cannot be a key: use a string or a number")
        return f"{self.key}/{entry!r}"

    def __setitem__(self, entry: Any, value: Any) -> None:
        self._state.kvs.put_bytes(self._key_of(entry), dumps(value))
        self._state.kvs.put(self.key, SetLattice(frozenset([dumps(entry)])))

    def __getitem__(self, entry: Any) -> Any:
        held = self._state.kvs.get(self._key_of(entry))
        if held is None:
            raise KeyError(entry)
        return loads(_of_type(self.key, held, LWW, "dict").value)

    def __delitem__(self, entry: Any) -> None:
        self[entry]
        self._state.kvs.remove(self._key_of(entry))

    @property
    def value(self) -> dict[Any, Any]:
        """All entries, as a Python dictionary."""
        held = _of_type(self.key, self._state.kvs.get(self.key), SetLattice, "dict")
        entries = {} if held is None else {self._key_of(entry): entry for entry in map(loads, held.values)}
        found = self._state.kvs.get_many(entries) if entries else {}
        return {
            entries[key]: loads(lattice.value) for key, lattice in found.items() if isinstance(lattice, LWW)
        }

    def clear(self) -> None:
        for entry in self.value:
            self._state.kvs.remove(self._key_of(entry))

    def __iter__(self) -> Iterator[Any]:
        return iter(self.value)

    def __len__(self) -> int:
        return len(self.value)

    def items(self) -> Any:
        return self.value.items()

    def values(self) -> Any:
        return self.value.values()

    def __repr__(self) -> str:
        return f"SharedDict({self.key!r})"


_KINDS: Final[dict[type[Lattice], str]] = {SingleCausal: "counter", SetLattice: "set", LWW: "plain value"}


def _of_type(key: str, lattice: Lattice | None, kind: Any, what: str) -> Any:
    if lattice is not None and not isinstance(lattice, kind):
        held = _KINDS.get(type(lattice)) or type_name(lattice.type)
        raise LatticeMismatchError(f"the key {key!r} holds a {held}, not a {what}: use another key")
    return lattice
