"""Which executor gets a call?

Executors that report their load get a call if they have room (`availability.py`): first the one that ran the
function last if it should be idle by now, then an idle one that has the function's code or the data, then the
one that the policy picks (`policies/`). If none has room, the call waits (`waiting_calls.py`). A chain runs
on one executor. In other DAGs, the first function waits for room, and the others go to the executors with
the least work.

Executors of the original Cloudburst do not report their load. They get one-shot calls one at a time. They
never say when a function of a DAG is done, so DAG calls go at once to the executors that hold the functions.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, NoReturn

from ray_sched.core.arrivals import MAX_NAME, Arrivals
from ray_sched.core.availability import LONG_US
from ray_sched.core.dags import Plan
from ray_sched.core.destination import Destination, of_one_shot
from ray_sched.core.executor import Address, Executor
from ray_sched.core.executor_table import COUNT_MASK, ExecutorPool, ExecutorTable
from ray_sched.core.history import Decisions
from ray_sched.core.policies import Policy, Request, Rng, any_reachable
from ray_sched.core.references import may_refer, references_of
from ray_sched.core.registry import SEVERAL
from ray_sched.core.scaling import ToAdd
from ray_sched.core.schedules import ID, common_fields
from ray_sched.core.waiting_calls import CallQueue, WaitingCall, WaitingCalls
from ray_sched.errors import BadMessageError, NoResourcesError, NoSuchDagError, RaySchedError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, kinds
from ray_sched.wire.codec import FIXED_64, delimited, parse, varint
from ray_sched.wire.kinds import CPU

CALL, SCHEDULE, TRIGGER = "call", "schedule", "trigger"
"""The kinds of message that a call sends, named as their ports in `Layout`."""

Sends = list[tuple[Executor, str, bytes]]
"""Executor, kind of message, and bytes, in the order in which they are sent."""
Dispatched = tuple[str, Sends]
"""The id for the reply, and the messages to send; none if the call waits. A plain tuple, because making a
named one takes as long as choosing an executor."""

SAMPLE_SIZE: Final = 8
"""Executors that are compared to find one with little work, or one that has the code."""
ANSWERED_S: Final = 0.00025
"""After this time and its usual run time, a call probably has its result, although its executor has not
reported that yet. This executor is the fastest one for the next call: its processor caches have the code."""
REPORTED_S: Final = 0.03
"""If it has not reported that by now, it is busy."""
NO_EXECUTOR_S: Final = 60.0
"""Time that calls wait while no executor is known that could run them, and no further one is going to start:
it may be restarting."""
MAX_LAST_EXECUTORS: Final = 100_000

RESPONSE_KEY: Final = cb.FunctionCall.RESPONSE_KEY_FIELD_NUMBER
TEMPORARY: Final = cb.FunctionCall(temporary=True).SerializeToString()
NUMBER_TAG: Final = varint(cb.FunctionCall.NUMBER_FIELD_NUMBER << 3 | FIXED_64)
"""The fields `number` and `code` have the same numbers in a schedule."""
CODE_TAG: Final = varint(cb.FunctionCall.CODE_FIELD_NUMBER << 3 | FIXED_64)
WHOLE: Final = cb.DagSchedule(whole=True).SerializeToString()


ONE: Final = (1, 0)
"""The `sizes` of a pool with one executor, which is not overloaded."""

request_without_references: Final = lru_cache(maxsize=1024)(Request)
"""Cached, because calls name the same functions again and again."""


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
        `ingress` is a random number of 32 bits for each process. Executors report with it whose calls they
        count.
        """
        self.decisions = Decisions(remembered)
        self.waiting = WaitingCalls(max_waiting_calls, max_waiting_bytes)
        self._remember = self.decisions.add
        self._table = table
        self._plans = plans
        self._policy = policy
        self._prefers_code = getattr(policy, "prefers_code", False)
        self._rng = rng
        self._arrivals = arrivals
        self._refuses_when_overloaded = refuses_when_overloaded
        self.ingress = ingress
        self._ingress = ingress.to_bytes(4, "little")
        self._process = ingress << 96
        self._numbers = itertools.count(first_number)
        self._codes: dict[str, bytes] = {}
        """When each function was registered, as the field `code` of a call."""
        self._chain_codes: dict[str, bytes] = {}
        """The same, as the field `codes` of the schedule of a chain."""
        self._last_executors: dict[str, Executor] = {}
        """The executor that got each function or chain last. It has the code."""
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

    def set_code(self, function: str, registered_us: int) -> None:
        """A function was registered. Calls from now on run its new code."""
        self._codes[function] = CODE_TAG + registered_us.to_bytes(8, "little")
        self._chain_codes[function] = cb.DagSchedule(codes={function: registered_us}).SerializeToString()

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
            if len(run.function) <= MAX_NAME:
                self._table.set_run_time(run.function, run.microseconds)
        self._table.on_load(address, received, status.open, status.least_depth, now)

    # --- new calls ---

    def call(
        self, call: cb.FunctionCall, now: float, client: bytes = b"", message: bytes = b""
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
        executor = self._pick_for_call(name, kind, message, now, call) if queue.deepest < 0 else None
        if executor is None and not call.depth and (queue.deepest < 0 or queue in self._no_executor_since):
            self._check_may_wait(name, kind, id or key, now)
        if not key:
            key = self.new_id()
            message += delimited(RESPONSE_KEY, key.encode()) + TEMPORARY
        if executor is None:
            to = of_one_shot(call, key)
            number, depth = next(self._numbers), call.depth
            self.waiting.add(
                queue,
                WaitingCall(
                    number, False, name, key, message, now, 0.0, to, False, client, depth, call.priority, kind
                ),
            )
            return key, []
        return self._send_call(name, id, key, message, executor, now, now)

    def call_dag(
        self, call: cb.DagCall, now: float, unix_s: float, call_id: str = "", client: bytes = b""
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
        if not self._runs_on_reporting(plan):
            dispatched = self._call_holders(plan, call, call_id, now, unix_s)
            if dispatched is not None:
                return dispatched
        queue = self._queue_of(plan)
        if queue.deepest < 0 and self._table.room[queue.kind].available.items:
            return self._send_dag(plan, call, call_id, now, unix_s, now)
        response_id, continued = call.output_key or call_id, call.HasField("continuation")
        to = Destination.of_dag_call(call, response_id).plain()
        number, body, client_id = next(self._numbers), call.SerializeToString(), call.client_id or client
        self.waiting.add(
            queue,
            WaitingCall(
                number, True, plan.name, call_id, body, now, unix_s, to, continued, client_id, call.depth,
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
        return self.call_dag(call, now, unix_s, continuation.id)

    # --- waiting calls ---

    def next_waiting(self, now: float) -> tuple[WaitingCall, Dispatched | RaySchedError] | None:
        """Take the next waiting call for which an executor has room, with what to send, or with an error
        if it can no longer run. Return None if there is none."""
        call = None
        while call is None:
            found = self._ready_queue()
            if found is None:
                return None
            queue, executor = found
            call = self.waiting.take(queue)
            plan = self._plans.get(call.name) if call is not None and call.is_dag else None
            other = queue if plan is None or executor is not None else self._queue_of(plan)
            if call is not None and other is not queue:
                self.waiting.restore(other, call)
                call = None
        try:
            if call.is_dag:
                message = cb.DagCall.FromString(call.body)
                plan = self._plan(call.name)
                return call, self._send_dag(plan, message, call.id, now, call.unix_s, call.at, executor)
            executor = executor or self._pick_for_call(call.name, call.kind, call.body, now)
            if executor is None:  # the policy refuses all of them
                self.waiting.restore(queue, call)
                return None
            return call, self._send_call(call.name, call.to[0], call.id, call.body, executor, now, call.at)
        except RaySchedError as error:
            self.note_failed(call, error, now)
            return call, error

    def note_failed(self, call: WaitingCall, error: RaySchedError, now: float) -> None:
        """Remember that a call will not be sent."""
        id, _, key, *_ = call.to
        self._remember((now, id, key, call.name, (), (), (), str(error), call.at))

    def take_expired(self, now: float) -> Iterator[tuple[WaitingCall, RaySchedError]]:
        """Take the calls that have waited too long for an executor that could run them."""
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

    def _ready_queue(self) -> tuple[CallQueue, Executor | None] | None:
        """Return the queue whose turn it is, and the executor if there is no choice."""
        table, waiting = self._table, self.waiting
        for kind, (one_shot, dags) in waiting.lanes.items():
            has_room = table.room[kind].available.items
            if has_room and dags.deepest >= 0:  # the deepest call first, then the oldest
                ready = [one_shot, dags] if one_shot.deepest >= 0 else [dags]
                return min(ready, key=lambda queue: (-queue.deepest, queue.first().at)), None
            if one_shot.deepest >= 0 and (has_room or table.free[kind].available.items):
                return one_shot, None
        for executor in table.deep_room:
            for queue in waiting.lanes[executor.kind]:
                if queue.deepest >= executor.least_depth:
                    return queue, executor
        return None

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

    # --- the choice of an executor ---

    def _pick_for_call(
        self, name: str, kind: str, message: bytes, now: float, call: cb.FunctionCall | None = None
    ) -> Executor | None:
        """Return the executor for a one-shot call; None if it has to wait."""
        table = self._table
        room, free = table.room[kind], table.free[kind]
        if len(room.by_ip) == 1 and not free.by_ip:  # it does not matter where the data is
            return self._pick_with_room(room, request_without_references(name), name, now)
        if call is None:
            call = cb.FunctionCall.FromString(message)
        if call.source_hint == cb.STORAGE:
            near = self._pick_near(room, call.locations) or self._pick_near(free, call.locations)
            if near is not None:
                return near
        # On a single machine all executors are as near to the data.
        refers = len((room if room.available.items else free).by_ip) > 1 and may_refer(message)
        request = (
            Request(name, references_of(call.arguments.values))
            if refers
            else request_without_references(name)
        )
        if room.available.items:
            return self._pick_with_room(room, request, name, now)
        executor = self._policy.pick(free, request, table, self._rng)
        if executor is not None and executor.suspected:  # the policy also picks overloaded ones at random
            executor = any_reachable(free, self._rng)
        return executor

    def _pick_near(self, candidates: ExecutorPool, locations: Iterable[str]) -> Executor | None:
        near = [ip for ip in locations if ip in candidates.by_ip]
        if not near:
            return None
        neighbours = candidates.by_ip[near[int(self._rng.random() * len(near))]]
        return neighbours[int(self._rng.random() * len(neighbours))]

    def _last_idle(self, room: ExecutorPool, name: str, now: float) -> Executor | None:
        """Return the executor that ran the function last, if it is one of the pool and idle."""
        last = self._last_executors.get(name)
        if last is None or not last.has_room or last not in room:
            return None
        since_s = now - last.sent_at
        is_idle = not last.left_us or last.runs[-1] / 1e6 + ANSWERED_S < since_s < REPORTED_S
        return last if is_idle else None

    def _pick_with_room(self, room: ExecutorPool, request: Request, name: str, now: float) -> Executor:
        """Return one of the pool, which is not empty. An idle one that has the code or the data is
        preferred."""
        last = self._last_idle(room, name, now) if self._prefers_code else None
        if self._prefers_code and not request.references:
            if last is not None:
                return last
            holders = self._table.functions.get(request.function)
            if holders is not None:
                for executor in holders.available.items[:SAMPLE_SIZE]:
                    if executor.has_room and not executor.left_us and executor in room:
                        return executor
        picked = self._policy.pick(room, request, self._table, self._rng) or room.at(0)
        if last is not None and last.ip == picked.ip:  # it has the code, and the data is as near
            return last
        if not picked.left_us:
            return picked
        others = room.by_ip[picked.ip].items if request.references else room.available.items  # with the data
        if len(others) > SAMPLE_SIZE:
            start = int(self._rng.random() * (len(others) - SAMPLE_SIZE + 1))
            others = others[start : start + SAMPLE_SIZE]
        for executor in others:
            if executor.left_us < picked.left_us:
                picked = executor
        return picked

    def _pick_least_busy(self, kind: str) -> Executor:
        """Return the least busy one of a random sample. Raises NoResourcesError."""
        self._check_known(kind)
        sample = known = self._table.reporting[kind].items
        if len(known) > SAMPLE_SIZE:
            sample = [known[int(self._rng.random() * len(known))] for _ in range(SAMPLE_SIZE)]
        return min(sample, key=lambda e: (e.suspected, e.others + len(e.runs), e.left_us))

    def _check_known(self, kind: str) -> None:
        if not self._table.reporting[kind]:
            raise NoResourcesError(
                f"no {kinds.noun(kind)} is known: {self.to_add[kind] or 'wait until one has started'}"
            )

    def _runs_on_reporting(self, plan: Plan) -> bool:
        """Return whether a DAG runs on executors that report their load.

        These can run functions that are not pinned there. But a function that is pinned only on executors
        that do not report has to run there.
        """
        table = self._table
        if not table.reported_at or not (reporting := sum(map(len, table.reporting.values()))):
            return False
        if reporting == len(table.executors):
            return True
        for name in plan.names:
            holders = table.functions.get(name)
            if holders is not None and not any(executor.reports for executor in holders):
                return False
        return True

    # --- messages ---

    def _send_call(
        self, name: str, id: str, key: str, message: bytes, executor: Executor, now: float, came_at: float
    ) -> Dispatched:
        table = self._table
        self._remember((now, id or key, key, name, executor, table.room[executor.kind].sizes, came_at))
        table.note_calls((executor,))
        self._arrivals.on_function(name)
        if executor.reports:
            run_us = table.run_us.get(name, LONG_US)
            message += self._codes.get(name.removesuffix(SEVERAL), b"") + self._number(executor, run_us, now)
            self._set_last_executor(name, executor)
        else:
            table.book(executor)
            message = message.removesuffix(TEMPORARY)
            if not cb.FunctionCall.FromString(
                message
            ).response_key:  # the only place that it knows for a result
                message += delimited(RESPONSE_KEY, key.encode())
        return key, [(executor, CALL, message)]

    def _number(self, executor: Executor, run_us: int, now: float) -> bytes:
        """Count a run, and return its number as a field."""
        return NUMBER_TAG + self._table.add_run(executor, run_us, now).to_bytes(4, "little") + self._ingress

    def _set_last_executor(self, name: str, executor: Executor) -> None:
        if len(self._last_executors) >= MAX_LAST_EXECUTORS:
            self._last_executors.clear()
        self._last_executors[name] = executor

    def _plan(self, name: str) -> Plan:
        plan = self._plans.get(name)
        if plan is None:
            raise NoSuchDagError(f"no DAG {name!r} exists: create it first; ray-sched status lists the DAGs")
        return plan

    def _send_dag(
        self, plan: Plan, call: cb.DagCall, call_id: str, now: float, unix_s: float, came_at: float,
        executor: Executor | None = None,
    ) -> Dispatched:  # fmt: skip
        """Place a DAG call on executors that report their load. One of them has room: `executor`, if
        given."""
        fields, requests = common_fields(plan, call, call_id, unix_s)
        first = plan.functions[plan.sources[0][0]]
        sizes = [self._table.room[first.kind].sizes]
        if plan.is_chain:
            executor = executor or self._pick_for_chain(plan, requests, now)
            run_us = sum([self._table.run_us.get(name, LONG_US) for name in plan.names])
            fields += [self._chain_codes.get(name, b"") for name in plan.names]
            message = first.schedule + b"".join(fields) + WHOLE + self._number(executor, run_us, now)
            sends = [(executor, SCHEDULE, message)]
            return self._dag_sent(
                plan, call, call_id, sends, [executor] * len(plan.names), sizes, now, came_at
            )
        picked, numbers = self._place_branches(plan, requests, executor, now)
        fields += [each.entry(name) for each, name in zip(picked, plan.names, strict=True)]
        common, codes = b"".join(fields), self._codes
        sends = [
            (each, SCHEDULE, function.schedule + common + codes.get(function.name, b"") + number)
            for function, each, number in zip(plan.functions, picked, numbers, strict=True)
        ]
        sends += _triggers(plan, call_id, picked)
        return self._dag_sent(plan, call, call_id, sends, picked, sizes, now, came_at)

    def _pick_for_chain(self, plan: Plan, requests: Mapping[str, Request], now: float) -> Executor:
        first = plan.functions[plan.sources[0][0]]
        request = first.request
        if requests:  # this executor reads the data of all functions
            request = Request(first.name, [key for each in requests.values() for key in each.references])
        executor = self._pick_with_room(self._table.room[first.kind], request, plan.name, now)
        self._set_last_executor(plan.name, executor)
        return executor

    def _place_branches(
        self, plan: Plan, requests: Mapping[str, Request], executor: Executor | None, now: float
    ) -> tuple[list[Executor], list[bytes]]:
        """Return the executor of each function, and the number of its run."""
        table = self._table
        for kind in plan.kinds:
            self._check_known(kind)  # before any run is counted
        places: dict[int, tuple[Executor, bytes]] = {}
        # The sources come first, because they can start at once. Each run counts for the next choice.
        for position in dict.fromkeys([*(position for position, _ in plan.sources), *range(len(plan.names))]):
            function = plan.functions[position]
            room = table.room[function.kind]
            if executor is None and room.available.items:
                request = requests.get(function.name, function.request)
                executor = self._pick_with_room(room, request, function.name, now)
            executor = executor or self._pick_least_busy(function.kind)
            run_us = table.run_us.get(function.name, LONG_US)
            places[position] = executor, self._number(executor, run_us, now)
            executor = None
        picked, numbers = zip(*(places[position] for position in range(len(places))), strict=True)
        return [*picked], [*numbers]

    def _call_holders(
        self, plan: Plan, call: cb.DagCall, call_id: str, now: float, unix_s: float
    ) -> Dispatched | None:
        """Place a DAG call on the executors that hold its functions and do not report their load. Return None
        if it has to wait until others start."""
        holders, table, rng, pick = self._table.functions, self._table, self._rng, self._policy.pick
        fields, requests = common_fields(plan, call, call_id, unix_s)
        picked: list[Executor] = []
        for name, request in plan.requests:
            pool = holders.get(name)
            executor = None
            if pool is not None:
                if self._prefers_code and pool.sizes == ONE:
                    executor = pool.available.items[0]
                else:
                    executor = pick(pool, requests.get(name, request) if requests else request, table, rng)
                if executor is not None and executor.suspected:
                    executor = any_reachable(pool, rng)  # the policy also picks overloaded ones at random
            if executor is None:
                if self._awaits_executors(plan, now):
                    return None
                self._refuse_dag(plan, call, call_id, picked, now)
            picked.append(executor)
            fields.append(executor.entries.get(name) or executor.entry(name))
        common = b"".join(fields)
        sends = [
            (executor, SCHEDULE, schedule + common)
            for schedule, executor in zip(plan.schedules, picked, strict=True)
        ]
        sends += _triggers(plan, call_id, picked)
        sizes = [holders[name].sizes for name in plan.names]
        return self._dag_sent(plan, call, call_id, sends, picked, sizes, now, now)

    def _refuse_dag(
        self, plan: Plan, call: cb.DagCall, call_id: str, picked: Sequence[Executor], now: float
    ) -> NoReturn:
        """The function after those with a `picked` executor has none."""
        names, holders = plan.names[: len(picked) + 1], self._table.functions
        sizes = [holders[name].sizes if name in holders else (0, 0) for name in names]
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


def _triggers(plan: Plan, call_id: str, picked: Sequence[Executor]) -> Sends:
    id_field = delimited(ID, call_id.encode())
    return [(picked[position], TRIGGER, trigger + id_field) for position, trigger in plan.sources]
