"""What the Ingress says about calls, all from its table: their states, and their traces (`ray-sched why`).

A *step* is the call of one function of a DAG. A *row* is a job's record in SQLite.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import Supply
from ray_sched.core.calls import states as events
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.programs import dag_call_of, program_of
from ray_sched.core.calls.queue import CallQueue, DeferredQueue
from ray_sched.core.calls.states import (
    SENT,
    Delayed,
    Ended,
    HandedOver,
    Held,
    NeedsArguments,
    NeedsInputs,
    NeedsRules,
    Queued,
    Sent,
    Transition,
)
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.jobs.rows import STATE_AFTER
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.limits.limits import NamedLimit
from ray_sched.core.scheduling.oversized import described
from ray_sched.core.slices import Work, in_slices
from ray_sched.core.stats.history import MAX_FOUND, Ring, TraceLine
from ray_sched.core.values.pacing import Unread
from ray_sched.observe.timeline import Recorded
from ray_sched.runtime.current_call import Progress, progress_in
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds
from ray_sched.wire.blocks import place_of

MAX_WAITING_SHOWN: Final = 100
MAX_RETRIES_SHOWN: Final = 20
MAX_INPUTS_SHOWN: Final = 3
MAX_EXECUTORS_SHOWN: Final = 4
MAX_LOCKS_SHOWN: Final = 20
SAME_TIME_S: Final = 0.01
"""Times that differ by less count as equal. A time changes a little on its way to the disk and back."""
WAITING, RUNNING, HANDED_OVER = "waiting", "running", "handed over"
_STORE: Final = (
    "the store, which is busy, unreachable or full (if it is full, delete keys, free disk space, or raise "
    "kvs.max_bytes)"
)
_BEGINS: Final = (events.SEND, events.HAND_OVER, events.EXPAND)
_EVENTS: Final = {
    events.RETURN: "it is requeued",
    events.EXPAND: "its functions run as separate calls",
    events.CANCEL: "its executor is asked to stop it",
    events.STREAM: "its first item is sent",
    events.GIVE_UP: "it gets an error, unless its executor has stored a result",
    events.STORE: "its result is stored",
    events.REMAKE: "its result is lost, and is recomputed",
}


class CallReport(NamedTuple):
    """The state of one call. Times are Unix seconds, or 0 for what has not happened."""

    id: str
    name: str
    state: str
    """Waiting, running, done, failed or cancelled; or handed over to Cloudburst executors, which do not
    report the end."""
    came_at: float
    sent_at: float = 0.0
    """When the call's first attempt began."""
    ended_at: float = 0.0
    attempts: int = 0
    """How many attempts have begun."""
    executors: tuple[str, ...] = ()
    """The executors of the latest attempt."""
    error: str = ""
    """The call's error. If the call waits for a further attempt, the error of the last attempt."""
    next_attempt_at: float = 0.0
    """When the call's delay ends."""
    is_dag: bool = False
    is_json: bool = False
    """True if the result is JSON, or BYTES."""
    awaited_key: str = ""
    """The store key at which Cloudburst executors store the result, while the Ingress expects that."""
    waits_for: str = ""
    """What the call waits for, if it is held."""
    progress: Progress | None = None
    items: int = 1
    """For how many calls the report stands: a block of a map has several."""


def status(owner: CallOwner, now: float) -> dict[str, Any]:
    """Return what `ray-sched status` shows of calls."""
    waiting, held, sent = owner.dispatcher.waiting, owner.table.held, [*owner.sessions.sent_calls()]
    oldest_at, running = waiting.oldest_at, Counter[str]()
    for call in sent:
        running[program_of(call.id)] += call.count
    return {
        **owner.policy.status(),
        "waiting_calls": waiting.count,
        "oldest_waiting_s": 0.0 if oldest_at is None else round(now - oldest_at, 3),
        "held_calls": len(held.calls),
        "sent_calls": running.total(),
        "retrying_calls": len(held.retrying),
        "retries": [
            {
                "id": call.id,
                "name": call.header.name,
                "attempts": call.failures,
                "next_attempt_in_s": round(max(0.0, delay.until - now), 3),
            }
            for call, delay in itertools.islice(held.retrying.items(), MAX_RETRIES_SHOWN)
        ],
        "results": [
            {"machine": ip or "store", "results": count, "bytes": size}
            for ip, count, size in owner.blobs.sizes()
        ],
        "limits": [_limit(limit, now) for _, limit in sorted(owner.rules.limits.items())],
        "pauses": [{"name": name, "held": held} for name, held in sorted(owner.rules.paused.items())],
        "locks": [
            {"name": name, "first": lock.first.id, "calls": len(lock.calls)}
            for name, lock in owner.rules.locks.longest(MAX_LOCKS_SHOWN).items()
        ],
        "nodes": [each._asdict() for each in owner.dispatcher.sizes.by_node()],
        "outliers": [each._asdict() for each in owner.dispatcher.health.outliers()],
        "calls_by_function": owner.stats.counts.by_function(waiting),
        "waiting_by_program": dict(Counter(waiting.by_program) + Counter(held.by_program)),
        "running_by_program": dict(running),
    }


