"""A scheduler group: its actors, and how they start, answer and stop.

Rules of this file:
1. Each process takes about a second to start, so many are created at once. Then `ready()` is called in order.
   If somebody waits for the first call, the actors that it does not need start afterwards. The group then
   runs calls already, so it goes on if one of them is late.
2. A start that fails stops what it created, and nothing else.
3. Every wait has a time limit.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

import ray
from ray.exceptions import GetTimeoutError, RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from ray_sched.cluster import names, node_logs, reservations
from ray_sched.cluster.actor_client import unwrap_error
from ray_sched.cluster.executors import EXECUTOR_CLASS, start_actor
from ray_sched.cluster.launch.bound_ports import group_ports
from ray_sched.cluster.ray_nodes import gpus_of_each, host_node, living_nodes
from ray_sched.config import Config
from ray_sched.config.cores import idle_core_s, usable_cores
from ray_sched.core.catalog.releases import check_app
from ray_sched.errors import AlreadyRunningError, NotRunningError, TimedOutError
from ray_sched.observe.log_files import Offsets
from ray_sched.ray_access import actor_runtime, named_actors
from ray_sched.ray_access.ray_environment import HASH_SEED, new_hash_seed, node_has_seed
from ray_sched.ray_access.running_groups import accepts
from ray_sched.releases.secret_files import new_group_token
from ray_sched.wire.kinds import GPU

log = logging.getLogger(__name__)

OnReady = Callable[[str, dict[str, Any], float], None]
"""Called for each actor that is ready: its role, the result of `ready()`, seconds since the group's start."""
LATE: Final = "is_late"
"""The key in the dictionary for `OnReady` that marks a nonessential actor as not ready in time."""


_EXECUTORS: Final = "executors"
PARTS: Final = {
    names.KVS: "ray_sched.actors.kvs:KvsActor",
    names.STATS: "ray_sched.actors.stats_reporter:StatsReporterActor",
    names.POLICY: "ray_sched.actors.policy:PolicyActor",
    names.SCHEDULER: "ray_sched.actors.scheduler:SchedulerActor",
    names.GOSSIP: "ray_sched.actors.gossip:GossipActor",
    names.INGRESS: "ray_sched.actors.ingress:IngressActor",
    names.WEB: "ray_sched.actors.web:WebActor",
    _EXECUTORS: EXECUTOR_CLASS,
}
"""The classes of the actors by role, in the order in which they become ready.

Ray imports such a class in every process that has a handle of the actor. So the large ones import their parts
only in their constructors."""
_STOP_ORDER: Final = (
    names.WEB,
    names.INGRESS,
    names.POLICY,
    _EXECUTORS,
    names.GOSSIP,
    names.SCHEDULER,
    names.STATS,
    names.KVS,
)
"""The Policy stops before the executors, because it starts some. The store stops last, because others write
to it until then."""
_STOP_SHARES: Final = {names.INGRESS: 1 / 3, _EXECUTORS: 1 / 2}
"""Shares of a stop's remaining time. The Ingress persists pending jobs, and executors run exit hooks."""

_FOR_CALLS: Final = (names.KVS, names.POLICY, names.SCHEDULER, names.INGRESS)
_WITHOUT_TRACE: Final = (names.KVS, names.STATS, names.GOSSIP, names.WEB)
_LAST_ANSWER_S: Final = 10.0
"""Time that the Policy has to name the missing executors after the time for the start is over."""
COPYING_S: Final = 15.0
"""After a drain has timed out, executors have this time to store the large inputs of jobs."""
_DRAIN_ANSWER_S: Final = 0.5
_POLL_S: Final = 0.05
_IDLE_POLL_S: Final = 0.25


