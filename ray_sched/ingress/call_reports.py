"""What the Ingress says about calls, all from its table: their states, and their traces (`ray-sched why`)."""

from __future__ import annotations

import itertools
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from datetime import datetime, timezone
from typing import Any, Final, NamedTuple

from ray_sched.cluster.call_trace import ActorTrace, actor_trace
from ray_sched.cluster.messages import Supply
from ray_sched.core.calls import table as events
from ray_sched.core.calls.call import (
    ARGUMENTS,
    DONE,
    HELD,
    INPUTS,
    PAUSE,
    QUEUED,
    RULES,
    SENT,
    Call,
    Ended,
    Sent,
)
from ray_sched.core.calls.owner import CallOwner
from ray_sched.core.calls.programs import program_of
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.rules import NamedLimit, describe
from ray_sched.core.slices import Work, in_slices
from ray_sched.core.stats.history import MAX_FOUND, Ring, TraceLine
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds

MAX_WAITING_SHOWN: Final = 100
MAX_RETRIES_SHOWN: Final = 20
MAX_INPUTS_SHOWN: Final = 3
MAX_LOCKS_SHOWN: Final = 20
WAITING, RUNNING, HANDED_OVER = "waiting", "running", "handed over"
_ENDS: Final[dict[int, str]] = {pb.Outcome.DONE: "done", pb.Outcome.CANCELLED: "cancelled"}
_BEGINS: Final = (events.SEND, events.HAND_OVER, events.EXPAND)
_EVENTS: Final = {
    events.RETURN: "it waits again",
    events.EXPAND: "its functions become calls of their own",
    events.CANCEL: "its executor is asked to stop it",
    events.STREAM: "its first item is sent",
    events.GIVE_UP: "it gets an error, unless its executor has stored a result",
    events.STORE: "its result is stored",
    events.REMAKE: "its result is lost, and is made again",
}


class CallReport(NamedTuple):
    """Times are Unix seconds, or 0 for what has not happened."""

    id: str
    name: str
    state: str
    """Waiting, running, done, failed or cancelled; or handed over to original executors, which do not report
    the end."""
    came_at: float
    sent_at: float = 0.0
    """When its first attempt began."""
    ended_at: float = 0.0
    attempts: int = 0
    """How many have begun."""
    executors: tuple[str, ...] = ()
    """Those of its latest attempt."""
    error: str = ""
    """If it waits for a further attempt, that of the last one."""
    next_attempt_at: float = 0.0
    """When its pause ends."""
    is_dag: bool = False
    is_json: bool = False
    """Whether its result is JSON, or BYTES."""
    awaited_key: str = ""
    """Where original executors store its result, for as long as the Ingress expects that."""
    waits_for: str = ""
    """If it is held: for what."""


def status(owner: CallOwner, now: float) -> dict[str, Any]:
    """Return what `ray-sched status` shows of calls."""
    waiting, held, sent = owner.dispatcher.waiting, owner.table.held, [*_sent(owner)]
    oldest_at = waiting.oldest_at
    return {
        "waiting_calls": waiting.count,
        "oldest_waiting_s": 0.0 if oldest_at is None else round(now - oldest_at, 3),
        "held_calls": len(held.calls),
        "sent_calls": len(sent),
        "retrying_calls": len(held.retrying),
        "retries": [
            {
                "id": call.id,
                "name": call.header.name,
                "attempts": call.failures,
                "next_attempt_in_s": round(max(0.0, call.detail[1] - now), 3),
            }
            for call in itertools.islice(held.retrying, MAX_RETRIES_SHOWN)
        ],
        "results": [
            {"machine": ip or "store", "results": count, "bytes": size}
            for ip, count, size in owner.blobs.sizes()
        ],
        "limits": [_limit(limit, now) for _, limit in sorted(owner.rules.limits.items())],
        "locks": [
            {"name": name, "first": lock.first.id, "calls": len(lock.calls)}
            for name, lock in owner.rules.longest_locks(MAX_LOCKS_SHOWN).items()
        ],
        "calls_by_function": owner.counts.by_function(waiting),
        "waiting_by_program": dict(Counter(waiting.by_program) + Counter(held.by_program)),
        "running_by_program": dict(Counter(program_of(call.id) for call in sent)),
    }


def _limit(limit: NamedLimit, now: float) -> dict[str, Any]:
    return {
        "name": limit.name,
        **limit.settings._asdict(),
        "running": len(limit.holders),
        "waiting": len(limit.waiting),
        "use": describe(limit, now),
    }


def recent_calls(owner: CallOwner, most: int, now: float) -> Work[list[CallReport]]:
    """Return the calls that have come or ended last, those that run, and the first ones that wait.

    `most` limits each of these.
    """
    table = owner.table
    latest = reversed(table.calls.values()), reversed(table.forgotten), reversed(table.latest_ended)
    groups = [itertools.islice(calls, most) for calls in (*latest, _sent(owner))]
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
    """Return how many calls have ended, and the latest ones of those that followed the first `after`."""
    table = owner.table
    latest = itertools.islice(reversed(table.latest_ended), max(0, table.ended - after))
    return table.ended, [_report(owner, call, [], now) for call in latest]


