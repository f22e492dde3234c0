"""What a policy sees, and what it answers. The views are read-only, and valid during one decision."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias


class ExecutorView(Protocol):
    """An executor. Views of the same executor are equal, and can be keys of a dictionary."""

    @property
    def name(self) -> str:
        """The executor's address, such as `10.0.0.5:2`."""

    @property
    def node(self) -> str:
        """The IP address of the executor's node."""

    @property
    def labels(self) -> Mapping[str, str]:
        """The Ray labels of the node. Cloudburst executors have none."""

    @property
    def is_native(self) -> bool:
        """False for a Cloudburst executor."""

    @property
    def load_s(self) -> float:
        """The expected run time of the executor's unfinished calls, and of those that wait for it."""

    @property
    def spare_cpus(self) -> float:
        """The CPUs of the node's executors of this kind that no call holds."""

    @property
    def spare_memory(self) -> int:
        """The bytes of the node that calls may still reserve."""

    @property
    def last_call_age_s(self) -> float:
        """The time since the executor was last sent a call."""

    @property
    def functions(self) -> Collection[str]:
        """The functions that are pinned on the executor."""

    @property
    def cached_inputs(self) -> int:
        """The number of values in the node's cache."""

    @property
    def affinities(self) -> int:
        """The number of affinity values that prefer the executor."""


class Input(NamedTuple):
    """A value that a call reads, and that nodes may cache."""

    key: str
    """The store key, or the name of a large argument or result."""
    nodes: Collection[str]
    """The nodes that have the value, or are fetching it."""
    miss_s: float
    """The expected time to fetch the value. It is 0 for a small value, and tiny if it is not known yet."""


class Suspicion(NamedTuple):
    """Why an executor is suspected: a function has lately failed or been slow there, or on its whole node."""

    is_failing: bool
    """False if the function is slow there."""
    lost_s: float
    """How much longer a call takes on a slow executor. It is 0 until trials have confirmed that."""
    backoff_s: float
    """The time that is left of the backoff after the executor's last call of the function."""
    needs_trial: bool
    """True if one call should go there now, to find out whether the executor has recovered."""


class CallView(Protocol):
    """A call that needs an executor."""

    @property
    def function(self) -> str:
        """The name of the function, or of the first function of a chain."""

    @property
    def options(self) -> Mapping[str, Any]:
        """The options `affinity`, `key`, `kind`, `limit`, `lock`, `priority`, `retries` and `time_limit_s`,
        and the size: `num_cpus`, and `memory` in bytes.

        `priority` and `retries` are 0 if they are not set. The others are None.
        """

    @property
    def is_job(self) -> bool:
        """True for a job."""

    @property
    def waited_s(self) -> float:
        """How long this attempt has been queued."""

    @property
    def can_wait(self) -> bool:
        """False for a function of a DAG on Cloudburst executors. These take it at once, however busy."""

    @property
    def inputs(self) -> Sequence[Input]:
        """The references, shared values, large arguments and large results that the call reads."""

    @property
    def locations(self) -> Sequence[str]:
        """The nodes that a Cloudburst client has named for the call."""

    @property
    def failed_on(self) -> Sequence[ExecutorView]:
        """The executor of each failed attempt."""

    @property
    def fails_by_itself(self) -> bool:
        """True if an executor of `failed_on` has run the function well since, or most executors fail it."""

    @property
    def suspects(self) -> Mapping[ExecutorView, Suspicion]:
        """The executors on which the function has lately failed or been slow, unlike on others."""

    @property
    def warm_on(self) -> Sequence[ExecutorView]:
        """The executors that last ran the call's affinity value, or else its lock."""

    @property
    def warm_up_s(self) -> float:
        """How much longer the function has run on executors that were new to an affinity value."""

    @property
    def caller_on(self) -> ExecutorView | None:
        """For a nested call: the executor of the function that made it, if that would idle without it."""

    @property
    def loaded_on(self) -> Sequence[ExecutorView]:
        """Some executors that have the function's code. The one that got the last call is first."""


class PinView(NamedTuple):
    """A function of a DAG that needs an executor to stay loaded on."""

    function: str
    dag: str


class Candidates(Protocol):
    """The executors that may run a call."""

    @property
    def all(self) -> Sequence[ExecutorView]:
        """The free and the busy candidates."""

    @property
    def free(self) -> Sequence[ExecutorView]:
        """The candidates that have capacity for the call now."""

    @property
    def overloaded(self) -> Sequence[ExecutorView]:
        """The Cloudburst executors that would take the call now, but exceed a limit of the settings."""

    @property
    def nodes(self) -> Collection[str]:
        """The nodes of all candidates."""

    def on(self, node: str) -> Sequence[ExecutorView]:
        """Return the free and the busy candidates of a node."""

    def where(self, condition: Callable[[ExecutorView], object]) -> Candidates:
        """Return the candidates that meet a condition."""

    def __contains__(self, executor: ExecutorView, /) -> bool:
        """Return whether an executor is a candidate."""


class Prefer(NamedTuple):
    """A policy's ranking: the call goes to the first of `executors` that has capacity."""

    executors: Sequence[ExecutorView]
    wait_s: float = 0.0
    """If all are busy, the call waits for them this long before it may run elsewhere. May be `math.inf`."""
    reason: str = ""
    """The name of the rule, for `ray-sched why`."""
    otherwise: ExecutorView | None = None
    """A free executor for when the wait is over. By default, the default policy chooses one."""


Choice: TypeAlias = ExecutorView | Prefer | None
"""An executor, for which the call waits if it is busy; a ranking; or None to be asked again later."""
