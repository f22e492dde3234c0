"""Decides which calls may go to executors of Cloudburst, and which executor gets them.

Cloudburst executors report neither their load nor the end of a call, and ignore the native fields of a
message. So:

1. If a kind has both native executors and Cloudburst ones, a call goes to a Cloudburst one only if it gets
   the same answer and the same guarantees there. That holds if a Cloudburst client calls a function of a
   Cloudburst client. All other calls wait for native executors, however busy they are.
2. Where a kind has only Cloudburst executors, they get all calls. A call is refused if it asks for something
   that they cannot guarantee (`Header.promise`).
3. A function that keeps state runs only where it is pinned. If that is on Cloudburst executors, its DAG is
   treated as in rule 2. The call then goes at once to the executors that hold the functions. While
   such a function has no pin, its DAG calls do not begin.
4. A Cloudburst executor restarts after each unpin. The calls of its other DAGs wait until their functions are
   pinned again.
5. If native executors cannot load a function of a Cloudburst client, its calls are treated as in rule 2. Its
   pins go to Cloudburst executors, because native ones reject them.
6. A DAG call's colocated functions go to one machine, if one holds them all.
7. An executor that holds a function only for a deleted DAG gets its calls only if no other one holds it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from ray_sched.core.calls.call import NO_SIZES, Call, Header
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.function_settings import Traits, traits_of
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb


class SharedArgumentError(BadMessageError):
    """An argument is in shared memory, and the executor may be a Cloudburst one."""


class CloudburstExecutors:
    """Applies the rules of this module.

    `has_settings` says whether a function has batches or `setup`.
    """

    def __init__(
        self,
        table: ExecutorTable,
        traits: Mapping[str, Traits],
        has_settings: Callable[[str], bool],
    ) -> None:
        self._table = table
        self._traits = traits
        self._has_settings = has_settings
        self.unloadable: dict[str, tuple[int, ...]] = {}
        """The functions that native executors cannot load, each with its `ResolvedTarget.codes`."""
        self.addresses: Final = table.cloudburst
        """The executors that may be Cloudburst ones."""

    def check_function(self, header: Header, kind: str, now: float) -> None:
        """Raise BadMessageError if a new call has only Cloudburst executors, and would lose a guarantee."""
        if not self.has_native(kind, now) and (promise := self._promise_of(header, [header.name])):
            executors = self._table.executors.values()
            if any(each.reported and each.kind == kind for each in executors):
                raise BadMessageError(
                    f"{header.name!r} would run on a Cloudburst executor, which {promise}: add a native "
                    "executor"
                )

    def check_dag(self, header: Header, plan: Plan, now: float) -> None:
        """Raise BadMessageError if a new DAG call needs Cloudburst executors, and would lose a guarantee."""
        promise = NO_SIZES if plan.has_sizes else self._promise_of(header, plan.names)
        if promise and self._has_cloudburst_holder(plan) and not self.runs_on_native(plan, now):
            raise BadMessageError(
                f"DAG {plan.name!r} is pinned on a Cloudburst executor, which {promise}: create it again "
                "when native executors have capacity for it"
            )

    def may_run(self, call: Call, kind: str, now: float) -> bool:
        """Return whether a Cloudburst executor may get the call of a function."""
        header = call.header
        if self.has_native(kind, now):
            return header.is_cloudburst and not header.is_step and not self._traits_of(header.name).is_native
        return not (header.is_step or self._needs_native(call) or self._has_settings(header.name))

    def may_stand_in(self, call: Call, kind: str) -> bool:
        """Return whether a Cloudburst executor can run a call whose function native ones cannot load."""
        header = call.header
        if header.is_dag or header.is_step or header.is_of_map or self._needs_native(call):
            return False
        return not self._traits_of(header.name).is_native and bool(self._table.cloudburst_for_one_shots(kind))

    def should_get_dag(self, call: Call, plan: Plan, was_for_native: bool, now: float) -> bool:
        """Return whether a DAG call goes to the executors that hold its functions, as in Cloudburst.

        A call that `was_for_native` waits for native executors, unless others have its functions by now.
        No function of the DAG may have settings.
        """
        if self.runs_on_native(plan, now) or self._needs_native(call):
            return False
        return not was_for_native or self._has_cloudburst_holder(plan)

    def without_native_pin(self, plan: Plan) -> str:
        """Return a function of a DAG that native executors must not run; "" if there is none.

        That is a function that keeps state, and whose pin is on a Cloudburst executor or may go to one.
        """
        for name in plan.names if self.addresses else ():
            holders = self._table.functions.get(name) or ()
            is_bound = self._traits_of(name).keeps_state and not self._has_settings(name)
            if is_bound and not any(executor.takes_runs for executor in holders):
                return name
        return ""

    def in_restart(self, plan: Plan) -> str:
        """Return a function of a DAG whose Cloudburst executor restarts or may restart; else ""."""
        table = self._table
        for name in plan.names:
            if name in table.lost_at or any(each.may_exit for each in table.functions.get(name) or ()):
                return name
        return ""

    def hold(self, function: str) -> bool:
        """Return whether a Cloudburst executor holds a function. Executors without a status do not count."""
        return any(
            each.reported and not each.takes_runs for each in self._table.functions.get(function) or ()
        )

    def _traits_of(self, function: str) -> Traits:
        return traits_of(function, self._traits)

    def has_native(self, kind: str, now: float) -> bool:
        """Return whether native executors of a kind are there, or will come."""
        table = self._table
        if table.reporting[kind].items or table.may_come(kind, now):
            return True
        return any(table.executors[address].kind == kind for address in table.native)

    def _needs_native(self, call: Call) -> bool:
        """Return whether only native executors can run a call.

        Cloudburst executors read no inputs. And after a failed attempt here, the client would count attempts
        from 0.
        """
        header = call.header
        return bool(call.inputs or call.failures or header.promise or header.has_futures)

    def _promise_of(self, header: Header, functions: Iterable[str]) -> str:
        if any(map(self._has_settings, functions)):
            return "supports neither batch_size nor setup"
        return header.promise

    def runs_on_native(self, plan: Plan, now: float) -> bool:
        """Return whether native executors can run all functions of a DAG."""
        table = self._table
        if table.native and not self.addresses:
            return True
        for function in plan.functions:
            holders = table.functions.get(function.name)
            if holders is None:
                is_on_native = bool(table.native)
            elif table.native and any([executor.takes_runs for executor in holders]):
                is_on_native = True
            else:
                traits = self._traits_of(function.name)
                is_free = traits.is_native and not traits.keeps_state
                is_on_native = is_free and self.has_native(function.kind, now)
            if not is_on_native:
                return False
        return True

    def _has_cloudburst_holder(self, plan: Plan) -> bool:
        return any(map(self.hold, plan.names))


def check_arguments(executor: Executor, function: str, arguments: cb.Arguments) -> None:
    """Raise an error if the executor would misread the arguments, because it ignores native fields.

    After SharedArgumentError the client sends them again, in the message. BadMessageError is final, so it
    needs the executor's own status: one that is known only from another scheduler may be native.
    """
    _check_in_message(arguments)
    if executor.takes_runs or not executor.reported:
        return
    if arguments.keywords:
        raise BadMessageError(
            f"{function!r} would run on a Cloudburst executor, which does not support keyword arguments: "
            "pass them by position"
        )
    if any(value.type in (cb.JSON, cb.BYTES) for value in arguments.values):
        raise BadMessageError(
            f"{function!r} would run on a Cloudburst executor, which cannot read the arguments of HTTP "
            "calls: call it from Python"
        )


def has_native_fields(given: Mapping[str, cb.Arguments]) -> bool:
    """Return False if the arguments of a DAG call certainly pass `check_arguments`."""
    for arguments in given.values():
        if arguments.keywords:
            return True
        for value in arguments.values[:]:
            if value.shared or value.type > cb.STRING:
                return True
    return False


def check_dag_arguments(
    plan: Plan, given: Mapping[str, cb.Arguments], continuation: cb.Continuation, picked: Sequence[Executor]
) -> None:
    """Run `check_arguments` for each function of a DAG and its executor."""
    for name, executor in zip(plan.names, picked, strict=True):
        if name in given:
            check_arguments(executor, name, given[name])
    while continuation.name:  # check them now, or this DAG would run twice
        for arguments in continuation.call.function_args.values():
            _check_in_message(arguments)
        continuation = continuation.call.continuation


def _check_in_message(arguments: cb.Arguments) -> None:
    if any(value.shared for value in arguments.values):
        raise SharedArgumentError("has arguments in shared memory, which a Cloudburst executor cannot read")
