"""Asks a policy, and checks its answer.

If a policy raises an error, or names an executor that is no candidate, the default policy decides instead.
"""

from __future__ import annotations

import math
import reprlib
import traceback
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, Protocol

from ray_sched.config import PolicyConfig
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.policies.loading import create_policy
from ray_sched.core.scheduling.policies.views import ExecutorViews, ReadOnlyCall, ReadOnlyCandidates
from ray_sched.errors import ConfigError
from ray_sched.policy import PinView, Policy, Prefer

MAX_TEXT: Final = 300
_ANY_CALL: Final = Call("", Header(b""), b"", 0.0)


class Rng(Protocol):
    """The part of `random.Random` that the core uses."""

    def random(self) -> float: ...

    def getrandbits(self, bits: int, /) -> int: ...


class Request(NamedTuple):
    """What a policy knows of one function of a DAG on Cloudburst executors."""

    function: str
    references: Sequence[str] = ()
    """The keys that its arguments refer to."""


class Ranking(NamedTuple):
    """A checked answer of a policy: see `Prefer`."""

    executors: Sequence[Executor]
    wait_s: float = math.inf
    reason: str = ""
    otherwise: Executor | None = None
    is_final: bool = False
    """True if the policy has named one executor. It is not asked again while that is a candidate."""


class GuardedPolicy:
    """A policy with the default behind it. `on_error` gets the description of each error."""

    def __init__(
        self, policy: Policy, config: PolicyConfig, on_error: Callable[[str], None] = lambda error: None
    ) -> None:
        self.errors = 0
        self.last_error = ""
        self._policy = policy
        self._default = Policy()
        self._config = config
        self._on_error = on_error
        self._rng: Rng | None = None
        self.is_default = type(policy) is Policy

    def status(self) -> dict[str, Any]:
        return {"policy_errors": self.errors, "last_policy_error": self.last_error}

    def rank(self, call: ReadOnlyCall, candidates: ReadOnlyCandidates, rng: Rng) -> Ranking:
        self._use(rng)
        try:
            return _checked(self._policy.place_call(call, candidates), candidates)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            self.report(f"a call of {call.function}: {_describe(error)}")
        ranking = self.rank_by_default(call, candidates, rng)
        return ranking._replace(reason=f"{ranking.reason}, by the default policy after an error")

    def rank_by_default(self, call: ReadOnlyCall, candidates: ReadOnlyCandidates, rng: Rng) -> Ranking:
        self._use(rng)
        return _checked(self._default.place_call(call, candidates), candidates)

    def pick(
        self, pool: ExecutorPool, request: Request, table: ExecutorTable, rng: Rng, call: Call = _ANY_CALL
    ) -> Executor | None:
        """Choose among executors that take a call however busy they are. Return None to refuse the call."""
        if not (pool.available.items or (pool.overloaded.items and self._config.overload == "keep-last")):
            return None
        views = ExecutorViews(table)
        view = ReadOnlyCall(call, request.function, views, request.references)
        ranking = self.rank(view, candidates := ReadOnlyCandidates(views, pool), rng)
        if not ranking.executors and ranking.wait_s < math.inf:
            return ranking.otherwise or self.rank_by_default(view, candidates, rng).executors[0]
        return next(iter(ranking.executors), None)

    def place_pin(
        self, pin: PinView, executors: Sequence[Executor], views: ExecutorViews, rng: Rng
    ) -> Executor:
        self._use(rng)
        candidates = ReadOnlyCandidates(views, executors)
        try:
            return _candidate(self._policy.place_pin(pin, [*candidates.free]), candidates)
        except KeyboardInterrupt:
            raise
        except BaseException as error:
            self.report(f"a pin of {pin.function}: {_describe(error)}")
        return _candidate(self._default.place_pin(pin, candidates.free), candidates)

    def report(self, error: str) -> None:
        self.errors += 1
        self.last_error = error
        self._on_error(error)

    def _use(self, rng: Rng) -> None:
        if rng is not self._rng:
            self._rng = rng
            for policy in self._policy, self._default:  # a frozen dataclass refuses assignments
                vars(policy).update(rng=rng, random_threshold=self._config.random_threshold)


def load_policy(config: PolicyConfig, on_error: Callable[[str], None] | None = None) -> GuardedPolicy:
    """Return the policy `config.name`. Raises ConfigError if it cannot be loaded.

    With `on_error`, the default policy is returned instead. A restarted actor must go on with its calls.
    """
    if on_error is None:
        return GuardedPolicy(create_policy(config), config)
    try:
        return GuardedPolicy(create_policy(config), config, on_error)
    except ConfigError as error:
        policy = GuardedPolicy(Policy(), config, on_error)
        policy.report(str(error))
        return policy


def any_reachable(candidates: ExecutorPool, rng: Rng) -> Executor | None:
    """Return a random available candidate, or else an overloaded one that messages can be sent to."""
    items = candidates.available.items or [each for each in candidates.overloaded if not each.suspected]
    return items[int(rng.random() * len(items))] if items else None


def _checked(answer: object, candidates: ReadOnlyCandidates) -> Ranking:
    if answer is None:
        return Ranking(())
    if not isinstance(answer, Prefer):
        return Ranking([_candidate(answer, candidates)], is_final=True)
    if not answer.wait_s >= 0:
        raise ValueError(f"wait_s must be a number >= 0, got {answer.wait_s!r}")
    otherwise = None
    if answer.otherwise is not None:
        if answer.otherwise not in candidates.free:
            raise ValueError(
                f"otherwise must be one of candidates.free, got {reprlib.repr(answer.otherwise)}"
            )
        otherwise = _candidate(answer.otherwise, candidates)
    executors = {_candidate(each, candidates): None for each in answer.executors}
    return Ranking([*executors], float(answer.wait_s), str(answer.reason)[:MAX_TEXT], otherwise)


def _candidate(answer: object, candidates: ReadOnlyCandidates) -> Executor:
    executor = candidates._views.executor_of(answer)
    if executor is None or answer not in candidates:
        raise ValueError(f"the policy must name one of its candidates, got {reprlib.repr(answer)}")
    return executor


def _describe(error: BaseException) -> str:
    """Return an error with the line that has raised it."""
    text = traceback.format_exception_only(error)[-1].strip()[:MAX_TEXT]
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    return text if frame.f_globals is globals() else f"{text} ({frame.f_code.co_filename}, line {line})"
