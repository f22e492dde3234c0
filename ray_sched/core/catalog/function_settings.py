"""The settings with which a function is registered: its batches, and the replicas that its `setup` has.

The Scheduler stores the settings of functions with a public name. A private function has them in its name,
which each call and each stored job carries. So they need no registry, and outlast every restart.

The traits of a public function follow from its stored signature, which only a native client sends.

A *private* function has a name that the client has generated, as for `client.submit`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from ray_sched.core.catalog.registry import GENERATED_MARK, is_private
from ray_sched.errors import InvalidArgumentError

MAX_BATCH_SIZE: Final = 10_000
MAX_BATCH_WAIT_S: Final = 3600
MAX_REPLICAS: Final = 1000

_PRIVATE: Final = re.compile(r"b(\d{1,5})w(\d{1,10})r(\d{1,4})p(\w+)", re.ASCII)


class FunctionSettings(NamedTuple):
    batch_size: int = 0
    """The most calls in a batch; 0 if the function takes no batches."""
    batch_wait_s: float = 0.0
    replicas: int = 0
    """The number of replicas; 0 if the function has no `setup`."""
    digest: str = ""
    """For a public function with `setup`: the hash of its latest code."""
    program: str = ""
    """The id of the program to which a private function belongs."""


NO_SETTINGS: Final = FunctionSettings()


class Traits(NamedTuple):
    """The properties of a function that decide which executors can run it correctly."""

    is_native: bool
    """True if a native client has registered the function, so it may use what Cloudburst executors lack."""
    keeps_state: bool
    """True if a call may see what earlier calls on its executor have changed."""
    process: str = ""
    """The key of the program that has registered it, if that is known: see `process_keys.py`."""


NATIVE_FUNCTION: Final = Traits(is_native=True, keeps_state=False)
NATIVE_CLASS: Final = Traits(is_native=True, keeps_state=True)
CLOUDBURST_FUNCTION: Final = Traits(is_native=False, keeps_state=True)
NO_TRAITS: Final = Traits(is_native=False, keeps_state=False)


def traits_of(function: str, known: Mapping[str, Traits]) -> Traits:
    """Return the traits of a function. `known` has the traits of the public functions."""
    return known.get(function) or (NATIVE_FUNCTION if GENERATED_MARK in function else NO_TRAITS)


def check_settings(function: str, batch_size: int, batch_wait_s: float, replicas: int) -> None:
    """Raise InvalidArgumentError if a setting of a function is out of range."""
    if batch_size > MAX_BATCH_SIZE or replicas > MAX_REPLICAS or not 0 <= batch_wait_s <= MAX_BATCH_WAIT_S:
        raise InvalidArgumentError(
            f"function {function[:100]!r}: batch_size must be <= {MAX_BATCH_SIZE}, batch_wait_s between 0 "
            f"and {MAX_BATCH_WAIT_S}, and replicas <= {MAX_REPLICAS}, got {batch_size}, {batch_wait_s:g} "
            f"and {replicas}"
        )


def private_name(name: str, settings: FunctionSettings) -> str:
    """Return a generated name with the settings in it."""
    size, wait_us = settings.batch_size, round(settings.batch_wait_s * 1e6)
    return f"{name}{GENERATED_MARK}b{size}w{wait_us}r{settings.replicas}p{settings.program}"


@lru_cache(maxsize=4096)
def settings_in(name: str) -> FunctionSettings:
    """Return the settings in the name of a private function; `NO_SETTINGS` for all other names."""
    found = _PRIVATE.fullmatch(name.rpartition(GENERATED_MARK)[2]) if is_private(name) else None
    if found is None:
        return NO_SETTINGS
    size, wait_us, replicas = map(int, found.groups()[:3])
    return FunctionSettings(
        min(size, MAX_BATCH_SIZE), wait_us / 1e6, min(replicas, MAX_REPLICAS), program=found[4]
    )
