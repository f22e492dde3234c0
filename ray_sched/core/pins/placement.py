"""Which executor a pin goes to.

- A function goes to a free executor of its kind that has capacity for it.
- A function of a native client goes to a native executor, if one has capacity.
- Colocated functions go to one node: an empty one with capacity for all of them, else any with capacity for
  all, else the one with the most capacity.
- Executors of Cloudburst restart after an unpin message, which takes seconds. So
  others come first.
- A Cloudburst executor that holds several functions ends if one of them takes batches. So such a function
  gets a Cloudburst executor for itself.
- A new DAG shares the pins that the deleted DAG of its name still has. But a Cloudburst executor never loads
  a pinned function again, so its pin is shared only if the code is the same.

The policy chooses among the executors that these rules leave.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable, ToAdd
from ray_sched.core.pins.states import (
    CANCELLED,
    HELD,
    LEAVING,
    LOST,
    NOWHERE,
    PLACED,
    SENT,
    PinTable,
    TrackedPin,
)
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.scheduling.policies.views import ExecutorViews
from ray_sched.policy import PinView
from ray_sched.wire import kinds


class Placement:
    """Chooses executors for pins. It reads the pins and the executors, and changes neither.

    `capacity` is how many pins an executor can hold; 0 for any number.
    """

    def __init__(
        self, pins: PinTable, executors: ExecutorTable, policy: GuardedPolicy, rng: Rng, capacity: int
    ) -> None:
        self._pins = pins
        self._executors = executors
        self._policy = policy
        self._rng = rng
        self._capacity = capacity

    def choose(self, pin: TrackedPin, owed: int) -> Executor | None:
        """Return an executor for the pin, or None. `owed` executors must stay free for other pins."""
        candidates = [e for e in self._executors.free[pin.request.kind] if self._may_take(pin, e)]
        if len(candidates) <= owed:
            return None
        if pin.request.traits.is_native:
            candidates = [executor for executor in candidates if executor.takes_runs] or candidates
        if pin.request.colocated:
            candidates = self._colocated(pin, candidates)
        candidates = [each for each in candidates if not self._restarts(each.address)] or candidates
        views = ExecutorViews(self._executors, self._functions_at)
        view = PinView(*[name.partition(GENERATED_MARK)[0] for name in (pin.function, pin.dag)])
        return self._policy.place_pin(view, candidates, views, self._rng)

    def is_used(self, executor: Executor) -> bool:
        """Return whether an executor has a function, or was sent one."""
        return bool(self._functions_at(executor))

    def used_by_one_shots(self, kind: str) -> list[Executor]:
        """Return the Cloudburst executors without pins that have loaded the function of a one-shot call."""
        executors = self._executors.cloudburst_for_one_shots(kind)
        return [each for each in executors if each.booked_for and not self.is_used(each)]

    def may_keep(self, pin: TrackedPin, address: Address) -> bool:
        """Return whether the pin may go to an executor that has its function already."""
        return self._has_capacity(address) and not _conflicts(pin, self._placed(address))

    def to_share(self, pin: TrackedPin, former: Iterable[TrackedPin]) -> Address | None:
        """Return the executor of one of a deleted DAG's `former` pins that can serve this pin, too."""
        ips = self._colocated_ips(pin) if pin.request.colocated else set()
        for other in former:
            digest, address = other.request.digest, other.address
            is_alike = other.request._replace(digest=pin.request.digest, deleted_dag="") == pin.request
            is_current = self._pins.is_native(address) or pin.request.digest == digest != ""
            is_near = not ips or address[0] in ips
            is_free = other.state is HELD and not _conflicts(pin, self._placed(address))
            if is_alike and is_current and is_near and is_free:
                return address
        return None

    def has_capacity_for_all(self, pin: TrackedPin) -> bool:
        """Return whether executors have capacity for all pins of the pin's DAG and kind at once."""
        free = [executor.address for executor in self._executors.free[pin.request.kind]]
        needed = sum(other.request.kind == pin.request.kind for other in self._pins.of(pin.dag))
        return needed <= sum(max(0, self._capacity - len(self._placed(address))) for address in free)

    def may_come_free(self, pin: TrackedPin) -> bool:
        """Return whether an executor without capacity is about to lose a function."""
        return any(
            other.address not in pin.tried and self._delays(other, pin.function)
            for other in self._pins.of(LEAVING, CANCELLED)
        )

    def waits_for_answer(self, pin: TrackedPin) -> bool:
        """Return whether an executor must first answer another DAG's pin of this function."""
        return any(
            other.function == pin.function
            and other.dag != pin.dag
            and other.address not in pin.tried
            and self._has_capacity(other.address)
            for other in self._pins.of(SENT)
        )

    def _has_capacity(self, address: Address) -> bool:
        return not self._capacity or len(self._placed(address)) < self._capacity

    def _delays(self, leaving: TrackedPin, function: str) -> bool:
        """Return whether a new pin of `function` must wait until the executor has unpinned `leaving`."""
        same = leaving.function == function
        return bool(self._capacity) or same or not self._pins.is_native(leaving.address)

    def _restarts(self, address: Address) -> bool:
        """Return whether an executor may restart now, because it got an unpin message."""
        return not self._pins.is_native(address) and any(
            pin.state in (CANCELLED, LOST) for pin in self._pins.of(address)
        )

    def _may_take(self, pin: TrackedPin, executor: Executor) -> bool:
        address, function = executor.address, pin.function
        if address in pin.tried or executor.suspected:
            return False
        there = self._pins.of(address)
        if not there and not executor.functions:
            return True
        if any(pin.state is LEAVING and self._delays(pin, function) for pin in there):
            return False
        placed = [pin for pin in there if pin.state in PLACED]
        is_native = self._pins.is_native(address)
        if not is_native and self._mixes_batches(pin, executor, placed):
            return False
        if not is_native and any(p.function == function and p.request.deleted_dag == pin.dag for p in placed):
            return False
        if self._capacity:
            # The capacity counts pins on native executors, and functions on Cloudburst ones.
            if is_native and len(placed) >= self._capacity:
                return False
            if len(self._functions_at(executor) - {function}) >= self._capacity:
                return False
        return not _conflicts(pin, placed)

    def _mixes_batches(self, pin: TrackedPin, executor: Executor, placed: Iterable[TrackedPin]) -> bool:
        """Return whether one of several functions would take batches."""
        batching = pin.request.batching
        others = self._functions_at(executor) - {pin.function}
        return (batching and bool(others)) or any(other.request.batching != batching for other in placed)

    def _placed(self, address: Address) -> list[TrackedPin]:
        return [pin for pin in self._pins.of(address) if pin.state in PLACED]

    def _functions_at(self, executor: Executor) -> set[str]:
        placed = self._placed(executor.address)
        return executor.functions.union(pin.function for pin in placed) if placed else executor.functions

    # --- colocated functions ---

    def _colocated(self, pin: TrackedPin, candidates: list[Executor]) -> list[Executor]:
        """Return the candidates on the node of the DAG's other colocated functions, else on the best node."""
        ips = self._colocated_ips(pin)
        near = [executor for executor in candidates if executor.ip in ips]
        needed = sum(other.request.colocated for other in self._pins.of(pin.dag))
        return near or self._on_best_node(candidates, needed)

    def _colocated_ips(self, pin: TrackedPin) -> set[str]:
        together = [other for other in self._pins.of(pin.dag) if other.request.colocated]
        return {other.address[0] for other in together if other.address != NOWHERE}

    def _on_best_node(self, candidates: list[Executor], needed: int) -> list[Executor]:
        capacity = Counter(executor.ip for executor in candidates)
        used = {
            executor.ip for executor in self._executors.executors.values() if self._functions_at(executor)
        }

        def rank(ip: str) -> tuple[bool, bool, int]:
            fits = capacity[ip] >= needed or not self._capacity
            return fits, fits and ip not in used, capacity[ip]

        best = max(map(rank, capacity))
        return [executor for executor in candidates if rank(executor.ip) == best]

    # --- why there is none ---

    def why_none(self, pin: TrackedPin, to_add: ToAdd) -> str:
        kind = kinds.noun(pin.request.kind)
        if pin.tried:
            tried = ", ".join(f"{ip}:{tid}" for ip, tid in sorted(pin.tried))
            if pin.reason:
                return f"no {kind} accepted {pin.function!r}: {tried} rejected it, because {pin.reason}"
            return (
                f"no {kind} accepted {pin.function!r}: {tried} rejected it or did not respond; to see "
                "whether it loads, call it directly; if it loads slowly, raise scheduler.pin_timeout_s"
            )
        free = (
            f"{kind} without other functions"
            if pin.request.batching and not self._capacity
            else f"free {kind}"
        )
        return f"no {free} for {pin.function!r}: {to_add[pin.request.kind]}, or delete a DAG"


def _conflicts(pin: TrackedPin, placed: Iterable[TrackedPin]) -> bool:
    """Return whether an executor's pins rule out a further pin of the same function.

    A DAG gains nothing from two replicas on one executor, and an answer to two open pins would be ambiguous.
    """
    return any(
        other.function == pin.function and (other.dag == pin.dag or other.state in (SENT, CANCELLED))
        for other in placed
    )
