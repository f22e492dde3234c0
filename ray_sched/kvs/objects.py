"""Python objects in the lattices of the store."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Sequence
from typing import Any

from ray_sched.blobs import shared_files
from ray_sched.blobs.reader import Kind, Opened, Reader, Ref
from ray_sched.errors import BadMessageError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import (
    LWW,
    Lattice,
    MultiCausal,
    OrderedSetLattice,
    Priority,
    SetLattice,
    SingleCausal,
)
from ray_sched.kvs.value_files import FILE_BYTES, folder_of
from ray_sched.kvs.value_parts import new_version
from ray_sched.serialization.values import dumps, dumps_as_cloudburst, loads


def put_pieces(
    kvs: KvsClient, key: str, pieces: Sequence[memoryview], ttl_s: int = 0, *, needs: Iterable[str] = (),
    holder: str = "",
) -> None:  # fmt: skip
    """Write a value from `pieces_for_all`, through a file if it is large. See `KvsClient.put_expiring`."""
    if sum(map(len, pieces)) < FILE_BYTES:
        kvs.put_expiring(key, b"".join(pieces), ttl_s, needs=needs, holder=holder)
    elif kvs.is_near() and (name := _new_file(pieces)):
        try:
            kvs.put_file(key, shared_files.content_of(name), ttl_s, needs=needs, holder=holder)
        finally:
            shared_files.remove(name)
    else:
        parts = [pieces[0], memoryview(b"".join(pieces[1:]))]
        content = shared_files.Content.of_parts(parts, new_version())
        kvs.put_file(key, content, ttl_s, needs=needs, holder=holder)


def _new_file(pieces: Sequence[memoryview]) -> str:
    """Write the file of a stored value, and return its name; "" if shared memory is full."""
    size = shared_files.size_of(pieces)
    with contextlib.suppress(OSError):
        with shared_files.new_file(reuses=shared_files.spares_for(size)) as (file, name):
            shared_files.write_pieces(file, [pieces[:1], pieces[1:]], new_version())
        return name
    return ""


def open_left_out(
    kvs: KvsClient, key: str, value: LeftOut, reader: Reader, *, may_connect: bool = True
) -> Opened:
    """Open the version of a value that the store has named, from the nearest place.

    Raises NowhereError if that version is gone, and as `KvsClient.get` does.
    """

    def from_store(key: str) -> bytes | None:
        lattice = kvs.get(key)
        return lattice.value if isinstance(lattice, LWW) and lattice.version == value.version else None

    origins = [value.origin] if value.origin and may_connect else []
    ref = Ref(
        Kind.STORED, value.file, origins, key, value.size, version=value.version, path=path_of(kvs, value)
    )
    return reader.find_or_fetch(ref, from_store)


def path_of(kvs: KvsClient, value: LeftOut) -> str:
    """Return where the file of a large value would be; "" on another machine than the store's."""
    return f"{folder_of(kvs.host)}/{os.path.basename(value.file)}" if value.file and kvs.is_near() else ""


def object_in(lattice: Lattice) -> Any:
    """Return the object that a key holds.

    A set becomes a list, because Cloudburst clients store lists as sets.

    Of several concurrent causal writes, return the first in byte order. Raises BadMessageError.
    """
    if isinstance(lattice, (SetLattice, OrderedSetLattice)):
        # Programs with other versions of Python may have written the same members as other bytes.
        members = {dumps(member): member for member in map(loads, lattice.values)}
        return [members[raw] for raw in sorted(members)]
    return loads(payload_of(lattice))


def payload_of(lattice: Lattice) -> bytes:
    """Return the value of a lattice that has one; of concurrent writes the first. Raises BadMessageError."""
    if isinstance(lattice, (LWW, Priority)):
        return lattice.value
    if isinstance(lattice, (SingleCausal, MultiCausal)) and lattice.values:
        return min(lattice.values)
    raise BadMessageError(
        f"a {type(lattice).__name__} is not a single value: read it with the key-value store's client"
    )


def set_lattice(members: Iterable[Any], as_cloudburst: bool = False) -> SetLattice:
    """Return a set for the store, where two members are equal if their bytes are. With `as_cloudburst`, these
    are the bytes that Cloudburst programs write."""
    return SetLattice(frozenset(map(dumps_as_cloudburst if as_cloudburst else dumps, members)))
