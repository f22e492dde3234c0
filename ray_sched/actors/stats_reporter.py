"""The StatsReporter actor, which sends statistics of calls to the management node, or logs them
without one. Its process also has the relay (`relay/server.py`), and it answers the commands that only read.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import Counter
from typing import Any, Final

import ray

from ray_sched.cluster import reports
from ray_sched.cluster.actor_process import prepare_process
from ray_sched.config import Config
from ray_sched.core.stats.arrivals import ArrivalBatch, PeriodStatistics
from ray_sched.errors import BadMessageError
from ray_sched.relay.server import Relay
from ray_sched.wire import internal_pb2, ports
from ray_sched.wire.sockets import Channels, new_context

log = logging.getLogger(__name__)

MAX_LOGGED: Final = 50
"""Functions and DAGs in one log line. Those with the most calls come first."""


class StatsReporterActor:
    CONCURRENCY_GROUPS: Final = {"reports": 8}

    def __init__(self, config: Config) -> None:
        prepare_process(config, "stats")
        self._config = config
        self._lock = threading.Lock()
        self._period = PeriodStatistics(one_shots=not config.mgmt)
        self.counts: Counter[str] = Counter()
        self._relay = Relay(config)
        self._relay.start()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stats", daemon=True)
        self._thread.start()

    def record(self, batch: ArrivalBatch) -> None:
        """Add calls that the Ingress has counted since its last batch."""
        with self._lock:
            self._period.add(batch)
            self.counts["function_calls"] += sum(batch.functions.values())

    @ray.method(concurrency_group="reports")
    def report(self, request: bytes) -> bytes:
        """From the Ingress: a request of a `RemoteGroup`."""
        return reports.answer(self._config.group_name, request)

    def ready(self) -> dict[str, Any]:
        return {"reports_to": self._config.mgmt or "the log"}

    def status(self) -> dict[str, Any]:
        with self._lock:
            return {"pid": os.getpid(), "counts": dict(self.counts), "relayed_clients": len(self._relay)}

    def stop(self) -> None:
        self._stopping.set()
        self._relay.stop(self._config.threads_stop_timeout_s)
        self._thread.join(self._config.threads_stop_timeout_s)

    def _run(self) -> None:
        context = new_context()
        out = Channels(context, 1)
        while not self._stopping.wait(self._config.constants.stats_period_s):
            with self._lock:
                report = self._period.report()
                self.counts["reports"] += 1
            if self._config.mgmt:
                address = ports.tcp(self._config.mgmt, ports.MGMT_STATISTICS)
                try:
                    is_sent = out.send(address, report.SerializeToString())
                except BadMessageError as error:
                    log.warning("cannot send the statistics: %s", error)
                    is_sent = False
                self.counts["sent_reports" if is_sent else "unsent_reports"] += 1
            elif report.functions or report.dags:
                log.info("calls=%s", _summary(report))
        out.close()
        context.destroy(0)


def _summary(report: internal_pb2.ExecutorStatistics) -> str:
    counts = {function.name: function.call_count for function in report.functions}
    counts |= {f"{dag.name}(dag)": dag.call_count for dag in report.dags}
    logged = sorted(counts, key=lambda name: -counts[name])[:MAX_LOGGED]
    more = f",and {len(counts) - MAX_LOGGED} more" if len(counts) > MAX_LOGGED else ""
    return ",".join(f"{name}:{counts[name]}" for name in logged) + more
