"""Warns if what a process has imported differs from what its program has, and cannot be sent."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import Any

from ray_sched.code import sources
from ray_sched.code.bindings import MISSING, Place
from ray_sched.code.changed_code import checksum_of
from ray_sched.code.hashes import hash_of, hash_of_parts, shortened
from ray_sched.code.namespaces import CHECKSUM, PARTS, SentVariables, is_too_large
from ray_sched.executor.code.mirrored_variables import MirroredVariable, checksum
from ray_sched.serialization import unpickling


def owner_at(place: Place) -> Any:
    """Return the module, class or function that has a variable. Raises ImportError and AttributeError."""
    module = unpickling.module_of(place.module)
    if module is None:
        raise ModuleNotFoundError(f"No module named {place.module!r}")
    return attrgetter(place.owner)(module) if place.owner else module


class ImportChecks:
    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._checked: set[tuple[object, ...]] = set()
        self._imported: dict[MirroredVariable, tuple[str, bytes]] = {}
        """For each unsent object: its `hash_of_parts` and its checksum before any call."""

    def _is_unchecked(self, *case: object) -> bool:
        is_new = case not in self._checked
        self._checked.add(case)
        return is_new

    def first_checksum(self, variable: MirroredVariable) -> bytes:
        """Return the checksum of an unsent object; b"" for one of an installed package, such as a client."""
        if variable not in self._imported:
            parts = hash_of_parts(variable.original)
            self._imported[variable] = parts, checksum(variable.original) if parts else b""
        return self._imported[variable][1]

    def check_unsent(self, variable: MirroredVariable, stamp: bytes, sent: SentVariables) -> None:
        """Warn if a variable's value was not sent, and differs from that of the import."""
        parts, text = sent.notes.get(f"{variable.place}{PARTS}"), stamp[1:].decode()
        if variable.is_kept or variable not in self._imported:
            return
        is_new = self._is_unchecked(variable, stamp, parts)
        if is_new and is_too_large(stamp):
            if _hash(variable.original) != text.partition(" ")[2]:
                self._warn_of_value(variable, "is too large to be sent")
        elif is_new and (
            type(variable.original).__name__ != text or (parts and self._imported[variable][0] != parts)
        ):
            self._warn_of_value(variable, "cannot be pickled")
        is_shared = len(variable.slots) > 1 and (variable,) not in self._checked
        if is_shared and variable.was_changed_by_calls() and self._is_unchecked(variable):
            self._warn(
                f"calls have changed {variable}, which cannot be pickled, so a nested call may share it with "
                "its caller, unlike other variables: create it in a function with functools.cache"
            )

    def _warn_of_value(self, variable: MirroredVariable, reason: str) -> None:
        self._warn(
            f"the program's value of {variable} {reason}, and the executor has a different value: pass it as "
            "an argument, or create it in a function with functools.cache"
        )

    def verify_definitions(self, sent: SentVariables) -> None:
        """Warn unless the definitions that have come with checksums are those that the program has."""
        for name, checksums in sent.notes.items():
            if name.endswith(f"{CHECKSUM}/") and self._is_unchecked(name, checksums):
                self._verify(Place.parse(name.replace(CHECKSUM, "")), checksums, sent)

    def _verify(self, place: Place, checksums: str, sent: SentVariables) -> None:
        try:
            module = owner_at(place._replace(owner=""))
        except (Exception, SystemExit):  # none of the file's code can run
            return
        present = MISSING
        with suppress(AttributeError):
            present = owner_at(place)
        variables = {entry.place for entries in sent.entries.values() for entry in entries}
        if checksum_of(present, place, lambda part, value: part in variables) != checksums:
            # The client shows each text once, and the next edit needs its own warning.
            version = shortened(sources.current().digest + checksums)[:6]
            self._warn(
                f"{place.owner} in {module.__file__} differs from what the program has loaded (version "
                f"{version}), so calls may return other results: reload the module and those that import "
                "from it, and create its objects again, or restart the program"
            )


def _hash(value: Any) -> str:
    with suppress(Exception):  # it cannot be pickled
        return hash_of(value)
    return ""
