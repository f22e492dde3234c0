"""The progress of programs' maps. Only the program knows it, because it may not have made all calls yet."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.executors.executor import MAX_NAME
from ray_sched.wire.calls_pb2 import MapState

MAX_MAPS: Final = 20
"""The most maps that are shown for one client."""
MAX_CLIENTS: Final = 100
SILENT_S: Final = 10.0
"""A client reports each second while it waits for results. After this time, its maps are not shown."""


class OpenMaps:
    def __init__(self, has_left: Callable[[str], bool]) -> None:
        self._has_left = has_left
        self._by_client = BoundedDict[str, tuple[float, list[dict[str, Any]]]](MAX_CLIENTS)

    def on_report(self, client: str, maps: Sequence[MapState], now: float) -> None:
        """Record a client's report of all its open maps."""
        if not maps:
            self._by_client.pop(client, None)
            return
        self._by_client[client] = now, [_described(each) for each in maps[:MAX_MAPS]]

    def shown(self, now: float) -> list[dict[str, Any]]:
        """Return the maps for `status`. A program that exits does not report the end of its last map."""
        return [
            each | {"program": client}
            for client, (reported_at, maps) in self._by_client.items()
            for each in maps
            if now - reported_at < SILENT_S and not self._has_left(client)
        ]


def _described(state: MapState) -> dict[str, Any]:
    return {
        "function": state.function[:MAX_NAME],
        "done": state.done,
        "total": state.total if state.HasField("total") else None,
        "age_s": state.age_ms / 1000,
    }
