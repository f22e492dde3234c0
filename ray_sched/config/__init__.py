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
        "How executors are picked: `random`, `round-robin`, `locality`, or a policy of your own.",
        kind="policy",
    )
    random_threshold: float = setting(
        0.2,
        "Share of calls (0 to 1) that go to a random executor, even an overloaded one.",
        minimum=0,
        maximum=1,
    )
    overload: str = setting(
        "refuse",
        "What happens when all executors are overloaded: `refuse` the call with NO_RESOURCES, or "
        "`keep-last`: send it anyway.",
        choices=("refuse", "keep-last"),
    )
    max_utilization: float = setting(
        1.0,
        "An executor is overloaded above this utilization (0 to 1); 1: never. The original scheduler uses "
        "0.7.",
        minimum=0,
        maximum=1,
    )
    max_recent_calls: int = setting(
        0,
        "An executor is overloaded after this many calls within `window_s`; 0: never. The original scheduler "
        "uses 1000.",
        minimum=0,
    )
    window_s: float = setting(
        5.0,
        "Time for which an overloaded executor gets no calls, and in which recent calls are counted.",
        minimum=0.1,
    )
    seed: int = setting(0, "Seed of the random picks; 0: a new one for each start.", minimum=0)


@dataclass(frozen=True)
class SchedulerConfig:
    max_waiting_calls: int = setting(
        1_000_000, "Calls that may wait for executors. Further calls are refused.", minimum=0
    )
    max_waiting_bytes: int = setting(2**30, "Total size of the calls that may wait for executors.", minimum=0)
    unread_bytes: int = setting(
        2**25,
        "Calls that make [large results](pipelines.md#memory) wait while so many bytes of earlier ones wait "
        "for a slower step.",
        minimum=0,
        kind="size",
    )
    max_message_bytes: int = setting(
        sizes.MAX_MESSAGE_BYTES,
        "Size of the largest call, function or DAG. One that is up to twice as large is refused with a "
        "reason; anything larger closes the client's connection.",
        minimum=1024,
    )
    failed_job_ttl_s: int = setting(
        7 * 86_400, "Failed jobs are kept for this time, and can be run again.", minimum=1
    )
    max_functions: int = setting(100_000, "Functions that may be registered.", minimum=1)
    max_dags: int = setting(10_000, "DAGs that may exist.", minimum=1)
    num_replicas: int = setting(1, "Executors on which each function of a DAG is pinned.", minimum=1)
    pin_timeout_s: float = setting(
        10.0, "Time that an executor has to answer a pin, and then each further one.", minimum=0.05
    )
    executor_timeout_s: float = setting(
        15.0,
        "An executor that sends no status for this long gets no calls. If one of ours gives no sign of life "
        "either, its calls fail or have their next attempt.",
        minimum=1,
    )
    silent_call_timeout_s: float = setting(
        3600.0,
        "Calls at a silent executor of the original system fail after this time. Such an executor sends "
        "nothing while a function runs.",
        minimum=1,
    )


@dataclass(frozen=True)
class KindConfig:
    count: int = setting(0, "Executors of this kind that stay even if idle.", minimum=0)
    max_count: int = setting(
        0,
        "Most executors of this kind; 0: as many as the work can use, and on a single machine as many as "
        "its cores allow.",
        minimum=0,
    )
    num_cpus: float = setting(1.0, "CPUs of each. NumPy and PyTorch use so many threads.", minimum=0.001)
    num_gpus: float = setting(0.0, "GPUs of each; for the kind `gpu`, 1 by default.", minimum=0)
    memory: int = setting(
        0, "Memory that Ray reserves for each: bytes, or for example `16GB`.", minimum=0, kind="size"
    )
    labels: Mapping[str, Any] = setting({}, "Labels that its node must have, as in Ray's `label_selector`.")
    runtime_env: Mapping[str, Any] = setting(
        {}, "What Ray sets up for it: `pip`, `env_vars`, `image_uri`, and others."
    )


