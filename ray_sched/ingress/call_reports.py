"""What the Ingress says about calls, all from its table: their states, and their traces (`ray-sched why`)."""

from __future__ import annotations

import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import Supply
from ray_sched.core.calls import table as events
from ray_sched.core.calls.call import ARGUMENTS, HELD, PAUSE, QUEUED, SENT, Call, Ended, Sent
from ray_sched.core.calls.owner import CallOwner
from ray_sched.core.calls.programs import program_of
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.stats.history import MAX_FOUND, Ring, TraceLine
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds

MAX_QUEUED_SHOWN: Final = 100
WAITING, RUNNING, HANDED_OVER = "waiting", "running", "handed over"
_ENDS: Final[dict[int, str]] = {pb.Outcome.DONE: "done", pb.Outcome.CANCELLED: "cancelled"}
_EVENTS: Final = {
    events.RETURN: "it waits again",
    events.EXPAND: "its functions become calls of their own",
    events.CANCEL: "its executor is asked to stop it",
    events.STREAM: "its first item is sent",
    events.STORE: "its result is stored",
}


class CallReport(NamedTuple):
    """Times are Unix seconds, or 0 for what has not happened."""

    id: str
    name: str
    state: str
    """Waiting, running, done, failed or cancelled; or handed over to original executors, which say no
    more."""
    came_at: float
    sent_at: float
    """When its first attempt began."""
    ended_at: float
    attempts: int
    executors: tuple[str, ...]
    """Those of its latest attempt."""
    error: str


def status(owner: CallOwner, now: float) -> dict[str, Any]:
    """Return what `ray-sched status` shows of calls."""
    waiting = owner.dispatcher.waiting
    calls = [*waiting]
    return {
        "waiting_calls": waiting.count,
        "oldest_waiting_s": round(now - min((call.came_at for call in calls), default=now), 3),
        "held_calls": len({call for _, _, call in owner.timers if call.state == HELD}),
        "sent_calls": sum(len(session.calls) for session in owner.sessions.by_address.values()),
        "calls_by_function": owner.counts.by_function(waiting),
        "waiting_by_program": dict(Counter(program_of(call.id) for call in calls)),
    }


def recent_calls(owner: CallOwner, after_unix_s: float, most: int, now: float) -> list[CallReport]:
    """Return the latest calls that have come or ended since then, all that run, and the first ones in the
    queue."""
    table, after = owner.table, after_unix_s - (time.time() - now)
    sent = (call for session in owner.sessions.by_address.values() for call in session.calls.values())
    found = [
        *itertools.takewhile(
            lambda call: call.came_at > after, itertools.islice(reversed(table.calls.values()), most)
        ),
        *(call for call in itertools.islice(reversed(table.forgotten), most) if call.events[1] > after),
        *itertools.islice(sent, most),
        *itertools.islice(owner.dispatcher.waiting, MAX_QUEUED_SHOWN),
    ]
    return _reports(owner, found, now)


def one_call(owner: CallOwner, id: str, now: float) -> CallReport | None:
    """Return a call that is in the table, or has left it a short time ago."""
    call = owner.table.calls.get(id) or next(
        (each for each in reversed(owner.table.forgotten) if each.id == id), None
    )
    if call is None:
        return None
    steps = [each for each in _known(owner) if _whole_id(each) == id] if call.header.is_dag else []
    return next(iter(_reports(owner, [call, *steps], now)), None)


def _reports(owner: CallOwner, calls: Iterable[Call], now: float) -> list[CallReport]:
    offset, steps = time.time() - now, defaultdict[str, list[Call]](list)
    whole: dict[Call, None] = {}
    for call in calls:
        if call.header.is_step:
            steps[_whole_id(call)].append(call)
        if (shown := owner.table.calls.get(_whole_id(call)) if call.header.is_step else call) is not None:
            whole[shown] = None
    reports = []
    for call in whole:
        history = [*call.history()]
        begins = [
            at + offset for at, event, _ in history if event in (events.SEND, events.HAND_OVER, events.EXPAND)
        ]
        ended = next(((at, Ended(*detail)) for at, event, detail in history if event in _ENDINGS), None)
        state = owner.state_of(call)
        if ended is not None:
            state = _ENDS.get(ended[1].kind, "failed")
        elif history and history[0][1] == events.HAND_OVER:
            state = HANDED_OVER
        else:
            state = RUNNING if state == SENT else WAITING
        executors = (name for each in steps.get(call.id, [call]) for name in _executors_of(each))
        reports.append(
            CallReport(
                call.id, call.header.name, state, call.came_at + offset, min(begins, default=0.0),
                ended[0] + offset if ended else 0.0, call.failures + bool(begins and call.state != HELD),
                tuple(dict.fromkeys(executors)), ended[1].error if ended else "",
            )
        )  # fmt: skip
    return reports


