"""The Scheduler actor, which owns the functions and DAGs of a group.

The Ingress forwards the requests of clients to it (`request_function` etc.). Python programs can also call it
through its actor handle (`register` etc.). `catalog.py` does the work. It waits in the caller's thread.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import ray

from ray_sched.client.client import Client
from ray_sched.client.future import Future
from ray_sched.client.request_builders import DagFunction
from ray_sched.client.transport.connection import Connection
from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient, Worker
from ray_sched.cluster.actor_process import prepare_process, run_or_exit
from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.config import Config
from ray_sched.control.catalog import Catalog
from ray_sched.core.catalog.updates import Update
from ray_sched.core.stats.history import serving
from ray_sched.errors import BadMessageError, KeyMissingError, NoResourcesError, RaySchedError, failed
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.observe.metrics import Sample
from ray_sched.serialization import values
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.codec import OK, Reply, check_name, parse, parse_text, refusal
from ray_sched.wire.curve import Keys

log = logging.getLogger(__name__)

LOAD_RETRY_S: Final = 1.0
RESULT_TIMEOUT_S: Final = 60.0
"""Default time-out of calls through the actor handle."""


class RemoteValue:
    """A serialized value, which becomes the object only in the process of the program that gets it."""

    def __init__(self, raw: bytes) -> None:
        self._raw = raw

    def __reduce__(self) -> tuple[Callable[[bytes], Any], tuple[bytes]]:
        return values.loads, (self._raw,)


class SchedulerActor:
    CONCURRENCY_GROUPS: Final = {
        "events": 1,
        # Requests of each kind have their own threads, so that slow ones delay only their own kind.
        "functions": 8,
        "lists": 8,
        "dags": 32,
        "deletes": 8,
        "peers": 8,
        "api": 64,
    }

    def __init__(self, config: Config) -> None:
        prepare_process(config, "scheduler")
        self._config = config
        self._kvs = KvsClient.of_group(config)
        self._catalog = Catalog(config, self._kvs)
        self._ingress = ActorClient(config.group_name, names.INGRESS)
        self._client = Client(
            Connection(config.address, config.host, Keys.of_group(config.security.curve)),
            self._kvs,
            timeout_s=config.constants.request_timeout_s,
        )
        """For programs that have the actor handle: their requests take the same way as all others."""
        self._worker = Worker("scheduler-clean-up")
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=run_or_exit, args=(self._run,), name="scheduler", daemon=True)
        self._thread.start()
        self._metrics = MetricsPublisher(config, "scheduler", self.samples)

    def _run(self) -> None:
        while not self._catalog.is_loaded.is_set():
            try:
                self._catalog.load()
            except RaySchedError as error:
                log.warning("waiting for the key-value store: %s", error)
                if self._stopping.wait(LOAD_RETRY_S):
                    return
        next_sync = 0.0
        while True:
            self._catalog.publish_if_behind()
            if self._stopping.wait(self._config.constants.heartbeat_s):
                return
            if time.monotonic() >= next_sync:
                next_sync = time.monotonic() + self._config.constants.sync_period_s
                self._catalog.reconcile()
                self._worker.run(self._catalog.clean_up)

    def stop(self) -> None:
        self._stopping.set()
        self._metrics.stop()
        self._thread.join(self._config.threads_stop_timeout_s)
        self._worker.close()
        self._client.close()

    # --- requests from clients, forwarded by the Ingress ---

    @ray.method(concurrency_group="functions")
    def request_function(self, port: int, body: bytes, deadline: float, request: str = "") -> Reply:
        return self._handle_request(port, body, deadline, request)

    @ray.method(concurrency_group="lists")
    def request_list(self, port: int, body: bytes, deadline: float, request: str = "") -> Reply:
        return self._handle_request(port, body, deadline, request)

    @ray.method(concurrency_group="dags")
    def request_dag(self, port: int, body: bytes, deadline: float, request: str = "") -> Reply:
        return self._handle_request(port, body, deadline, request)

    @ray.method(concurrency_group="deletes")
    def request_delete(self, port: int, body: bytes, deadline: float, request: str = "") -> Reply:
        return self._handle_request(port, body, deadline, request)

    def _handle_request(self, port: int, body: bytes, deadline: float, request: str) -> Reply:
        """`request` is the request's id. After `deadline` (seconds of the monotonic clock) the Ingress has
        already refused it, so it must have no effect."""
        with serving(request):
            try:
                if time.monotonic() > deadline:
                    raise NoResourcesError("the request reached the scheduler too late: try again")
                return self._reply_to(port, body)
            except RaySchedError as error:
                return refusal(error)
            except Exception as error:
                log.exception("a request failed")
                return refusal(error)

    def _reply_to(self, port: int, body: bytes) -> Reply:
        if port == ports.FUNCTION_CREATE:
            function = parse(cb.Function, body)
            self._catalog.create_function(function)
            return OK._replace(registered="" if function.expires else function.name)
        elif port == ports.LIST:
            prefix = parse_text("prefix", body)
            listed = self._catalog.list_functions(prefix)
            return Reply(shared_pb2.StringSet(keys=listed).SerializeToString())
        elif port == ports.DAG_CREATE:
            dag = parse(cb.Dag, body)
            replicas, replace = dag.num_replicas, dag.replace
            dag.ClearField("num_replicas")
            dag.ClearField("replace")
            self._catalog.create_dag(dag, replicas, replace)
        elif port == ports.DAG_DELETE:
            self._catalog.delete_dag(parse_text("DAG name", body))
        else:
            raise BadMessageError(f"port {port} takes no requests")
        return OK

    # --- for Python programs that have the actor handle ---

    @ray.method(concurrency_group="api")
    def register(self, function: Any, name: str) -> str:
        """Return the name. Otherwise this is `Client.register`."""
        self._client.register(function, name)
        return name

    @ray.method(concurrency_group="api")
    def register_dag(
        self,
        name: str,
        functions: Sequence[str | DagFunction],
        connections: Sequence[tuple[str, str]] = (),
        colocated: Sequence[str] = (),
        num_replicas: int = 0,
        timeout_s: float = 0.0,
        replace: bool = False,
    ) -> str:
        """Return the name. Otherwise this is `Client.register_dag`, with `timeout_s` for `wait_s`."""
        self._client.register_dag(
            name,
            functions,
            connections,
            colocated=colocated,
            wait_s=timeout_s,
            replace=replace,
            num_replicas=num_replicas,
        )
        return name

    @ray.method(concurrency_group="api")
    def call(self, name: str, *args: Any, timeout_s: float | None = None) -> RemoteValue:
        """Call a function, and return its result. Raises the same errors as the client."""
        return _wait_for(
            self._client.calls.call_function(name, args, timeout_s=self._config.constants.request_timeout_s),
            timeout_s,
        )

    @ray.method(concurrency_group="api")
    def call_dag(
        self, name: str, args: Mapping[str, Sequence[Any]] | None = None, *, timeout_s: float | None = None
    ) -> RemoteValue:
        """Call a DAG with a list of arguments for each function, and return its result."""
        return _wait_for(self._client.call_dag(name, args), timeout_s)

    @ray.method(concurrency_group="api")
    def delete_dag(self, name: str) -> None:
        self._client.delete_dag(name)

    @ray.method(concurrency_group="api")
    def list(self, prefix: str = "") -> list[str]:
        return self._client.list(prefix)

    @ray.method(concurrency_group="api")
    def get(self, key: str) -> RemoteValue:
        """Raises KeyMissingError, BadMessageError, KvsError, TimedOutError."""
        check_name("a key", key)
        lattice = self._kvs.get(key)
        if lattice is None:
            raise KeyMissingError(f"the key-value store has no key {key!r}")
        return RemoteValue(payload_of(lattice))

    @ray.method(concurrency_group="api")
    def put(self, key: str, value: Any) -> None:
        self._client.put(key, value)

    # --- for the other actors ---

    @ray.method(concurrency_group="events")
    def whole_update(self) -> Update | None:
        """Return everything that the Ingress needs after a restart or a lost update; None if it is not loaded
        yet."""
        return self._catalog.full_update()

    @ray.method(concurrency_group="events")
    def keep_dags(self, names: Sequence[str]) -> None:
        """From the Ingress: jobs or schedules need these functions and DAGs."""
        self._catalog.keep_dags(names)

    @ray.method(concurrency_group="events")
    def dag_functions(self) -> dict[str, Sequence[str]]:
        return {name: [each.name for each in dag.functions] for name, dag in self._catalog.dags().items()}

    @ray.method(concurrency_group="peers")
    def learn_dags(self, candidates: Sequence[str]) -> None:
        self._catalog.learn_dags(candidates)

    # --- status ---

    def ready(self) -> dict[str, Any]:
        self._catalog.is_loaded.wait(self._config.start_timeout_s)
        return {"functions": len(self._catalog.functions()), "dags": len(self._catalog.dags())}

    def status(self) -> dict[str, Any]:
        return {
            "pid": os.getpid(),
            "functions": self._catalog.functions(),
            "dags": {
                name: {
                    "functions": [function.name for function in dag.functions],
                    "connections": [[link.source, link.sink] for link in dag.connections],
                }
                for name, dag in self._catalog.dags().items()
            },
        }

    def why(self, name: str) -> ActorTrace:
        return self._catalog.why(name)

    def samples(self) -> Sequence[Sample]:
        return [*self._catalog.samples()]


def _wait_for(future: Future[Any], timeout_s: float | None) -> RemoteValue:
    raw = future.raw(RESULT_TIMEOUT_S if timeout_s is None else timeout_s)
    error = values.error_in(parse(cb.Value, raw))
    if error is not None:
        raise failed(future.what, error, future.why)
    return RemoteValue(raw)