class Group:
    """A running scheduler group in the connected Ray cluster, or in this process."""

    def __init__(self, name: str, handles: dict[str, Any], addresses: Sequence[str] = ()) -> None:
        self.name = name
        self.handles = handles
        self._runtime = actor_runtime.of(name)
        self.addresses = addresses
        """The `HOST:PORT`s that have to be free after the stop."""

    @classmethod
    def start(
        cls,
        config: Config,
        on_ready: OnReady | None = None,
        parts: Mapping[str, str] = PARTS,
        on_usable: Callable[[], None] | None = None,
        on_interrupt: Callable[[Group], None] | None = None,
        calls_first_s: float = 0.0,
    ) -> Group:
        """Start a group, and wait until all of its actors are ready. Stops them if that fails.

        `on_usable` is called as soon as calls can run, and `on_interrupt` before a KeyboardInterrupt stops a
        group that runs calls already. After `on_usable`, each core gets an executor. The remaining actors
        wait for up to `calls_first_s` while calls keep all cores busy.

        Raises AlreadyRunningError, TimedOutError, or the error of an actor that could not start.
        """
        if config.join:
            from ray_sched.cluster.launch.joining import joined  # it imports the client: see `PARTS`

            config = joined(config)
        began = time.monotonic()
        deadline = began + config.start_timeout_s
        if roles := _in_order(named_actors.roles_by_group().get(config.group_name, [])):
            raise AlreadyRunningError(
                f"a scheduler group {config.group_name!r} is already running in this Ray cluster "
                f"({', '.join(roles)}); stop it with: ray-sched down, or choose another --host"
            )
        group = cls(config.group_name, {}, [f"{config.host}:{port}" for port in group_ports(config)])

        def create(roles: Iterable[str]) -> None:
            for role in roles:
                group.handles[role] = actors[role]()

        def report(role: str, facts: dict[str, Any]) -> None:
            if on_ready:
                on_ready(role, facts, time.monotonic() - began)

        runs_calls = False
        try:
            actors = dict(_actors(config, parts))
            first_of_kind = {
                config.kind_on_host(tid): tid for tid in reversed(range(config.executors_on_host))
            }
            needed = (*_FOR_CALLS, *(names.executor_role(config.host, tid) for tid in first_of_kind.values()))
            first = [role for role in actors if on_usable is None or role in needed]
            later = [role for role in actors if role not in first]
            create(first)
            for role, facts in group._await_ready(first, deadline, config.start_timeout_s):
                runs_calls |= names.is_executor(role)
                report(role, facts)
            if config.address in config.scheduler_ips:
                for kind in first_of_kind:
                    group._await_report(config, kind, deadline)
            if on_usable:
                on_usable()
            for_other_cores = [*filter(names.is_executor, later)][: usable_cores() - 1]
            create(for_other_cores)
            group._await_free_core(calls_first_s)
            create(role for role in later if role not in for_other_cores)
            for role, facts in group._await_others(later, deadline, config.start_timeout_s):
                report(role, facts)
        except BaseException as error:
            if on_interrupt and runs_calls and isinstance(error, KeyboardInterrupt):
                on_interrupt(group)
            group.stop(config.stop_timeout_s / 2)
            raise
        return group

    @classmethod
    def attach(cls, name: str) -> Group:
        """Return the group of that name in the connected Ray cluster. Raises NotRunningError."""
        handles = _find_all(name)
        if not handles:
            raise NotRunningError(
                f"no scheduler group {name!r} is running in this Ray cluster; start one with: ray-sched up"
            )
        group = cls(name, handles)
        if names.POLICY in handles and any(map(names.is_placed, handles)):
            # Calls to executors that wait for a node would get no answer.
            starting = group.ask("starting", {names.POLICY: ()}, _LAST_ANSWER_S)[names.POLICY]
            for role in starting if isinstance(starting, list) else filter(names.is_placed, [*handles]):
                handles.pop(role, None)
        return group

    def ask(
        self, method: str, arguments: Mapping[str, tuple[Any, ...]], timeout_s: float = 3.0
    ) -> dict[str, Any]:
        """Call a method of several actors. Return the results by role, or `{"error": reason}`."""
        pending = {
            role: getattr(self.handles[role], method).remote(*given) for role, given in arguments.items()
        }
        self._runtime.wait([*pending.values()], timeout_s, for_all=True)
        results: dict[str, Any] = {}
        for role, reply in pending.items():
            try:
                results[role] = self._runtime.get(reply, 0)
            except GetTimeoutError:
                results[role] = {"error": "not answering"}
            except RayError as error:
                results[role] = {"error": str(unwrap_error(role, error))}
        return results

    def status(self, timeout_s: float = 3.0) -> dict[str, dict[str, Any]]:
        return self.ask("status", dict.fromkeys(self.handles, ()), timeout_s)

    def why(self, name: str, timeout_s: float = 3.0) -> dict[str, Any]:
        """Return what each actor remembers of a name, by role: an `ActorTrace`, or `{"error": reason}`."""
        return self.ask(
            "why", {role: (name,) for role in self.handles if role not in _WITHOUT_TRACE}, timeout_s
        )

    def timeline(self, first: int) -> dict[str, Any]:
        """Return a page of the timeline: see `timeline.as_json`. Raises NotRunningError."""
        from ray_sched.observe import timeline  # few processes need it

        found = self.ask("timeline", {names.INGRESS: (first,)})[names.INGRESS]
        if isinstance(found, dict):
            raise NotRunningError(f"the Ingress has not returned its timeline, try again: {found['error']}")
        return timeline.as_json(found)

    def prints(self, call_id: str) -> list[str]:
        """Return what the executors remember of a call's prints."""
        answers = self.ask("prints", {role: (call_id,) for role in self.handles if names.is_executor(role)})
        return [line for lines in answers.values() if isinstance(lines, list) for line in lines]

    def logs(
        self, offsets: Mapping[str, Offsets], last: int | None
    ) -> tuple[list[str], dict[str, Offsets], list[str]]:
        """Return lines that the group's processes have logged and printed: see `node_logs.read`."""
        return node_logs.read(self.name, offsets, last)

    def app_logs(
        self, app: str, offsets: Mapping[str, Offsets], last: int | None
    ) -> tuple[list[str], dict[str, Offsets], list[str]]:
        """Return the `logs` of an app's executors. Raises BadMessageError."""
        check_app(app)
        return node_logs.read(node_logs.of_app(self.name, app), offsets, last)

    def drain(self, timeout_s: float) -> Iterator[int | None]:
        """Drain the group, and yield how many calls still run; None if that is not known.

        This ends when no call runs, or when the time is over and the inputs of jobs are stored. The caller
        may leave earlier.
        """
        deadline = time.monotonic() + timeout_s
        ingress: Any = self.handles.get(names.INGRESS)
        answer = None
        while ingress is not None and (left_s := deadline - time.monotonic()) > 0:
            answer = answer or ingress.drain_within.remote(left_s)
            running = None
            try:
                running = self._runtime.get(answer, _DRAIN_ANSWER_S)
            except GetTimeoutError:
                yield None
                continue
            except RayError as error:  # the next Ingress has to be asked, too
                log.info("the Ingress did not report the number of running calls: %s", error)
            if running == 0 and not (running := self._drain_shared_executors()):
                return
            yield running
            answer = None
            time.sleep(_POLL_S)
        yield from self._await_inputs_of_jobs()

    def _await_inputs_of_jobs(self) -> Iterator[None]:
        """Wait for the store to get the large inputs of jobs. Executors copy them, and are stopped next."""
        deadline = time.monotonic() + COPYING_S
        while names.INGRESS in self.handles and time.monotonic() < deadline:
            copying = self.ask("jobs_copying", {names.INGRESS: ()}, _DRAIN_ANSWER_S)[names.INGRESS]
            if not (copying and isinstance(copying, int)):
                return
            yield None
            time.sleep(_POLL_S)

    def _drain_shared_executors(self) -> int:
        """Return how many executors still work for other schedulers."""
        executors = dict.fromkeys(filter(names.is_executor, self.handles), ())
        return sum(each is True for each in self.ask("drain", executors, _DRAIN_ANSWER_S).values())

    def stop(self, timeout_s: float) -> None:
        """Stop all actors, cleanly or by force. Raises TimedOutError if names or ports are not freed."""
        deadline = time.monotonic() + timeout_s
        for number, stage in enumerate(_STOP_ORDER):
            if stage == _EXECUTORS:
                self.handles |= _find_all(self.name)  # the Policy may have started some
                roles = [role for role in self.handles if names.is_executor(role)]
            else:
                roles = [stage] if stage in self.handles else []
            # An actor that hangs must leave time for the others.
            share = _STOP_SHARES.get(stage, 1 / (len(_STOP_ORDER) - number + 1))
            share_s = max(0.0, deadline - time.monotonic()) * share
            for role, result in self.ask("stop", dict.fromkeys(roles, ()), share_s).items():
                if result is not None:
                    log.info("%s did not stop cleanly within %.1f s: %s", role, share_s, result["error"])
                    if stage == names.INGRESS:  # it must not outlive the executors and the store
                        self._kill(stage)
            if stage == names.POLICY and roles:
                self._kill(stage)
        for role in self.handles:
            self._kill(role)
        if self._runtime.has_processes:
            for name in reservations.listed(self.name):
                reservations.remove_by_name(name)
        self._await_end(deadline, timeout_s)

    def _kill(self, role: str) -> None:
        self._runtime.kill(named_actors.actor_name(self.name, role), self.handles[role])

    def _get(self, role: str, reply: Any, deadline: float, timeout_s: float) -> Any:
        try:
            return self._runtime.get(reply, max(0.0, deadline - time.monotonic()))
        except GetTimeoutError:
            raise TimedOutError(
                f"{role} did not become ready within start_timeout_s = {timeout_s:g} s"
            ) from None
        except RayError as error:
            raise unwrap_error(role, error) from error

    def _has_answer(self, reply: Any, deadline: float) -> bool:
        """Wait for an answer in short steps, because Ray delays signal handlers for up to a second."""
        while not self._runtime.wait([reply], _POLL_S):
            if time.monotonic() > deadline:
                return False
        return True

    def _await_ready(
        self, roles: Sequence[str], deadline: float, timeout_s: float
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        handles = {role: self.handles[role] for role in roles}
        for role, handle in handles.items():
            if not names.is_executor(role):
                yield role, self._get(role, handle.ready.remote(), deadline, timeout_s)
        executors = {h.ready.remote(): role for role, h in handles.items() if names.is_executor(role)}
        if executors:
            # The others follow. On a machine with many cores, all together take long.
            ready = self._runtime.wait(list(executors), max(0.0, deadline - time.monotonic()))
            first = ready[0] if ready else next(iter(executors))
            yield executors[first], self._get(executors[first], first, deadline, timeout_s)

    def _await_others(
        self, roles: Sequence[str], deadline: float, timeout_s: float
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """Wait for the actors that calls do not need, and yield `LATE` for those that are not ready in time.

        On a busy machine, they share the cores with calls and with starting executors, and some have a low
        priority.
        """
        answers = {role: self.handles[role].ready.remote() for role in roles if not names.is_executor(role)}
        for role, answer in answers.items():
            if self._has_answer(answer, deadline):
                yield role, self._get(role, answer, deadline, timeout_s)
            else:
                log.warning("%s is still starting after start_timeout_s = %g s", role, timeout_s)
                yield role, {LATE: True}

    def _await_free_core(self, timeout_s: float) -> None:
        """Return when half a core is idle, when no call runs, or after this time."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            before_s = idle_core_s()
            time.sleep(_IDLE_POLL_S)
            if idle_core_s() - before_s > _IDLE_POLL_S / 2:
                return
            if self.ask("status", {names.INGRESS: ()}, _IDLE_POLL_S)[names.INGRESS].get("sent_calls") == 0:
                return

    def _await_report(self, config: Config, kind: str, deadline: float) -> None:
        """Wait until the Policy knows an executor of this kind. An earlier call would be refused."""
        host, timeout_s = config.host, config.start_timeout_s
        executors = filter(names.is_executor, self.handles)
        missing = [role for role in executors if config.kind_on_host(names.executor_number(role)) == kind]
        addresses = [(host, names.executor_number(role)) for role in missing]
        while addresses:
            is_late = time.monotonic() > deadline
            answer = self.handles[names.POLICY].unknown.remote(addresses)
            unknown = self._get(names.POLICY, answer, deadline + _LAST_ANSWER_S, timeout_s)
            if len(unknown) != len(addresses):
                return
            if is_late:
                raise TimedOutError(
                    f"no status of {', '.join(missing)} has reached the policy within start_timeout_s = "
                    f"{timeout_s:g} s" + ("; see `ray status` for free GPUs" if kind == GPU else "")
                )
            time.sleep(_POLL_S)

    def _await_end(self, deadline: float, timeout_s: float) -> None:
        while True:
            left = sorted(set(self.handles) & set(named_actors.roles_by_group().get(self.name, [])))
            left = left or [address for address in self.addresses if accepts(address, _POLL_S)]
            if not left:
                return
            if time.monotonic() > deadline:
                raise TimedOutError(
                    f"still running {timeout_s:g} s after group {self.name!r} was stopped: {', '.join(left)}"
                )
            time.sleep(_POLL_S)


def _actors(config: Config, parts: Mapping[str, str]) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Yield the role of each actor, and a function that starts it."""
    options, gpu_options = _on_host(config)
    is_left_out = {
        names.KVS: not config.has_own_store,
        names.WEB: not config.web.port,
        _EXECUTORS: True,  # they follow below
    }
    # A temporary token is made here, so that it survives a restart of the actor. See `tokens.group_token`.
    is_temporary = not (config.web.token or config.kvs.path)
    with_token = config.replace(**{"web.token": new_group_token()}) if is_temporary else config
    for role, cls in parts.items():
        if not is_left_out.get(role):
            own = dict(options)
            if node_has_seed() and role != names.POLICY:  # with a runtime_env, a process imports Ray twice
                own.pop("runtime_env", None)
            yield (
                role,
                partial(_start, config, cls, role, own, (with_token if role == names.WEB else config,)),
            )
    count = config.executors_on_host
    for tid in range(count):
        role = names.executor_role(config.host, tid)
        kind = config.kind_on_host(tid)
        own = gpu_options if kind == GPU else options
        yield role, partial(_start, config, parts[_EXECUTORS], role, own, (config, tid, kind, config.host))


def _start(config: Config, cls: str, role: str, options: Mapping[str, Any], args: tuple[Any, ...]) -> Any:
    name = named_actors.actor_name(config.group_name, role)
    try:
        return start_actor(cls, name, options, args)
    except ValueError as error:  # a group of this name starts at the same time
        raise AlreadyRunningError(f"the actor {name} already exists in this Ray cluster: {error}") from None


def _hash_seed(on_host: Mapping[str, Any], timeout_s: float) -> str:
    """Return the seed that the user has set here or for Ray's node, or else a new one."""
    if seed := os.environ.get(HASH_SEED):
        return seed
    on_node = ray.remote(lambda: os.environ.get(HASH_SEED)).options(num_cpus=0, **on_host)
    try:
        return str(ray.get(on_node.remote(), timeout=timeout_s) or new_hash_seed())
    except GetTimeoutError:
        raise TimedOutError(f"Ray did not start a process within {timeout_s:g} s: see its logs") from None


def _on_host(config: Config) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return Ray's options for the actors on the group's host, and those for its GPU executors."""
    if not actor_runtime.of(config.group_name).has_processes:
        return {}, {}
    node = host_node(living_nodes(), config.host, ray.get_runtime_context().get_node_id())
    on_node = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
    options: dict[str, Any] = {"scheduling_strategy": on_node}
    if config.ray_address:  # the executors that the Policy starts inherit its variables
        seed = _hash_seed(options, config.start_timeout_s)
        options["runtime_env"] = {"env_vars": {HASH_SEED: seed}}
    count = config.executor.gpu_count
    if not count:
        return options, options
    gpus, wanted = int(node["Resources"].get("GPU", 0)), config.kinds[GPU].num_gpus
    share = gpus_of_each(wanted, count, gpus)
    if share < wanted:
        log.warning(
            "executor.gpu_count is %d, but Ray detects %d GPUs here: each gets %g", count, gpus, share
        )
    return options, {**options, "num_gpus": share}


def _find_all(group: str) -> dict[str, Any]:
    handles: dict[str, Any] = {}
    for role in _in_order(named_actors.roles_by_group().get(group, [])):
        with contextlib.suppress(NotRunningError):  # it ended just now
            handles[role] = names.find_for_actor(group, role)
    return handles


def _in_order(roles: Sequence[str]) -> list[str]:
    return [role for role in PARTS if role in roles] + sorted(
        filter(names.is_executor, roles), key=names.executor_number
    )
