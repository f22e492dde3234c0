"""The timeline as its readers get it: pages of attempts, and files in the Trace Event format.

The Ingress only hands out its record (`core/stats/timeline.py`). Other processes turn that into attempts.
"""

from __future__ import annotations

import heapq
import json
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

from ray_sched.core.calls.programs import dag_call_of, program_of
from ray_sched.core.stats.timeline import TimelinePage
from ray_sched.errors import ConfigError, InvalidArgumentError
from ray_sched.wire.calls_pb2 import CallHeader, CallOptions

CATEGORY: Final = "attempt"


class Attempt(NamedTuple):
    """One bar of the timeline. `web/src/attempts.ts` reads the fields in this order."""

    id: str
    function: str
    executor: str
    start_us: int
    """In Unix time."""
    run_us: int
    outcome: str
    """Done, failed, cancelled or running."""
    held_us: int = 0
    """From the call's submission until it was ready: the wait for inputs, a limit or earlier attempts."""
    queued_us: int = 0
    """From then until the start: the wait for an executor."""
    fetch_us: int = 0
    """The part of `run_us` in which the executor fetched inputs."""
    items: int = 1
    inputs: Sequence[str] = ()
    """The ids of the calls whose results it needed."""
    dag_call: str = ""
    """For a step of a DAG: the id of the DAG's call."""
    width: int = 1
    """How many executors of its node it has held, including its own."""
    arguments: str = ""
    """A short text of a slow item's arguments. Files do not have it, because people pass them on."""
    overlaps: bool = False
    """True for a call that does not occupy its executor: it is async, has `threads`, or joined a batch."""
    has_waited: bool = False
    """True if the function has waited for other calls."""
    priority: int = 0
    num_cpus: float = 0
    memory: int = 0
    depth: int = 0
    made_on: str = ""
    """For a nested call: the executor of the function that has made it."""

    @property
    def end_us(self) -> int:
        return self.start_us + self.run_us

    @property
    def ready_us(self) -> int:
        return self.start_us - self.queued_us

    @property
    def submitted_us(self) -> int:
        return self.ready_us - self.held_us


class Recorded(NamedTuple):
    """What the Ingress returns for one page of its timeline."""

    page: TimelinePage
    running: str
    """A chunk with the attempts that have not ended. Only the last page has any."""
    epoch: str
    """Changes when earlier pages no longer hold: after a restart of the Ingress, or a step of its clock."""
    unix_offset_s: float
    executors: dict[str, int]
    """As in `Recording`."""
    node_memory: int
    programs: dict[str, str]
    """The names of programs, by their ids without the last character."""
    cpus: dict[str, float]
    """The CPUs of each present executor."""


class Recording(NamedTuple):
    """A whole timeline."""

    attempts: list[Attempt]
    executors: dict[str, int]
    """The present executors as IP:THREAD, and when each has joined, in microseconds."""
    dropped: int = 0
    """How many older attempts are missing."""
    node_memory: int = 0
    """The bytes that calls can reserve on the largest node."""


def as_json(recorded: Recorded) -> dict[str, Any]:
    """Return a page for the web page and for clients. Each attempt has the fields of an `Attempt`."""
    page = recorded.page
    return {
        "epoch": recorded.epoch,
        "next": page.next,
        "has_more": page.has_more,
        "kept": page.kept,
        "dropped": page.dropped,
        "executors": recorded.executors,
        "node_memory": recorded.node_memory,
        "programs": recorded.programs,
        "attempts": [*_attempts_in(page.chunks, recorded)],
        "running": [*_attempts_in([recorded.running], recorded)],
    }


