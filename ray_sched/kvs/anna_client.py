"""The store as Cloudburst programs use it, in their clients and in their functions."""

from __future__ import annotations

import importlib
from types import SimpleNamespace
from typing import Any

from ray_sched.errors import InvalidArgumentError, LatticeMismatchError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import parse_lattice
from ray_sched.kvs.objects import object_in, set_lattice
from ray_sched.serialization.values import dumps, dumps_as_cloudburst
from ray_sched.wire.codec import check_name


def put_as_cloudburst(kvs: KvsClient, key: str, value: Any) -> None:
    """Store a value in the bytes that Cloudburst programs write. Sets at one store key are united."""
    if not isinstance(value, set):
        # Empty bytes are pickled, because an empty value stands for a deleted key.
        kvs.put_bytes(key, dumps_as_cloudburst(value) or dumps(value))
        return
    try:
        kvs.put(key, set_lattice(value, as_cloudburst=True))
    except LatticeMismatchError:  # it holds an ordinary value, perhaps a set from a native client
        lattice = kvs.get(key)
        held = None if lattice is None else object_in(lattice)
        members = held | value if isinstance(held, (set, frozenset)) else value
        kvs.put_many({key: set_lattice(members, as_cloudburst=True)}, replaces=True)


class AnnaClient:
    """Reads and writes the lattices of Anna's Python package `anna`, as its client does."""

    def __init__(self, kvs: KvsClient) -> None:
        self._kvs = kvs

    def get(self, keys: str | list[str]) -> dict[str, Any]:
        """Return the lattice of each store key, or None.

        Raises as `KvsClient.get` does, and ImportError.
        """
        try:
            anna = importlib.import_module("anna.base_client").BaseAnnaClient
        except ImportError as error:
            raise ImportError(
                f"anna_client.get needs Anna's Python package ({error}): install it, or use the "
                "library's `get` or the connection's `get_object`"
            ) from error
        found: dict[str, Any] = dict(self._kvs.get_many(keys_in(keys)))
        for key, lattice in found.items():
            if lattice is not None:  # the package has no public way from a message to a lattice
                message = SimpleNamespace(lattice_type=lattice.type, payload=lattice.serialize())
                found[key] = anna._deserialize(None, message)
        return found

    def put(self, keys: str | list[str], values: Any) -> dict[str, bool]:
        """Merge a lattice into the value of each store key. Raises as `KvsClient.put` does."""
        lattices = {}
        for key, value in zip(keys_in(keys), values if isinstance(values, list) else [values], strict=False):
            if not hasattr(value, "serialize"):
                raise InvalidArgumentError(
                    f"a {type(value).__name__} is not a lattice of Anna: store it with `put` or `put_object`"
                )
            message, lattice_type = value.serialize()
            lattices[key] = parse_lattice(lattice_type, message.SerializeToString())
        self._kvs.put_many(lattices)
        return dict.fromkeys(lattices, True)


def keys_in(keys: str | list[str]) -> list[str]:
    return [check_name("a store key", key) for key in (keys if isinstance(keys, list) else [keys])]