_ENDINGS: Final = (events.END, events.STORE)


def _known(owner: CallOwner) -> Iterator[Call]:
    return itertools.chain(owner.table.forgotten, owner.table.calls.values())


def _whole_id(call: Call) -> str:
    """Return the id by which a caller knows a call, or the DAG call of which it is a step."""
    return call.id.rsplit("/", 3)[0] if call.header.is_step else call.id


def _executors_of(call: Call) -> list[str]:
    sent = next(
        (detail for _, event, detail in call.history() if event in (events.SEND, events.HAND_OVER)), None
    )
    return [] if sent is None else ["{}:{}".format(*address) for address in sent[0]]


def trace(
    name: str,
    owner: CallOwner,
    requests: Ring,
    policy: str,
    executors: ExecutorTable,
    supply: Supply,
    now: float,
) -> ActorTrace:
    """Return what is known about a call, a key, a function, a DAG, an executor or a request."""
    is_executor = ":" in name
    found = [
        call
        for call in _known(owner)
        if name in (call.id, call.header.name, call.header.key, call.header.to.key)
        or (call.header.is_step and name == _whole_id(call))
        or (call.header.is_dag and name in _functions_of(owner, call))
        or (is_executor and name in _executors_of(call))
    ][-MAX_FOUND:]
    lines = [line for call in found for line in _lines(owner, call, policy, executors)]
    current = [text for call in found if (text := _current(owner, call, now))]
    if any(call.state == QUEUED for call in found):
        current += [
            f"{kinds.label(kind)} executors: {of_kind.wanted} wanted, {of_kind.there} there, "
            f"{of_kind.starting} starting ({of_kind.why or of_kind.to_add})"
            for kind, of_kind in supply.items()
            if of_kind.wanted > of_kind.there
        ]
    forgotten = owner.table.forgotten
    since = forgotten[0].came_at if len(forgotten) == forgotten.maxlen else None
    return actor_trace([*lines, *requests.about(name)], current, (since, requests.since()))


def _functions_of(owner: CallOwner, call: Call) -> tuple[str, ...]:
    """Return the functions that go to executors together with a call."""
    plan = owner.dispatcher.plans.get(call.header.name) if call.header.is_dag else None
    return (call.header.name,) if plan is None else plan.names


def _current(owner: CallOwner, call: Call, now: float) -> str:
    what = f"call {_whole_id(call)} of {call.header.name} is {call.state}"
    if call.state == QUEUED:
        waited = f"it has waited for an executor with room for {now - call.came_at:.3f} s"
        return f"{what}: {waited}; {owner.dispatcher.waiting.count} calls wait in all"
    if call.state == HELD and call.detail[0] == PAUSE:
        return f"{what}: attempt {call.failures + 1} begins in {max(0.0, call.detail[1] - now):.1f} s"
    if call.state == HELD:
        return f"{what}: it waits for {'its arguments' if call.detail[0] == ARGUMENTS else 'its functions'}"
    if call.state == SENT and Sent(*call.detail).session:
        return f"{what}: {_executors_of(call)[0]} has had it for {now - (call.sent_at() or now):.3f} s"
    return ""


def _lines(owner: CallOwner, call: Call, policy: str, executors: ExecutorTable) -> Iterator[TraceLine]:
    header, since, attempts = call.header, call.came_at, 0
    if not header.is_step:
        key = f", result to key {header.to.key}" if header.to.key else ""
        yield call.came_at, f"call {call.id} of {header.name} came{key}"
    for at, event, detail in reversed([*call.history()]):
        if event in (events.SEND, events.HAND_OVER):
            sent, functions = Sent(*detail), _functions_of(owner, call)
            if at > since:
                yield at, f"it waited for {at - since:.3f} s until an executor had room"
            candidates = "{} available and {} overloaded candidates".format(*sent.candidates)
            for function, address in zip(functions, itertools.cycle(sent.executors)):
                gone = "" if address in executors.executors else ", which is gone by now,"
                yield (
                    at,
                    f"{function}: policy {policy} picked {address[0]}:{address[1]}{gone} of {candidates}",
                )
        elif event == events.RETRY:
            attempts += 1
            yield at, f"attempt {attempts} has failed: {detail[2].partition(':')[0]}"
        elif event == events.END and not header.is_step:
            kind, error = Ended(*detail)
            # The text of a function's error may be private.
            reason = error if kind == pb.Outcome.NOT_RUN else error.partition(":")[0]
            verdict = "refused" if kind == pb.Outcome.NOT_RUN else _ENDS.get(kind, "failed")
            yield at, f"{verdict}: {reason}" if reason else "the call is done"
        elif event in _EVENTS:
            yield at, _EVENTS[event]
        since = at