def _attempts_in(chunks: Iterable[str], recorded: Recorded) -> Iterator[tuple[Any, ...]]:
    """Yield plain tuples, which are much faster to make. The items of a series share its time equally."""
    offset_us = int(recorded.unix_offset_s * 1e6)
    for address, released_us, first_us, last_us, outcome, shared, calls in chain(*map(json.loads, chunks)):
        function, is_step, overlaps, priority, num_cpus, *others = shared
        executor, all_items = f"{address[0]}:{address[1]}", sum([call[1] for call in calls])
        width = max(1, math.ceil(round(num_cpus / (recorded.cpus.get(executor) or 1.0), 6)))
        done, start_us = 0, first_us
        for id, items, came_us, inputs, note in calls:
            done += items
            end_us = last_us if overlaps else first_us + (last_us - first_us) * done // all_items
            ready_us = came_us if released_us is None else released_us
            fetch_us, has_waited, arguments = note or (0, False, "")
            dag_call = dag_call_of(id) if is_step else ""
            yield (
                id, function, executor, start_us + offset_us, end_us - start_us, outcome,
                ready_us - came_us, start_us - ready_us, min(fetch_us, end_us - start_us), items, inputs,
                dag_call, width, arguments, overlaps, has_waited, priority, num_cpus, *others,
            )  # fmt: skip
            start_us = first_us if overlaps else end_us


def download(read_page: Callable[[int], dict[str, Any]]) -> Recording:
    """Return a group's timeline. `read_page` returns `as_json` of the page from a chunk number on."""
    page = read_page(0)
    dropped, rows = page["dropped"], page["attempts"]
    while page["has_more"]:
        epoch, page = page["epoch"], read_page(page["next"])
        if page["epoch"] != epoch:
            return download(read_page)
        rows += page["attempts"]
    attempts = [*map(Attempt._make, rows + page["running"])]
    return Recording(attempts, page["executors"], dropped, page["node_memory"])


def merged(runs: Sequence[Recording], last_s: float | None = None) -> Recording:
    """Return the timelines of several members as one.

    With `last_s`, it has only the attempts that ended at most so long before the latest one.
    """
    attempts, dropped = [each for run in runs for each in run.attempts], sum(run.dropped for run in runs)
    if last_s is not None and attempts:
        since_us = max(each.end_us for each in attempts) - last_s * 1e6
        if (kept := [each for each in attempts if each.end_us >= since_us]) != attempts:
            attempts, dropped = kept, 0
    executors = {name: joined_us for run in runs for name, joined_us in run.executors.items()}
    return Recording(attempts, executors, dropped, max(run.node_memory for run in runs))


# --- files ---

_NOT_IN_ARGS: Final = ("function", "executor", "start_us", "run_us", "arguments")
_IN_ARGS: Final = tuple(name for name in Attempt._fields if name not in _NOT_IN_ARGS)


def node_of(executor: str) -> str:
    return executor.rpartition(":")[0]


class _Tracks:
    """Divides the attempts of one executor among the threads of a file.

    The events of a thread must nest, and Perfetto drops those that overlap only partly, as async calls do.
    Such an attempt gets a further track.
    """

    def __init__(self) -> None:
        self._open_ends: list[int] = []
        """The ends of the nested attempts on track 0, the innermost last."""
        self._further: list[tuple[int, int]] = []
        """A heap of the further tracks, each after the end of its last attempt."""

    def place(self, attempt: Attempt) -> int:
        """Return the track of an attempt. Pass them in the order of their starts, the longer one first."""
        ends, further = self._open_ends, self._further
        while ends and ends[-1] <= attempt.start_us:
            ends.pop()
        if not ends or attempt.end_us <= ends[-1]:
            ends.append(attempt.end_us)
            return 0
        has_free = further and further[0][0] <= attempt.start_us
        track = heapq.heappop(further)[1] if has_free else len(further) + 1
        heapq.heappush(further, (attempt.end_us, track))
        return track


def _thread_order(thread: tuple[str, int]) -> tuple[object, ...]:
    executor, _ = thread
    return node_of(executor), len(executor), *thread


def write(run: Recording, path: str | os.PathLike[str]) -> None:
    """Write `as_file` of a timeline. Raises InvalidArgumentError if that is not possible."""
    try:
        Path(path).write_bytes(as_file(run))
    except OSError as error:
        raise InvalidArgumentError(f"the timeline cannot be written to {path}: {error.strerror}") from None