@dataclass(frozen=True)
class ExecutorConfig:
    count: int = setting(
        -1,
        "Executors on the group's own host, which always stay. -1: one for each core that the group may use, "
        "and at least 3; none in an existing Ray cluster, where Ray places executors.",
        minimum=0,
    )
    gpu_count: int = setting(
        0, "How many of them are GPU executors. Each gets [its own GPU](kinds.md#gpus).", minimum=0
    )
    kinds: Mapping[str, KindConfig] = setting(
        {}, "[Kinds of executors](kinds.md) by name. In a variable, give them as JSON."
    )
    max_async_calls: int = setting(100, "Calls of async functions that an executor runs at once.", minimum=1)
    max_extra_processes: int = setting(
        4, "[Extra processes](executors.md#process-isolation) for each executor.", minimum=0
    )
    functions_per_executor: int = setting(
        0,
        "Functions that may be pinned on one executor; 0: one with a management node, else any number.",
        minimum=0,
    )
    idle_timeout_s: float = setting(
        60.0,
        "Executors that Ray has placed leave when they were not needed for this long. Then the nodes' CPUs "
        "are free for others, and Ray's autoscaler can remove empty nodes. 0: they stay.",
        minimum=0,
    )
    min_count: int = setting(
        0, "Executors of the group that stay even if idle, including those on its own host.", minimum=0
    )
    max_count: int = setting(
        0,
        "Most executors of the group, including those on its own host; 0: as many as its work can use.",
        minimum=0,
    )
    scheduler_ips: tuple[str, ...] = setting(
        (), "Schedulers that executors report to; empty: their own group's.", kind="address"
    )
    load_timeout_s: float = setting(
        300.0,
        "Time that the imports of a function may take. After that its pin is refused and the executor "
        "restarts.",
        minimum=0.1,
    )
    batch_size: int = setting(20, "Largest batch that a batching function gets at once.", minimum=1)
    reference_timeout_s: float = setting(
        0.0,
        "Time that a call waits for the store keys that its arguments name; 0: as long as it takes.",
        minimum=0,
    )
    schedule_timeout_s: float = setting(
        600.0, "Time that a function of a DAG call waits for the functions before it.", minimum=0.1
    )
    cache_bytes: int = setting(
        2**30,
        "Size of the cache for large values of the key-value store, which the executors of a machine "
        "share; 0: no cache.",
        minimum=0,
    )
    result_memory_bytes: int = setting(
        0,
        "[Large results](pipelines.md#memory) go to the disk while so much shared memory is in use on their "
        "machine; 0: a quarter of its memory.",
        minimum=0,
        kind="size",
    )
    result_dir: str = setting("", "Folder for large results on the disk. Empty: `runtime_dir`.")
    runtime_dir: str = setting(
        "",
        "Folder for files that outlive a killed process, such as the calls that wait. Empty: "
        "`ray_sched-<user id>` in the temporary folder.",
    )


@dataclass(frozen=True)
class KvsConfig:
    host: str = setting("embedded", "`embedded`, or the address of an Anna routing tier.", kind="address")
    path: str = setting(
        "", "File that keeps the embedded store; empty: its content ends with the group.", kind="file"
    )
    routing_ports: int = setting(
        1, "Routing threads of an external Anna: 1 in its local mode, 4 in its cluster mode.", minimum=1
    )
    consistency: str = setting(
        "normal",
        "How functions are stored: `normal` (the last write wins) or `causal`.",
        choices=("normal", "causal"),
    )
    result_ttl_s: int = setting(
        86_400, "Results expire after this time unless the caller chose their store key; 0: never.", minimum=0
    )
    max_bytes: int = setting(
        2**32,
        "Memory for the content of the embedded store. Writes that would exceed it are refused. With "
        "`kvs.path`, large values are only on the disk, and do not count.",
        minimum=1 << 20,
    )
    timeout_s: float = setting(3.0, "Time that one try of a request to the store may take.", minimum=0.05)
    cache_age_s: float = setting(
        0.0,
        "With `kvs.host`: time for which functions may read a cached large value without asking the store. "
        "That is faster with an Anna, but the value may be outdated.",
        minimum=0,
    )


