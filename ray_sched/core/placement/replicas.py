"""Decides how many executors keep a function with `setup` ready, and which version gets its calls.

1. A public function has its `replicas` from its registration on. A private one has them from its first call
   until its program ends, or until a later function of that name has replaced it for `IDLE_S`.
2. A function gets further replicas if its waiting calls would take longer than loading it, or if its replicas
   have been busy for longer than loading takes. Further replicas go only to executors without such a
   function, unless it loads within `QUICK_US`. A replica leaves if it was not needed for `IDLE_S`.
3. New code is loaded on one executor first, and the old version serves until that one is ready. If the new
   `setup` raises an error, it runs again after `IDLE_S`.
4. If loading has ended `MAX_DEATHS` executors in a row, the waiting calls fail. Only a new call tries again.

The Policy gets the numbers as a complete state, and chooses the executors (`core/pins`). Nothing here is
stored: a restarted Ingress finds the private functions in the statuses of the executors.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.core.catalog.function_settings import (
    FunctionSettings,
    function_of_pin,
    pin_name,
    settings_in,
)
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.scaling import needed_by_load
from ray_sched.wire.kinds import CPU, is_release

IDLE_S: Final = 60.0
LINGER_S: Final = 2.0
"""How long a private function stays after a call if its program has ended. More jobs may follow."""
QUICK_US: Final = 1_000_000
MAX_DEATHS: Final = 2
SUSTAINED_S: Final = 5.0
"""How long replicas must be busy before that counts. Executors measure their utilization over this time."""

Key = tuple[str, str]
"""The name of a function or of its pin, and a kind of executor."""


class Refusal(NamedTuple):
    """A function, or a pin, that needs a fresh process."""

    function: str
    kind: str
    by: frozenset[Address]
    is_urgent: bool = True
    is_pinned: bool = False
    """True if the function's calls may run only where it is pinned."""
    unable: frozenset[Address] = frozenset()
    """The executors that cannot take the function for other reasons."""


class ReplicasWanted(NamedTuple):
    """The replicas that the Ingress asks the Policy for."""

    numbers: Mapping[Key, int]
    """The number of replicas, by pin and kind."""
    busy: frozenset[Address] = frozenset()
    """Executors that would not begin to load at once."""
    loading: frozenset[Address] = frozenset()
    """Executors that run a `setup`."""
    urgent: frozenset[Key] = frozenset()
    """The pins that no executor has, although calls wait for them or their earlier version still serves."""
    refused: tuple[Refusal, ...] = ()
    """The refusals of functions without `setup` whose calls wait."""


@dataclass
class _Use:
    called_at: float
    extra: int = 0
    """Replicas beyond those of the settings."""
    all_busy_at: float = 0.0
    """When the last replica was needed."""
    busy_since: float = math.inf
    """Since when the replicas have been too busy, while the function was called."""
    sent_at: float = -math.inf
    retry_at: float = math.inf
    """When a new version whose `setup` has failed is unpinned, and so loaded again."""
    failed_for: tuple[str, int] = "", 0
    """The pin, and its deaths, when calls last failed because of them."""