def as_file(run: Recording) -> bytes:
    """Return a timeline in the Trace Event format."""
    attempts = sorted(run.attempts, key=lambda each: (each.start_us, -each.run_us))
    tracks = defaultdict[str, _Tracks](_Tracks)
    threads = [(each.executor, tracks[each.executor].place(each)) for each in attempts]
    all_threads = sorted({*threads, *((name, 0) for name in (*run.executors, *tracks))}, key=_thread_order)
    # As in an operating system, all these numbers differ, and none is 0.
    pids = {node: n for n, node in enumerate(dict.fromkeys(node_of(name) for name, _ in all_threads), 1)}
    places = {
        thread: {"pid": pids[node_of(thread[0])], "tid": n}
        for n, thread in enumerate(all_threads, len(pids) + 1)
    }
    first_us = min((each.submitted_us for each in attempts), default=0)

    events: list[dict[str, Any]] = [
        {"ph": "M", "name": "process_name", "pid": pid, "args": {"name": node}} for node, pid in pids.items()
    ]
    for (executor, track), place in places.items():
        args: dict[str, object] = {"name": executor}
        if track:
            args = {"name": f"{executor} +{track}", "executor": executor}
        elif executor in run.executors:
            args["joined_us"] = max(0, run.executors[executor] - first_us)
        events.append({"ph": "M", "name": "thread_name", **place, "args": args})
    events += [
        {"ph": "X", "cat": CATEGORY, "name": each.function, **places[thread]}
        | {"ts": each.start_us - first_us, "dur": each.run_us, "args": _args_of(each)}
        for each, thread in zip(attempts, threads, strict=True)
    ]
    about = {"started_at": first_us / 1e6, "dropped_attempts": run.dropped, "node_memory": run.node_memory}
    # Perfetto refuses escaped surrogates, which is how ASCII JSON has an emoji.
    lines = ",\n".join(map(json.JSONEncoder(ensure_ascii=False).encode, events))
    return f'{{"otherData": {json.dumps(about)}, "traceEvents": [\n{lines}\n]}}\n'.encode(errors="replace")


def _args_of(attempt: Attempt) -> dict[str, Any]:
    values = {name: getattr(attempt, name) for name in _IN_ARGS} | {"program": program_of(attempt.id)}
    return {name: value for name, value in values.items() if value}


def read(path: str) -> Recording:
    """Return the timeline in a file of `write`. Raises ConfigError."""
    try:
        content = json.loads(Path(path).read_bytes())
        events = content["traceEvents"]
        threads = {e["tid"]: e["args"] for e in events if e["ph"] == "M" and e["name"] == "thread_name"}
        executors = {tid: str(args.get("executor") or args["name"]) for tid, args in threads.items()}
        joined = {executors[tid]: int(e["joined_us"]) for tid, e in threads.items() if "joined_us" in e}
        attempts = [_attempt_of(each, executors) for each in events if each.get("cat") == CATEGORY]
        about = content["otherData"]
        return Recording(attempts, joined, int(about["dropped_attempts"]), int(about["node_memory"]))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        problem = f"{error} is missing" if isinstance(error, KeyError) else str(error)
        raise ConfigError(f"{path} is not a file of `ray-sched timeline`: {problem}") from None


def _attempt_of(event: dict[str, Any], executors: dict[int, str]) -> Attempt:
    args = {name: value for name, value in event["args"].items() if name in _IN_ARGS}
    args["inputs"] = [*map(str, args.get("inputs", ()))]
    place = {"executor": executors[event["tid"]], "start_us": event["ts"], "run_us": event["dur"]}
    attempt = Attempt(function=event["name"], **place, **args)
    for name, value in zip(Attempt._fields, attempt, strict=True):
        if name in ("id", "function", "outcome", "dag_call", "arguments", "made_on"):
            if not isinstance(value, str):
                raise ValueError(f"{name} must be a string, got {value!r}")
        elif name not in ("executor", "inputs"):
            least = -math.inf if name == "priority" else 0
            if not (isinstance(value, (int, float)) and least <= value < math.inf):
                raise ValueError(f"{name} of call {attempt.id} must be a number >= 0, got {value!r}")
    # This raises unless a call can have these values.
    CallHeader(depth=attempt.depth, options=CallOptions(priority=attempt.priority, memory=attempt.memory))
    return attempt