class Activity(NamedTuple):
    """What `ray_sched.testing` must know before it skips a delay."""

    unix_s: float
    """The time that jobs follow."""
    wake_s: float
    """The time until a batch, a rate limit or the backoff of a nested plain call lets work go on."""
    counts: tuple[int, ...]
    """They change when a call arrives, is sent or ends."""


def activity(owner: CallOwner, unix_s: float, now: float) -> Activity:
    table, queued = owner.table, owner.dispatcher.waiting.count
    counts = table.ended, queued, len(table.held.calls), len([*owner.sessions.sent_calls()])
    return Activity(unix_s, _next_wake_at(owner) - now, counts)


def _next_wake_at(owner: CallOwner) -> float:
    batch = owner.dispatcher.steps.order.batch_due_at if owner.dispatcher.waiting.count else math.inf
    backoffs = (
        delay.until
        for call, delay in owner.table.held.retrying.items()
        if call.header.depth and not call.header.is_job
    )
    rates = (
        limit.wakes_at
        for limit in owner.rules.limits.values()
        if limit.has_used_rate and any(call.header.depth or call.header.is_job for call in limit.waiting)
    )
    return min((batch, *backoffs, *rates))


def _limit(limit: NamedLimit, now: float) -> dict[str, Any]:
    return {
        "name": limit.name,
        **limit.settings._asdict(),
        "running": len(limit.holders),
        "waiting": len(limit.waiting),
        "use": limit.describe(now),
    }


def recent_calls(owner: CallOwner, most: int, now: float) -> Work[list[CallReport]]:
    """Return the calls that have come or ended last, those that run, and the first ones that wait.

    `most` limits the number of latest and running calls. `MAX_WAITING_SHOWN` limits the waiting ones.
    """
    table = owner.table
    latest = reversed(table.calls.values()), reversed(table.forgotten), reversed(table.latest_ended)
    groups = [itertools.islice(calls, most) for calls in (*latest, owner.sessions.sent_calls())]
    waiting = owner.dispatcher.waiting, table.held.retrying, table.held.calls
    groups += [itertools.islice(calls, MAX_WAITING_SHOWN) for calls in waiting]
    steps, whole = defaultdict[str, list[Call]](list), dict[str, Call]()
    for call in [*itertools.chain(*groups)]:
        if not call.header.is_step:  # a job may have left the table and come back: the latest counts
            whole.setdefault(call.id, table.calls.get(call.id, call))
        else:
            steps[id := _whole_id(call)].append(call)
            if id in table.calls:
                whole.setdefault(id, table.calls[id])
        yield 1
    reports = []
    for call in whole.values():
        reports.append(_report(owner, call, steps.get(call.id, []), now))
        yield 1
    return reports


def ended_calls(owner: CallOwner, after: int, now: float) -> tuple[int, list[CallReport]]:
    """Return how many calls have ended, and reports of the latest ones, without the first `after` calls."""
    reports, number = [], owner.table.ended
    for call in reversed(owner.table.latest_ended):
        if number <= after:
            break
        reports.append(_report(owner, call, [], now))
        number -= call.count
    return owner.table.ended, reports


