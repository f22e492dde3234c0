"""Checks that the parts of the core's tables do not contradict each other, for tests with many events."""

from __future__ import annotations

from collections import Counter

from ray_sched.core.calls.programs import program_of
from ray_sched.core.calls.states import Delayed, Held, Queued, RunsSteps, Sent
from ray_sched.core.executors.cached_keys import CachedKeys
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.pins.pinning import Pinning
from ray_sched.core.pins.states import HELD, LEFT_OVER, NEEDED, PLACED, _groups_of


def check_table(table: ExecutorTable) -> None:
    for address, executor in table.executors.items():
        assert address == executor.address
        assert executor.unconfirmed.keys() <= executor.functions
        assert not (executor.reported and executor.peer_reported)
        assert executor.listed is None or set(executor.listed) == executor.functions
        assert executor.recent == sum(calls.get(executor, 0) for calls in table._recent_calls)
        assert executor.left_us == sum(executor.runs)
        for function in executor.functions:
            assert executor in table.functions[function]
        for kind in ("cpu", "gpu"):
            assert (executor in table.free[kind]) == (executor.free and executor.kind == kind)
            assert (executor in table.with_capacity[kind]) == (
                executor.has_capacity and executor.kind == kind
            )
            is_counted = executor.reports and executor.kind == kind
            assert (executor in table.reporting[kind]) == is_counted
    for pool in [*table.functions.values(), *table.free.values(), *table.with_capacity.values()]:
        for executor in pool:
            assert table.executors.get(executor.address) is executor
            assert (executor in pool.overloaded) == executor.overloaded
            assert (executor in pool.available) != executor.overloaded
        assert sum(map(len, pool.by_ip.values())) == len(pool.available)
    assert all(table.functions.values()), "a function without executors has no pool"
    check_cached_keys(table.cached_keys)


def check_calls(owner: CallOwner) -> None:
    calls, waiting = owner.table.calls.values(), owner.dispatcher.waiting
    queued = [call for call in calls if isinstance(call.state, Queued)]
    assert {*queued} == {*waiting}
    assert sum(call.count for call in queued) == waiting.count == sum(waiting.number.values())
    assert waiting.bytes == sum(len(call.arguments) for call in queued)
    by_program = Counter[str]()
    for call in queued:
        by_program[program_of(call.id)] += call.count
    assert waiting.by_program == by_program
    assert waiting.oldest_at == min((call.came_at for call in queued), default=None)
    check_deferred(waiting)
    held = {call for call in calls if isinstance(call.state, Held) and not isinstance(call.state, RunsSteps)}
    assert held == {*owner.table.held.calls}
    assert owner.table.held.by_program == Counter(program_of(call.id) for call in held)
    paused = {call: call.state for call in held if isinstance(call.state, Delayed)}
    assert owner.table.held.retrying == {
        call: state for call, state in paused.items() if state.error is not None
    }
    in_sessions = [call for session in owner.sessions.by_address.values() for call in session.calls.values()]
    assert {*in_sessions} == {call for call in calls if isinstance(call.state, Sent)}
    assert all(count > 0 for call in calls for count in call.holders.values())
    targets = owner.dispatcher.targets
    assert all(resolved == targets.work_out(target) for target, resolved in targets.items()), (
        "no route is outdated"
    )
    assert not unheld(owner), "a call without holders is gone"


def check_deferred(waiting) -> None:
    deferred = [queue for queue in waiting.queues if queue.home is not queue]
    for queue in deferred:
        assert queue.since.keys() == {*queue} and queue.items == sum(call.count for call in queue) > 0
    pairs = {(executor, queue) for executor, queues in waiting.awaited.items() for queue in queues}
    assert pairs == {(executor, queue) for queue in deferred for executor in queue.executors}
    assert waiting.unplaced.keys() == {queue for queue in deferred if not queue.executors}


def unheld(owner: CallOwner) -> list[str]:
    """Return the calls that are over, and that nobody needs: not even to make a result again."""
    over = (call for call in owner.table.calls.values() if call.is_over)
    return [call.id for call in over if not call.holders and call not in owner.blobs._made_into]


def check_cached_keys(cached: CachedKeys) -> None:
    for key, ips in cached.ips.items():
        assert ips and all(key in cached._keys.get(ip, ()) or (ip, key) in cached._notes for ip in ips)
    assert all(cached._keys.values())


def check_pins(pinning: Pinning) -> None:
    table = pinning._pins
    for group, pins in table._groups.items():
        assert pins and all(group in _groups_of(pin) for pin in pins)
    for pin in table.of(*(PLACED | LEFT_OVER)):
        for other in table._with_same_function(pin):
            assert other.dag != pin.dag or {pin.state, other.state} != {HELD}, f"{pin} is held twice"
            assert pin.state not in LEFT_OVER or other.state not in LEFT_OVER | {HELD}
    assert {pin.dag for pin in table.of(*NEEDED) if pin.creation} <= pinning._creations.keys()
    for pin in table.of(HELD) if pinning._capacity else ():
        functions = {other.function for other in table.of(pin.address) if other.state is HELD}
        assert len(functions) <= pinning._capacity
