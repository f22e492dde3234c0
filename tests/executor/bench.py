"""Executors with a real key-value store, and a fake client, Cloudburst scheduler and Ingress."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

import cloudpickle
import pytest

from ray_sched.config import Config
from ray_sched.core.runs import load, run_queue
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice, parse_lattice
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.store import Store
from ray_sched.serialization.values import dumps, loads, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import ports
from tests.executor.played_ingress import PlayedIngress
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import Mailbox, Pusher

_ids = itertools.count(1)
both_ways = pytest.mark.parametrize("bench", ["original", "ingress"], indirect=True)
"""Runs a test twice: `Bench.call` and `Bench.call_dag` send messages of the Cloudburst protocol, or runs."""


class Bench:
    def __init__(self, ip: str, folder: Path, way: str = "original") -> None:
        self.ip = ip
        self.ingress = PlayedIngress(ip)
        self._sends_runs = way == "ingress"
        self._runs: dict[str, int] = {}
        """By the keys of their results."""
        self.config = Config(host=ip).replace(
            **{"executor.runtime_dir": str(folder), "constants.reload_period_s": 0.1, "kvs.timeout_s": WAIT_S}
        )
        self.store = Store()
        self.kvs_server = KvsServer(ip, self.store)
        self.kvs_server.start()
        self.kvs = KvsClient(ip, ip, timeout_s=WAIT_S)
        self.pusher = Pusher()
        self.scheduler = Mailbox(
            {
                "status": ports.tcp(ip, ports.STATUS),
                "pin_accept": ports.tcp(ip, ports.PIN_ACCEPT),
                "continuation": ports.tcp(ip, ports.CONTINUATION),
                "mgmt_status": ports.tcp(ip, ports.MGMT_STATUS),
                "mgmt_depart": ports.tcp(ip, ports.MGMT_DEPART),
                "mgmt_statistics": ports.tcp(ip, ports.MGMT_STATISTICS),
                "answer": f"tcp://{ip}:9000",
            },
            self._on_message,
        )
        self.answer_address = f"tcp://{ip}:9000"
        self.executors: list[ExecutorServer] = []
        self._patch = pytest.MonkeyPatch()

    def _on_message(self, kind: str, raw: bytes) -> None:
        if kind == "status":
            self.ingress.on_status(internal.ThreadStatus.FromString(raw))

    def __enter__(self) -> Bench:
        # On a busy machine any function may be late, and the runs behind it would have no results.
        self._patch.setattr(load, "LATE_S", WAIT_S)
        self._patch.setattr(run_queue, "OVERDUE_US", WAIT_S * 1e6)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for executor in self.executors:
            executor.stop()
        self.scheduler.close()
        self.ingress.close()
        self.pusher.close()
        self.kvs.close()
        self.kvs_server.stop()
        self.store.close()
        self._patch.undo()

    def let_functions_be_late(self) -> None:
        """Let executors handle messages during a slow function, and return the runs behind it, as usual."""
        self._patch.undo()

    def start(self, tid: int = 0, *, config: Config | None = None, **options: Any) -> ExecutorServer:
        """Start an executor, and wait for its first status."""
        executor = ExecutorServer(config or self.config, tid, **options)
        before = len(self.statuses(lambda status: status.tid == tid and status.running, 0))
        executor.start()
        self.executors.append(executor)
        self.statuses(lambda status: status.tid == tid and status.running, before + 1)
        return executor

    # --- what clients and the scheduler send ---

    def register(self, name: str, function: Any) -> None:
        """Store a function as a Cloudburst client's `Function.body`: a serialized Value."""
        self.kvs.put_bytes(f"funcs/{name}", dumps(function))

    def register_native(self, name: str, function: Any) -> None:
        """Store a function as a native client does, for executors that do not own their process."""
        self.kvs.put_bytes(f"funcs/{name}", dumps(function) + cb.Value(sources=b"files").SerializeToString())

    def register_bare(self, name: str, function: Any) -> None:
        """Store a function as its bare cloudpickle."""
        self.kvs.put_bytes(f"funcs/{name}", cloudpickle.dumps(function))

    def pin(self, name: str, tid: int = 0, *, batching: bool = False) -> cb.GenericResponse:
        """Request a pin, and return the answer."""
        before = len(self.scheduler.all("pin_accept"))
        message = internal.PinFunction(name=name, response_address=self.ip, batching=batching)
        self.push(ports.CLASSIC.pin + tid, message.SerializeToString())
        answers = self.scheduler.wait_for("pin_accept", before + 1)
        return cb.GenericResponse.FromString(answers[-1])

    def call(self, name: str, *arguments: Any, tid: int = 0, consistency: int = cb.NORMAL) -> str:
        """Call a function, and return the key of its result."""
        key = f"result-{next(_ids)}"
        if self._sends_runs:
            self._runs[key] = self.ingress.run(
                name, *arguments, tid=tid, consistency=consistency, result_key=key
            )
            return key
        call = cb.FunctionCall(name=name, response_key=key, consistency=consistency)
        call.arguments.values.extend(map(to_value, arguments))
        self.push(ports.CLASSIC.call + tid, call.SerializeToString())
        return key

    def schedule(self, schedule: cb.DagSchedule, tid: int) -> None:
        self.push(ports.CLASSIC.schedule + tid, schedule.SerializeToString())

    def trigger(self, trigger: cb.DagTrigger, tid: int) -> None:
        self.push(ports.CLASSIC.trigger + tid, trigger.SerializeToString())

    def call_dag(self, dag: cb.Dag, places: dict[str, int], *arguments: Any, **fields: Any) -> str:
        """Call a DAG. The first function gets `arguments`. An Ingress sends a chain to one executor."""
        call_id = f"call-{next(_ids)}"
        if self._sends_runs:
            first, key = dag.functions[0].name, fields.pop("output_key", call_id)
            given = {each.name: arguments if each.name == first else () for each in dag.functions}
            self._runs[key] = self.ingress.chain(given, places[first], result_key=key, **fields)
            return call_id
        for name, tid in places.items():
            self.schedule(schedule_of(dag, name, call_id, self.ip, places, arguments, **fields), tid)
        for name, tid in places.items():
            if not any(link.sink == name for link in dag.connections):
                self.trigger(cb.DagTrigger(id=call_id, target_function=name, source="BEGIN"), tid)
        return call_id

    def push(self, port: int, message: bytes) -> None:
        self.pusher.push(ports.tcp(self.ip, port), message)

    # --- what they receive ---

    def result(self, key: str) -> Any:
        return loads(self.lattice(key).value)  # type: ignore[attr-defined]

    def lattice(self, key: str) -> Lattice:
        """Return what is stored at a key, or what an Ingress would store there."""
        if key in self._runs:
            outcome = self.ingress.outcome(self._runs[key])
            kind = outcome.lattice_type
            return parse_lattice(kind, outcome.stored) if kind else LWW(1, outcome.value)
        found: list[Lattice | None] = []
        eventually(lambda: found.append(self.kvs.get(key)) or found[-1], f"a result is stored at {key}")
        assert found[-1] is not None
        return found[-1]

    def answers(self, count: int = 1) -> list[Any]:
        """Return the results that were sent to `answer_address`."""
        return [loads(raw) for raw in self.scheduler.wait_for("answer", count)]

    def statuses(
        self, where: Callable[[internal.ThreadStatus], bool] = lambda status: True, count: int = 1
    ) -> list[internal.ThreadStatus]:
        raw = self.scheduler.wait_for(
            "status", count, where=lambda raw: where(internal.ThreadStatus.FromString(raw))
        )
        return [internal.ThreadStatus.FromString(each) for each in raw]


def chain(*names: str, name: str = "pipeline") -> cb.Dag:
    """A DAG in which each function feeds the next."""
    dag = cb.Dag(name=name)
    for function in names:
        dag.functions.add(name=function)
    for source, sink in itertools.pairwise(names):
        dag.connections.add(source=source, sink=sink)
    return dag


def schedule_of(
    dag: cb.Dag,
    name: str,
    call_id: str,
    ip: str,
    places: dict[str, int],
    arguments: tuple[Any, ...] = (),
    **fields: Any,
) -> cb.DagSchedule:
    upstream = [link.source for link in dag.connections if link.sink == name]
    schedule = cb.DagSchedule(
        id=call_id,
        dag=dag,
        target_function=name,
        triggers=upstream or ["BEGIN"],
        locations={function: f"{ip}:{tid}" for function, tid in places.items()},
        start_time=time.time(),
        **fields,
    )
    schedule.arguments[dag.functions[0].name].values.extend(map(to_value, arguments))
    return schedule


def failure(result: Any) -> tuple[str, cb.CloudburstError]:
    """Return the text and the code of an error value."""
    text, raw = result
    response = cb.GenericResponse.FromString(raw)
    assert not response.success
    return text, response.error
