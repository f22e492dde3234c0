"""Decides which queued calls go to which executor, and when.

Calls wait in `core/calls/queue.py` until an executor has room, and `core/placement/choice.py` picks it. Calls
with one header that follow each other go together, as many as fit. `core/cloudburst/original_executors.py`
says which calls may go to original executors. For functions with batches or state see
`core/placement/function_queues.py`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import repeat
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.notices import Notices, ToPause, Unsendable
from ray_sched.core.calls.queue import CallQueue, FunctionQueue, WaitingCalls
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.calls.states import SEND, HandedOver, Sent
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.function_settings import Traits
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.catalog.registry import arguments_of
from ray_sched.core.cloudburst.handed_over_calls import HandedOverCalls
from ray_sched.core.cloudburst.handover import Handover, given_to_functions
from ray_sched.core.cloudburst.original_executors import (
    OriginalExecutors,
)
from ray_sched.core.dispatch.blocks import BlockSplitter
from ray_sched.core.dispatch.dag_runs import DagRuns
from ray_sched.core.dispatch.pacing import Pacing
from ray_sched.core.dispatch.routes import Route, Routes
from ray_sched.core.dispatch.run_messages import RunMessages, constant_part
from ray_sched.core.placement import release_switch
from ray_sched.core.placement.availability import LONG_US
from ray_sched.core.placement.choice import Choice
from ray_sched.core.placement.displaced_calls import DisplacedCalls, Found
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.function_queues import FunctionQueues
from ray_sched.core.placement.limits import Rules
from ray_sched.core.placement.near_data import NearData
from ray_sched.core.placement.references import may_refer, references_of
from ray_sched.core.placement.reserve import Reserves
from ray_sched.core.placement.scaling import ToAdd
from ray_sched.core.policies import CallPolicy, Request, Rng
from ray_sched.core.values.inputs import Inputs
from ray_sched.errors import InvalidArgumentError, NoResourcesError, RaySchedError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds
from ray_sched.wire.codec import advised

NO_EXECUTOR_S: Final = 60.0
"""How long calls wait if no known executor can run them, and no further one is going to start.

