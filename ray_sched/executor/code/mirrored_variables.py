"""What a process knows about one variable of its program: see `mirror.py`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ray_sched.code.bindings import OF_SCRIPT, Binding, Place
from ray_sched.code.captured import CONSTANTS
from ray_sched.code.contents import checksum_of
from ray_sched.code.large_variables import LARGE_BYTES
from ray_sched.code.namespaces import LoadedPart, clock


class Layer(NamedTuple):
    """The calls that share their variables. Only deeper calls run while a caller waits."""

    depth: int
    is_from_executor: bool
    """True if a call has sent the values, and not the program."""


@dataclass(eq=False)
class Slot:
    """A variable's value in one layer."""

    layer: Layer
    stamp: bytes
    """Empty if the next call has to assign the variable again."""
    initial: Any
    """The object that was assigned."""
    value: Any
    """What calls have left in the variable. It is out of date while the slot is active."""
    loaded: LoadedPart | None = None
    digest: str = ""
    """Equal for equal values."""
    checksum: bytes = b""
    """That of `initial` before any call; empty if calls cannot change it in place."""
    unchanged_at: int = field(default_factory=clock.__next__)
    """When it was last known that calls have not changed it."""


class MirroredVariable:
    def __init__(self, binding: Binding, place: Place, original: Any) -> None:
        self.binding = binding
        self.key = binding.key
        self.place = place
        self.number = next(clock)
        self.original = original
        """What the import of its module has given it; `MISSING` in a script."""
        self.slots: dict[Layer, Slot] = {}
        self.active: Slot | None = None
        """The slot whose value the variable has."""
        self.is_setting = True
        """False once the program has replaced a value that calls had changed."""
        self.replaced_at = 0
        """When the program has last given a setting another value."""
        self.is_kept = False
        """Whether an initializer has given it a value for good."""

    def __str__(self) -> str:
        if not self.place.module.startswith(OF_SCRIPT):
            return str(self.place)
        owner = getattr(self.binding.holder, "__qualname__", "")
        return f"{owner}.{self.binding.name}" if owner else self.binding.name

    def value_in(self, slot: Slot) -> Any:
        return self.binding.get() if slot is self.active else slot.value

    def has_changed(self, slot: Slot) -> bool:
        """Return whether calls have assigned the variable in a slot, or have changed its object."""
        value = self.value_in(slot)
        if not is_same(value, slot.initial):
            return True
        return bool(slot.checksum) and checksum(value) != slot.checksum

    def was_changed_by_calls(self) -> bool:
        return any(map(self.has_changed, self.slots.values()))

    def would_change(self, slot: Slot) -> bool:
        """Return whether a running call could notice `activate`."""
        return self.active not in (None, slot) and not is_same(self.binding.get(), slot.value)

    def activate(self, slot: Slot) -> None:
        """Give the variable the value of a slot. The slot that was active keeps the present one."""
        self.slots[slot.layer] = slot
        if slot is not self.active:
            present = self.binding.get()
            if present is not slot.value:
                self.binding.set(slot.value)
            if self.active is not None:
                self.active.value = present
            self.active = slot


@dataclass(eq=False)
class VariableHolder:
    """The variables of a module, a script, a class, a function or a cell."""

    obj: Any
    variables: dict[str, MirroredVariable] = field(default_factory=dict)
    layer: Layer | None = None
    """Of a class or function: the layer of the latest call that has reached it."""


def is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) in CONSTANTS and type(one) is type(other) and one == other)


def checksum(value: Any) -> bytes:
    """Return a checksum that shows most changes by calls. No flag or counter is in a large array."""
    return checksum_of([value], max_buffer_bytes=LARGE_BYTES)
