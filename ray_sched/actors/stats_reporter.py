"""The StatsReporter actor, which sends statistics of calls to the management node, or logs them
without one. Its process also has the relay (`relay/server.py`), and it answers the commands that only read.
"""

from __future__ import annotations

import dataclasses
import json
import logging
import os
import threading
from collections import Counter
from typing import Any, Final

import ray

from ray_sched.cluster import names
from ray_sched.cluster.actor_process import prepare_process
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from ray_sched.core.stats.arrivals import ArrivalBatch, PeriodStatistics
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.relay.server import Relay
from ray_sched.wire import internal_pb2, ports
from ray_sched.wire.sockets import Channels, new_context

log = logging.getLogger(__name__)

MAX_LOGGED: Final = 50
"""Functions and DAGs in one log line. Those with the most calls come first."""
OF_INGRESS: Final = ("one_call", "unserved_kinds")
"""The reports that are methods of the Ingress."""
_ARGUMENTS: Final[dict[str, tuple[Any, ...]]] = {
    "name": (),
    "status": (),
    "why": (str,),
    "timeline": (int,),
    "prints": (str,),
    "logs": (dict, (int, type(None))),
    "app_logs": (str, dict, (int, type(None))),
    "one_call": (str,),
    "unserved_kinds": (),
}
"""The types of each report's arguments."""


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
        return _reply_to(self._config.group_name, request)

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


def _reply_to(group: str, request: bytes) -> bytes:
    """Answer a `RemoteGroup`. Raises BadMessageError, NoResourcesError, NotRunningError."""
    name, arguments = _parse(request)
    found = group if name == "name" else _report(Group.attach(group), name, arguments)
    return json.dumps(found, default=_as_json).encode()


def _parse(request: bytes) -> tuple[str, list[Any]]:
    try:
        name, *arguments = json.loads(request)
        if all(isinstance(each, kind) for each, kind in zip(arguments, _ARGUMENTS[name], strict=True)):
            return name, arguments
    except (ValueError, TypeError, KeyError, RecursionError):
        pass
    raise BadMessageError(f"unknown report {request[:100]!r}")


def _report(group: Group, name: str, arguments: list[Any]) -> Any:
    if name in OF_INGRESS:
        found = group.ask(name, {names.INGRESS: tuple(arguments)})[names.INGRESS]
        if isinstance(found, dict) and set(found) == {"error"}:
            raise NoResourcesError(f"the Ingress is not responding, try again: {found['error']}")
        return found
    found = getattr(group, name)(*arguments)
    if name == "status" and "url" in found.get(names.WEB, {}):
        found[names.WEB]["url"] = found[names.WEB]["url"].partition("?")[0]
    return found


def _as_json(value: Any) -> Any:
    is_instance = dataclasses.is_dataclass(value) and not isinstance(value, type)
    return dataclasses.asdict(value) if is_instance else str(value)