They wait at all because an executor may be restarting.
"""
PIN_PAUSE_S: Final = 0.25
"""Time after which a DAG call looks again where its functions are pinned."""
NO_PIN: Final = "it keeps state, and is pinned on none of ours; free an executor, or create its DAG again"
NO_EXTRA: Final = (
    "cannot share a process with the calls that wait for it, and no extra process has started within "
    "executor.load_timeout_s: see the group's log, or add executors"
)
NEEDS_VALUES: Final = pb.Advice(needs_values=True).SerializeToString()
SLOW_JSON_BYTES: Final = 1 << 20
"""No call is sent ahead behind a request of this size. While an executor parses JSON, it cannot return it."""
_UNKNOWN_US: Final = repeat(LONG_US)
MAX_RUNS_AT_ONCE: Final = 200
"""The most messages that are sent before the Ingress reads its ports again."""


def _size_of(call: Call) -> int:
    return len(call.arguments)


class Dispatcher:
    def __init__(
        self,
        config: Config,
        table: CallTable,
        executors: ExecutorTable,
        sessions: Sessions,
        handed_over: HandedOverCalls,
        inputs: Inputs,
        pacing: Pacing,
        rules: Rules,
        dag_runs: DagRuns,
        notices: Notices,
        effects: Effects,
        policy: CallPolicy,
        rng: Rng,
    ) -> None:
        self.waiting = WaitingCalls()
        self.splitter = BlockSplitter(table, self.waiting, sessions)
        self.plans = Plans()
        self.codes: dict[str, int] = {}
        """When each function was registered, in Unix microseconds. Calls from then on run that code."""
        self.traits: dict[str, Traits] = {}
        """The traits of the public functions."""
        self.to_add = ToAdd()
        self.sent = 0
        """How many calls were sent to our executors."""
        self.handed_over = 0
        """How many calls were sent to original executors."""
        self._rules = rules
        self._dag_runs = dag_runs
        self._notices = notices
        self._table = table
        self._executors = executors
        self._sessions = sessions
        self._inputs = inputs
        self._messages = RunMessages(dag_runs, inputs)
        self._pacing = pacing
        self._near_data = NearData(self.waiting, executors, inputs.bytes_by_machine)
        self._choice = Choice(executors, policy, rng)
        self.displaced = DisplacedCalls(
            config, self.waiting, executors, sessions, self._choice, self._is_short
        )
        self.functions = FunctionQueues(
            config, self.waiting, executors, self._choice, self.traits, self._messages.bytes_of,
            self._is_short, rules.executor_of,
            lambda call: self._request_with_references(call, call.header.name), self.displaced.executors_for,
        )  # fmt: skip
        self.routes = Routes(self.plans, self.codes, self.functions)
        self._originals = OriginalExecutors(
            executors, self.traits, self._may_come, self.functions.has_settings
        )
        self._handover = Handover(
            table, executors, self._originals, sessions, handed_over, inputs, effects, policy, rng
        )
        self._known_kinds = tuple(config.kinds)
        self._reserves = Reserves(executors)
        self._refuses_when_overloaded = config.policy.overload == "refuse"
        self._no_executor_since: dict[CallQueue, float] = {}

    # --- into the queue ---

    def check(self, header: Header, now: float) -> None:
        """Raise BadMessageError if a new call would go to original executors, and lose a guarantee there.

        Raise UnknownInputError if the call can go there only after its client has replaced its futures with
        values. Raise NoSuchDagError if its DAG was deleted.
        """
        if self.plans.draining:
            self.plans.check_not_deleted(header)
        if not self._executors.originals:
            return
        if not header.is_dag:
            kind = kinds.without_nameless(self.routes[header.target].kind)
            self._originals.check_function(header, kind, now)
        elif header.name in self.plans and (header.promise or self.routes[header.target].has_settings):
            self._originals.check_dag(header, self.plans[header.name], now)
        if header.can_send_values and self._lacks_ours(header, now):
            raise advised("original executors read no inputs", NEEDS_VALUES)

    def is_for_originals(self, call: Call, now: float) -> bool:
        """Return whether original executors have an open call, or will get it."""
        if isinstance(call.state, HandedOver):
            return True
        return self._originals.are_known and not call.has_ended and self._lacks_ours(call.header, now)

    def _lacks_ours(self, header: Header, now: float) -> bool:
        if not header.is_dag:
            return not self._originals.has_ours(self.routes[header.target].kind, now)
        plans = filter(None, [self.plans.of(*dag) for dag in header.dags])
        return not all(self._originals.runs_on_ours(plan, now) for plan in plans)

    def has_room(self, header: Header, now: float) -> bool:
        """Return whether a new call would not have to wait."""
        if header.is_dag and header.name not in self.plans:
            return True  # it is refused
        route = self.routes[header.target]
        kind, plan = route.kind, route.plan
        if plan is not None and not self._originals.runs_on_ours(plan, now):
            return True
        pools = self._executors.room[kind], self._executors.free[kind]
        is_first = all(queue.deepest < 0 for queue in self.waiting.lanes[kind])
        is_first &= not any(key.function == header.name for key in self.waiting.by_function)
        return is_first and any(pool.available.items for pool in pools)

    def place(
        self,
        calls: Sequence[Call],
        now: float,
        *,
        is_new: bool = False,
        first: bool = False,
        again: bool = False,
        may_send: bool = False,
    ) -> None:
        """Put `Queued` calls with one header into their queue. With `first`, they go to its front.

        With `may_send`, a call with nothing to wait for goes where `send_waiting` would send it.

        Pass DAG calls, and calls with inputs, one at a time. A DAG call that is placed `again` was meant for
        our executors, and waits until they are back.

        Raises RaySchedError if none of the calls can run, and has then changed nothing. Only a call that
        `is_new`, or a continuation, is refused for a lack of executors.
        """
        call = calls[0]
        header = call.header
        route = self.routes[header.target]
        if route.plan is None:
            queue = self._queue_of_function(call, route, is_new, now)
        elif self._is_chain_for_ours(call, route, is_new, again, now):
            queue = self.waiting.lanes[route.kind].ours
        else:
            return
        run_us = self._work_us(route.functions)
        if not header.depth:
            self._reserves[route.kind].note(call.turn, run_us, now)
        if may_send and len(calls) == 1 and self._has_room_at_once(header, queue):
            self._send_alone(queue, call, route, run_us, now)
            return
        if call.inputs and not header.depth and type(queue) is not FunctionQueue:
            queue = self._near_data.queue_for(call, queue)
        if header.is_of_map and type(queue) is FunctionQueue:
            calls = [item for each in calls for item in self.splitter.into_items(each, now)]
        self.waiting.add(queue, calls, first)

    def _has_room_at_once(self, header: Header, queue: CallQueue) -> object:
        """Return whether one of our executors would take a new call from its queue right away."""
        executors = self._executors
        if self.waiting.count or self._inputs.of or executors.originals or executors.restricted:
            return False
        return (
            type(queue) is CallQueue and not header.is_of_map and executors.room[queue.kind].available.items
        )

    def _send_alone(self, queue: CallQueue, call: Call, route: Route, run_us: int, now: float) -> None:
        try:
            executor = self._choose(queue, call, self._request_of(call, route, queue.kind), run_us, now)
            assert executor is not None
            self._send_runs([call], route, executor, run_us, now)
        except RaySchedError as error:
            self._notices.append(Unsendable(call, error))

    def _is_chain_for_ours(self, call: Call, route: Route, is_new: bool, again: bool, now: float) -> bool:
        """Return True if one of our executors will run a whole DAG.

        Otherwise hand the call over, begin its steps, or let it wait until it is clear which of the two it
        needs.
        """
        plan = route.plan
        assert plan is not None
        if is_new and call.header.reply_to:  # the original Cloudburst ignores arguments for other functions
            _check_functions(plan, call.arguments)
        originals = self._originals
        is_for_originals = not route.has_settings and originals.get_dag(call, plan, again, now)
        if is_for_originals and self._handover.send_dag(plan, call, now):
            self.handed_over += 1
            return False
        restarting = originals.in_restart(plan) if is_for_originals or not self._executors.ours else ""
        if name := restarting or originals.without_pin_on_ours(plan):
            if now - call.came_at >= NO_EXECUTOR_S:
                why = "its executor has ended, and no other one has taken it" if restarting else NO_PIN
                raise NoResourcesError(f"no executor can run {name!r} of DAG {plan.name!r}: {why}")
            self._notices.append(ToPause(call, now + PIN_PAUSE_S))
            return False
        # Pinned functions take their calls in order, so the latest call's result stays at a chosen store key.
        if route.is_usual and not (route.has_original_functions and call.header.to.key):
            return True
        for kind in plan.kinds[1:] if is_new else ():  # or its first functions would run in vain
            if not self._executors.reporting[kind] and not self._may_come(kind, now):
                raise NoResourcesError(f"no {kinds.noun(kind)} is known: {self.to_add[kind]}")
        self._dag_runs.begin(call, plan, now)
        return False

    def _queue_of_function(self, call: Call, route: Route, is_new: bool, now: float) -> CallQueue:
        header, kind = call.header, route.kind
        if kind not in self._known_kinds:
            kind = self.functions.known.release_of_call(header.name, header.kind, call.id, self._known_kinds)
        queue: CallQueue
        if not route.is_usual:
            queue = self.functions.queue_for(call, kind)
        elif self._originals.unloadable and self._is_unloadable(call, route):
            queue = self.functions.queue_for_originals(header.name, kind)
        elif header.is_step or (self._executors.originals and not self._originals.may_run(call, kind, now)):
            queue = self.waiting.lanes[kind].ours
        else:  # without original executors, all clients take turns in one queue
            queue = self.waiting.lanes[kind].any
        may_refuse = is_new and not header.depth and not self._executors.room[kind].available.items
        if may_refuse and (queue.deepest < 0 or queue in self._no_executor_since):
            self._check_may_wait(header.name, kind, now)
        return queue

    def _is_unloadable(self, call: Call, route: Route) -> bool:
        originals = self._originals
        is_known = originals.unloadable.get(call.header.name) == route.codes
        return is_known and originals.may_stand_in(call, route.kind)

    def leave_to_originals(self, call: Call) -> bool:
        """Note that our executors cannot load a call's function. Return False if no others can run it."""
        if call.header.is_dag:
            return False
        route = self.routes[call.header.target]
        if not route.is_usual or not self._originals.may_stand_in(call, route.kind):
            return False
        self._originals.unloadable[call.header.name] = route.codes
        return True

    def take_expired(self, now: float) -> Iterator[tuple[Call, RaySchedError]]:
        """Take the calls that have waited too long for an executor. Call this at each heartbeat."""
        for kind in release_switch.forget_ended(self.waiting, self._executors, self.functions.known):
            self._reserves.pop(kind, None)
        for reserve in self._reserves.values():
            reserve.age(now)
        self._handover.forget_ways()
        self.displaced.review(now)
        for call in dict.fromkeys(self.displaced.hopeless(now)):
            self.waiting.remove(call)
            yield call, NoResourcesError(f"{call.header.name!r} {NO_EXTRA}")
        queues = self.waiting.queues
        self._no_executor_since = {q: since for q, since in self._no_executor_since.items() if q in queues}
        for queue in queues:
            to_add = self.to_add[queue.kind]
            # If there are executors and the function is pinned on none, further executors do not help.
            lacks_pin = _is_pinned(queue) and bool(self._executors.reporting[queue.kind])
            if lacks_pin:
                to_add = NO_PIN
            if queue.deepest < 0 or self._can_run(queue) or not to_add:
                self._no_executor_since.pop(queue, None)
                continue
            waited_s = now - self._no_executor_since.setdefault(queue, now)
            # Executors of the built-in kinds may also be started by hand.
            is_hopeless = queue.kind not in kinds.BUILT_IN and not self._may_come(queue.kind, now)
            is_hopeless |= _is_pinned(queue) and self._originals.hold(queue.first().header.name)
            while (waited_s >= NO_EXECUTOR_S or is_hopeless) and queue.deepest >= 0:
                [call] = self.waiting.take(queue, queue.first(), 1)
                when = "can start" if is_hopeless else f"was known for {NO_EXECUTOR_S:g} s"
                yield (
                    call,
                    NoResourcesError(
                        f"no {kinds.noun(queue.kind)} for {call.header.name!r} {when}: {to_add}"
                    ),
                )

    def _can_run(self, queue: CallQueue) -> bool:
        """Return whether a known executor could run calls of the queue, however busy it is."""
        executors, kind = self._executors, queue.kind
        if isinstance(queue, FunctionQueue) and queue.key.is_pinned:
            return bool(self.functions.holders(queue))
        return bool(executors.reporting[kind]) or (
            queue is self.waiting.lanes[kind].any and bool(executors.for_one_shots(kind))
        )

    def _may_come(self, kind: str, now: float) -> bool:
        """Return whether an executor of this kind may still come.

        That is so if executors start by themselves, or if one has reported lately: it usually restarts.
        """
        return not self.to_add[kind] or now - self._executors.reported_at.get(kind, -math.inf) < NO_EXECUTOR_S

    def _check_may_wait(self, name: str, kind: str, now: float) -> None:
        """Raise NoResourcesError if no known executor can run a function, or the policy's limits leave
        none.
        """
        if self._executors.free[kind].available.items:
            return
        able = self._executors.for_one_shots(kind)
        overloaded = sum(e.overloaded and not e.suspected for e in able)
        if not able and not self._may_come(kind, now):
            raise NoResourcesError(
                f"no {kinds.noun(kind)} is known that could run {name!r}: {self.to_add[kind]}"
            )
        if overloaded and overloaded == len(able) and self._refuses_when_overloaded:
            limits = "policy.max_recent_calls, policy.max_utilization"
            raise NoResourcesError(
                f"all {overloaded} executors for {name!r} are overloaded ({limits}): try again"
            )

    # --- out of the queue ---

    def send_waiting(self, now: float) -> bool:
        """Send waiting calls to the executors that have room. Returns whether there may be more to send."""
        executors, waiting = self._executors, self.waiting
        if self.functions.known.has_other_kinds:
            self._follow_releases(now)
        if executors.ahead:
            executors.look_ahead(now, waiting.count)
        if executors.restricted and now >= self.displaced.due_at:
            self.displaced.review(now)
        for _ in range(MAX_RUNS_AT_ONCE):
            found: Found | None = self._near_data.next(now) if waiting.near else None
            if not waiting.count:
                return False
            found = found or self._next_with_room()
            if executors.restricted:
                found = self.displaced.correct(found)
            if waiting.by_function and self._send_of_function(found and found[1], now):
                continue
            if found is None:
                return False
            queue, call, executor = found
            try:
                if not self._send(queue, call, executor, now):
                    return bool(waiting.by_function) and self._send_of_function(None, now)
            except RaySchedError as error:
                waiting.remove(call)
                self._notices.append(Unsendable(call, error))
        return True

    def _follow_releases(self, now: float) -> None:
        self.functions.known.has_other_kinds = False
        for call in release_switch.take_misplaced(self.waiting, self.functions.known):
            try:
                self.place([call], now, again=True)
            except RaySchedError as error:
                self._notices.append(Unsendable(call, error))

    def _next_with_room(self) -> Found | None:
        """Return the queue and the call whose turn it is, and the executor if only one can take the call."""
        executors, lanes = self._executors, self.waiting.lanes
        for kind, (for_any, ours) in lanes.items():
            has_room = executors.room[kind].available.items
            if has_room and ours.deepest >= 0:
                if for_any.deepest < 0:
                    return ours, ours.first(), None
                # the deepest call first, then the oldest
                ready = [(queue, queue.first(), None) for queue in (for_any, ours)]
                return min(ready, key=lambda each: (-each[1].header.depth, each[1].came_at))
            if for_any.deepest >= 0 and (has_room or self._is_free(kind)):
                return for_any, for_any.first(), None
        for executor in executors.deep_room:
            for queue in lanes[executor.kind]:
                if queue.deepest >= (0 if executor.takes_any else max(1, executor.least_depth)):
                    return queue, queue.first(), executor
            if not executor.least_depth:  # it is reserved
                admitted = [(q, call, executor) for q in lanes[executor.kind] if (call := self._admitted(q))]
                if admitted:
                    return min(admitted, key=lambda each: each[1].came_at)
        return None

    def _is_free(self, kind: str) -> bool:
        """Return whether an original executor may get a call."""
        free = self._executors.free[kind]
        return bool(free.available.items or (not self._refuses_when_overloaded and len(free)))

    def _admitted(self, queue: CallQueue) -> Call | None:
        """Return a call that the executor for short calls may run."""
        admits = self._reserves[queue.kind].admits
        return queue.first_of(lambda call: admits(call.turn, self._work_us(self._functions_of(call.header))))

    def _functions_of(self, header: Header) -> tuple[str, ...]:
        if not header.is_dag:
            return (header.name,)
        plan = self.plans.of(header.name, header.target.generation)
        return () if plan is None else plan.names

    def _work_us(self, functions: Sequence[str]) -> int:
        return sum(map(self._executors.run_us.get, functions, _UNKNOWN_US))

    def _send(self, queue: CallQueue, call: Call, executor: Executor | None, now: float) -> bool:
        """Send a call, and those behind it that fit. Returns False if the policy refuses all executors."""
        header, executors = call.header, self._executors
        is_producer = self._inputs.of and self._pacing.needs_check(call, now)
        if is_producer and self._pacing.hold(call, self.waiting, now):
            return True
        route = self.routes[header.target]
        if header.is_dag and (route.kind != queue.kind or not route.is_usual):
            self.waiting.remove(call)  # the DAG or a function was replaced
            self.place([call], now)
            return True
        run_us, request = self._work_us(route.functions), self._request_of(call, route, queue.kind)
        executor = executor or self._choose(queue, call, request, run_us, now)
        if executor is None:
            return False
        if not executor.reports:
            self.splitter.shorten(call, 1, now)
            self._hand_over_call(queue, call, executor, now)
            return True
        if is_producer:  # a producer fills the executor, or a slow round trip would let many pass unchecked
            most, run_us = 1, max(run_us, executors.room_us(executor))
        elif self.waiting.count == 1 or request.references or (call.inputs and self._is_near(queue)):
            most = 1
        else:
            most = self._most_for(executor, call, run_us, now)
        calls = self.waiting.take(queue, call, most)
        self._send_runs(calls, route, executor, run_us, now)
        return True

    def _is_near(self, queue: CallQueue) -> bool:
        return queue not in self.waiting.lanes[queue.kind]

    def _choose(
        self, queue: CallQueue, call: Call, request: Request, run_us: int, now: float
    ) -> Executor | None:
        header, kind = call.header, queue.kind
        if call.inputs and (executor := self._near_data.nearest(call, kind)):
            return executor
        if header.lock and (executor := self._executor_of_lock(call, kind)):
            return executor
        if not header.depth and (executor := self._reserves[kind].executor_for(call.turn, run_us, now)):
            return executor
        return self._choice.for_call(header, request, kind, queue is self.waiting.lanes[kind].any)

    def _most_for(self, executor: Executor, call: Call, run_us: int, now: float) -> int:
        """Return how many calls an executor gets at once. A block with more items is split."""
        if not call.header.is_of_map:
            return self._choice.share_of(executor, run_us, self.waiting.count)
        most = self._choice.items_for(executor, call.header, run_us, self.waiting.count)
        self.splitter.shorten(call, most, now)
        return most

    def _executor_of_lock(self, call: Call, kind: str) -> Executor | None:
        """Return the executor that ran the last call with this lock, if it is idle."""
        address = self._rules.executor_of(call)
        last = None if address is None else self._executors.executors.get(address)
        return last if last and last.has_room and last.kind == kind and not last.runs else None

    def _send_of_function(self, other: Call | None, now: float) -> bool:
        """Send calls of a function with batches or state, unless it is the turn of the `other` call."""
        if (taken := self.functions.take(other, now)) is None:
            return False
        if not taken.executor.takes_runs:
            try:
                self._handover.send_call(taken.calls[0], taken.executor, now)
                self.handed_over += 1
            except RaySchedError as error:
                self._notices.append(Unsendable(taken.calls[0], error))
            return True
        header = taken.calls[0].header
        route, run_us = self.routes[header.target], self._executors.usual_us(header.name)
        self._send_runs(taken.calls, route, taken.executor, run_us, now, taken.is_batch)
        return True

    def _is_short(self, call: Call, kind: str) -> bool:
        return self._reserves[kind].admits(call.turn, self._executors.usual_us(call.header.name))

    def _request_of(self, call: Call, route: Route, kind: str) -> Request:
        """Return the request for the policy. With one machine, it needs no references to data."""
        if len(self._executors.room[kind].by_ip or self._executors.free[kind].by_ip) <= 1:
            return _without_references(route.functions[0])
        return self._request_with_references(call, route.functions[0])

    def _request_with_references(self, call: Call, function: str) -> Request:
        header, arguments = call.header, self._messages.arguments_of(call)
        if not may_refer(arguments):
            return _without_references(function)
        given = header.parse_arguments(arguments)
        return Request(function, [key for each in given for key in references_of(each.values)])

    def _send_runs(
        self, calls: list[Call], route: Route, executor: Executor, run_us: int, now: float,
        is_batch: bool = False,
    ) -> None:  # fmt: skip
        """Send calls to one of our executors in one message. `run_us` is the expected run time of each.

        They have one header, unless they are a batch.
        """
        header, executors = calls[0].header, self._executors
        session = self._sessions.by_address[executor.address]
        message = self._messages.own_part(calls, executor.ip, is_batch, now)
        constant = constant_part(None if is_batch else header, route.functions, route.codes, route.is_pinned)
        numbers = self._sessions.send(session, calls, constant, message)
        sent = Sent(executor.address, session.id, (executors.room[executor.kind].sizes,))
        self._table.transition(calls, SEND, now, sent, runs=numbers)
        count = session.sent + 1 - numbers[0]
        self.sent += count
        if executors.limits_calls:
            executors.note_calls([executor] * (count if is_batch else len(route.functions)))
        if header.is_from_http and (header.has_files or max(map(_size_of, calls)) >= SLOW_JSON_BYTES):
            run_us = LONG_US
        executors.add_runs(executor, run_us, count, now, is_batch)
        executor.client = calls[0].turn
        self._choice.set_last(header.name, executor)

    # --- to original executors ---

    def _hand_over_call(self, queue: CallQueue, call: Call, executor: Executor, now: float) -> None:
        if not self._originals.may_run(call, queue.kind, now):  # executors have come since it was placed
            self.place(self.waiting.take(queue, call, 1), now)
            return
        self.waiting.take(queue, call, 1)
        self._handover.send_call(call, executor, now)
        self.handed_over += 1


_without_references: Final = lru_cache(maxsize=1024)(Request)


def _is_pinned(queue: CallQueue) -> bool:
    return isinstance(queue, FunctionQueue) and queue.key.is_pinned


def _check_functions(plan: Plan, arguments: bytes) -> None:
    for name in given_to_functions(arguments):
        if name not in plan.names:
            hint = f"give arguments for {', '.join(plan.names)}"
            if arguments_of(plan.name) in plan.names:
                hint = "it was written as a Python function, so give its arguments as a list"
            raise InvalidArgumentError(f"DAG {plan.name!r} has no function {name!r}: {hint}")
