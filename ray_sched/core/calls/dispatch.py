"""Is a call sent, does it wait, or is it refused?

It is sent if an executor has room and no other call waits for that: `choice.py` picks the executor, and
`call_messages.py` writes the bytes. Otherwise it waits (`waiting_calls.py`). It is refused if no executor can
come for it.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Final, NamedTuple

from ray_sched.core.calls.call_messages import (
    CallMessages,
    Sends,
    common_fields,
    for_original,
    with_temporary_key,
)
from ray_sched.core.calls.destination import Destination, of_one_shot
from ray_sched.core.calls.waiting_calls import CallerId, CallQueue, WaitingCall, WaitingCalls
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.registry import SEVERAL
from ray_sched.core.placement.availability import LONG_US
from ray_sched.core.placement.choice import Choice
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.executor_table import COUNT_MASK, ExecutorTable
from ray_sched.core.placement.original_executors import (
    check_arguments,
    check_dag_arguments,
    pick_holders,
    runs_on_reporting,
)
from ray_sched.core.placement.reserve import Reserve
from ray_sched.core.placement.scaling import ToAdd
from ray_sched.core.policies import Policy, Rng
from ray_sched.core.stats.arrivals import MAX_NAME, Arrivals
from ray_sched.core.stats.history import Decisions
from ray_sched.errors import BadMessageError, NoResourcesError, NoSuchDagError, RaySchedError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, kinds
from ray_sched.wire.codec import parse
from ray_sched.wire.kinds import CPU

Dispatched = tuple[str, Sends]
"""The id for the reply, and the messages to send; none if the call waits. A plain tuple, because making a
named one takes as long as choosing an executor."""

ALIKE: Final = attrgetter(
    "name", "reply_to", "response_key", "once", "kind", "depth", "priority", "consistency"
)
"""What matters of a call here, besides its id and its arguments."""

NO_EXECUTOR_S: Final = 60.0
"""Time that calls wait while no executor is known that could run them, and no further one is going to start:
it may be restarting."""


class Followers(NamedTuple):
    calls: list[WaitingCall]
    numbers: list[int]
    """Of their runs."""
    messages: list[bytes]


class Dispatcher:
    def __init__(
        self,
        table: ExecutorTable,
        plans: Mapping[str, Plan],
        policy: Policy,
        rng: Rng,
        arrivals: Arrivals,
        remembered: int = 1000,
        *,
        max_waiting_calls: int = 1_000_000,
        max_waiting_bytes: int = 2**30,
        refuses_when_overloaded: bool = True,
        first_number: int = 1,
        ingress: int = 0,
        known_kinds: Sequence[str] = kinds.BUILT_IN,
    ) -> None:
        """`remembered` is the number of decisions that are kept for `ray-sched why`.

        If `refuses_when_overloaded`, a call is refused when the policy's limits leave no executor for it.
        For `ingress` see `CallMessages`.
        """
        self.decisions = Decisions(remembered)
        self.waiting = WaitingCalls(max_waiting_calls, max_waiting_bytes)
        self._remember = self.decisions.add
        self._table = table
        self._plans = plans
        self._policy = policy
        self._choice = Choice(table, policy, rng)
        self._reserves = {kind: Reserve(table, kind) for kind in known_kinds}
        self._rng = rng
        self._arrivals = arrivals
        self._refuses_when_overloaded = refuses_when_overloaded
        self.ingress = ingress
        self.messages = CallMessages(ingress)
        self._process = ingress << 96
        self._numbers = itertools.count(first_number)
        self._no_executor_since: dict[CallQueue, float] = {}
        self.to_add = ToAdd()
        self._known_kinds = known_kinds
        self.function_kinds: Mapping[str, str] = {}
        """The kinds of executors with which functions were registered."""

    def new_id(self) -> str:
        """Return a random UUID (version 4). It depends on the process, too, because `policy.seed` makes the
        random numbers repeat after a restart."""
        digits = (self._rng.getrandbits(128) ^ self._process).to_bytes(16, "big").hex()
        return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:]}"

    def has_received_all(self, status: internal_pb2.ThreadStatus) -> bool:
        """Return whether no call is on its way to the executor that reports this."""
        executor = self._table.executors.get((status.ip, status.tid))
        return executor is not None and executor.sent == self._received(status)

    def _received(self, status: internal_pb2.ThreadStatus) -> int:
        """Return how many runs from here the executor has received."""
        numbers = [number & COUNT_MASK for number in status.received if number >> 32 == self.ingress]
        return numbers[-1] if numbers else 0

    def on_load(self, address: Address, status: internal_pb2.ThreadStatus, now: float) -> None:
        if not status.open and self._table.is_still_idle(address, status.least_depth, now):
            return
        received = self._received(status)
        for run in status.run_times:
            if len(run.function) <= MAX_NAME and not (run.is_first and run.function in self._table.run_us):
                self._table.set_run_time(run.function, run.microseconds)
        self._table.on_load(address, received, status.open, status.least_depth, now)

    # --- new calls ---

    def place(
        self, call: cb.FunctionCall, now: float, client: CallerId = b"", message: bytes = b""
    ) -> Dispatched:
        """Place a one-shot call, or let it wait. `message` is the serialized call, if the caller has it.

        Raises NoResourcesError, BadMessageError.
        """
        name, key, id = call.name, call.response_key or call.id, call.id
        if not name:
            raise BadMessageError("a call has to name its function")
        kind = call.kind or self.function_kinds.get(name.removesuffix(SEVERAL), CPU)
        if kind not in self._known_kinds:
            raise BadMessageError(kinds.unknown(kind, self._known_kinds))
        message, queue = message or call.SerializeToString(), self.waiting.lanes[kind].one_shot
        client, depth, run_us = call.reply_to or client, call.depth, self._table.run_us.get(name, LONG_US)
        executor = None if depth else self._reserved_for(queue, client, run_us, now)
        if executor is None and queue.deepest < 0:
            executor = self._choice.for_call(name, kind, message, now, call)
        if executor is None and not depth and (queue.deepest < 0 or queue in self._no_executor_since):
            self._check_may_wait(name, kind, id or key, now)
        if not key:
            key = self.new_id()
            message = with_temporary_key(message, key)
        if executor is None:
            number, to = next(self._numbers), of_one_shot(call, key)
            fields = (
                number,
                False,
                name,
                key,
                message,
                now,
                0.0,
                to,
                False,
                client,
                depth,
                call.priority,
                kind,
            )
            self.waiting.add(queue, tuple.__new__(WaitingCall, fields))
            return key, []
        executor.client = client
        return self._send_call(name, id, key, message, executor, now, now)

    def queue_alike(self, call: cb.FunctionCall, messages: Mapping[str, bytes], now: float) -> None:
        """Let calls wait that are `ALIKE` to an accepted one; `messages` has them by their ids. They are sent
        together if there is room. Raises QueueFullError."""
        name, reply_to, depth, priority = call.name, call.reply_to, call.depth, call.priority
        kind = call.kind or self.function_kinds.get(name.removesuffix(SEVERAL), CPU)
        to, rest = of_one_shot(call, "")[3:], (False, reply_to, depth, priority, kind)
        calls = [
            tuple.__new__(WaitingCall, (number, False, name, id, body, now, 0.0, (id, "", id, *to), *rest))
            for (id, body), number in zip(messages.items(), self._numbers, strict=False)
        ]
        self.waiting.add(self.waiting.lanes[kind].one_shot, *calls)

    def place_dag(
        self, call: cb.DagCall, now: float, unix_s: float, call_id: str = "", client: CallerId = b""
    ) -> Dispatched:
        """Place every function of a DAG call, or let the call wait. Raises NoSuchDagError,
        NoResourcesError, BadMessageError."""
        call_id = call_id or call.id
        try:
            plan = self._plan(call.name)
        except NoSuchDagError as error:
            self._remember((now, call_id, call.output_key, call.name, (), (), (), str(error), now))
            raise
        call_id = call_id or self.new_id()
        if not runs_on_reporting(self._table, plan):
            dispatched = self._call_holders(plan, call, call_id, now, unix_s)
            if dispatched is not None:
                return dispatched
        queue, client = self._queue_of(plan), call.client_id or call.reply_to or client
        run_us = self._work_us(plan)
        executor = None if call.depth else self._reserved_for(queue, client, run_us, now)
        if executor is not None or (queue.deepest < 0 and self._table.room[queue.kind].available.items):
            return self._send_dag(plan, call, call_id, now, unix_s, now, client, run_us, executor)
        response_id, continued = call.output_key or call_id, call.HasField("continuation")
        to = Destination.of_dag_call(call, response_id).plain()
        number, body = next(self._numbers), call.SerializeToString()
        self.waiting.add(
            queue,
            WaitingCall(
                number, True, plan.name, call_id, body, now, unix_s, to, continued, client, call.depth,
                call.priority,
            ),
        )  # fmt: skip
        return response_id, []

    def continue_dag(self, continuation: cb.Continuation, now: float, unix_s: float) -> Dispatched:
        """Call the next DAG with the result of the last one as a further argument of its source functions."""
        call = continuation.call
        call.name = continuation.name
        plan = self._plans.get(call.name)
        result = parse(cb.Value, continuation.result)
        if plan is not None:
            for position, _ in plan.sources:
                call.function_args[plan.names[position]].values.append(result)
        return self.place_dag(call, now, unix_s, continuation.id)

    # --- waiting calls ---

    def next_waiting(self, now: float) -> tuple[WaitingCall, Dispatched | RaySchedError] | None:
        """Take the next waiting call for which an executor has room, with what to send, or with an error
        if it can no longer run. Return None if there is none."""
        while True:
            found = self._next_with_room()
            if found is None:
                return None
            queue, call, executor = found
            if self.waiting.take(queue, call) is None:
                continue
            plan = self._plans.get(call.name) if call.is_dag else None
            if plan is None or (other := self._queue_of(plan)) is queue:
                break
            self.waiting.restore(other, call)
        reserve, run_us = self._reserves[queue.kind], self._run_us(call)
        if not call.depth and reserve.is_light(call.client, run_us):
            reserve.note(call.client, run_us, now)
            if reserve.executor is not None and reserve.has_room:
                executor = reserve.executor
        try:
            if call.is_dag:
                plan, message = self._plan(call.name), cb.DagCall.FromString(call.body)
                return call, self._send_dag(
                    plan, message, call.id, now, call.unix_s, call.at, call.client, run_us, executor
                )
            executor = executor or self._choice.for_waiting(call, self.waiting.count, now)
            if executor is None:  # the policy refuses all of them
                self.waiting.restore(queue, call)
                return None
            executor.client = call.client
            return call, self._send_call(call.name, call.to[0], call.id, call.body, executor, now, call.at)
        except RaySchedError as error:
            self.note_failed(call, error, now)
            return call, error

    def follow(self, sent: WaitingCall, executor: Executor, now: float) -> Followers | None:
        """Take the waiting calls that follow one from `next_waiting` to its executor, if there are any."""
        table, name = self._table, sent.name
        if sent.is_dag or not executor.reports or not self.waiting.count or table.limits_calls:
            return None
        most = self._choice.room_behind(sent, self.waiting.count, now)
        calls = self.waiting.take_behind(self.waiting.lanes[sent.kind].one_shot, sent, most)
        if not calls:
            return None
        sizes = table.room[executor.kind].sizes
        self.decisions.extend([(now, call.to[0], call.id, name, executor, sizes, call.at) for call in calls])
        self._arrivals.on_function(name, len(calls))
        numbers = [(executor.sent + runs) & COUNT_MASK for runs in range(1, len(calls) + 1)]
        table.add_run(executor, table.run_us.get(name, LONG_US), now, len(calls))
        return Followers(
            calls, numbers, self.messages.one_shots(name, [call.body for call in calls], numbers)
        )

    def _next_with_room(self) -> tuple[CallQueue, WaitingCall, Executor | None] | None:
        """Return the call whose turn it is with its queue, and the executor if there is no choice."""
        table, lanes = self._table, self.waiting.lanes
        for kind, (one_shot, dags) in lanes.items():
            has_room = table.room[kind].available.items
            if has_room and dags.deepest >= 0:  # the deepest call first, then the oldest
                ready = [(queue, queue.first(), None) for queue in (one_shot, dags) if queue.deepest >= 0]
                return min(ready, key=lambda each: (-each[1].depth, each[1].at))
            if one_shot.deepest >= 0 and (has_room or table.free[kind].available.items):
                return one_shot, one_shot.first(), None
        for executor in table.deep_room:
            for queue in lanes[executor.kind]:
                if queue.deepest >= max(1, executor.least_depth):
                    return queue, queue.first(), executor
            if not executor.least_depth:  # it is reserved
                admitted = [(q, call, executor) for q in lanes[executor.kind] if (call := self._admitted(q))]
                if admitted:
                    return min(admitted, key=lambda each: each[1].at)
        return None

    def note_failed(self, call: WaitingCall, error: RaySchedError, now: float) -> None:
        """Remember that a call will not be sent."""
        id, _, key, *_ = call.to
        self._remember((now, id, key, call.name, (), (), (), str(error), call.at))

    def take_expired(self, now: float) -> Iterator[tuple[WaitingCall, RaySchedError]]:
        """Take the calls that have waited too long for an executor. Call this at each heartbeat."""
        for reserve in self._reserves.values():
            reserve.age(now)
        for queue in self.waiting.queues:
            to_add = self.to_add[queue.kind]
            if queue.deepest < 0 or self._can_run(queue) or not to_add:
                self._no_executor_since.pop(queue, None)
                continue
            waited_s = now - self._no_executor_since.setdefault(queue, now)
            # Executors of the built-in kinds may also be started by hand.
            is_hopeless = queue.kind not in kinds.BUILT_IN and not self._may_come(queue.kind, now)
            if waited_s >= NO_EXECUTOR_S or is_hopeless:
                while queue.deepest >= 0:
                    call = self.waiting.take(queue)
                    if call is not None:
                        when = "can start" if is_hopeless else f"was known for {NO_EXECUTOR_S:g} s"
                        reason = f"no {kinds.noun(queue.kind)} for {call.name!r} {when}: {to_add}"
                        error = NoResourcesError(reason)
                        self.note_failed(call, error, now)
                        yield call, error

    def restore(self, calls: Iterable[WaitingCall], now: float) -> None:
        """Continue with the calls that an earlier process accepted and did not send."""
        waiting = self.waiting
        for call in calls:
            plan = self._plans.get(call.name) if call.is_dag else None
            lane = waiting.lanes[call.kind]
            queue = lane.dags if call.is_dag else lane.one_shot
            waiting.restore(
                queue if plan is None else self._queue_of(plan), call._replace(at=min(call.at, now))
            )

    def _queue_of(self, plan: Plan) -> CallQueue:
        """Return the queue in which calls of a DAG wait: that for its first function, unless executors of
        another kind have to start before."""
        kind = plan.kinds[0]
        if len(plan.kinds) > 1:
            reporting = self._table.reporting
            kind = next((each for each in plan.kinds if not reporting[each] and not self.to_add[each]), kind)
        return self.waiting.lanes[kind].dags

    def _can_run(self, queue: CallQueue) -> bool:
        """Return whether a known executor could run calls of the queue, however busy it is."""
        table = self._table
        return bool(table.reporting[queue.kind]) or (
            queue is self.waiting.lanes[queue.kind].one_shot and bool(table.for_one_shots(queue.kind))
        )

    def _may_come(self, kind: str, now: float) -> bool:
        """Return whether executors start by themselves, or have all ended a short time ago: they usually
        restart."""
        return not self.to_add[kind] or now - self._table.reported_at.get(kind, -math.inf) < NO_EXECUTOR_S

    def _awaits_executors(self, plan: Plan, now: float) -> bool:
        """Return whether a DAG has to wait until executors start, because no present one holds its
        functions."""
        is_held = all(map(self._table.functions.__contains__, plan.names))
        return not is_held and self._may_come(plan.kinds[0], now)

    def _check_may_wait(self, name: str, kind: str, id: str, now: float) -> None:
        """Raise NoResourcesError if no known executor could run a one-shot call, or if the policy's limits
        leave none."""
        able = self._table.for_one_shots(kind)
        overloaded = sum(e.overloaded and not e.suspected for e in able)
        if not able and self._may_come(kind, now):
            return
        if not able:
            refused = f"no {kinds.noun(kind)} is known that could run {name!r}: {self.to_add[kind]}"
        elif overloaded and overloaded == len(able) and self._refuses_when_overloaded:
            limits = "policy.max_recent_calls, policy.max_utilization"
            refused = f"all {overloaded} executors for {name!r} are overloaded ({limits}): try again"
        else:
            return
        self._remember((now, id, "", name, (name,), (), ((0, overloaded),), refused, now))
        raise NoResourcesError(refused)

    def _check_known(self, kind: str) -> None:
        if not self._table.reporting[kind]:
            raise NoResourcesError(
                f"no {kinds.noun(kind)} is known: {self.to_add[kind] or 'wait until one has started'}"
            )

    # --- the executor for short calls ---

    def _reserved_for(self, queue: CallQueue, client: CallerId, run_us: int, now: float) -> Executor | None:
        """Take in a new call. Return the reserved executor if it gets the call now."""
        reserve = self._reserves.get(queue.kind)
        if reserve is None:  # the DAG is from before a change of the settings
            return None
        reserve.note(client, run_us, now)
        if reserve.executor is None or not reserve.has_room or not reserve.admits(client, run_us):
            return None
        return None if self._admitted(queue) else reserve.executor

    def _admitted(self, queue: CallQueue) -> WaitingCall | None:
        return queue.first_of(lambda call: self._reserves[queue.kind].admits(call.client, self._run_us(call)))

    def _run_us(self, call: WaitingCall) -> int:
        if not call.is_dag:
            return self._table.run_us.get(call.name, LONG_US)
        return self._work_us(self._plans[call.name]) if call.name in self._plans else 0

    def _work_us(self, plan: Plan) -> int:
        return sum([self._table.run_us.get(name, LONG_US) for name in plan.names])

    # --- sending ---

    def _send_call(
        self, name: str, id: str, key: str, message: bytes, executor: Executor, now: float, came_at: float
    ) -> Dispatched:
        table = self._table
        if not executor.reports:
            check_arguments(executor, name, cb.FunctionCall.FromString(message).arguments)
        self._remember((now, id or key, key, name, executor, table.room[executor.kind].sizes, came_at))
        if table.limits_calls:
            table.note_calls((executor,))
        self._arrivals.on_function(name)
        if not executor.reports:
            table.book(executor)
            return key, for_original(message, key, executor)
        self._choice.set_last(name, executor)
        number = table.add_run(executor, table.run_us.get(name, LONG_US), now)
        return key, self.messages.one_shot(name, message, executor, number)

    def _plan(self, name: str) -> Plan:
        plan = self._plans.get(name)
        if plan is None:
            raise NoSuchDagError(f"no DAG {name!r} exists: create it first; ray-sched status lists the DAGs")
        return plan

    def _send_dag(
        self, plan: Plan, call: cb.DagCall, call_id: str, now: float, unix_s: float, came_at: float,
        client: CallerId, run_us: int, executor: Executor | None,
    ) -> Dispatched:  # fmt: skip
        """Place a DAG call on executors that report their load. One of them has room: `executor`, if
        given."""
        fields, requests = common_fields(plan, call, call_id, unix_s)
        sizes = [self._table.room[plan.kinds[0]].sizes]
        if plan.is_chain:
            executor = executor or self._choice.for_chain(plan, requests, now)
            self._choice.set_last(plan.name, executor)
            number = self._table.add_run(executor, run_us, now)
            picked, sends = [executor] * len(plan.names), self.messages.chain(plan, fields, executor, number)
        else:
            for kind in plan.kinds:
                self._check_known(kind)  # before any run is counted
            picked, numbers = self._choice.for_branches(plan, requests, executor, now)
            sends = self.messages.branches(plan, fields, picked, numbers)
        for each in picked:
            each.client = client
        return self._dag_sent(plan, call, call_id, sends, picked, sizes, now, came_at)

    def _call_holders(
        self, plan: Plan, call: cb.DagCall, call_id: str, now: float, unix_s: float
    ) -> Dispatched | None:
        """Place a DAG call on original executors. Return None if it has to wait until others start."""
        fields, requests = common_fields(plan, call, call_id, unix_s)
        picked = pick_holders(self._table, self._policy, self._rng, plan, requests)
        names, holders = plan.names[: len(picked) + 1], self._table.functions
        sizes = [holders[name].sizes if name in holders else (0, 0) for name in names]
        if len(picked) == len(plan.names):
            check_dag_arguments(plan, call, picked)
            sends = self.messages.branches(plan, fields, picked)
            return self._dag_sent(plan, call, call_id, sends, picked, sizes, now, now)
        if self._awaits_executors(plan, now):
            return None
        refused = f"no executor can take {names[-1]!r} of DAG {plan.name!r} now: try again"
        self._remember((now, call_id, call.output_key, plan.name, plan.names, picked, sizes, refused, now))
        raise NoResourcesError(refused)

    def _dag_sent(
        self, plan: Plan, call: cb.DagCall, call_id: str, sends: Sends, picked: Sequence[Executor],
        sizes: Sequence[tuple[int, int]], now: float, came_at: float,
    ) -> Dispatched:  # fmt: skip
        output_key = call.output_key
        self._remember((now, call_id, output_key, plan.name, plan.names, picked, sizes, "", came_at))
        self._table.note_calls(picked)
        self._arrivals.on_dag(plan.name, plan.names, now)
        return output_key or call_id, sends
