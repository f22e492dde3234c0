"""Tracks the machines that have *blobs* (large results), and decides when such a machine has failed.

Blobs outlive the executors of their machine. A restart can take long on a busy machine, so time alone does
not tell it from a failure. The Ingress therefore probes the port of an executor that may come back. A machine
that runs answers the probe, if only by refusing the connection.
"""

from __future__ import annotations

import math
from typing import Final

from ray_sched.core.calls.sessions import PROBE_S, ExecutorSession
from ray_sched.core.executors.executor import Address
from ray_sched.core.values.blob_states import Blob

AWAY_S: Final = 5.0
"""A machine without executors counts as gone if it answers no probe for this time."""
RESTART_S: Final = 60.0
"""Time for which a machine without executors is probed. Perhaps nothing restarts them."""


class Machine:
    """A machine with blobs. `timeout_s` is the time that its executors have for their first report."""

    def __init__(self, ip: str, timeout_s: float, now: float) -> None:
        self.blobs: dict[Blob, None] = {}
        self.sessions: dict[ExecutorSession, bool] = {}
        """The machine's executors. The value is False for an executor that is leaving."""
        self.expected: set[Address] = {(ip, 0)}
        """The executors that may restart, and whose ports are probed.

        Thread 0 stands in until one reports.
        """
        self.gone_at = now + timeout_s
        """When the machine counts as gone, if it has no executors then."""
        self._probes_end_at = now + RESTART_S
        self._probed_at = -math.inf

    @property
    def stays(self) -> bool:
        return any(self.sessions.values())

    def on_executor(self, session: ExecutorSession, *, stays: bool) -> None:
        if not self.sessions:
            self.expected.clear()
        self.sessions[session] = stays
        self.expected.add(session.address)

    def on_executor_gone(self, session: ExecutorSession, now: float) -> None:
        has_reported = self.sessions.pop(session, None) is not None
        self.gone_at = now + AWAY_S if has_reported else max(self.gone_at, now + AWAY_S)
        self._probes_end_at = now + RESTART_S

    def on_alive(self, now: float) -> None:
        if self._is_awaited(now):
            self.gone_at = max(self.gone_at, now + AWAY_S)

    def take_probe(self, now: float) -> Address | None:
        """Return the executor to probe, if a probe is due."""
        if not self._is_awaited(now) or now < self._probed_at + PROBE_S:
            return None
        self._probed_at = now
        return min(self.expected)

    def _is_awaited(self, now: float) -> bool:
        may_restart = bool(self.expected) and now < self._probes_end_at
        return may_restart and not all(blob.key for blob in self.blobs)
