"""Warns if `start` is called while an earlier group runs that the program has probably forgotten."""

from __future__ import annotations

import gc
import sys
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from types import CellType, FrameType, FunctionType, MethodType
from typing import Final, NamedTuple

from ray_sched.runtime import notebook

_LINKS: Final = (dict, list, tuple, set, deque, partial, MethodType, CellType)
_PARTS: Final = "ray_sched.client."


class _Started(NamedTuple):
    client: weakref.ref[object]
    host: str
    is_running: Callable[[], bool]
    cell: notebook.CellRun | None


_started: Final[list[_Started]] = []


def add(client: object, host: str, is_running: Callable[[], bool]) -> None:
    """Record a group that `start` has started."""
    _started.append(_Started(weakref.ref(client), host, is_running, notebook.current_cell()))


def warn() -> None:
    """Warn of each running group that is from an earlier run of this cell, or whose client is unreachable."""
    cell = notebook.current_cell()
    for group in _started.copy():
        if not group.is_running():
            continue
        is_rerun = cell and group.cell and cell.cell == group.cell.cell and cell.number != group.cell.number
        if is_rerun or not _is_reachable(group.client):
            from ray_sched.runtime import program_warnings  # the first `start` must not wait for this import

            program_warnings.warn(
                "the group of an earlier start() still runs: stop it with "
                f"`ray-sched down --host {group.host}`, and call client.close() before you replace a client",
                stacklevel=3,
            )


def _is_reachable(reference: weakref.ref[object]) -> bool:
    """Return whether the program still refers to a client.

    References from the client's own components do not count: their threads always keep it alive.
    """
    gc.collect()
    if (client := reference()) is None:
        return False
    inner_references = _count_inner_references(client)
    unshared = object()  # it shows what this frame adds to a count
    return sys.getrefcount(client) - sys.getrefcount(unshared) > inner_references


def _count_inner_references(client: object) -> int:
    count = 0
    for each in gc.get_referrers(client):  # a traceback may keep the frames that have made the client
        if type(each) is FrameType and each.f_code.co_name in ("connect", "start"):
            count += each.f_globals.get("__name__", "").startswith("ray_sched.")
    seen = {id(client): client}
    left = [client]
    while left:
        for each in gc.get_referents(left.pop()):
            count += each is client
            if type(each) is FunctionType and str(each.__module__).startswith(_PARTS):
                left += [cell for cell in each.__closure__ or () if id(cell) not in seen]
                seen.update({id(cell): cell for cell in each.__closure__ or ()})
            is_part = issubclass(type(each), _LINKS) or str(type(each).__module__).startswith(_PARTS)
            if is_part and id(each) not in seen:
                seen[id(each)] = each
                left.append(each)
    return count
