"""The migration of a shared dictionary that version 0.2 or earlier has written.

Those versions stored an entry under the `repr` of its key as it was given, such as `1.0` or `True` for `1`.

The group cannot migrate dictionaries at its start, as it does everything else (`scheduler/migrations.py`):
Anna cannot list its keys, and only a program may unpickle the keys of a dictionary. So the first program that
needs it migrates a dictionary, and leaves a mark.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, SetLattice
from ray_sched.serialization.values import loads

MIGRATED: Final = "/~migrated"
"""The suffix of the store key that marks a dictionary as migrated."""


def key_in_0_2(key: str, entry: Any) -> str:
    """Return the store key of an entry before the migration."""
    return f"{key}/{entry!r}"


def migrate_dictionary(kvs: KvsClient, key: str, key_of: Callable[[Any], str]) -> None:
    """Move each entry to the store key that `key_of` returns. Several programs may do this at once."""
    mark = key + MIGRATED
    if kvs.existing([mark]) or not isinstance(members := kvs.get(key), SetLattice):
        return
    places = {key_in_0_2(key, entry): key_of(entry) for entry in map(loads, members.values)}
    moves = {old: new for old, new in places.items() if old != new}
    stored = kvs.get_many({*moves, *moves.values()}) if moves else {}
    for old, new in moves.items():
        if isinstance(value := stored[old], LWW) and stored[new] is None:
            # With its old timestamp, the copy loses against any write since. After the mark, another program
            # may have deleted the entry.
            kvs.put_future(new, value, unless=mark).result()
    for old in moves:
        if stored[old] is not None:
            kvs.remove(old)
    with suppress(KvsError):  # a full store stays readable
        kvs.put_bytes(mark, b"1")
