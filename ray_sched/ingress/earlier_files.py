"""Recovers calls from the files that a killed Ingress of version 0.2 has left.

Its waiting calls run, and its sent ones get an error.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.cloudburst.cloudburst_messages import split
from ray_sched.core.cloudburst.handed_over_calls import INGRESS_ENDED, LAST_SENDS_S
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.journal.record_file import read, restored
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb

WAITING, LOGS = "waiting", ("calls-1", "calls-2")
NAMES: Final = (WAITING, *LOGS)


def take_over(files: dict[str, Path], owner: CallOwner, now: float) -> None:
    """Add the calls in these files to the table. Call this before `CallOwner.restore`.

    Executors answer the calls that are in their own files. So a sent call needs an error only if it may have
    been on its way, or has a continuation. A result takes precedence over that error.
    """
    seen: set[str] = set()
    for number, _, is_dag, _, key, body, *_ in _records(files[WAITING]):
        call = cb.DagCall.FromString(body) if is_dag else cb.FunctionCall.FromString(body)
        id = call.id or (f"{key}.{number}" if key in seen else key)  # calls may share a store key
        seen.add(id)
        if id not in owner.table.calls:
            header, arguments = split(call, body)
            owner.table.add(header, [id], [arguments], now)
    sent = [call for name in LOGS for calls in _records(files[name]) for call in calls]
    last = max((at for at, *_ in sent), default=0.0)
    error = failure(INGRESS_ENDED, cause=cb.RemoteError.EXECUTOR_DIED)
    for at, _, to, is_continued, *_ in sent:
        if to[0] and (is_continued or at >= last - LAST_SENDS_S) and to[0] not in owner.table.calls:
            owner.effects.fallbacks.append((restored(Destination, to), error))


def _records(path: Path) -> Iterator[Any]:
    return (
        record for _, _, record in read(path.read_bytes() if path.exists() else b"") if record is not None
    )