def timeline(
    owner: CallOwner, executors: ExecutorTable, programs: dict[str, str], first: int, now: float
) -> Recorded:
    """Return the page of the timeline that begins with the chunk `first`."""
    record = owner.stats.timeline
    page = record.page(first)
    running = record.running(() if page.has_more else _started_calls(owner, executors), now)
    offset_s = record.steady_offset_s(owner.sessions.unix_offset_s)
    joined = {
        "{}:{}".format(*address): int((session.began_at + offset_s) * 1e6)
        for address, session in owner.sessions.by_address.items()
        if address in executors.executors
    }
    memory = max((each.memory_bytes for each in executors.executors.values()), default=0)
    cpus = {each.name: executors.cpus_of(each.kind) for each in executors.executors.values()}
    record.first_read_at = record.first_read_at or now
    epoch = f"{record.first_read_at}/{offset_s}"
    return Recorded(page, running, epoch, offset_s, joined, memory, programs, cpus)


def _started_calls(owner: CallOwner, executors: ExecutorTable) -> Iterator[Call]:
    """Yield the calls that run, without those that were sent ahead."""
    for address, session in owner.sessions.by_address.items():
        executor = executors.executors.get(address)
        ahead = max(0, len(executor.runs) - 1) if executor else 0
        started = sum([call.count for call in session.calls.values()]) - ahead
        for call in session.calls.values():
            yield call
            if (started := started - call.count) <= 0:
                break


def one_call(owner: CallOwner, name: str, now: float) -> CallReport | None:
    """Return a call by its id or idempotency key. A call that has just left the table is found by its id."""
    forgotten = owner.table.forgotten
    call = owner.find(name) or next((each for each in reversed(forgotten) if _has_id(each, name)), None)
    if call is None or call.header.is_step:
        return None
    return _report(owner, call, _forgotten_steps(owner, call), now)


def _report(owner: CallOwner, call: Call, steps: list[Call], now: float) -> CallReport:
    offset, steps = time.time() - now, owner.dag_runs.steps_of(call) or steps
    state, error = (RUNNING, "") if owner.results.waits_for_store(call) else _state_and_error(owner, call)
    begins = [at for each in steps for at in _begins(each)]
    if call.failures or (state != WAITING and not begins):
        begins += _begins(call)
    ends = [each.at for each in call.history() if isinstance(each.state, Ended)]
    has_begun = state != WAITING and (state == "done" or _has_begun(call))
    is_awaited = isinstance(call.state, HandedOver) and not call.marks
    return CallReport(
        call.id,
        call.header.name,
        state,
        call.came_at + offset,
        min(begins) + offset if begins else 0.0,
        ends[-1] + offset if ends else 0.0,
        call.failures + has_begun,
        tuple(dict.fromkeys(name for each in steps or [call] for name in _executors_of(each))),
        error,
        call.state.until + offset if isinstance(call.state, Delayed) else 0.0,
        call.header.is_dag,
        call.header.fields.as_json,
        call.header.key_of(call.id) if is_awaited else "",
        _waits_for(owner, call, now),
        None if call.work is None else progress_in(call.work),
        call.count,
    )


def _state_and_error(owner: CallOwner, call: Call) -> tuple[str, str]:
    """Return the `state` and `error` of a `CallReport`. They also work for a call that has left the table."""
    for each in call.history():
        if isinstance(each.state, Ended):
            return STATE_AFTER.get(each.state.kind, "failed"), each.state.error
    if call.latest_event in (events.HAND_OVER, events.GIVE_UP):
        return HANDED_OVER, ""
    return (RUNNING, "") if owner.dag_runs.phase_of(call) == SENT else (WAITING, call.last_error)


def _waits_for(owner: CallOwner, call: Call, now: float) -> str:
    """Return what a call waits for, unless that is an executor or a time."""
    if owner.results.waits_for_store(call):
        return _STORE
    if isinstance(call.state, NeedsRules):
        return owner.rules.waits_for(call, now)
    if not isinstance(call.state, NeedsInputs):
        return ""
    open = [each for each in owner.inputs.of.get(call, ()) if not each.is_over]
    if not open and (backlog := owner.pacing.backlog_for(call)) is not None:
        return _waits_for_memory(backlog)
    named = ", ".join(f"{each.id} of {title(each.header.name)}" for each in open[:MAX_INPUTS_SHOWN])
    more = f" and {len(open) - MAX_INPUTS_SHOWN} more" * (len(open) > MAX_INPUTS_SHOWN)
    return f"the result of call {named}{more}" if open else "a large input that is copied to the store"


