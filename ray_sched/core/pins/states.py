"""The states of a pin, and the one method that changes them.

A pin is one function of one DAG on one executor. If the executor refuses or loses it, another pin replaces
it.

| state     | meaning                                                                  | effect on entry |
| --------- | ------------------------------------------------------------------------ | --------------- |
| WANTED    | a DAG needs the function, and no executor is chosen                      |                 |
| SENT      | the pin was sent to the executor, which has not answered                 | SendPin         |
| HELD      | the executor has the function                                            |                 |
| CANCELLED | like SENT, but no DAG needs the pin any more                             | SendUnpin       |
| LEAVING   | the executor got an unpin message, and gets no new pin meanwhile         | SendUnpin       |
| LOST      | the executor may have the function, but no DAG relies on it              |                 |
| ENDED     | the executor does not have the function                                  | Forget          |
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from ray_sched.core.executors.executor import Address, Pin
from ray_sched.core.pins.events import Effect, Forget, PinRequest, SendPin, SendUnpin
from ray_sched.core.stats.history import REQUEST, Ring, serving

PinState = Enum("PinState", "WANTED SENT HELD CANCELLED LEAVING LOST ENDED")
WANTED, SENT, HELD, CANCELLED, LEAVING, LOST, ENDED = PinState

TRANSITIONS: Final = {
    WANTED: {SENT, HELD, ENDED},
    SENT: {HELD, CANCELLED, LOST, ENDED},
    HELD: {LEAVING, LOST, ENDED},
    CANCELLED: {LEAVING, LOST, ENDED},
    LEAVING: {LOST, ENDED},
    LOST: {LEAVING, ENDED},
    ENDED: set[PinState](),
}
NEEDED: Final = frozenset({WANTED, SENT, HELD})
"""The states in which a DAG needs the pin."""
PLACED: Final = frozenset({SENT, HELD, CANCELLED})
"""The states in which the pin uses capacity on its executor."""
LEFT_OVER: Final = frozenset({LEAVING, LOST})
"""The states in which the executor may have the function, though no DAG needs it there."""

NOWHERE: Final[Address] = ("", 0)


@dataclass(frozen=True)
class Creation:
    transaction: int
    request: str
    """Id of the client's request; may be empty."""


@dataclass(eq=False)  # the pins of two replicas may have the same fields
class TrackedPin:
    dag: str
    request: PinRequest
    creation: Creation | None = None
    """The creation that waits for this pin; None once the DAG exists."""
    due: float = 0.0
    """When to look at the pin again if nothing happens before; for a LOST one, when it was lost."""
    tried: frozenset[Address] = frozenset()
    """Executors that this pin, or one that it replaces, was meant for."""
    rejected: bool = False
    """True if a `tried` executor rejected the pin or did not answer. Then more executors may not help."""
    reason: str = ""
    """Why it was rejected, if an executor has said so."""
    came_from: Address = NOWHERE
    """The Cloudburst executor that had the pin until it exited."""

    # The fields below are about the executor. A pin that replaces this one does not copy them.
    state: PinState = field(default=WANTED, init=False)
    address: Address = field(default=NOWHERE, init=False)
    reported: bool = field(default=False, init=False)
    """True if a status has named the function since the pin was sent. Later statuses are newer than the pin.
    """
    missing: bool = field(default=False, init=False)
    """True if a status has lacked the function since the pin was sent. It may be older than the pin."""
    unpins: int = field(default=0, init=False)

    @property
    def function(self) -> str:
        return self.request.function

    def value(self) -> Pin:
        return Pin(self.dag, self.function, self.address)


