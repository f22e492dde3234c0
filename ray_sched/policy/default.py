"""The default policy, `locality`. Its rules, in order: health, earlier failures, data, affinity, size, load.

Under a backlog only one executor is free at a time, so a choice among free executors would be no choice. A
call therefore waits for a better executor for as long as a worse one would cost (delay scheduling).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from operator import attrgetter
from random import Random
from typing import Final, TypeVar

from ray_sched.policy.views import CallView, Candidates, Choice, ExecutorView, PinView, Prefer

T = TypeVar("T")

SAMPLE_SIZE: Final = 8
"""How many free executors are compared, so that a decision costs the same in a large group."""
CHEAP_S: Final = 0.001
"""No call waits to save less than this."""
RETRY_WAIT_S: Final = 2.0
RETRY_WAIT_FACTOR: Final = 4
"""Each further failure on one executor makes a retry wait this many times longer for another."""
MAX_RETRY_WAIT_S: Final = 60.0
RETRY_MISS_S: Final = 0.02
"""A retry accepts a miss of this time to leave the executor of its failure. `RETRY_WAIT_FACTOR` applies."""
CALLER_WAIT_S: Final = 0.02
"""The time in which a function usually begins to wait for the call that it has made."""
CLOUDBURST_RANDOM_THRESHOLD: Final = 0.2
"""DAG calls do not wait for Cloudburst executors, so only random choices replicate their popular keys."""
CLOUDBURST_MISS_S: Final = 1.0
"""The assumed cost of a cache miss on a Cloudburst executor, which reports no times."""
HEALTH: Final = "health"
EARLIER_FAILURES: Final = "earlier failures"
LOAD: Final = "load"
LOADED_CODE: Final = "loaded code"

_load_of: Final = attrgetter("load_s")


class Policy:
    """The default policy, and the base class of all others. Call `super()` to delegate to the default.

    The constructor gets the setting `policy.options` as keyword arguments. The Ingress and the Policy actor
    each make one instance. Its methods must not block.
    """

    rng: Random
    """Random numbers that follow `policy.seed`. The scheduler sets this before it asks the policy."""
    random_threshold: float | None = None
    """The setting `policy.random_threshold`."""

    def place_call(self, call: CallView, candidates: Candidates) -> Choice:
        """Choose the executor for a call. The scheduler asks when a candidate can take the call."""
        choice = self._place(call, candidates)
        return self._avoid_suspects(call, candidates, choice) if call.suspects else choice

    def place_pin(self, pin: PinView, candidates: Sequence[ExecutorView]) -> ExecutorView:
        """Choose the executor for a pin. The default is one of those with the fewest functions."""
        fewest = min(len(each.functions) for each in candidates)
        return self._any_of([each for each in candidates if len(each.functions) == fewest])

    def _place(self, call: CallView, candidates: Candidates) -> Prefer:
        if call.failed_on and (choice := self._avoid_failures(call, candidates)):
            return choice
        return self._rank(call, candidates)

    def _rank(self, call: CallView, candidates: Candidates) -> Prefer:
        if not candidates.free and not candidates.overloaded:  # a subclass has left out the free ones
            return Prefer(candidates.all, math.inf)
        if named := self._at_locations(call, candidates):
            return named
        if not candidates.free or not candidates.free[0].is_native:
            return self._among_cloudburst(call, candidates)
        return (
            self._near_data(call, candidates)
            or self._by_affinity(call, candidates)
            or self._beside_caller(call, candidates)
            or self._by_size(call, candidates)
            or self._by_code_and_load(call, candidates)
        )

    # --- the rules ---

    def _avoid_suspects(self, call: CallView, candidates: Candidates, usual: Prefer) -> Prefer:
        """Change the `usual` choice so that a suspect gets only its trials, unless all are suspects.

        A slow executor keeps the calls that would lose more by a miss.
        """
        miss_s = sum(each.miss_s for each in call.inputs) if len(candidates.nodes) > 1 else 0.0
        miss_s = _unless_cheap(max(miss_s, call.warm_up_s if call.options["affinity"] else 0.0))
        suspects = {
            each: why for each, why in call.suspects.items() if why.is_failing or why.lost_s >= miss_s
        }
        free = [each for each in suspects if each in candidates.free]
        if trials := [each for each in free if suspects[each].needs_trial and each not in call.failed_on]:
            return Prefer([self._any_of(trials)], reason="trial")
        if not any(each in suspects for each in (*usual.executors, usual.otherwise)):
            return usual
        healthy = candidates.where(lambda each: each not in suspects)
        if not healthy.all:
            return usual
        if healthy.free or not free:
            return self._place(call, healthy)
        otherwise = min(free, key=lambda each: (suspects[each].is_failing, suspects[each].backoff_s))
        suspicion = suspects[otherwise]
        is_held = suspicion.is_failing and (suspicion.backoff_s or suspicion.needs_trial)
        wait_s = math.inf if is_held else suspicion.lost_s
        if (preferred := [each for each in usual.executors if each not in suspects]) and usual.wait_s:
            return Prefer(preferred, max(wait_s, usual.wait_s), usual.reason, otherwise)
        return Prefer(healthy.all, wait_s, HEALTH, otherwise)

    def _avoid_failures(self, call: CallView, candidates: Candidates) -> Prefer | None:
        """Prefer a node, and then an executor, on which the call has not failed.

        Most failures pass, so a retry does not pay for an expensive miss. The last attempt always does.
        """
        failed = [each.name for each in call.failed_on]
        growth = RETRY_WAIT_FACTOR ** min(max(map(failed.count, failed)) - 1, 10)
        accepted_s = math.inf if len(failed) >= call.options["retries"] else RETRY_MISS_S * growth
        if call.options["affinity"] and call.warm_up_s > accepted_s:
            return None
        failed_nodes = {each.node for each in call.failed_on}
        better = candidates.where(lambda each: each.node not in failed_nodes)
        # One failure says little about a node, so the retry leaves it only for a free executor.
        may_leave_node = better.all if len({*failed}) > 1 else better.free
        if not may_leave_node or sum(each.miss_s for each in call.inputs) > accepted_s:
            better = candidates.where(lambda each: each.name not in failed)
        if better.free:
            return self._rank(call, better)._replace(reason=EARLIER_FAILURES)
        has_failed_widely = len(failed_nodes) > 1 or 2 * len({*failed}) > len(candidates.all)
        if has_failed_widely or call.fails_by_itself or not better.all:
            return None
        if not candidates.free and not candidates.overloaded:  # a fallback would leave the candidates
            return Prefer(better.all, math.inf, EARLIER_FAILURES)
        wait_s = RETRY_WAIT_S * growth
        otherwise = min(candidates.free, key=lambda each: failed.count(each.name), default=None)
        return Prefer(better.all, min(wait_s, MAX_RETRY_WAIT_S), EARLIER_FAILURES, otherwise)

    def _at_locations(self, call: CallView, candidates: Candidates) -> Prefer | None:
        nodes = call.locations
        there = [each for each in candidates.free if each.node in nodes] if nodes else []
        native = [each for each in there if each.is_native]
        return Prefer([self._any_of(native or there)], reason="locations") if there else None

    def _near_data(self, call: CallView, candidates: Candidates) -> Prefer | None:
        """Prefer the nodes that need the least time to fetch the call's inputs.

        The call waits for them for as long as fetching would take on the best free node.
        """
        nodes = candidates.nodes
        if len(nodes) == 1 or not call.inputs:
            return None
        if self._takes_random_share(candidates):
            return Prefer([self._any_of(candidates.free)], reason="random share")
        saved_s = _saved_by_node(call, nodes)
        most_s = max(saved_s.values(), default=0.0)
        best = sorted(node for node, seconds in saved_s.items() if seconds == most_s)
        if call.options["affinity"] and (most_s <= call.warm_up_s or len(best) == len(nodes)):
            return None
        if not best and call.warm_on:
            return None
        otherwise = min(
            _sample(candidates.free, self.rng.random),
            key=lambda each: (-saved_s.get(each.node, 0.0), each.load_s, each.cached_inputs),
        )
        wait_s = most_s - saved_s.get(otherwise.node, 0.0)
        if not wait_s and not call.warm_on:
            best = [otherwise.node]
        warm, loaded = call.warm_on, call.loaded_on
        ranked = sorted(
            (each for node in best for each in candidates.on(node)),
            key=lambda each: (each.load_s, each not in warm, each not in loaded),
        )
        return Prefer(ranked, _unless_cheap(wait_s), "data" if most_s else LOAD, otherwise)

    def _by_affinity(self, call: CallView, candidates: Candidates) -> Prefer | None:
        """Prefer the executors with the call's state. A new value goes to the one with the fewest values."""
        warm = [each for each in call.warm_on if each in candidates]
        if not call.options["affinity"]:
            idle = [each for each in warm if not each.load_s and each in candidates.free]
            return Prefer(idle, reason="lock") if idle else None
        otherwise = min(_sample(candidates.free, self.rng.random), key=attrgetter("affinities", "load_s"))
        if not warm:
            return Prefer([otherwise], reason="new affinity value")
        return Prefer(sorted(warm, key=_load_of), _unless_cheap(call.warm_up_s), "affinity", otherwise)

    def _beside_caller(self, call: CallView, candidates: Candidates) -> Prefer | None:
        """Prefer the executor of a nested call's function. It can run nothing else while that waits."""
        caller = call.caller_on
        return Prefer([caller], CALLER_WAIT_S, "caller") if caller and caller in candidates else None

    def _by_size(self, call: CallView, candidates: Candidates) -> Prefer | None:
        """Prefer the node with the fewest spare CPUs (best fit), so that large gaps stay for large calls."""
        if not call.options["num_cpus"] or len(candidates.nodes) == 1:
            return None
        node = min({each.node: each for each in candidates.free}.values(), key=attrgetter("spare_cpus")).node
        loaded = call.loaded_on
        return Prefer(sorted(candidates.on(node), key=lambda each: each not in loaded), reason="best fit")

    def _by_code_and_load(self, call: CallView, candidates: Candidates) -> Prefer:
        """Prefer an idle executor that has the code, and else one with little load."""
        free = candidates.free
        for executor in call.loaded_on:
            if executor in free and not executor.load_s:
                return Prefer([executor], reason=LOADED_CODE)
        return Prefer([min(_sample(free, self.rng.random), key=_load_of)], reason=LOAD)

    def _among_cloudburst(self, call: CallView, candidates: Candidates) -> Prefer:
        """Choose as Cloudburst's scheduler does: a node that caches most of the keys."""
        free = candidates.free
        cached = Counter(node for value in call.inputs for node in value.nodes if node in candidates.nodes)
        waits_for_data = call.can_wait and cached and self.random_threshold is None
        has_choice = (call.inputs or candidates.overloaded) and not waits_for_data
        if (has_choice and self._takes_random_share(candidates)) or not free:
            position = int(self.rng.random() * (len(free) + len(candidates.overloaded)))
            executor = free[position] if position < len(free) else candidates.overloaded[position - len(free)]
            return Prefer([executor], reason="random share")
        if not cached:
            return Prefer([self._any_of(free)], reason=LOAD)
        most = max(cached.values())
        best = [each for node in sorted(cached) if cached[node] == most for each in candidates.on(node)]
        if usable := [each for each in best if each in free]:
            return Prefer([self._any_of(usable)], reason="data")
        otherwise = max(_sample(free, self.rng.random), key=lambda each: cached[each.node])
        return Prefer(best, CLOUDBURST_MISS_S, "data", otherwise)

    # --- random choices ---

    def _takes_random_share(self, candidates: Candidates) -> bool:
        threshold = self.random_threshold
        if threshold is None:
            is_native = candidates.free and candidates.free[0].is_native
            threshold = 0.0 if is_native else CLOUDBURST_RANDOM_THRESHOLD
        return self.rng.random() < threshold

    def _any_of(self, items: Sequence[T]) -> T:
        return items[int(self.rng.random() * len(items))]


def _sample(executors: Sequence[T], random: Callable[[], float]) -> list[T]:
    """Return up to `SAMPLE_SIZE` consecutive executors, from a random position."""
    count = len(executors)
    start = int(random() * count) if count > 1 else 0
    return [executors[(start + offset) % count] for offset in range(min(count, SAMPLE_SIZE))]


def _saved_by_node(call: CallView, nodes: Collection[str]) -> dict[str, float]:
    """Return the seconds of fetching that each node would save, for those that have an input."""
    saved_s: dict[str, float] = {}
    for value in call.inputs:
        for node in filter(nodes.__contains__, value.nodes if value.miss_s else ()):
            saved_s[node] = saved_s.get(node, 0.0) + value.miss_s
    return saved_s


def _unless_cheap(seconds: float) -> float:
    return seconds if seconds >= CHEAP_S else 0.0