def _waits_for_memory(backlog: Unread) -> str:
    return (
        f"memory: {backlog.results} large results with {backlog.size / 1e6:.1f} MB are unread behind call "
        f"{_whole_id(backlog.reader)} of {title(backlog.reader.header.name)} (scheduler.unread_bytes)"
    )


def _begins(call: Call) -> Iterator[float]:
    """Yield when a call's attempts began. A run that was returned does not count."""
    following = ""
    for each in call.history():
        if each.event in _BEGINS and following not in (events.RETURN, events.HOLD):
            yield each.at
        if each.event not in events.MARKS:
            following = each.event


def _has_begun(call: Call) -> bool:
    """Return whether a call has begun an attempt that is not counted in `Call.failures`."""
    for each in call.history():
        if each.event not in (events.END, events.STORE, *events.MARKS):
            return each.event in _BEGINS
    # A snapshot of the table has only the latest event.
    state = call.state if call.latest is None else call.latest.state
    return state.phase == SENT or (isinstance(state, Ended) and state.kind == pb.Outcome.FAILED)


def _forgotten_steps(owner: CallOwner, call: Call) -> list[Call]:
    candidates = owner.table.forgotten if call.header.is_dag else ()
    return [each for each in candidates if each.header.is_step and _whole_id(each) == call.id]


def _whole_id(call: Call) -> str:
    """Return the id by which a caller knows a call, or the DAG call of which it is a step."""
    return dag_call_of(call.id) if call.header.is_step else call.id


def _executors_of(call: Call) -> list[str]:
    for each in call.history():
        if isinstance(each.state, (Sent, HandedOver)):
            return ["{}:{}".format(*address) for address in each.state.executors]
    return []


def trace(
    name: str,
    owner: CallOwner,
    requests: Ring,
    policy: str,
    executors: ExecutorTable,
    supply: Supply,
    now: float,
) -> Work[ActorTrace]:
    """Return what is known about a name.

    It may name a call, an idempotency key, a store key, a function, a DAG, an executor or a request.
    """
    found = (yield from _named(owner, name))[-MAX_FOUND:]
    lines = [line for call in _without_copies(found) for line in _lines(owner, call, policy, executors)]
    current = [text for call in found if (text := _current(owner, call, now))]
    causes = yield from _causes(owner, found)
    current += [f"it is held up because {_current(owner, call, now)}" for call in causes[:MAX_INPUTS_SHOWN]]
    if (more := len(causes) - MAX_INPUTS_SHOWN) > 0:
        current.append(f"it is held up by {more} more call{'s' * (more > 1)}")
    if any(isinstance(call.state, Queued) for call in (*found, *causes)):
        current += [
            f"{kinds.label(kind)} executors: {of_kind.wanted} wanted, {of_kind.there} there, "
            f"{of_kind.starting} starting ({of_kind.why or of_kind.to_add})"
            for kind, of_kind in supply.items()
            if of_kind.wanted > of_kind.there
        ]
    forgotten = owner.table.forgotten
    since = forgotten[0].came_at if len(forgotten) == forgotten.maxlen else None
    return actor_trace([*lines, *requests.about(name)], current, (since, requests.since()))


def _named(owner: CallOwner, name: str) -> Work[list[Call]]:
    """Return the calls that a name stands for, the latest last. The search ends with `MAX_FOUND`."""
    table = owner.table
    one = owner.find(name)
    if one is not None and not one.has_ended:  # a fast path, because the web page asks each second
        return [one, *_forgotten_steps(owner, one), *owner.dag_runs.steps_of(one)]
    is_id = one is not None and _has_id(one, name)
    latest_first = [one] if one and is_id else [*reversed(table.calls.values())]
    latest_first += reversed(table.forgotten)
    found: list[Call] = []
    for some in in_slices(latest_first if name else ()):
        found += [call for call in some if _has_name(owner, call, name)]
        if len(found) >= MAX_FOUND:
            break
        yield len(some)
    return found[::-1]


def _causes(owner: CallOwner, calls: list[Call]) -> Work[list[Call]]:
    """Return the direct and indirect inputs of these calls that are pending, and wait for no other call.

    Those that run come first, and among them the one that has run longest.
    """
    seen, to_visit, causes = {*calls}, [*calls], list[Call]()
    while to_visit:
        call = to_visit.pop()
        needed = (*owner.inputs.of.get(call, ()), *owner.dag_runs.steps_of(call))
        pending = [each for each in needed if not each.is_over]
        if not (pending or call.is_over or call in calls):
            causes.append(call)
        to_visit += [each for each in pending if each not in seen]
        seen.update(pending)
        yield 1 + len(needed)
    return sorted(causes, key=lambda call: (not isinstance(call.state, Sent), call.changed_at))