class PinTable:
    """All pins that have not ended, and the effects of what happens to them."""

    def __init__(self, history: Ring) -> None:
        self._history = history
        self._groups: dict[Hashable, dict[TrackedPin, None]] = {}
        """The pins by state, by executor, and by DAG while the DAG needs them.

        Each group is in insertion order.
        """
        self.actors: set[Address] = set()
        """Executors that are Ray actors."""
        self.named: set[Address] = set()
        """Executors that have named themselves in their answers to pins."""
        self._effects: list[Effect] = []

    def of(self, *groups: PinState | str | Address) -> list[TrackedPin]:
        """Return the pins in these states, of these DAGs (by name), or on these executors (by address)."""
        return [pin for group in groups for pin in self._groups.get(group, ())]

    def dags(self) -> list[str]:
        return [group for group in self._groups if isinstance(group, str)]

    def add(self, pin: TrackedPin) -> None:
        for group in _groups_of(pin):
            self._groups.setdefault(group, {})[pin] = None

    def add_lost(self, address: Address, function: str, now: float) -> TrackedPin:
        """Add a function that the executor may have been sent for a DAG that is not known."""
        pin = TrackedPin("", PinRequest(function), due=now)
        pin.state, pin.address = LOST, address
        self.add(pin)
        return pin

    def give_to(self, pin: TrackedPin, dag: str) -> None:
        """Let a pin belong to the DAG of another name. The pin must be needed."""
        del self._groups[pin.dag][pin]
        if not self._groups[pin.dag]:
            del self._groups[pin.dag]
        pin.dag = dag
        self.add(pin)

    def move(
        self, pin: TrackedPin, state: PinState, now: float, trace: str = "", address: Address | None = None
    ) -> None:
        """Change a pin's state. `trace` is what its executor did, for `ray-sched why`.

        If another DAG holds the function on the executor, the pin ends instead of being left over.
        """
        if state in LEFT_OVER and self._is_held_for_another(pin):
            state = ENDED
        assert state in TRANSITIONS[pin.state], f"{pin} cannot become {state}"
        before, groups = pin.state, _groups_of(pin)
        pin.state, pin.address = state, address or pin.address
        self.add(pin)
        for group in groups - _groups_of(pin):
            del self._groups[group][pin]
            if not self._groups[group]:
                del self._groups[group]
        if trace:
            self._trace(pin, now, trace)
        self._notify_executor(pin, before, now)
        if state is HELD or state in LEFT_OVER:
            for other in self._with_same_function(pin):
                if other.state in LEFT_OVER:
                    self.move(other, ENDED, now)

    def _notify_executor(self, pin: TrackedPin, before: PinState, now: float) -> None:
        if pin.state is SENT:
            request = pin.creation.request if pin.creation and self.is_native(pin.address) else ""
            self.emit(SendPin(pin.address, pin.function, pin.request.batching, request))
        elif pin.state in (CANCELLED, LEAVING) and not self._is_held_for_another(pin):
            pin.unpins += 1
            self._trace(pin, now, "was sent an unpin of {0}")
            self.emit(SendUnpin(pin.address, pin.function))
        elif pin.state is ENDED and before is not WANTED and not self._with_same_function(pin):
            self.emit(Forget(pin.address, pin.function))

    def _with_same_function(self, pin: TrackedPin) -> list[TrackedPin]:
        """Return the other pins of the function on the pin's executor."""
        return [p for p in self.of(pin.address) if p.function == pin.function and p is not pin]

    def _is_held_for_another(self, pin: TrackedPin) -> bool:
        return any(other.state is HELD for other in self._with_same_function(pin))

    def _trace(self, pin: TrackedPin, now: float, trace: str) -> None:
        executor = f"{pin.address[0]}:{pin.address[1]}"
        with serving(pin.creation.request if pin.creation else REQUEST.get()):
            self._history.note(
                now,
                (pin.request.deleted_dag or pin.dag, pin.function, executor),
                "pin of {0} for DAG {1}: {2} " + trace,
                *(pin.function, pin.dag or "(unknown)", executor),
            )

    def is_native(self, address: Address) -> bool:
        """Return whether an executor is one of ray_sched, as far as is known."""
        return address in self.actors or address in self.named

    # --- effects ---

    def emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def take_effects(self) -> list[Effect]:
        effects, self._effects = self._effects, []
        return effects


def _groups_of(pin: TrackedPin) -> set[PinState | str | Address]:
    groups: set[PinState | str | Address] = set()
    if pin.state is not ENDED:
        groups.add(pin.state)
        if pin.state in NEEDED:
            groups.add(pin.dag)
        if pin.state is not WANTED:
            groups.add(pin.address)
    return groups
