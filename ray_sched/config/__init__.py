"""The settings of a group, as a tree of frozen dataclasses. Every actor gets it.

`ray_sched.cluster.launch.config_loading` reads the settings from a YAML file, environment variables and
flags. `make docs` generates a page from this file.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from ray_sched.config.cores import usable_cores
from ray_sched.wire import sizes
from ray_sched.wire.kinds import CPU, GPU
from ray_sched.wire.ports import LAYOUTS, Layout


def setting(
    default: Any,
    help: str,
    *,
    choices: tuple[str, ...] = (),
    minimum: float | None = None,
    maximum: float | None = None,
    kind: str = "",
) -> Any:
    """Return a dataclass field with a description and the allowed values. The default is always allowed.

    `kind` is the value's meaning: `address`, `file`, `folder`, `listen address`, `name`, `origin`, `policy`,
    `ray address`, `size` or `user`.
    """
    allowed = {"choices": choices, "minimum": minimum, "maximum": maximum, "kind": kind}
    if default == {}:
        return field(default_factory=dict, hash=False, metadata={"help": help, **allowed})
    return field(default=default, metadata={"help": help, **allowed})


@dataclass(frozen=True)
class PolicyConfig:
    name: str = setting(
        "locality",
        "The scheduling policy that selects an executor: `random`, `round-robin`, `locality`, or a custom "
        "policy as `module:Class` or the name of its entry point.",
        kind="policy",
    )
    random_threshold: float | None = setting(
        None,
        "The fraction of calls (0 to 1) that are sent to a random executor, even an overloaded one. If "
        "empty, it is 0.2 for Cloudburst executors, and 0 for native executors and for calls that wait for "
        "their data.",
        minimum=0,
        maximum=1,
    )
    overload: str = setting(
        "refuse",
        "What to do when all executors are overloaded: `refuse` rejects the call with NO_RESOURCES, and "
        "`keep-last` dispatches it anyway.",
        choices=("refuse", "keep-last"),
    )
    max_utilization: float = setting(
        1.0,
        "The utilization (0 to 1) above which an executor is overloaded. 1 disables the check. Cloudburst "
        "uses 0.7.",
        minimum=0,
        maximum=1,
    )
    max_recent_calls: int = setting(
        0,
        "The number of calls within `window_s` after which an executor is overloaded. 0 disables the "
        "check. Cloudburst uses 1000.",
        minimum=0,
    )
    window_s: float = setting(
        5.0,
        "The window in which recent calls are counted, and for which an overloaded executor receives no "
        "calls.",
        minimum=0.1,
    )
    seed: int = setting(0, "The seed for random selection. 0 means a new seed at each start.", minimum=0)
    options: Mapping[str, Any] = setting(
        {},
        "The keyword arguments for the constructor of a custom policy, as JSON values. "
        "`--policy-option NAME=VALUE` sets one of them.",
    )
    path: tuple[str, ...] = setting(
        (),
        "The folders from which a `module:Class` policy is imported. If empty, they are the script's folder "
        "and the working directory at the start. Installed modules are always found.",
        kind="folder",
    )


@dataclass(frozen=True)
class SchedulerConfig:
    max_waiting_calls: int = setting(
        1_000_000,
        "The maximum number of calls that wait for an executor. Further calls are rejected.",
        minimum=0,
    )
    max_waiting_bytes: int = setting(
        2**30, "The maximum total size of the calls that wait for an executor.", minimum=0
    )
    unread_bytes: int = setting(
        2**25,
        "The back-pressure threshold for [large results](pipelines.md#memory): producers wait while this "
        "many bytes of earlier results are waiting for a slower step.",
        minimum=0,
        kind="size",
    )
    max_message_bytes: int = setting(
        sizes.MAX_MESSAGE_BYTES,
        "The maximum size of a call, function or DAG. A larger one is rejected with an error. Above twice "
        "this size, a Cloudburst client loses its connection instead.",
        minimum=1024,
    )
    failed_job_ttl_s: int = setting(
        7 * 86_400, "How long failed jobs are retained, and can be retried.", minimum=1
    )
    max_functions: int = setting(100_000, "The maximum number of registered functions.", minimum=1)
    max_dags: int = setting(10_000, "The maximum number of DAGs.", minimum=1)
    num_replicas: int = setting(
        1, "The number of executors on which each function of a DAG is pinned.", minimum=1
    )
    pin_timeout_s: float = setting(
        10.0, "The timeout for an executor to acknowledge a pin, and then each further pin.", minimum=0.05
    )
    executor_timeout_s: float = setting(
        15.0,
        "An executor that sends no status for this long, and shows no other sign of life, is removed. The "
        "calls of a native executor then fail or are retried.",
        minimum=1,
    )
    silent_call_timeout_s: float = setting(
        3600.0,
        "The timeout for a call on Cloudburst executors that may be lost, because one of them has exited or "
        "is unresponsive. Such an executor sends no status while a function runs.",
        minimum=1,
    )


@dataclass(frozen=True)
class KindConfig:
    count: int = setting(
        0, "The minimum number of executors of this kind. They are not scaled down when idle.", minimum=0
    )
    max_count: int = setting(
        0,
        "The maximum number of executors of this kind. 0 means as many as the load can use, limited on a "
        "single machine by its cores.",
        minimum=0,
    )
    num_cpus: float = setting(
        1.0, "CPUs per executor. NumPy and PyTorch use this many threads.", minimum=0.001
    )
    num_gpus: float = setting(0.0, "GPUs per executor. The default for the kind `gpu` is 1.", minimum=0)
    memory: int = setting(
        0,
        "The memory that Ray reserves per executor: bytes, or a size such as `16GB`.",
        minimum=0,
        kind="size",
    )
    labels: Mapping[str, Any] = setting(
        {}, "The labels that the executor's node must have, as in Ray's `label_selector`."
    )
    runtime_env: Mapping[str, Any] = setting(
        {}, "The executor's Ray runtime environment: `pip`, `env_vars`, `image_uri` and others."
    )


@dataclass(frozen=True)
class ExecutorConfig:
    count: int = setting(
        -1,
        "The number of executors on the head node. They are never scaled down. -1 means one per usable "
        "core and at least 3, or none in an existing Ray cluster, where Ray places the executors.",
        minimum=0,
    )
    gpu_count: int = setting(
        0,
        "How many of the executors on the head node are GPU executors. Each has [its own "
        "GPU](executors.md#gpus).",
        minimum=0,
    )
    kinds: Mapping[str, KindConfig] = setting(
        {},
        "The [kinds](executors.md#kinds) (executor pools), by name. In an environment variable, write them "
        "as JSON.",
    )
    max_async_calls: int = setting(
        100, "The maximum number of concurrent calls of async functions per executor.", minimum=1
    )
    max_extra_processes: int = setting(
        4,
        "The maximum number of [further processes](executors.md#processes) of a program on each executor.",
        minimum=0,
    )
    functions_per_executor: int = setting(
        0,
        "The maximum number of functions pinned on one executor. 0 means one with a management node, and "
        "otherwise no limit.",
        minimum=0,
    )
    idle_timeout_s: float = setting(
        60.0,
        "The idle timeout after which executors that Ray has placed are removed. This frees their CPUs, "
        "and lets Ray's autoscaler remove empty nodes. 0 disables scale-down.",
        minimum=0,
    )
    min_count: int = setting(
        0, "The minimum number of executors in the group, including those on the head node.", minimum=0
    )
    max_count: int = setting(
        0,
        "The maximum number of executors in the group, including those on the head node. 0 means as many "
        "as the load can use.",
        minimum=0,
    )
    scheduler_ips: tuple[str, ...] = setting(
        (),
        "The schedulers that executors report to. If empty, they report to their own group's.",
        kind="address",
    )
    load_timeout_s: float = setting(
        300.0,
        "The timeout for loading a function and its imports. After it, the pin is rejected and the "
        "process restarts.",
        minimum=0.1,
    )
    batch_size: int = setting(20, "The maximum batch size for a batching function.", minimum=1)
    reference_timeout_s: float = setting(
        0.0,
        "The timeout for the store keys that a call's arguments refer to. 0 means no timeout.",
        minimum=0,
    )
    schedule_timeout_s: float = setting(
        600.0,
        "The timeout for a function of a DAG call to receive the results of its upstream functions.",
        minimum=0.1,
    )
    cache_bytes: int = setting(
        2**30,
        "The size of the cache for large values from the store. The executors of a node share it. 0 "
        "disables the cache.",
        minimum=0,
    )
    object_cache_bytes: int = setting(
        2**28,
        "The limit for the serialized size of the [`copy=False` objects](state.md#read-only-values) that "
        "each executor keeps loaded. The latest object is always kept.",
        minimum=0,
    )
    copy_references: bool = setting(
        True,
        "Whether functions from Cloudburst clients receive a copy of a referenced value in each call. If "
        "false, all their references behave as with `copy=False`.",
    )
    call_memory_bytes: int = setting(
        0,
        "The memory of a node that its calls may [reserve](sizes.md) together. 0 means the "
        "node's memory, without a reserve and the group's own needs.",
        minimum=0,
        kind="size",
    )
    result_memory_bytes: int = setting(
        0,
        "[Large results](pipelines.md#memory) spill to disk while this much shared memory is in use on "
        "their node. 0 means a quarter of the node's memory.",
        minimum=0,
        kind="size",
    )
    result_dir: str = setting("", "The folder for spilled results. If empty, `runtime_dir` is used.")
    runtime_dir: str = setting(
        "",
        "The folder for files that survive a process crash, such as the journal of pending calls. If "
        "empty, `ray_sched-<user id>` in the temporary folder is used.",
    )


@dataclass(frozen=True)
class KvsConfig:
    host: str = setting(
        "embedded", "`embedded`, or the address or name of an Anna routing tier.", kind="host"
    )
    path: str = setting(
        "",
        "The file in which the embedded store and the jobs are persisted. If empty, `ray-sched up` uses a "
        "file in the [state folder](operate.md#files-and-folders), and the store of `start()` is temporary.",
        kind="file",
    )
    temporary: bool = setting(
        False, "Do not persist the store and the jobs: they are lost when the group stops."
    )
    routing_ports: int = setting(
        1,
        "The number of routing threads of an external Anna: 1 in its local mode, 4 in its cluster mode.",
        minimum=1,
    )
    consistency: str = setting(
        "normal",
        "The consistency with which functions are stored: `normal` (the last write wins) or `causal`.",
        choices=("normal", "causal"),
    )
    result_ttl_s: int = setting(
        86_400,
        "The time to live of results, unless the caller chose their store key. 0 means that they never "
        "expire.",
        minimum=0,
    )
    max_bytes: int = setting(
        2**32,
        "The memory limit of the embedded store. Writes that would exceed it are rejected. Large values "
        "count only in a temporary store.",
        minimum=1 << 20,
    )
    timeout_s: float = setting(3.0, "The timeout for one attempt of a request to the store.", minimum=0.05)
    cache_age_s: float = setting(
        0.0,
        "With `kvs.host`: how long functions may read a cached large value without revalidating it. This "
        "is faster with Anna, but the value may be stale.",
        minimum=0,
    )


@dataclass(frozen=True)
class GossipConfig:
    period_s: float = setting(5.0, "The interval between updates to the other schedulers.", minimum=0.1)
    peers: tuple[str, ...] = setting(
        (),
        "The addresses of other schedulers, in addition to those that the management node reports.",
        kind="address",
    )


@dataclass(frozen=True)
class SecurityConfig:
    curve: str = setting(
        "",
        "The folder with the access keys. Only peers with an access key can connect. If empty, no keys are "
        "required.",
        kind="folder",
    )
    functions_call: bool = setting(
        False,
        "With access keys: allow functions to call and enqueue functions, and to do everything else that a "
        "client can.",
    )
    private: bool | None = setting(
        None,
        "Allow only the group's Unix user and root to connect. If empty, a group is private if it has a "
        "loopback address and no access keys.",
    )
    users: tuple[str, ...] = setting(
        (),
        "Additional Unix users who can connect, by name or id. Setting this makes the group private.",
        kind="user",
    )


ALL_ADDRESSES: Final = "0.0.0.0"
PAGE_PORT: Final = 8266


@dataclass(frozen=True)
class WebConfig:
    host: str = setting(
        "",
        "The listen address of the web page and the HTTP API. `0.0.0.0` means all interfaces. If empty, it "
        "is the group's host if that is a loopback address, and otherwise 127.0.0.1.",
        kind="listen address",
    )
    port: int = setting(
        PAGE_PORT,
        "The port of the web page and the HTTP API. 0 disables both. If the default port is in use, the "
        "next free one is used, and `ray-sched up` prints it.",
        minimum=0,
        maximum=65535,
    )
    token: str = setting(
        "",
        "The token that authenticates requests. If empty, [the group makes one](http.md#authentication).",
        kind="name",
    )
    arguments: str = setting(
        "short",
        "How the page shows the arguments of calls: truncated (`short`), or not at all (`hidden`).",
        choices=("short", "hidden"),
    )
    origins: tuple[str, ...] = setting(
        (),
        "CORS: the origins whose pages may [call functions](http.md#cors) with a call "
        "token, such as `https://shop.example`. `*` allows all.",
        kind="origin",
    )


@dataclass(frozen=True)
class Constants:
    """Values that only tests change. They are not settings."""

    heartbeat_s: float = 0.5
    """Period of the Ingress's checks for silent executors and for calls that no executor can run."""
    status_period_s: float = 5.0
    """Period of an idle executor's statuses."""
    sync_period_s: float = 5.0
    """Period in which Policy and Scheduler compare their state with the Ingress and the store."""
    flush_period_s: float = 1.0
    """Period in which the Ingress sends its counts to the StatsReporter."""
    stats_period_s: float = 5.0
    """Period of the statistics that are sent to the management node."""
    metrics_period_s: float = 1.0
    """Period in which metrics are published, if ray[default] is installed."""
    nodes_period_s: float = 5.0
    """Period in which the nodes of the Ray cluster are listed."""
    reload_period_s: float = 5.0
    """Period in which executors look for new versions of their functions."""

    answer_timeout_s: float = 2.0
    """Time that an actor waits for another actor's answer if it can go on without it."""
    request_timeout_s: float = 60.0
    """Time that a request other than a call may take before it is answered with an error."""
    table_timeout_s: float = 5.0
    """Time that requests wait for the Policy's list of executors after a restart of the Ingress."""
    pin_grace_s: float = 1.0
    """Time for which a status without a new pin does not mean that the pin is lost: it may be older."""
    trigger_timeout_s: float = 60.0
    """Time that a trigger waits for its schedule."""
    depart_timeout_s: float = 30.0
    """Time that a departing executor waits for triggers."""
    depart_linger_s: float = 1.0
    """Time for which a departing executor still accepts calls."""
    reservation_check_s: float = 15.0
    """Period in which Ray's placement groups are compared with the pins."""

    max_control_bytes: int = sizes.MAX_CONTROL_BYTES
    """Size of the largest message that is not a call, function or DAG."""
    max_name_bytes: int = sizes.MAX_NAME_BYTES
    """Size of the longest name or id."""
    max_executors: int = 20_000
    """Executors that may be known at once. Statuses of further ones are dropped."""
    remembered: int = 10_000
    """Calls, pins and runs that each process remembers for `ray-sched why`."""
    kvs_retries: int = 2
    """Further tries of a request to the store."""
    background_nice: int = 5
    """Niceness of the actors whose work no call waits for."""