def _without_copies(calls: list[Call]) -> Iterator[Call]:
    """Yield each call once. A job that comes back from its row is a second record, with a shorter history."""
    came_at: dict[str, list[float]] = defaultdict(list)
    for call in calls:
        if not any(math.isclose(call.came_at, at, abs_tol=SAME_TIME_S) for at in came_at[call.id]):
            came_at[call.id].append(call.came_at)
            yield call


def _has_id(call: Call, id: str) -> bool:
    """Return whether this is the id of a call, or of an item of a block."""
    if call.count == 1:
        return id == call.id
    (root, first), (of_item, position) = place_of(call.id), place_of(id)
    return root == of_item and first <= position < first + call.count


def _label(call: Call) -> str:
    """Return how `why` names a call, or a block."""
    more = f" (the first of a block of {call.count} items)" if call.count > 1 else ""
    return f"call {_whole_id(call)} of {call.header.name}{more}"


def _has_name(owner: CallOwner, call: Call, name: str) -> bool:
    header = call.header
    return (
        name in (header.key, header.to.key)
        or _is_function(name, header.name)
        or _has_id(call, name)
        or (header.is_step and name == _whole_id(call))
        or (header.is_dag and any(_is_function(name, f) for f in owner.plans.functions_of(header.target)))
        or (":" in name and name in _executors_of(call))
    )


def _is_function(name: str, function: str) -> bool:
    """Return whether a name stands for a function. Its hash and its module may be left out."""
    return name in function and (name == function or f".{title(function)}".endswith(f".{name}"))


def _current(owner: CallOwner, call: Call, now: float) -> str:
    what = f"{_label(call)} is {call.state.phase}"
    if call.failures and isinstance(call.state, (Queued, Sent)):
        what += f" for attempt {call.failures + 1}"
    why = _why_in_state(owner, call, now)
    return f"{what}: {why}" if why else ""


def _why_in_state(owner: CallOwner, call: Call, now: float) -> str:
    match call.state:
        case Queued():
            limits = _for_size(owner, call) + _besides_reserved(owner, call)
            waited = f"it has waited for {_awaited(call)}{limits} for {now - call.came_at:.3f} s"
            reservations = owner.dispatcher.sizes.reservations.values()
            reserved = "".join(f", and has reserved {each.ip}" for each in reservations if each.call is call)
            return f"{waited}{reserved}; {owner.dispatcher.waiting.count} calls are queued in total"
        case Sent():
            return f"{_executors_of(call)[0]} has had it for {now - (call.sent_at() or now):.3f} s"
        case Delayed(cause=cause) if cause:
            return f"it waits for {cause}"
        case Delayed(until):
            return _why_delayed(owner, call, until, now)
        case NeedsArguments():
            return "it waits for its arguments"
        case Held():
            return f"it waits for {_waits_for(owner, call, now) or 'its functions'}"
        case Ended():
            return _why_kept(owner, call)
    return ""


def _awaited(call: Call) -> str:
    """Return the executors that a queued call waits for."""
    queue = call.queue
    if not isinstance(queue, DeferredQueue):
        return "an executor with capacity"
    if not queue.executors:
        return "the policy to choose an executor"
    names = sorted(each.name for each in queue.executors)
    more = f" or {len(names) - MAX_EXECUTORS_SHOWN} more" * (len(names) > MAX_EXECUTORS_SHOWN)
    return f"{' or '.join(names[:MAX_EXECUTORS_SHOWN])}{more}{_rule(queue.reason)}"


def _for_size(owner: CallOwner, call: Call) -> str:
    """Return what a queued call lacks because of its size, or that of others."""
    sizes = owner.dispatcher.sizes
    if call.header.size is None:
        return f" that no larger call holds or has reserved{_rule('size')}" if sizes.is_active else ""
    return f" on a node with {described(call.header.size)} to spare{_rule('size')}"


