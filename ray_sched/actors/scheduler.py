"""The Scheduler actor, which owns the functions, DAGs and apps of a group.

Each request of a client has a method here, such as `on_create_dag`. `IngressLoop._request_table` maps the
wire messages to these methods. The parts in `scheduler/` do the work, and block the calling thread.

Python programs can also call the actor through its handle: see `scheduler/handle_methods.py`. The handle's
methods have an event loop of their own, so other requests do not queue behind them. All other methods share
the default loop. Requests do their blocking work in `Threads`.

Do not add a second concurrency group. In Ray 2.61, a group's thread that begins late runs the event loop of
the next group, and its own group never answers.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

import ray

from ray_sched.cluster import names
from ray_sched.cluster.actor_client import ActorClient, Threads, Worker
from ray_sched.cluster.actor_process import freeze_loaded_objects, prepare_process, run_or_exit
from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.messages import GossipState
from ray_sched.cluster.metrics_publisher import MetricsPublisher
from ray_sched.config import Config
from ray_sched.core.catalog.members import Roster
from ray_sched.core.catalog.updates import Update
from ray_sched.core.stats.history import serving
from ray_sched.errors import NoResourcesError, RaySchedError
from ray_sched.observe.metrics import Sample
from ray_sched.ray_access.ray_internals import DEFAULT_GROUP
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.apps_pb2 import AppRequest
from ray_sched.wire.codec import OK, Reply, check_texts, parse, parse_text, refusal
from ray_sched.wire.shared_pb2 import StringSet

if TYPE_CHECKING:
    from ray_sched.scheduler.handle_methods import HandleMethods

log = logging.getLogger(__name__)

M = TypeVar("M")

LOAD_RETRY_S: Final = 1.0
_THREADS: Final = {"functions": 8, "lists": 8, "dags": 32, "deletes": 8, "peers": 8, "apps": 8}
"""The number of threads for each kind of request, so that slow ones do not delay other kinds."""
MAX_OPEN: Final = 1_000_000
"""The most open calls of methods in each event loop. Further ones wait in Ray."""


def _request(
    threads: str, read: Callable[[bytes], M], may_repeat: Callable[[M], bool] = lambda request: True
) -> Callable[[Callable[[SchedulerActor, M], Reply]], Callable[..., Awaitable[Reply]]]:
    """Make a method answer a client's request, in these `_THREADS`. An error becomes a refusal.

    The Ingress calls the method with `(body, deadline, request_id, is_repeated)`. `read` parses the body in
    this process: in any thread of the Ingress, parsing and pickling a large message would hold the GIL and
    delay all calls. After `deadline` (monotonic seconds) the Ingress has refused the request, so the method
    is not run. `may_repeat` returns whether a request has the same outcome if it is carried out twice.
    """

    def decorate(method: Callable[[SchedulerActor, M], Reply]) -> Callable[..., Awaitable[Reply]]:
        def answer(
            self: SchedulerActor, body: bytes, deadline: float, request_id: str, is_repeated: bool
        ) -> Reply:
            with serving(request_id):
                try:
                    if time.monotonic() > deadline:
                        raise NoResourcesError("the request reached the scheduler too late: try again")
                    request = read(body)
                    if is_repeated and not may_repeat(request):
                        raise NoResourcesError(
                            "the scheduler has restarted, and may have carried out the request: try again"
                        )
                    return method(self, request)
                except RaySchedError as error:
                    return refusal(error)
                except Exception as error:
                    log.exception("a request failed")
                    return refusal(error)

        async def call(
            self: SchedulerActor,
            body: bytes,
            deadline: float,
            request_id: str = "",
            is_repeated: bool = False,
        ) -> Reply:
            return await self._requests.run(threads, answer, self, body, deadline, request_id, is_repeated)

        call.__name__ = method.__name__  # with `wraps`, Ray would expect the arguments of `method`
        return call

    return decorate


def _direct(method: str) -> Any:
    """Create an actor method for callers with a handle from `ray.get_actor`."""

    async def call(self: SchedulerActor, *args: Any, **keywords: Any) -> Any:
        from ray_sched.cluster.handle import HandleRequest

        return await self._handle_methods().carry_out(HandleRequest(method, args, keywords, {}))

    call.__name__ = method
    return ray.method(concurrency_group="api")(call)


class SchedulerActor:
    CONCURRENCY_GROUPS: Final = {DEFAULT_GROUP: MAX_OPEN, "api": MAX_OPEN}

    def __init__(self, config: Config) -> None:
        from ray_sched.kvs.circuit_breaker import CircuitBreaker
        from ray_sched.kvs.client import KvsClient
        from ray_sched.scheduler.apps import Apps  # see `group.PARTS`
        from ray_sched.scheduler.catalog import Catalog
        from ray_sched.scheduler.catalog_sync import CatalogSync
        from ray_sched.scheduler.dag_catalog import DagCatalog
        from ray_sched.scheduler.function_catalog import FunctionCatalog

        prepare_process(config, "scheduler")
        self._config = config
        self._kvs = KvsClient.of_group(config, CircuitBreaker.of_group(config) if config.join else None)
        self._catalog = Catalog(config, self._kvs)
        self._functions = FunctionCatalog(config, self._kvs, self._catalog)
        self._dags = DagCatalog(config, self._catalog, self._functions)
        self._sync = CatalogSync(config, self._kvs, self._catalog, self._functions, self._dags)
        self._gossip = ActorClient(config.group_name, names.GOSSIP)
        self._catalog.versions.on_changed = self._announce
        self._apps = Apps(config, self._kvs, self._catalog, self._functions)
        self._handle: HandleMethods | None = None
        self._requests = Threads("scheduler", _THREADS)
        self._worker = Worker("scheduler-clean-up", waiting=1)
        self._follower = Worker("scheduler-sync", waiting=1)
        self._drainer = Worker("scheduler-drain", waiting=1)
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=run_or_exit, args=(self._run,), name="scheduler", daemon=True)
        self._thread.start()
        self._metrics = MetricsPublisher(config, "scheduler", self.samples)
        freeze_loaded_objects()

    def _run(self) -> None:
        from ray_sched.scheduler.migrations import migrate

        while not self._catalog.is_loaded.is_set():
            try:
                self._catalog.versions.read()
                migrate(self._config, self._kvs, self._catalog.store, self._catalog.versions)
                self._functions.setups.load()
                self._apps.load()
                self._sync.load()
            except RaySchedError as error:
                log.warning("waiting for the key-value store: %s", error)
                if self._stopping.wait(LOAD_RETRY_S):
                    return
        run_apps = partial(self._apps.run, self._stopping)
        threading.Thread(target=run_or_exit, args=(run_apps,), name="apps", daemon=True).start()
        next_sync = 0.0
        while True:
            self._catalog.publish_if_behind()
            if self._stopping.wait(self._config.constants.heartbeat_s):
                return
            self._drainer.run(self._dags.draining.advance)
            if time.monotonic() >= next_sync:
                next_sync = time.monotonic() + self._config.constants.sync_period_s
                self._dags.reconcile()
                self._worker.run(self._clean_up)
            elif self._functions.held:
                self._worker.run(self._functions.store_held)

    def _clean_up(self) -> None:
        with _logged_if_failed(self._stopping):
            self._sync.poll()
        self._take_over()
        self._dags.follow_owners()
        self._dags.clean_up()

    def _announce(self) -> None:
        if self._catalog.roster.live:
            self._gossip.notify("announce", self._catalog.versions.latest)

    def stop(self) -> None:
        self._stopping.set()
        self._metrics.stop()
        self._thread.join(self._config.threads_stop_timeout_s)
        self._worker.close()
        self._drainer.close()
        self._follower.close()
        self._requests.close()
        if self._handle is not None:
            self._handle.close()
        self._catalog.store.changes.close()
        self._kvs.close()

    # --- requests from clients, forwarded by the Ingress ---

    @_request("functions", partial(parse, cb.Function))
    def on_create_function(self, function: cb.Function) -> Reply:
        """Register a function.

        With `is_resent`, only hold its code for executors (see `held_code`). With `expires`, store it
        without notifying other members.
        """
        check_texts(function, self._config.constants.max_name_bytes)
        if function.is_resent:
            self._functions.hold(function)
        elif function.expires:
            self._functions.create_function(function)
        else:
            with self._sync.synchronized():
                self._dags.draining.wait_until_replaceable(function.name)
                self._functions.create_function(function)
            return OK._replace(registered=function.name)
        return OK

    @_request("lists", partial(parse_text, "prefix"))
    def on_list_functions(self, prefix: str) -> Reply:
        return Reply(StringSet(keys=self._functions.list_functions(prefix)).SerializeToString())

    @_request("dags", partial(parse, cb.Dag), may_repeat=lambda dag: dag.replace)
    def on_create_dag(self, dag: cb.Dag) -> Reply:
        """Create a DAG. Reply when its functions are pinned, and the Ingress accepts its calls."""
        with self._sync.synchronized():
            self._dags.create_dag(dag, dag.num_replicas, dag.replace)
        return OK

    @_request("deletes", partial(parse_text, "DAG name"), may_repeat=lambda name: False)
    def on_delete_dag(self, name: str) -> Reply:
        with self._sync.synchronized():
            self._dags.delete_dag(name)
        return OK

    @_request(
        "apps", partial(parse, AppRequest), may_repeat=lambda request: request.action != AppRequest.REMOVE
    )
    def on_app_request(self, request: AppRequest) -> Reply:
        """Deploy, roll back, remove or list apps. Reply with `AppReleases`."""
        # A removal may name a function that another group's DAG needs.
        with self._sync.synchronized() if request.action == AppRequest.REMOVE else nullcontext():
            return Reply(self._apps.carry_out(request).SerializeToString())

    @_request("lists", lambda body: None)
    def on_catch_up(self, _: None) -> Reply:
        """Reply when the functions, DAGs and apps that other groups have changed are known here."""
        self._sync.catch_up()
        self._apps.follow_primary()
        return Reply(b"")

    # --- for Python programs that have the actor handle ---

    def _handle_methods(self) -> HandleMethods:
        """Create the methods at their first use. They need a client, and most groups never use them."""
        if self._handle is None:
            from ray_sched.scheduler.handle_methods import HandleMethods

            self._handle = HandleMethods(self._config, self._kvs)
        return self._handle

    @ray.method(concurrency_group="api")
    async def serve(self, body: bytes, *resolved: Any) -> Any:
        return await self._handle_methods().serve(body, resolved)

    register = _direct("register")
    register_dag = _direct("register_dag")
    call = _direct("call")
    call_dag = _direct("call_dag")
    delete_dag = _direct("delete_dag")
    list = _direct("list")
    get = _direct("get")
    put = _direct("put")
    enqueue = _direct("enqueue")
    future = _direct("future")
    cancel = _direct("cancel")
    jobs = _direct("jobs")
    limit = _direct("limit")

    # --- for the other actors ---

    def whole_update(self) -> Update | None:
        """Return all that the Ingress needs after a restart or a lost update; None until that is loaded."""
        return self._catalog.whole_update()

    def held_code(self, name: str) -> bytes | None:
        """From an executor: return code that it cannot read, because the store is down."""
        return self._functions.held.body_of(name)

    def keep_dags(self, names: Sequence[str]) -> None:
        """From the Ingress: jobs or schedules need these functions and DAGs."""
        self._dags.keep_dags(names)

    async def make_releases(self, called: Mapping[str, str]) -> None:
        """From the Ingress: create the missing releases of functions with `setup` whose calls wait.

        `called` maps each function to its kind of executor.
        """
        if self._catalog.is_loaded.is_set():  # the Ingress asks again
            await self._requests.run("apps", self._functions.setups.add_private, called)

    def gossip_state(self, with_dags: bool) -> GossipState | None:
        """Return what Gossip sends to other groups; None until the catalog is loaded."""
        if not self._catalog.is_loaded.is_set():
            return None
        known = self._catalog.dags() if with_dags else {}
        dags = {name: [each.name for each in dag.functions] for name, dag in known.items()}
        return GossipState(dags, self._catalog.updates.store_id, self._catalog.versions.latest)

    def set_roster(self, roster: Roster) -> None:
        """From Gossip: which other groups are live."""
        if roster != self._catalog.roster:
            self._catalog.roster = roster
            self.catch_up_soon()  # a group may have died before it could announce a change

    def catch_up_soon(self) -> None:
        """From Gossip: another group has changed the catalog."""
        if self._catalog.is_loaded.is_set():
            self._follower.run(self._follow_others)

    def _follow_others(self) -> None:
        with _logged_if_failed(self._stopping):
            self._sync.catch_up()
        if self._dags.follow_owners():
            self._dags.reconcile()

    async def learn_dags(self, candidates: Sequence[str], is_from_cloudburst: bool) -> None:
        """From Gossip: the DAGs that a peer lists."""
        await self._requests.run("peers", self._sync.learn_dags, candidates)
        if is_from_cloudburst:
            await self._requests.run("peers", self._dags.on_listed, candidates)
            self._worker.run(self._take_over)

    def _take_over(self) -> None:
        with _logged_if_failed(self._stopping):
            self._dags.take_over_learned()

    # --- status ---

    def ready(self) -> dict[str, Any]:
        self._catalog.is_loaded.wait(self._config.start_timeout_s)
        return {"functions": len(self._catalog.functions()), "dags": len(self._catalog.dags())}

    def status(self) -> dict[str, Any]:
        from ray_sched.client.uploads.deployments import release_in

        return {
            "pid": os.getpid(),
            "functions": self._catalog.functions(),
            "apps": [
                {**asdict(release_in(each)), "created_at": each.created_at} for each in self._apps.shown()
            ],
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
        return [*self._catalog.samples(), *self._dags.samples()]


@contextmanager
def _logged_if_failed(stopping: threading.Event) -> Iterator[None]:
    try:
        yield
    except RaySchedError as error:
        if not stopping.is_set():
            log.warning("the functions and DAGs may be out of date: %s", error)
