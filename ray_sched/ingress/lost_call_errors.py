"""Gives the callers of lost calls an error value, so that no accepted call ends in silence.

`core/calls/lost_calls.py` has the rule when a call counts as lost. The Ingress logs the calls that it sends,
and hands those that may be lost to the Scheduler. The Scheduler asks the executors, and writes the errors
(`settle`).
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import Future, wait
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient, Worker
from ray_sched.config import Config
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.lost_calls import Check, OpenCallReports, OpenCalls, SuspectCall, judge
from ray_sched.core.calls.programs import first_id
from ray_sched.core.placement.executor import Address
from ray_sched.errors import LatticeMismatchError, NotRunningError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import fallback_errors
from ray_sched.kvs.lattices import Lattice, MultiCausal
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)

BATCH: Final = 10_000


class LostCallChecks:
    """The Ingress's side."""

    def __init__(
        self,
        config: Config,
        scheduler: ActorClient,
        on_checked: Callable[[bool, Sequence[SuspectCall]], None],
    ) -> None:
        """After each check, `on_checked` is called in another thread. It gets whether the check succeeded,
        and the calls that are still open."""
        self._scheduler = scheduler
        self._timeout_s = config.constants.request_timeout_s + config.constants.answer_timeout_s
        self._on_checked = on_checked
        self._worker = Worker("lost-calls")

    def start(self, check: Check, executors: Iterable[Address]) -> None:
        """`executors` are all that the Ingress knows."""
        known = frozenset(executors)
        self._worker.run(lambda: self._check(check, known))

    def close(self) -> None:
        self._worker.close()

    def _check(self, check: Check, known: frozenset[Address]) -> None:
        suspects = check.suspects()
        still_open: list[SuspectCall] = []
        try:
            for start in range(0, len(suspects), BATCH):
                batch = suspects[start : start + BATCH]
                still_open += self._scheduler.get("settle_calls", batch, known, timeout_s=self._timeout_s)
        except Exception as error:
            log.warning("calls=%d that may be lost are checked later: %s", len(suspects), error)
            self._on_checked(False, ())
        else:
            self._on_checked(True, still_open)


def settle(
    config: Config, kvs: KvsClient, suspects: Iterable[SuspectCall], known: Collection[Address]
) -> list[SuspectCall]:
    """Write an error as the result of each call that is lost, and return the calls that are still open.

    This is the Scheduler's side. `known` are the executors that the Ingress knows. Foreign ones cannot be
    asked; a result that they write later replaces the error. Errors expire as results do. Raises KvsError,
    TimedOutError.
    """
    ttl_s = config.kvs.result_ttl_s
    calls = list(suspects)
    addresses = {address for call in calls for address in call.executors}
    if any(call.continued for call in calls):
        addresses.update(known)
    verdict = judge(calls, _ask(config, addresses, known))
    errors = {key: error for call in verdict.lost for key, error in _errors(call).items()}
    try:
        kvs.put_many(errors, ttl_s)
    except LatticeMismatchError:
        # One of the keys has a value of another type. This error may hide others, so write one by one.
        for written in [kvs.put_future(key, error, ttl_s) for key, error in errors.items()]:
            with contextlib.suppress(LatticeMismatchError):
                written.result()
    return verdict.open


def unfinished(config: Config, ingress: ActorClient, wanted: Collection[str]) -> set[str]:
    """Return those ids and keys whose calls wait or run, or may do so because an executor does not answer.

    Raises TimedOutError, NotRunningError.
    """
    waiting, known = ingress.get("waiting_among", wanted, timeout_s=config.constants.answer_timeout_s)
    reports = _ask(config, known, known)
    if reports.late:
        return {*wanted}
    open_keys = [[*calls.active, *(key for key, _ in calls.waiting)] for calls in reports.calls]
    running = {first_id(key.removeprefix(ONCE)) for keys in open_keys for key in keys}
    return {*waiting, *(name for name in wanted if first_id(name.removeprefix(ONCE)) in running)}


def _errors(call: SuspectCall) -> dict[str, Lattice]:
    has_died = call.code == cb.EXECUTION_ERROR
    cause = cb.RemoteError.EXECUTOR_DIED if has_died else cb.RemoteError.RAISED
    errors = fallback_errors(call.to, call.reason, call.code, cause)
    lattice = errors[call.to.key]
    if not call.executors and isinstance(lattice, MultiCausal):
        # No executor will write a result, so this is the only write that the client can expect.
        errors[call.to.key] = MultiCausal({call.to.writer: 1}, {}, lattice.values)
    return errors


def _ask(config: Config, addresses: Iterable[Address], known: Collection[Address]) -> OpenCallReports:
    """Ask the executors at these addresses for their open calls."""
    groups: dict[str, str] | None = None

    def find(address: Address) -> Any:
        nonlocal groups
        role = names.executor_role(*address)
        try:
            return names.find_for_actor(config.group_name, role)
        except NotRunningError:
            if groups is None:
                groups = names.executors()
            if role not in groups:
                raise
            return names.find_for_actor(groups[role], role)  # it belongs to another group of this cluster

    requests: dict[Future[OpenCalls], Address] = {}
    unknown: set[Address] = set()
    foreign: set[Address] = set()
    for address in addresses:
        try:
            requests[find(address).open_calls.remote().future()] = address
        except NotRunningError:
            if address in known:
                foreign.add(address)
        except AttributeError:  # an actor of an older version
            unknown.add(address)
    done, unanswered = wait(requests, timeout=config.constants.answer_timeout_s)
    # The successor of an executor that ends reads its journal, and answers the calls in it.
    unknown.update(requests[future] for future in done if future.exception() is not None)
    reports = {requests[future]: future.result() for future in done if future.exception() is None}
    late = {requests[future] for future in unanswered} | {a for a, calls in reports.items() if calls.more}
    return OpenCallReports(list(reports.values()), late, unknown | foreign, foreign)