def one_call(owner: CallOwner, name: str, now: float) -> CallReport | None:
    """Return a call that is in the table by its id or key, or one that has left it a short time ago."""
    forgotten = owner.table.forgotten
    call = owner.find(name) or next((each for each in reversed(forgotten) if each.id == name), None)
    if call is None or call.header.is_step:
        return None
    return _report(owner, call, _forgotten_steps(owner, call), now)


def _report(owner: CallOwner, call: Call, steps: list[Call], now: float) -> CallReport:
    offset, history, steps = time.time() - now, [*call.history()], owner.steps_of(call) or steps
    ends = [(at, Ended(*detail)) for at, event, detail in history if event in (events.END, events.STORE)]
    if ends:
        state, error = _ENDS.get(ends[0][1].kind, "failed"), ends[0][1].error
    elif history and history[0][1] in (events.HAND_OVER, events.GIVE_UP):
        state, error = HANDED_OVER, ""
    elif owner.state_of(call) == SENT:
        state, error = RUNNING, ""
    else:
        state, error = (
            WAITING,
            next((detail[2] for _, _, detail in history if events.is_retrying(detail)), ""),
        )
    begins = [at for each in steps for at in _begins(each)]
    if call.failures or (state != WAITING and not begins):
        begins += _begins(call)
    has_begun = state != WAITING and (state == "done" or _has_begun(call))
    return CallReport(
        call.id,
        call.header.name,
        state,
        call.came_at + offset,
        min(begins) + offset if begins else 0.0,
        ends[-1][0] + offset if ends else 0.0,
        call.failures + has_begun,
        tuple(dict.fromkeys(name for each in steps or [call] for name in _executors_of(each))),
        error,
        call.detail[1] + offset if call.state == HELD and call.detail[0] == PAUSE else 0.0,
        call.header.is_dag,
        call.header.fields.as_json,
        call.header.key_of(call.id) if state == HANDED_OVER and call.state == SENT and not call.marks else "",
        _waits_for(owner, call, now),
    )


def _waits_for(owner: CallOwner, call: Call, now: float) -> str:
    """Return what a call waits for, unless that is an executor or a time."""
    if call.state == HELD and call.detail[0] == RULES:
        return owner.rules.waits_for(call, now)
    if call.state != HELD or call.detail[0] != INPUTS:
        return ""
    open = [each for each in owner.inputs.of.get(call, ()) if not each.is_over]
    named = ", ".join(f"{each.id} of {title(each.header.name)}" for each in open[:MAX_INPUTS_SHOWN])
    more = f" and {len(open) - MAX_INPUTS_SHOWN} more" * (len(open) > MAX_INPUTS_SHOWN)
    return f"the result of call {named}{more}" if open else "a large input that is copied to the store"


def _begins(call: Call) -> Iterator[float]:
    """Yield when a call's attempts began. A run that was returned is none."""
    following = ""
    for at, event, _ in call.history():
        if event in _BEGINS and following not in (events.RETURN, events.HOLD):
            yield at
        following = following if event in events.MARKS else event


def _has_begun(call: Call) -> bool:
    """Return whether an attempt has begun that is not among a call's failures."""
    for _, event, _ in call.history():
        if event not in (events.END, events.STORE, *events.MARKS):
            return event in _BEGINS
    # A snapshot of the table has only the latest event.
    return call.state == SENT or call.detail[0] == pb.Outcome.FAILED


def _sent(owner: CallOwner) -> Iterator[Call]:
    return (call for session in owner.sessions.by_address.values() for call in session.calls.values())


def _forgotten_steps(owner: CallOwner, call: Call) -> list[Call]:
    candidates = owner.table.forgotten if call.header.is_dag else ()
    return [each for each in candidates if each.header.is_step and _whole_id(each) == call.id]


def _whole_id(call: Call) -> str:
    """Return the id by which a caller knows a call, or the DAG call of which it is a step."""
    return call.id.rsplit("/", 3)[0] if call.header.is_step else call.id


def _executors_of(call: Call) -> list[str]:
    sends = (detail for _, event, detail in call.history() if event in (events.SEND, events.HAND_OVER))
    sent = call.detail if call.state == SENT else next(sends, None)  # a snapshot has only the latest event
    return [] if sent is None else ["{}:{}".format(*address) for address in sent[0]]


def trace(
    name: str,
    owner: CallOwner,
    requests: Ring,
    policy: str,
    executors: ExecutorTable,
    supply: Supply,
    now: float,
) -> Work[ActorTrace]:
    """Return what is known about a call, a key, a function, a DAG, an executor or a request."""
    found = (yield from _named(owner, name))[-MAX_FOUND:]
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