@dataclass(frozen=True)
class GossipConfig:
    period_s: float = setting(5.0, "Time between two updates to the other schedulers.", minimum=0.1)
    peers: tuple[str, ...] = setting(
        (),
        "Addresses of other schedulers, in addition to those that the management node names.",
        kind="address",
    )


@dataclass(frozen=True)
class SecurityConfig:
    curve: str = setting(
        "",
        "Folder with the access keys: only peers with such a key can connect. Empty: no keys are needed.",
        kind="folder",
    )
    functions_call: bool = setting(
        False,
        "With access keys: functions may call and enqueue functions, and do all else that a client can.",
    )
    private: bool = setting(
        False,
        "Only the group's Unix user and root can connect. `start()` turns this on, unless it gets a `host`.",
    )
    users: tuple[str, ...] = setting(
        (), "Further Unix users who can connect, by name or id. This makes the group private.", kind="user"
    )

    @property
    def user_ids(self) -> frozenset[int]:
        """For a process of the group: the Unix users who can connect. Empty: users are not checked."""
        if not self.private and not self.users:
            return frozenset()
        return frozenset((0, os.geteuid(), *map(int, self.users)))


ALL_ADDRESSES: Final = "0.0.0.0"
PAGE_PORT: Final = 8266


@dataclass(frozen=True)
class WebConfig:
    host: str = setting(
        "",
        "Address of the web page and the HTTP API; empty: the group's host if that is a loopback address, "
        "else 127.0.0.1. `0.0.0.0`: all addresses of the machine.",
        kind="listen address",
    )
    port: int = setting(
        PAGE_PORT,
        "Their port; 0: there are none. If the default one is taken, they get the next free one, which "
        "`ray-sched up` prints.",
        minimum=0,
        maximum=65535,
    )
    token: str = setting("", "Token that requests need; empty: a new one for each start.", kind="name")
    arguments: str = setting(
        "short",
        "What the page shows of the arguments of calls: their beginning (`short`), or nothing (`hidden`).",
        choices=("short", "hidden"),
    )
    origins: tuple[str, ...] = setting(
        (),
        "Origins whose pages may [call functions](http.md#cors) with a call token, such as "
        "`https://shop.example`; `*`: all.",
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
        "127.0.0.1", "IP address that the group listens on and names in its messages.", kind="address"
    )
    group: str = setting("", "Name of the group; empty: its host.", kind="name")
    join: str = setting(
        "",
        "Host of a running group. This one becomes a further [member](schedulers.md) of its system; empty: "
        "it joins nobody.",
    )
    primary_group: str = ""
    """Not a setting: with `join`, the name of the primary's group."""
    mgmt: str = setting(
        "", "IP address of Cloudburst's management node; empty: there is none.", kind="address"
    )
    layout: str = setting(
        "classic",
        "Port numbers: `classic`; `wide`, with room for 150 executors on an address instead of 10; `high`, "
        "from 30000 on, if another program has the classic ports. Clients find the group there, too, but "
        "original programs do not.",
        choices=tuple(LAYOUTS),
    )
    ray_address: str = setting(
        "", "Address of an existing Ray cluster; empty: the group starts its own.", kind="ray address"
    )
    paused: bool = setting(
        False,
        "[Pause](limits.md#pause-and-resume) all jobs at each start, until `ray-sched resume --all-jobs`.",
    )
    start_timeout_s: float = setting(120.0, "Time that the whole group has to start.", minimum=1)
    stop_timeout_s: float = setting(
        20.0,
        "Time that running calls have to finish when the group stops. Its actors then have as long again.",
        minimum=4,
    )
    log_level: str = setting(
        "INFO", "Lowest level that is logged.", choices=("DEBUG", "INFO", "WARNING", "ERROR")
    )
    log_format: str = setting("key=value", "Format of log lines.", choices=("key=value", "json"))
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
