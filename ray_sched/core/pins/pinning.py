"""Pins the functions of DAGs on executors: all functions of a new DAG, or none.

What happens to a pin that is:

- refused: its executor rejects it, or does not answer in time. Another executor gets the pin (`_replace`),
  and each executor is tried once. If none is left (`_place`), an existing DAG tries again after `RETRY_S`. A
  new DAG waits while executors may start; otherwise it is given up with all of its pins.
- lost: its executor is gone, or restarted without the function. It is replaced in the same way, as long as
  its DAG exists. Lost pins get free executors before new DAGs do. If a Cloudburst executor restarts, its pins
  wait for it, unless another executor has none. Otherwise each unpin would pile them up on the others.
- accepted too late: the executor gets an unpin message (`Leftovers`).

With a management node, a Cloudburst executor rejects pins once it has run a one-shot call. If a pin finds no
other executor, one of these is restarted for it (`_awaits_restart`).

A deleted DAG keeps the pins that its pending calls need, under another name (`retire`). The next DAG of its
name shares them, or waits for their executors if there are no others.

Native executors name themselves and the function when they answer a pin. The Cloudburst ones do not, but they
send a status after each pin. If it names the function, they have accepted the pin. If as many pins were
rejected as functions are missing in statuses, these functions' pins are the rejected ones. Answers and
statuses can overtake each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from ray_sched.config import PolicyConfig
from ray_sched.core.executors.executor import Address, Pin
from ray_sched.core.executors.executor_table import MAX_STALL_S, RESTART_S, ExecutorTable
from ray_sched.core.pins.events import Effect, Forget, PinRequest, PinsDone, SendUnpin, parse_answer_name
from ray_sched.core.pins.placement import Placement
from ray_sched.core.pins.states import (
    CANCELLED,
    ENDED,
    HELD,
    LEAVING,
    LEFT_OVER,
    LOST,
    NEEDED,
    NOWHERE,
    PLACED,
    SENT,
    WANTED,
    Creation,
    PinTable,
    TrackedPin,
)
from ray_sched.core.scheduling.policies import Rng, load_policy
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.scheduling.scaling import Needed
from ray_sched.core.stats.history import REQUEST, Ring, serving

UNPINS: Final = 4
LATE_S: Final = 60.0
"""How late an executor may still accept a pin."""
GONE_KEPT_S: Final = 3600.0
"""How long lost pins of executors that are gone are remembered."""
LOST_KEPT: Final = 100_000
REPAIR_DELAY_S: Final = 0.05
"""When a node dies, its executors are reported one after the other. Lost pins wait until all of them are."""
RETRY_S: Final = 1.0
RETURN_S: Final = 5.0
"""How long pins wait for an executor that may restart."""
REPORT_S: Final = 15.0
"""After a restart, how long a function waits for a silent executor that had it, before it is pinned again."""


class Leftovers:
    """Reuses or unpins leftover pins. For `settle_s` after an unpin, an arriving status may predate it.

    These are the pins that no DAG needs, but that executors may still have: those that are LEAVING or LOST.

    - If an executor reports such a function, a DAG that lacks it keeps it there: after a restart, say, or
      when an executor was only cut off. Otherwise the executor gets an unpin message.
    - That message may be lost, so it is repeated. After `UNPINS` times another scheduler must have pinned the
      function there, too. What never was sent from here belongs to others anyway, and is left alone.
    - An executor does not have the function if its status lacks it and an earlier one named it. Without the
      earlier one, the status may be older than the pin.
    """

    def __init__(
        self, pins: PinTable, executors: ExecutorTable, placement: Placement, settle_s: float
    ) -> None:
        self._pins = pins
        self._executors = executors
        self._placement = placement
        self._settle_s = settle_s

    def unpin(self, pin: TrackedPin, now: float) -> None:
        """Send the executor an unpin message, unless another DAG holds it there."""
        pin.due = now + self._settle_s
        self._pins.move(pin, LEAVING, now)
        if pin.state is LEAVING:
            self._executors.unpinned(pin.address, pin.function)

    def lose(self, pin: TrackedPin, now: float, trace: str = "") -> None:
        pin.due = now
        self._pins.move(pin, LOST, now, trace)

    def keep(self, wanted: TrackedPin, address: Address, now: float) -> bool:
        """Give a DAG a missing pin on an executor that already has the function, if there is capacity."""
        if not self._placement.may_keep(wanted, address):
            return False
        self._pins.move(wanted, HELD, now, "has it already", address)
        return True

    def on_reported(self, pin: TrackedPin, now: float) -> None:
        for wanted in self._pins.of(WANTED):
            if wanted.function == pin.function and wanted.creation is None:
                self.keep(wanted, pin.address, now)
        if any(p.function == pin.function and p.state in PLACED for p in self._pins.of(pin.address)):
            return
        if pin.unpins < UNPINS:
            self.unpin(pin, now)
        else:
            self._pins.move(pin, ENDED, now)

    def on_not_reported(self, pin: TrackedPin, now: float) -> None:
        if pin.reported:
            self._pins.move(pin, ENDED, now, "no longer has it")
        elif pin.state is not LOST:
            self.lose(pin, now)

    def on_accepted(self, address: Address, function: str, now: float) -> None:
        """An executor accepted a pin whose answer is not awaited any more."""
        pins = [pin for pin in self._pins.of(address) if pin.function == function]
        if not pins and address in self._executors.executors:
            pins = [self._pins.add_lost(address, function, now)]
        for pin in pins:
            if pin.state is LOST:
                self.on_reported(pin, now)

    def review(self, now: float) -> None:
        """Unpin what executors still have, and forget what they cannot have any more."""
        lost = self._pins.of(LOST)
        for number, pin in enumerate(lost, LOST_KEPT - len(lost)):
            executor = self._executors.executors.get(pin.address)
            if executor is not None and pin.function in executor.functions:
                self.on_reported(pin, now)
            elif number < 0 or now - pin.due >= (GONE_KEPT_S if executor is None else LATE_S):
                self._pins.move(pin, ENDED, now)


class Pinning:
    """Takes events and returns effects. The table of executors has to get each event first.

    For `settle_s` after an unpin, a status that arrives may be older than that unpin.
    """

    def __init__(
        self,
        executors: ExecutorTable,
        rng: Rng,
        *,
        functions_per_executor: int,
        pin_timeout_s: float,
        settle_s: float,
        remembered: int = 1000,
        policy: GuardedPolicy | None = None,
    ) -> None:
        self.history = Ring(remembered)
        self.late_answers = 0
        self._executors = executors
        self._capacity = functions_per_executor
        self._pin_timeout_s = pin_timeout_s
        self._pins = PinTable(self.history)
        policy = policy or load_policy(PolicyConfig())
        self._placement = Placement(self._pins, executors, policy, rng, functions_per_executor)
        self._leftovers = Leftovers(self._pins, executors, self._placement, settle_s)
        self._recalled: dict[Address, float] = {}
        """Silent executors that had pins before a restart, and until when pins wait for them."""
        self._rejections = 0
        """The number of rejections from Cloudburst executors that are not matched to a pin yet."""
        self._creations: dict[str, Creation] = {}
        self._transactions = 0
        self._deleted: dict[str, str] = {}
        """The former names of the deleted DAGs that have pins."""
        self._changed_at: dict[str, float] = {}
        """When DAGs were created or deleted, since the last list of all DAGs."""
        self._listed_at = float("-inf")
        self._knows_dags = True
        self._returning: dict[Address, float] = {}
        """Executors that restart, and until when pins wait for them."""
        self._restarting: dict[Address, tuple[str, float]] = {}
        """Executors that restart to forget one-shot calls, until they are back: their kind and deadline."""
        self._last_tick: float | None = None

    def held(self) -> list[Pin]:
        return [pin.value() for pin in self._pins.of(HELD) if pin.creation is None]

    def placed(self) -> list[Pin]:
        """Return the pins that use capacity on their executors."""
        return [pin.value() for pin in self._pins.of(*PLACED)]

    def missing(self) -> dict[str, list[str]]:
        """Return the functions that existing DAGs lack, by DAG."""
        missing: dict[str, list[str]] = {}
        for pin in self._pins.of(WANTED, SENT):
            if pin.creation is None:
                missing.setdefault(pin.dag, []).append(pin.function)
        return missing

    def needed(self) -> Needed:
        """Return how many executors of each kind the pins need.

        If an executor may hold any number of functions, only new DAGs need an executor. The calls of other
        DAGs can run anywhere.
        """
        dags = self._pins.dags() if self._capacity else self._creations
        number = Counter(pin.request.kind for pin in self._pins.of(*dags))
        if not self._capacity:
            return dict.fromkeys(number, 1)
        for executor in self._executors.executors.values():
            if number[executor.kind] and executor.functions and not self._pins.of(executor.address):
                number[executor.kind] += self._capacity  # another scheduler's functions fill it
        return {kind: -(-pins // self._capacity) for kind, pins in number.items()}

    def holders(self) -> set[Address]:
        """Return the executors that must not leave, because their pins or the pins' state would be lost."""
        placed = self._pins.of(*PLACED)
        return {pin.address for pin in placed if self._capacity or pin.request.traits.keeps_state}

    # --- DAGs ---

    def create(self, dag: str, requests: list[PinRequest], now: float) -> tuple[int, list[Effect]]:
        """Start to pin a DAG's functions; returns the number of the transaction that `PinsDone` will name."""
        self._release(dag, now)
        self._transactions += 1
        creation = self._creations[dag] = Creation(self._transactions, REQUEST.get())
        for request in requests:
            pin = TrackedPin(dag, request, creation)
            self._pins.add(pin)
            if (address := self._placement.to_share(pin, self._former_pins(dag))) is not None:
                self._pins.move(pin, HELD, now, "has it for the deleted DAG", address)
        return creation.transaction, self._advance(now)

    def waits_for_capacity(self, transaction: int) -> bool:
        """Return whether a creation waits for executors that may start, or that a deleted DAG has."""
        dags = [dag for dag, creation in self._creations.items() if creation.transaction == transaction]
        wanted = [pin for pin in self._pins.of(*dags) if pin.state is WANTED]
        return any(
            not self._executors.to_add[pin.request.kind] or self._waits_for_former(pin) for pin in wanted
        )

    def cancel(self, transaction: int, reason: str, now: float) -> list[Effect]:
        """Give up a creation that no client waits for any more."""
        for dag in [dag for dag, creation in self._creations.items() if creation.transaction == transaction]:
            self._fail(dag, reason, now)
        return self._advance(now)

    def release(self, dag: str, now: float, unused: Iterable[str] = ()) -> list[Effect]:
        """Unpin the functions of a deleted DAG, where no other DAG has them.

        No DAG of any scheduler has the `unused` functions now. They are also unpinned where others have put
        them, as a management node does with replicas.
        """
        self._release(dag, now)
        for function in unused:
            for executor in [*self._executors.functions.get(function, ())]:
                if not any(pin.function == function for pin in self._pins.of(executor.address)):
                    replica = self._pins.add_lost(executor.address, function, now)
                    replica.reported = executor.reported
                    self._leftovers.unpin(replica, now)
        return self._advance(now)

    def retire(self, dag: str, name: str, now: float, unused: Iterable[PinRequest] = ()) -> list[Effect]:
        """Let a deleted DAG keep the pins that its calls need under another `name`, until its `release`.

        It also gets the executors on which others have put its `unused` functions: see `release`.
        """
        self._changed_at[dag] = self._changed_at[name] = now
        self._deleted[name] = dag
        for request in unused:
            for executor in [*self._executors.functions.get(request.function, ())]:
                if not any(pin.function == request.function for pin in self._pins.of(executor.address)):
                    self._pins.add(replica := TrackedPin(dag, request._replace(digest="")))
                    self._pins.move(replica, HELD, now, "has it already", executor.address)
        for pin in self._pins.of(dag):
            self._pins.give_to(pin, name)
            pin.request = pin.request._replace(deleted_dag=dag)
            if self._is_needless(pin, pin.address):
                self._end(pin, now)
        return self._advance(now)

    def retired(self) -> frozenset[tuple[Address, str]]:
        """Return the functions that Cloudburst executors hold only for deleted DAGs."""
        return frozenset(
            (pin.address, pin.function)
            for pin in self._pins.of(*self._deleted)
            if pin.state is HELD
            and not self._pins.is_native(pin.address)
            and all(p.request.deleted_dag for p in self._pins.of(pin.address) if p.function == pin.function)
        )

    def _is_needless(self, pin: TrackedPin, address: Address) -> bool:
        """Return whether a deleted DAG can do without a pin. Native executors need pins only for state."""
        request = pin.request
        return bool(request.deleted_dag) and not request.traits.keeps_state and self._pins.is_native(address)

    def _former_pins(self, dag: str) -> list[TrackedPin]:
        """Return the pins of the deleted DAGs that had this name."""
        return self._pins.of(*(name for name, former in self._deleted.items() if former == dag))

    def _waits_for_former(self, pin: TrackedPin) -> bool:
        former = self._former_pins(pin.dag) if pin.creation and not pin.rejected else ()
        return any(other.state is HELD and other.request.kind == pin.request.kind for other in former)

    def recall(self, sent: Iterable[tuple[Address, str]], now: float) -> None:
        """Restore, after a restart, which functions were sent to executors.

        Pins then wait for `reconcile`.
        """
        self._knows_dags = False
        for address, function in sent:
            self._pins.add_lost(address, function, now)
            self._recalled[address] = now + REPORT_S

    def reconcile(
        self, dags: dict[str, list[PinRequest]], creating: Iterable[str], as_of: float, now: float
    ) -> list[Effect]:
        """Correct the pins by a list of all DAGs, which makes up for lost messages.

        DAGs that changed after `as_of` are left alone.
        """
        if as_of < self._listed_at:
            return []
        self._listed_at = as_of
        self._changed_at = {dag: at for dag, at in self._changed_at.items() if at >= as_of}
        changing = {*creating, *self._changed_at}
        for dag in dict.fromkeys([*self._pins.dags(), *self._deleted]):
            if dag not in dags and dag not in changing:
                self._release(dag, now)
        for dag, requests in dags.items():
            if dag not in changing and not self._pins.of(dag):
                self._adopt(dag, requests, now)
        self._knows_dags = True
        self._leftovers.review(now)
        return self._advance(now)

    def _adopt(self, dag: str, requests: list[PinRequest], now: float) -> None:
        """Add an existing DAG. It keeps the functions that executors report; the others are pinned."""
        for request in requests:
            pin = TrackedPin(dag, request, due=now + RETRY_S)
            holders = [each.address for each in self._executors.functions.get(request.function, ())]
            if request.deleted_dag:
                self._deleted[dag] = request.deleted_dag
                holders = [address for address in holders if not self._is_needless(pin, address)]
                if not holders and not request.traits.keeps_state:
                    continue
            self._pins.add(pin)
            for address in holders:
                if self._leftovers.keep(pin, address, now):
                    break

    def _release(self, dag: str, now: float) -> None:
        self._changed_at[dag] = now
        self._deleted.pop(dag, None)
        if dag in self._creations:
            self._fail(dag, f"DAG {dag!r} was deleted", now)
        for pin in self._pins.of(dag):
            self._end(pin, now)

    # --- what executors and Ray answer ---

    def on_answer(self, success: bool, name: str, now: float, reason: str = "") -> list[Effect]:
        """Process an executor's answer to a pin. `name` is `ip:tid/function` if the executor names itself."""
        address, function = parse_answer_name(name)
        if address is None:
            self._rejections += not success
            return self._advance(now)
        if address in self._executors.executors:
            self._pins.named.add(address)
        awaited = [pin for pin in self._pins.of(SENT, CANCELLED) if pin.address == address]
        pin = next((pin for pin in awaited if pin.function == function), None)
        if pin is not None:
            for other in awaited:
                if other.state is SENT:  # executors load one function after the other
                    other.due = now + self._pin_timeout_s
        if pin is None:
            self.late_answers += 1
            if success:
                self._leftovers.on_accepted(address, function, now)
        elif success:
            self._accepted(pin, now)
        else:
            pin.rejected, pin.reason = True, reason or pin.reason
            self._replace(pin, now)
            self._pins.move(pin, ENDED, now, "rejected it")
        return self._advance(now)

    def _pins_awaiting_status(self) -> list[TrackedPin]:
        """Return the pins in flight whose outcome only a status can show."""
        return [pin for pin in self._pins.of(SENT, CANCELLED) if not self._pins.is_native(pin.address)]

    def _accepted(self, pin: TrackedPin, now: float) -> None:
        if pin.state is CANCELLED:
            self._leftovers.unpin(pin, now)
        else:
            if self._pins.is_native(pin.address):  # else a status has named the function
                self._executors.pinned(pin.address, pin.function, now, named=True)
            self._pins.move(pin, HELD, now, "accepted it")

    def _find_rejected(self, now: float) -> None:
        missing = [pin for pin in self._pins_awaiting_status() if pin.missing]
        if len(missing) <= self._rejections:
            self._rejections -= len(missing)
            for pin in missing:
                pin.rejected = True
                self._replace(pin, now)
                # Lost, not ended: the rejection may have come from another executor.
                self._leftovers.lose(pin, now, "rejected it")

    # --- what happens to executors ---

    def on_status(self, address: Address, functions: tuple[str, ...], now: float) -> list[Effect]:
        if self._returning.pop(address, None):
            self._restarting.pop(address, None)
        self._recalled.pop(address, None)
        # The table keeps a function for a while if the status may be older than the pin.
        known = self._executors.executors[address].functions
        awaited = self._pins_awaiting_status()
        for pin in self._pins.of(address):
            if pin.function in functions:
                pin.reported = True
                if pin in awaited:
                    self._accepted(pin, now)
                elif pin.state is LOST and self._knows_dags:
                    self._leftovers.on_reported(pin, now)
            elif pin in awaited:
                pin.missing = True
            elif pin.state in LEFT_OVER or (pin.state is HELD and pin.function not in known):
                self._replace(pin, now)
                self._leftovers.on_not_reported(pin, now)
        return self._advance(now)

    def on_gone(self, address: Address, now: float, *, returns: bool = False) -> list[Effect]:
        """Handle an executor that has left, died, or is silent. `returns` is true if it restarts."""
        restarts = returns and not self._pins.is_native(address)
        if returns:
            has_unpins = address in self._restarting or any(pin.unpins for pin in self._pins.of(address))
            was_unpinned = restarts and has_unpins
            self._returning.setdefault(address, now + (RESTART_S if was_unpinned else RETURN_S))
        else:
            self._restarting.pop(address, None)
        self._recalled.pop(address, None)
        self._pins.named.discard(address)
        for pin in self._pins.of(address):
            pin.reported = restarts  # the Ingress saw the process end, so later statuses are newer
            self._replace(pin, now, came_from=address if restarts else NOWHERE)
            if pin.state not in (LOST, ENDED):
                self._leftovers.lose(pin, now, "is gone")
        if address in self._restarting:
            for unplaced in self._pins.of(WANTED, SENT):
                unplaced.tried -= {address}
        return self._advance(now)

    def on_actor(self, address: Address) -> None:
        """Note that an executor is a Ray actor, and therefore native."""
        self._pins.actors.add(address)

    def on_actor_gone(self, address: Address) -> None:
        self._pins.actors.discard(address)

    # --- time ---

    def tick(self, now: float) -> list[Effect]:
        """Give up what is overdue, and try lost pins again."""
        self._returning = {address: until for address, until in self._returning.items() if now < until}
        self._restarting = {key: each for key, each in self._restarting.items() if now < each[1]}
        gap_s = 0.0 if self._last_tick is None else now - self._last_tick
        self._last_tick = now
        for pin in self._pins.of(SENT, CANCELLED, LEAVING):
            if gap_s > MAX_STALL_S:  # this process stood still, and answers may be waiting for it
                pin.due += gap_s
            elif now >= pin.due and pin.state is not ENDED:  # an earlier pin of this loop may have ended it
                self._overdue(pin, now)
        return self._advance(now)

    def _overdue(self, pin: TrackedPin, now: float) -> None:
        pin.rejected |= pin.state is SENT
        self._replace(pin, now)
        if pin.state is LEAVING:
            self._executors.assume_free(pin.address)
        else:
            self._pins.named.discard(pin.address)  # another executor may have answered with this name
            if pin.state is SENT:
                self._pins.move(pin, CANCELLED, now, "did not respond in time")
        self._leftovers.lose(pin, now)

    # --- from one executor to the next ---

    def _replace(self, pin: TrackedPin, now: float, came_from: Address = NOWHERE) -> None:
        """Add a replacement for a pin that its executor has refused or lost, if a DAG needs it."""
        if pin.state not in NEEDED:
            return
        if pin.state is not HELD or pin.creation:
            self._pins.add(replace(pin, due=now))
        else:
            self._pins.add(TrackedPin(pin.dag, pin.request, due=now + REPAIR_DELAY_S, came_from=came_from))

    def _advance(self, now: float) -> list[Effect]:
        """Place pins and end creations. Return the effects of the whole event.

        Lost pins come first, then pins that may need an executor for themselves.
        """
        self._find_rejected(now)
        if self._knows_dags:
            too_large = {dag for dag in self._creations if not self._may_begin(dag)}
            order = sorted(
                self._pins.of(WANTED),
                key=lambda pin: (pin.creation is not None, not pin.request.batching),
            )
            for pin in order:
                if pin.state is WANTED and now >= pin.due and pin.dag not in too_large:
                    with serving(pin.creation.request if pin.creation else ""):
                        self._place(pin, now)
            for dag in [*self._creations]:
                if all(pin.state is HELD for pin in self._pins.of(dag)):
                    self._finish(dag, now)
        return self._pins.take_effects()

    def _may_begin(self, dag: str) -> bool:
        """Return False while a new DAG has to wait until executors have started for all of its pins.

        Otherwise two DAGs could each take some executors, and wait for each other.
        """
        pins = self._pins.of(dag)
        if not self._capacity or any(pin.state is not WANTED for pin in pins):
            return True
        by_kind = {pin.request.kind: pin for pin in pins}.values()
        lacking = [
            p for p in by_kind if not (self._placement.has_capacity_for_all(p) or self._may_come_free(p))
        ]
        return not lacking or any(self._executors.to_add[pin.request.kind] for pin in lacking)

    def _place(self, pin: TrackedPin, now: float) -> None:
        """Send a pin to an executor. If there is none, wait for one that may come free, or give up."""
        if pin.creation is None and self._may_be_reported(pin.function, now):
            return
        executor = self._placement.choose(pin, self._owed(pin.request.kind) if pin.creation else 0)
        if executor is not None and pin.came_from in self._returning and self._placement.is_used(executor):
            return
        if executor is not None:
            if not self._pins_awaiting_status():
                self._rejections = 0
            pin.tried |= {executor.address}
            before = sum(other.state is SENT for other in self._pins.of(executor.address))
            pin.due = now + self._pin_timeout_s * (before + 1)  # it loads one after the other
            self._pins.move(pin, SENT, now, "is asked", executor.address)
        elif (
            self._may_come_free(pin)
            or (pin.creation and self._placement.waits_for_answer(pin))
            or self._awaits_restart(pin, now)
        ):
            return
        elif pin.creation and (pin.rejected or self._executors.to_add[pin.request.kind]):
            self._fail(pin.dag, self._placement.why_none(pin, self._executors.to_add), now)
        else:
            # A new DAG looks again at each event: an executor may have started.
            due = now if pin.creation else now + RETRY_S
            pin.tried, pin.rejected, pin.due = frozenset(), False, due

    def _awaits_restart(self, pin: TrackedPin, now: float) -> bool:
        """Return whether an executor restarts for a pin. The unpin of a one-shot function makes it do so."""
        kind = pin.request.kind
        restarts = sum(each == kind for each, _ in self._restarting.values())
        if restarts >= sum(wanted.request.kind == kind for wanted in self._pins.of(WANTED)):
            return True
        for executor in self._placement.used_by_one_shots(kind):
            if executor.address not in self._restarting:
                self._restarting[executor.address] = kind, now + RESTART_S
                self._pins.emit(SendUnpin(executor.address, executor.booked_for))
                self._pins.emit(Forget(executor.address, executor.booked_for))
                executor.booked_for = ""
                return True
        return restarts > 0

    def _may_be_reported(self, function: str, now: float) -> bool:
        """Return whether an executor had a function before a restart, and has not reported since."""
        return any(
            now < until
            and address not in self._executors.executors
            and any(pin.function == function for pin in self._pins.of(address))
            for address, until in self._recalled.items()
        )

    def _may_come_free(self, pin: TrackedPin) -> bool:
        return (
            self._placement.may_come_free(pin)
            or self._waits_for_former(pin)
            or not pin.tried.issuperset(self._returning)
            or (not self._capacity and bool(self._pins_awaiting_status()))  # it may turn out to be native
        )

    def _owed(self, kind: str) -> int:
        lost = [pin for pin in self._pins.of(WANTED) if not pin.creation and pin.request.kind == kind]
        return len(lost) if self._capacity else 0

    # --- how it ends ---

    def _finish(self, dag: str, now: float) -> None:
        pins = self._pins.of(dag)
        self._trace(dag, pins, now, "all {} pins of DAG {} succeeded", len(pins), dag)
        for pin in pins:
            pin.creation = None
        held = tuple(pin.value() for pin in pins)
        self._pins.emit(PinsDone(self._creations.pop(dag).transaction, dag, held))

    def _fail(self, dag: str, reason: str, now: float) -> None:
        """Give up a creation and all of its pins."""
        pins = self._pins.of(dag)
        self._trace(dag, pins, now, "pins of DAG {} failed: {}", dag, reason)
        for pin in pins:
            self._end(pin, now)
        self._pins.emit(PinsDone(self._creations.pop(dag).transaction, dag, (), reason))

    def _trace(self, dag: str, pins: list[TrackedPin], now: float, what: str, *facts: object) -> None:
        with serving(self._creations[dag].request):
            self.history.note(now, (dag, *(pin.function for pin in pins)), what, *facts)

    def _end(self, pin: TrackedPin, now: float) -> None:
        """End a pin that no DAG needs any more."""
        if pin.state is HELD:
            self._leftovers.unpin(pin, now)
        else:
            self._pins.move(pin, CANCELLED if pin.state is SENT else ENDED, now)
