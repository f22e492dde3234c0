"""The state of a group, read over a client's connection. This needs no Ray.

A request is a JSON list with the name of a report and its arguments. The Ingress passes it to the
StatsReporter, which asks the actors (`actors/stats_reporter.py`). The reply is JSON, too.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.replies import read_report
from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.observe.log_files import Offsets


class RemoteGroup:
    """Has the methods of `Group` that only read. They raise TimedOutError, NotRunningError, RefusedError."""

    def __init__(self, connection: Connection, timeout_s: float) -> None:
        self._connection = connection
        self._timeout_s = timeout_s

    @property
    def name(self) -> str:
        return str(self.report("name"))

    def status(self) -> dict[str, dict[str, Any]]:
        """Return each actor's status by role. The address of the web page comes without its token."""
        found: dict[str, dict[str, Any]] = self.report("status")
        return found

    def why(self, name: str) -> dict[str, Any]:
        found = self.report("why", name)
        return {role: each if "error" in each else ActorTrace(**each) for role, each in found.items()}

    def timeline(self, first: int) -> dict[str, Any]:
        found: dict[str, Any] = self.report("timeline", first)
        return found

    def prints(self, call_id: str) -> list[str]:
        found: list[str] = self.report("prints", call_id)
        return found

    def logs(
        self, offsets: Mapping[str, Offsets], last: int | None
    ) -> tuple[list[str], dict[str, Offsets], list[str]]:
        lines, ends, silent = self.report("logs", offsets, last)
        return lines, ends, silent

    def app_logs(
        self, app: str, offsets: Mapping[str, Offsets], last: int | None
    ) -> tuple[list[str], dict[str, Offsets], list[str]]:
        lines, ends, silent = self.report("app_logs", app, offsets, last)
        return lines, ends, silent

    def report(self, name: str, *args: Any) -> Any:
        """Return a report as JSON has it. The names include those of `stats_reporter.OF_INGRESS`."""
        return read_report(self._connection.request, self._timeout_s, name, *args)