def _named(owner: CallOwner, name: str) -> Work[list[Call]]:
    """Return the calls that a name stands for, the latest last. The search ends with `MAX_FOUND`."""
    table = owner.table
    one = table.calls.get(name) or owner.recall(name)
    if one is not None and one.state != DONE:  # the page asks each second
        return [one, *_forgotten_steps(owner, one), *owner.steps_of(one)]
    is_id = one is not None and one.id == name
    latest_first = [one] if one and is_id else [*reversed(table.calls.values())]
    latest_first += reversed(table.forgotten)
    found: list[Call] = []
    for some in in_slices(latest_first if name else ()):
        found += [call for call in some if _has_name(owner, call, name)]
        if len(found) >= MAX_FOUND:
            break
        yield len(some)
    return found[::-1]


def _has_name(owner: CallOwner, call: Call, name: str) -> bool:
    header = call.header
    return (
        name in (call.id, header.name, header.key, header.to.key)
        or (header.is_step and name == _whole_id(call))
        or (header.is_dag and name in _functions_of(owner, call))
        or (":" in name and name in _executors_of(call))
    )


def _functions_of(owner: CallOwner, call: Call) -> tuple[str, ...]:
    """Return the functions that go to executors together with a call."""
    plan = owner.dispatcher.plans.get(call.header.name) if call.header.is_dag else None
    return (call.header.name,) if plan is None else plan.names


def _current(owner: CallOwner, call: Call, now: float) -> str:
    what = f"call {_whole_id(call)} of {call.header.name} is {call.state}"
    if call.failures and call.state in (QUEUED, SENT):
        what += f" for attempt {call.failures + 1}"
    if call.state == QUEUED:
        waited = f"it has waited for an executor with room for {now - call.came_at:.3f} s"
        return f"{what}: {waited}; {owner.dispatcher.waiting.count} calls wait in all"
    if call.state == HELD and call.detail[0] == PAUSE and not call.failures:
        if owner.is_draining:
            return f"{what}: the group stops"
        due = datetime.fromtimestamp(call.detail[1] + owner.sessions.unix_offset_s, timezone.utc)
        return f"{what}: it is due in {max(0.0, call.detail[1] - now):.1f} s, at {due:%Y-%m-%d %H:%M:%S} UTC"
    if call.state == HELD and call.detail[0] == PAUSE:
        attempt = f"attempt {call.failures + 1} of {call.header.options.retries + 1}"
        return f"{what}: {attempt} begins in {max(0.0, call.detail[1] - now):.1f} s"
    if reason := _waits_for(owner, call, now):
        return f"{what}: it waits for {reason}"
    if (blob := owner.blobs.of.get(call)) is not None:
        places = ", ".join([*blob.machines, *["the store"] * bool(blob.key)])
        return f"{what}: its result of {blob.size} bytes is " + (f"at {places}" if places else "lost")
    if call.state == HELD:
        return f"{what}: it waits for {'its arguments' if call.detail[0] == ARGUMENTS else 'its functions'}"
    if call.state == SENT and Sent(*call.detail).session:
        return f"{what}: {_executors_of(call)[0]} has had it for {now - (call.sent_at() or now):.3f} s"
    return ""


def _lines(owner: CallOwner, call: Call, policy: str, executors: ExecutorTable) -> Iterator[TraceLine]:
    header, since, history = call.header, call.came_at, [*call.history()]
    attempts = call.failures - sum(event == events.RETRY for _, event, _ in history)
    key = f", result to key {header.to.key}" if header.to.key else ""
    if not header.is_step:
        yield call.came_at, f"call {call.id} of {header.name} came{key}"
    for at, event, detail in reversed(history):
        if event in (events.SEND, events.HAND_OVER):
            sent, functions = Sent(*detail), _functions_of(owner, call)
            if at > since:
                yield at, f"it waited for {at - since:.3f} s until an executor had room"
            picks = itertools.cycle(zip(sent.executors, sent.candidates, strict=True))
            for function, (address, sizes) in zip(functions, picks, strict=False):
                candidates = "{} available and {} overloaded candidates".format(*sizes)
                gone = "" if address in executors.executors else ", which is gone by now,"
                yield (
                    at,
                    f"{function}: policy {policy} picked {address[0]}:{address[1]}{gone} of {candidates}",
                )
        elif event == events.RETRY:
            attempts += 1
            yield at, f"attempt {attempts} has failed: {_without_text(detail[2])}"
        elif event == events.END and not header.is_step:
            kind, error = Ended(*detail)
            reason = error if kind == pb.Outcome.NOT_RUN else _without_text(error)
            verdict = "refused" if kind == pb.Outcome.NOT_RUN else _ENDS.get(kind, "failed")
            yield at, f"{verdict}: {reason}" if reason else f"the call is done{key}"
        elif event in _EVENTS:
            yield at, _EVENTS[event]
        since = at


def _without_text(error: str) -> str:
    """Return the class of a function's error. Its text may be private."""
    return error.partition(": ")[0]
