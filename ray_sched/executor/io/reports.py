"""Sends an executor's statuses, answers to pins, and statistics.

The run thread reports changes. The I/O thread reports periodically, also while user code runs. The sockets
have a ZeroMQ context of their own, so that they can be closed properly while the run thread hangs.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.executing.load import ExecutorLoad, Utilization
from ray_sched.core.executing.management import ManagementReports
from ray_sched.core.pins.events import answer_name
from ray_sched.errors import BadMessageError
from ray_sched.observe.logs import RateLimitedWarnings
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import kinds
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import MGMT_DEPART, MGMT_STATISTICS, MGMT_STATUS, PIN_ACCEPT, STATUS, tcp
from ray_sched.wire.sockets import Channels, new_context

logger = logging.getLogger(__name__)

SOCKETS: Final = 64


class Reports:
    """Reports to the schedulers, and to the management node if there is one. Thread-safe.

    `replaces_process`: the previous process of this executor did not end properly.
    """

    def __init__(
        self,
        config: Config,
        ip: str,
        tid: int,
        kind: str,
        now: float,
        load: ExecutorLoad,
        keys: Keys | None = None,
        *,
        replaces_process: bool = False,
    ) -> None:
        self.utilization = Utilization(now)
        self._load = load
        self.open_runs: Callable[[], int] = lambda: 0
        """Returns how many calls run here or are ready to run."""
        self.functions: tuple[str, ...] = ()
        """The pinned functions."""
        self.running = True
        self.last_utilization = 0.0
        self._process = random.SystemRandom().getrandbits(64) if replaces_process else 0
        self.reconnections = 0
        """How often senders of calls have connected again."""
        self._config = config
        self.was_told_to_depart = False
        """Whether a message came to the depart port. Only then does the management node expect an answer."""
        self._is_stopped = False
        self._has_original_ports = tid < config.ports.threads
        """Original programs send to `base + tid`, so they must not hear of threads that listen elsewhere."""
        self._has_mgmt = bool(config.mgmt) and self._has_original_ports
        self._ip = ip
        self._tid = tid
        self._type = internal.GPU if kind == kinds.GPU else internal.CPU
        self._kind = "" if kind in kinds.BUILT_IN else kind
        self._schedulers = [tcp(ip, STATUS) for ip in config.scheduler_ips]
        self._state: tuple[object, ...] = ()
        """What the last status contained besides the load."""
        self._serialized_state = b""
        self._lock = threading.Lock()
        self._context = new_context()
        self._sockets = Channels(self._context, SOCKETS, host_names=False, keys=keys)
        # The management node does not use CURVE.
        self._mgmt = Channels(self._context, SOCKETS, host_names=False)
        self._warnings = RateLimitedWarnings(logger)
        self._for_mgmt = ManagementReports(ip, tid, self._type)
        self._closed = False

    def status(self) -> None:
        """Send the schedulers what is pinned here, and the load."""
        with self._lock:
            self._send_status(0.0)

    def ended(self, received: list[int]) -> None:
        """Report that the previous process has ended, and that its functions are no longer pinned."""
        with self._lock:
            self.running = False
            self._send_status(0.0, received_before=received)
            self.running = True

    def stopped(self) -> None:
        """Report that this executor leaves. All later statuses say the same."""
        with self._lock:
            self._is_stopped = True
            self._send_status(0.0)

    def period(self, now: float, done_s: float | None = None) -> None:
        """Send the utilization and the statistics of the last period. For `done_s` see `DoneCalls.age_s`."""
        with self._lock:
            self.last_utilization = self.utilization.take(now)
            self._load.forget_reported()
            self._send_status(self.last_utilization, done_s=done_s)
            if self._has_mgmt:
                running = self.running and not self._is_stopped
                status, statistics = self._for_mgmt.take(self.functions, self.last_utilization, running, now)
                for port, message in ((MGMT_STATUS, status), (MGMT_STATISTICS, statistics)):
                    self._push(tcp(self._config.mgmt, port), message.SerializeToString(), self._mgmt)

    def answer_pin(self, pin: internal.PinFunction, success: bool, error: cb.CloudburstError) -> None:
        """Answer the scheduler that requested a pin."""
        response_id = answer_name((self._ip, self._tid), pin.name)
        answer = cb.GenericResponse(success=success, response_id=response_id, error=error)
        with self._lock:
            try:
                address = tcp(pin.response_address, PIN_ACCEPT)
            except ValueError:
                self._warnings.add("A pin has no valid address", repr(pin.response_address[:100]))
            else:
                self._push(address, answer.SerializeToString())

    def departed(self) -> None:
        """Report to the management node that this executor has left, if it was told to."""
        with self._lock:
            if self._has_mgmt and self.was_told_to_depart:
                self._push(tcp(self._config.mgmt, MGMT_DEPART), self._ip.encode(), self._mgmt)

    def function_ran(self, name: str, runtime_s: float) -> None:
        """Count a run for the management node."""
        if self._has_mgmt:
            with self._lock:
                self._for_mgmt.function_ran(name, runtime_s)

    def dag_ended(self, name: str, runtime_s: float) -> None:
        """Count a DAG call that has its result. `runtime_s` is counted from when the scheduler
        accepted it."""
        if self._has_mgmt:
            with self._lock:
                self._for_mgmt.dag_ended(name, max(0.0, runtime_s))

    def close(self, linger_ms: int) -> None:
        """Close all sockets. Messages that wait in them are sent within `linger_ms`, or dropped."""
        with self._lock:
            if not self._closed:
                self._closed = True
                self._sockets.close(linger_ms)
                self._mgmt.close(linger_ms)
                self._context.term()

    def _send_status(self, utilization: float, **fields: Any) -> None:
        # Usually only the load is new. This has to be fast: the executor is idle until its scheduler knows
        # it.
        running = self.running and not self._is_stopped
        state = self.functions, utilization, running, self.reconnections, self.last_utilization
        if state != self._state:
            self._state = state
            self._serialized_state = internal.ThreadStatus(
                ip=self._ip,
                tid=self._tid,
                functions=self.functions if running else (),
                utilization=utilization,
                running=running and self._has_original_ports,
                serves_ours=running and not self._has_original_ports,
                type=self._type,
                kind=self._kind,
                process=self._process,
                reconnections=self.reconnections,
                has_load=True,
                takes_batch=True,
                busy=self.last_utilization,
            ).SerializeToString()
        load = internal.ThreadStatus(**fields)
        self._load.fill(load, self.open_runs, time.monotonic())
        message = self._serialized_state + load.SerializeToString()
        for address in self._schedulers:
            self._push(address, message)

    def _push(self, address: str, message: bytes, sockets: Channels | None = None) -> None:
        if self._closed:
            return
        try:
            if not (self._sockets if sockets is None else sockets).send(address, message):
                self._warnings.add("A report was dropped", f"the queue for {address} is full")
        except BadMessageError as error:
            self._warnings.add("A report was dropped", error)
