"""Keeps a program's process from loading a function that another program has registered since.

The actor chooses the process when a message of Cloudburst's protocol arrives, and the process reads the
function later. So the process checks the function's key with each read. If the key has changed,

- a call goes back to the actor, which sends it to the right process, and
- a pin keeps its earlier version until the actor moves it.

The runs of an Ingress are not checked, because a chain that has begun cannot move.
"""

from __future__ import annotations

from collections.abc import Callable

from ray_sched.core.catalog.function_settings import NATIVE_FUNCTION
from ray_sched.core.catalog.process_keys import process_key
from ray_sched.core.catalog.registry import FUNCTIONS, is_named_by_content
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice
from ray_sched.runtime import nesting
from ray_sched.signatures.signature import SIGNATURES, traits_in


class OtherProgramError(RaySchedError):
    """A function belongs into the process with another `key`."""

    key = ""


def read_key(kvs: KvsClient, function: str) -> tuple[str, bool]:
    """Return a function's process key, and whether it keeps state. Raises an error of the store."""
    if is_named_by_content(function):
        traits = NATIVE_FUNCTION
    else:
        traits = traits_in(kvs.get_bytes(SIGNATURES + function) or b"")
    return process_key(function, traits), traits.keeps_state


def read_own(
    read: Callable[[str], Lattice | None], kvs: KvsClient, own_key: str, store_key: str
) -> Lattice | None:
    """Read a function for the process with `own_key`. Raises OtherProgramError, or an error of the store."""
    stored = read(store_key)  # first, so that the key is at least as new as the code
    caller = nesting.caller.get()
    is_for_ingress = caller is not None and any(request.owner for request in caller.requests)
    if stored is None or is_for_ingress:
        return stored
    if (key := read_key(kvs, store_key.removeprefix(FUNCTIONS))[0]) != own_key:
        error = OtherProgramError("another program has registered the function")
        error.key = key
        raise error
    return stored