def _besides_reserved(owner: CallOwner, call: Call) -> str:
    """Name the executor that a queued call may not use, because it is reserved for short calls."""
    filters, queue = owner.dispatcher.steps.filters, call.queue
    if not isinstance(queue, CallQueue) or isinstance(queue, DeferredQueue) or queue.is_pinned:
        return ""
    reserved = filters.reserves[queue.kind].executor
    if reserved is None or filters.allows(reserved, queue, call):
        return ""
    return f", other than {reserved.name}{_rule('reserved for short calls')},"


def _rule(name: str) -> str:
    return f" (rule: {name})" if name else ""


def _why_delayed(owner: CallOwner, call: Call, until: float, now: float) -> str:
    left_s = max(0.0, until - now)
    if call.failures:
        return f"attempt {call.failures + 1} of {call.header.retries + 1} begins in {left_s:.1f} s"
    if not owner.mode.may_start(call.header):
        return "the group is stopping"
    if not (call.header.is_delayed or call.header.is_job):
        return f"it is queued again in {left_s:.1f} s"
    due = datetime.fromtimestamp(until + owner.sessions.unix_offset_s, UTC)
    return f"it is due in {left_s:.1f} s, at {due:%Y-%m-%d %H:%M:%S} UTC"


def _why_kept(owner: CallOwner, call: Call) -> str:
    """Return where the large result of an ended call is, and who needs the call."""
    facts = [f"its result waits for {_STORE}"] if Holder.WRITE in call.holders else []
    if (blob := owner.blobs.of.get(call)) is not None:
        places = ", ".join([*blob.machines, "the store"] if blob.key else blob.machines)
        facts.append(f"its result of {blob.size} bytes is " + (f"at {places}" if places else "lost"))
    if call.arguments and (given := owner.given.of.get(call)) is not None:
        place = "its program" if given.in_program else "the store"
        facts.append(f"it holds large arguments in {place}, to run again")
    if call.holders:
        holders = (each.value + (f" ({count})" if count > 1 else "") for each, count in call.holders.items())
        facts.append(f"it is kept for {', and for '.join(holders)}")
    return "; ".join(facts)


def _lines(owner: CallOwner, call: Call, policy: str, executors: ExecutorTable) -> Iterator[TraceLine]:
    header, since, history = call.header, call.came_at, [*call.history()]
    attempts = call.failures - sum(each.event == events.RETRY for each in history)
    key = f", result to key {header.to.key}" if header.to.key else ""
    if not header.is_step:
        yield call.came_at, f"{_label(call)} came{key}"
    for each in reversed(history):
        at, event, state = each.at, each.event, each.state
        if event in (events.SEND, events.HAND_OVER):
            if at > since:
                yield at, f"it waited for {at - since:.3f} s until its executor had capacity"
            yield from _picks(each, owner.plans.functions_of(header.target), policy, executors)
        elif event == events.RETRY and isinstance(state, Delayed):
            attempts += 1
            yield at, f"attempt {attempts} has failed: {_without_text(state.error or '')}"
        elif event == events.END and isinstance(state, Ended) and not header.is_step:
            yield at, _verdict(state) or f"the call is done{key}"
        elif event in _EVENTS and events.RECALLED not in call.marks:  # a row does not have their times
            yield at, _EVENTS[event]
        since = at


def _picks(
    sent: Transition, functions: tuple[str, ...], policy: str, executors: ExecutorTable
) -> Iterator[TraceLine]:
    assert isinstance(sent.state, (Sent, HandedOver))
    rule = _rule(sent.state.rule) if isinstance(sent.state, Sent) else ""
    picks = itertools.cycle(zip(sent.state.executors, sent.state.candidates, strict=True))
    for function, (address, sizes) in zip(functions, picks, strict=False):
        candidates = "{} available and {} overloaded candidates".format(*sizes) + rule
        gone = "" if address in executors.executors else ", which has since been removed,"
        yield sent.at, f"{function}: policy {policy} picked {address[0]}:{address[1]}{gone} of {candidates}"


def _verdict(ended: Ended) -> str:
    """Return why a call has not succeeded; "" if it has."""
    if not ended.error:
        return ""
    if ended.kind == pb.Outcome.NOT_RUN:
        return f"refused: {ended.error}"
    return f"{STATE_AFTER.get(ended.kind, 'failed')}: {_without_text(ended.error)}"


def _without_text(error: str) -> str:
    """Return only the class of a function's error, because its text may be private."""
    return error.partition(": ")[0]