class Replicas:
    """The settings of functions in the Ingress, and the replicas that follow from them and from the calls."""

    def __init__(self, executors: ExecutorTable) -> None:
        self.public: Mapping[str, FunctionSettings] = {}
        self.kinds: Mapping[str, str] = {}
        """The kinds of executors with which functions were registered or deployed."""
        self.has_other_kinds = False
        """True if `kinds` has changed since this was reset."""
        self.is_running: Callable[[str], bool] = lambda program: True
        self.is_due = False
        """True if `wanted` should be asked before the next heartbeat."""
        self._executors = executors
        self._uses: dict[Key, _Use] = {}
        self._earlier: dict[Key, str] = {}
        """By function: the pin that has served last."""

    def settings_of(self, function: str) -> FunctionSettings:
        return self.public.get(function) or settings_in(function)

    def learn(self, public: Mapping[str, FunctionSettings], kinds: Mapping[str, str]) -> None:
        self.is_due |= public != self.public
        self.has_other_kinds |= kinds != self.kinds
        self.public, self.kinds = public, kinds

    def is_deployed(self, function: str) -> bool:
        return is_release(self.kinds.get(function, ""))

    def on_call(self, function: str, kind: str, now: float) -> None:
        if (use := self._uses.get((function, kind))) is None:
            self._uses[function, kind], self.is_due = _Use(now), True
        else:
            use.called_at = now

    def on_sent(self, function: str, kind: str, now: float) -> None:
        if (use := self._uses.get((function, kind))) is not None:
            use.sent_at = now

    def on_all_busy(self, function: str, kind: str, now: float) -> None:
        """Note that a call was sent while no other replica was idle."""
        if (use := self._uses.get((function, kind))) is not None:
            use.all_busy_at = now

    def ready(self, function: str, kind: str) -> tuple[str, list[Executor]]:
        """Return the pin that gets a function's calls, and the executors that have it."""
        pin = pin_name(function, self.settings_of(function))
        holders = self._holders(pin, kind)
        earlier = self._earlier.get((function, kind), pin)
        if earlier != pin and not any(pin in each.set_up for each in holders):
            before = self._holders(earlier, kind)
            if not holders or any(earlier in each.set_up for each in before):
                return earlier, before
        if holders:
            self._earlier[function, kind] = pin
        return pin, holders

    def _holders(self, pin: str, kind: str) -> list[Executor]:
        return [
            each for each in self._executors.functions.get(pin, ()) if each.takes_runs and each.kind == kind
        ]

    def take_hopeless(self, function: str, kind: str) -> bool:
        """Return whether the waiting calls of a function have to fail: see rule 4."""
        pin, use = pin_name(function, self.settings_of(function)), self._uses.get((function, kind))
        deaths = self._executors.setup_deaths.get(pin, 0)
        if use is None or deaths < MAX_DEATHS or (pin, deaths) == use.failed_for:
            return False
        use.failed_for = pin, deaths
        return not self.ready(function, kind)[1]

    def wanted(self, waiting: Callable[[str, str], int], now: float) -> ReplicasWanted | None:
        """Return the pins that are needed; None if there are none, and no executor has one.

        `waiting` returns how many calls of a function wait for a kind of executor.
        """
        self.is_due = False
        table, numbers, urgent = self._executors, dict[Key, int](), set[Key]()
        has_pins = self._find_pinned(now)
        for name, settings in self.public.items():
            if settings.replicas:
                self._uses.setdefault((name, self.kinds.get(name, CPU)), _Use(now)).called_at = now
        self._forget_unused(waiting, now)
        for (name, kind), use in self._uses.items():
            numbers.update(self._numbers(name, kind, use, waiting(name, kind), now))
            pin = pin_name(name, self.settings_of(name))
            if not self._holders(pin, kind) and (waiting(name, kind) or self.ready(name, kind)[1]):
                urgent.add((pin, kind))
        if not numbers and not has_pins:
            return None
        executors = [each for pool in table.reporting.values() for each in pool]
        return ReplicasWanted(
            numbers,
            frozenset(each.address for each in executors if each.is_late or each.least_depth),
            frozenset(each.address for each in executors if each.loading),
            frozenset(urgent),
        )

    def _find_pinned(self, now: float) -> bool:
        """Find the pins from before a restart. Return whether an executor has any."""
        pins = {pin: function for pin in self._executors.functions if (function := function_of_pin(pin))}
        for pin, function in pins.items():
            program = settings_in(function).program
            for key in {(function, each.kind) for each in self._executors.functions[pin] if each.reported}:
                if key not in self._earlier and (not program or self.is_running(program)):
                    self._earlier[key] = pin
                    self._uses.setdefault(key, _Use(now))
        known = {*pins, *(pin_name(name, self.settings_of(name)) for name, _ in self._uses)}
        self._executors.keep_setups(known)
        self._earlier = {key: pin for key, pin in self._earlier.items() if pin in pins}
        return bool(pins)

    def _forget_unused(self, waiting: Callable[[str, str], int], now: float) -> None:
        latest = {_family(key): key for key, _ in sorted(self._uses.items(), key=lambda e: e[1].called_at)}
        for key, use in [*self._uses.items()]:
            settings, idle_s = self.settings_of(key[0]), 0.0 if waiting(*key) else now - use.called_at
            if not settings.program:
                keep_s = IDLE_S
            elif self.is_running(settings.program):
                keep_s = math.inf if latest[_family(key)] == key else IDLE_S
            else:
                keep_s = LINGER_S
            if not settings.replicas or idle_s >= keep_s:
                del self._uses[key]

    def _numbers(
        self, name: str, kind: str, use: _Use, waiting: int, now: float
    ) -> Iterator[tuple[Key, int]]:
        settings = self.settings_of(name)
        pin, (serving, holders) = pin_name(name, settings), self.ready(name, kind)
        is_deadly = self._executors.setup_deaths.get(pin, 0) >= MAX_DEATHS
        if is_deadly:
            number = len(holders) * (serving == pin) if holders else int(waiting > 0)
        elif serving != pin and holders:
            has_failed = bool(self._holders(pin, kind))
            use.retry_at = min(use.retry_at, now + IDLE_S) if has_failed else math.inf
            number = int(now < use.retry_at)
        else:
            use.retry_at = math.inf
            if len(holders) >= settings.replicas + use.extra:
                self._scale(pin, use, holders, self._work_us(name, holders, waiting, now), now)
            elif use.extra and now - use.all_busy_at >= IDLE_S:
                use.extra = 0
            number = settings.replicas + use.extra
        if serving != pin and holders:
            yield (serving, kind), len(holders)
        if number:
            yield (pin, kind), number

    def _work_us(self, name: str, holders: list[Executor], waiting: int, now: float) -> float:
        """Return the run time of the waiting calls. Executors report none above a second."""
        if not waiting:
            return 0.0
        so_far_s = min((now - each.sent_at) / len(each.runs) if each.runs else 0.0 for each in holders)
        return waiting * max(self._executors.run_us.get(name, 0), so_far_s * 1e6)

    def _scale(self, pin: str, use: _Use, holders: list[Executor], work_us: float, now: float) -> None:
        load_us = max(1, self._executors.setup_us.get(pin, 0))
        by_load = needed_by_load(holders) if now - use.sent_at < SUSTAINED_S / 5 else 0
        use.busy_since = min(use.busy_since, now) if by_load > len(holders) else math.inf
        needed = math.ceil(work_us / load_us)
        if now - use.busy_since >= max(SUSTAINED_S, load_us / 1e6):
            needed, use.busy_since = max(needed, by_load), math.inf
        if pin in self._executors.setup_us and needed > len(holders):
            others = [each for each in self._executors.reporting[holders[0].kind] if each not in holders]
            spare = sum(load_us < QUICK_US or not each.setups for each in others)
            use.extra += min(spare, needed - len(holders))
            use.all_busy_at = now
        elif by_load >= len(holders):
            use.all_busy_at = now
        elif use.extra and now - use.all_busy_at >= IDLE_S:
            use.extra, use.all_busy_at = use.extra - 1, now


def _family(key: Key) -> tuple[str, str, str]:
    """Return what the versions of a private function have in common."""
    return key[0].partition(GENERATED_MARK)[0], settings_in(key[0]).program, key[1]