@dataclass(frozen=True)
class Config:
    host: str = setting(
        "127.0.0.1", "The IP address that the group listens on and advertises to peers.", kind="address"
    )
    group: str = setting("", "The name of the group. If empty, its host is used.", kind="name")
    join: str = setting(
        "",
        "The host of a running group to join as a [member](schedulers.md). If empty, the group joins no "
        "other.",
    )
    primary_group: str = ""
    """Not a setting: with `join`, the name of the primary's group."""
    mgmt: str = setting(
        "", "The IP address of Cloudburst's management node, if there is one.", kind="address"
    )
    layout: str = setting(
        "classic",
        "The port layout. `classic` has Cloudburst's ports. `wide` allows 150 executors per address "
        "instead of 10. `high` starts at port 30000, in case the classic ports are in use; native clients "
        "detect it, but Cloudburst programs do not.",
        choices=tuple(LAYOUTS),
    )
    ray_address: str = setting(
        "", "The address of an existing Ray cluster. If empty, the group starts its own.", kind="ray address"
    )
    paused: bool = setting(
        False,
        "[Pause](limits.md#pause-and-resume) all jobs at each start, until `ray-sched resume --all-jobs`.",
    )
    start_timeout_s: float = setting(120.0, "The timeout for the whole group to start.", minimum=1)
    stop_timeout_s: float = setting(
        20.0,
        "The grace period for running calls when the group stops. Its actors then have the same time again "
        "to stop.",
        minimum=4,
    )
    log_level: str = setting("INFO", "The minimum log level.", choices=("DEBUG", "INFO", "WARNING", "ERROR"))
    log_format: str = setting("key=value", "The log format.", choices=("key=value", "json"))
    policy: PolicyConfig = field(default_factory=PolicyConfig)
    scheduler: SchedulerConfig = field(default_factory=SchedulerConfig)
    executor: ExecutorConfig = field(default_factory=ExecutorConfig)
    kvs: KvsConfig = field(default_factory=KvsConfig)
    gossip: GossipConfig = field(default_factory=GossipConfig)
    security: SecurityConfig = field(default_factory=SecurityConfig)
    web: WebConfig = field(default_factory=WebConfig)
    constants: Constants = field(default_factory=Constants)

    @property
    def group_name(self) -> str:
        return self.group or self.host

    @property
    def group_of_apps(self) -> str:
        """The name of the group that has the apps."""
        return self.primary_group or self.group_name

    @property
    def standalone(self) -> bool:
        """True without a management node. Cloudburst calls this local mode, which is not Ray's local mode."""
        return not self.mgmt

    @property
    def executors_on_host(self) -> int:
        """Executors that stay on the group's host. Only that host knows its number of cores."""
        if self.executor.count >= 0:
            return self.executor.count
        return 0 if self.ray_address else max(3, usable_cores())

    @property
    def kinds(self) -> dict[str, KindConfig]:
        """All kinds of executors by name."""
        return {CPU: KindConfig(), GPU: KindConfig(num_gpus=1), **self.executor.kinds}

    def kind_on_host(self, tid: int) -> str:
        """Return the kind of an executor that stays on the group's host."""
        return GPU if 0 < self.executors_on_host - tid <= self.executor.gpu_count else CPU

    @property
    def ports(self) -> Layout:
        return LAYOUTS[self.layout]

    @property
    def address(self) -> str:
        """The host, and its first port if that is not the classic one (see `wire/ports.py`)."""
        return self.ports.address(self.host)

    @property
    def kvs_host(self) -> str:
        """Address of the store's routing tier, which clients get from port 5000."""
        return (self.join or self.address) if self.kvs.host == "embedded" else self.kvs.host

    @property
    def shares_executors(self) -> bool:
        """Whether this group's executors report to other schedulers."""
        return self.scheduler_ips != (self.address,)

    @property
    def has_own_store(self) -> bool:
        """Whether the store is an actor of this group. A joined group uses the primary's embedded store."""
        return self.kvs.host == "embedded" and not self.join

    @property
    def store_has_holders(self) -> bool:
        """Whether the store removes values that nothing needs. An external one keeps them."""
        return self.kvs.host == "embedded"

    @property
    def user_ids(self) -> frozenset[int]:
        """For a process of the group: the Unix users who can connect. Empty: users are not checked."""
        security = self.security
        is_private = security.private
        if is_private is None:
            is_private = self.host.startswith("127.") and not security.curve
        if not is_private and not security.users:
            return frozenset()
        return frozenset((0, os.geteuid(), *map(int, security.users)))

    @property
    def web_host(self) -> str:
        """Address of the web page and the HTTP API."""
        return self.web.host or (self.host if self.host.startswith("127.") else "127.0.0.1")

    @property
    def web_url_host(self) -> str:
        """Address of the web page in links."""
        return self.host if self.web_host == ALL_ADDRESSES else self.web_host

    @property
    def threads_stop_timeout_s(self) -> float:
        """Time that each thread of an actor has to end."""
        return self.stop_timeout_s / 4

    @property
    def functions_per_executor(self) -> int:
        """Functions that may be pinned on one executor; 0: any number."""
        return self.executor.functions_per_executor or (0 if self.standalone else 1)

    @property
    def scheduler_ips(self) -> tuple[str, ...]:
        """Addresses of the schedulers that executors report to. Their ports are those of this group."""
        return tuple(map(self.ports.address, self.executor.scheduler_ips or (self.host,)))

    def replace(self, **changes: Any) -> Config:
        """Return a copy with other values: `config.replace(host="127.0.0.2", **{"executor.count": 0})`."""
        config = self
        for name, value in changes.items():
            section, _, field = name.rpartition(".")
            changed = dataclasses.replace(getattr(config, section), **{field: value}) if section else value
            config = dataclasses.replace(config, **{section or field: changed})
        return config
