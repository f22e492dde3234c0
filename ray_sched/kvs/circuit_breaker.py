"""A circuit breaker for a store in another group or on other machines: without it, each request waits 9 s.

A store is *down* if it has been silent for some time, and a TCP port does not accept connections.

| store | port | silence |
| --- | --- | --- |
| the primary's | its own, and its scheduler's: a running primary restarts its store | `PROBE_S` |
| an Anna | its own | the full timeout of a request, because it may be restarting |
"""

from __future__ import annotations

import math
import socket
import threading
from collections.abc import Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.errors import StoreDownError
from ray_sched.wire.ports import CONNECT, KVS_ROUTING, endpoint

PROBE_S: Final = 0.2
"""The time between two probes while requests wait."""
CONNECT_S: Final = 1.5
"""Time for a machine to accept a connection. TCP repeats a lost first packet after a second."""


class CircuitBreaker:
    """Probes a silent store, to fail requests early. Only the thread of one `KvsClient` may use it."""

    def __init__(self, ports: Sequence[tuple[str, int]], silence_s: float, title: str) -> None:
        self._ports = ports
        self._silence_s = silence_s
        self._title = title
        self.due_at = math.inf
        """When to call `check` if requests wait. Infinite unless the store is silent."""
        self._probe: threading.Thread | None = None
        self._is_down = False

    @classmethod
    def of_group(cls, config: Config) -> CircuitBreaker | None:
        """Return the circuit breaker for a group's store; None if that runs as long as the group does."""
        if config.has_own_store:
            return None
        host = config.kvs_host
        if config.kvs.host == "embedded":
            return cls.of_primary(host)
        timeout_s = config.kvs.timeout_s * (config.constants.kvs_retries + 1)
        return cls([endpoint(host, KVS_ROUTING)], timeout_s + 1, f"the key-value store at {host}")

    @classmethod
    def of_primary(cls, host: str) -> CircuitBreaker:
        ports = [endpoint(host, KVS_ROUTING), endpoint(host, CONNECT)]
        return cls(ports, PROBE_S, f"the key-value store of the primary, {host},")

    def on_request(self, now: float) -> None:
        self.due_at = min(self.due_at, now if self._is_down else now + self._silence_s)

    def on_answer(self) -> None:
        self.due_at = math.inf
        self._is_down = False

    def check(self, now: float) -> StoreDownError | None:
        """Probe the store, and return the error for the waiting requests if it is down.

        A refusal comes at once. For a machine that is off, the previous probe counts while the next one runs.
        """
        self.due_at = now + PROBE_S
        if self._probe is None or not self._probe.is_alive():
            self._probe = threading.Thread(target=self._run_probe, name="kvs-probe", daemon=True)
            self._probe.start()
            self._probe.join(PROBE_S)
        return StoreDownError(f"{self._title} is not running") if self._is_down else None

    def _run_probe(self) -> None:
        self._is_down = not self._is_reachable()

    def _is_reachable(self) -> bool:
        for port in self._ports:
            try:
                socket.create_connection(port, CONNECT_S).close()
                return True
            except ConnectionRefusedError:
                continue
            except OSError:
                break
        return False
