"""The identity of a store, which tells whether two addresses lead to the same one.

It also shows that a store has lost its content: the next reader then makes a new identity.
"""

from __future__ import annotations

import os
import time
from typing import Final

from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice, Priority

IDENTITY: Final = "ray_sched/identity"


def store_identity(kvs: KvsClient) -> str:
    """Return the identity of a store, and make one if it has none. Raises KvsError, TimedOutError."""
    stored = kvs.get(IDENTITY)
    if stored is None:
        kvs.put(IDENTITY, Priority(time.time(), os.urandom(16)))  # the first writer wins
        stored = kvs.get(IDENTITY)
    if not (identity := identity_in(stored)):
        raise KvsError(f"the store key {IDENTITY!r} is reserved, and holds something else: delete it")
    return identity


def identity_in(stored: Lattice | None) -> str:
    """Return the identity in the value of `IDENTITY`; "" if it has none."""
    return stored.value.hex() if isinstance(stored, Priority) else ""
