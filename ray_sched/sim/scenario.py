"""What is simulated. The fields are the options of `ray-sched sim`, with default, unit and meaning.

Settings of a real cluster (policies, periods, limits) come from its `Config`.
"""

from __future__ import annotations

from dataclasses import dataclass

from ray_sched.config import Config, setting
from ray_sched.errors import ConfigError

ANY_MANAGEMENT = "192.0.2.1"
"""A placeholder address for the management node. It turns cluster mode on, and gets no message."""


@dataclass(frozen=True)
class Scenario:
    executors: int = setting(30, "Number of executors.", minimum=1, maximum=60_000)
    per_node: int = setting(3, "Executors on each node; they share its cache.", minimum=1, maximum=1000)
    node_memory_gb: float = setting(16.0, "Memory of each node, gigabytes.", minimum=0.001, maximum=1e6)
    label: str = setting("", "Give some nodes this label, and show the share of calls that ran on them.")
    labelled_nodes: int = setting(1, "Number of nodes that have --label.", minimum=0)
    node_start_s: float = setting(
        0.0,
        "Node startup time in seconds. Enables autoscaling, up to "
        "--executors. With 0, all executors run from the start.",
        minimum=0,
    )
    mode: str = setting(
        "local",
        "Simulate a group without a management node (local), or with one (cluster).",
        choices=("local", "cluster"),
    )
    schedulers: int = setting(1, "Scheduler groups; each call goes to one of them at random.", minimum=1)
    statuses: str = setting(
        "own",
        "Executors report to their own group only, or to all. Each group owns the same number of nodes.",
        choices=("own", "all"),
    )
    reports: str = setting(
        "load",
        "What executors report: their load, like native executors, or only what Cloudburst executors report.",
        choices=("load", "original"),
    )
    call: str = setting(
        "dag", "Calls of DAGs, or one-shot calls of single functions.", choices=("dag", "one-shot")
    )
    dags: int = setting(
        1, "Number of DAGs, each with its own functions; they get equal shares of the calls.", minimum=1
    )
    functions: int = setting(1, "Number of functions in each DAG, as a chain.", minimum=1)
    replicas: int = setting(
        0, "Executors on which each function is pinned; 0: as many as possible.", minimum=0
    )
    arrivals: str = setting(
        "poisson",
        "How calls arrive: poisson, constant, bursts (Poisson with alternating rates), or day (Poisson with "
        "a peak in the morning; the simulation is one day).",
        choices=("poisson", "constant", "bursts", "day"),
    )
    trace: str = setting(
        "",
        "Replay a .json file of `ray-sched timeline`, by default on the recorded cluster. Or a CSV file of "
        "calls to use instead of --arrivals; columns: time_s, optionally dag, keys, service_ms.",
    )
    load: float = setting(
        0.5,
        "Offered load: the fraction of executor time that the functions need, without misses and overhead.",
        minimum=0.0001,
        maximum=100,
    )
    rate_per_s: float = setting(0.0, "Arrival rate in calls per second; 0: use --load.", minimum=0)
    burst_period_s: float = setting(10.0, "Seconds from one burst to the next.", minimum=0.001)
    burst_length_s: float = setting(2.0, "Seconds that a burst lasts.", minimum=0.001)
    burst_factor: float = setting(2.0, "Rate in a burst divided by the mean rate.", minimum=1)
    service: str = setting(
        "exponential",
        "Distribution of the functions' run times.",
        choices=("constant", "exponential", "lognormal"),
    )
    service_ms: float = setting(100.0, "Mean run time of a function, milliseconds.", minimum=0.001)
    service_cv: float = setting(
        1.0, "Coefficient of variation of lognormal run times.", minimum=0.01, maximum=100
    )
    max_cpus: int = setting(1, "Each call holds from 1 to this many CPUs, drawn at random.", minimum=1)
    max_memory: float = setting(
        0.0, "Each call reserves up to this share of a node's memory, drawn at random.", minimum=0, maximum=1
    )
    references: int = setting(0, "Keys that the first function of each call reads.", minimum=0, maximum=100)
    keys: int = setting(1000, "Number of different keys.", minimum=1, maximum=1_000_000)
    skew: float = setting(
        1.0, "Zipf exponent of the keys' popularity; 0: all are equally popular.", minimum=0, maximum=10
    )
    cache_keys: int = setting(100, "Keys that a node can cache.", minimum=0)
    miss_ms: float = setting(20.0, "Cache miss penalty per key, milliseconds.", minimum=0)
    network_ms: float = setting(0.1, "Network latency per message, milliseconds.", minimum=0)
    overhead_ms: float = setting(0.0, "Executor overhead per run, milliseconds.", minimum=0)
    call_cost_us: float = setting(0.0, "Scheduler CPU time per call, microseconds.", minimum=0)
    function_cost_us: float = setting(
        0.0, "Scheduler CPU time per function of a call, microseconds.", minimum=0
    )
    status_cost_us: float = setting(0.0, "Scheduler CPU time per status, microseconds.", minimum=0)
    duration_s: float = setting(
        60.0, "Seconds during which calls arrive; later calls of a trace are ignored.", minimum=0.001
    )
    warm_up_s: float = setting(10.0, "Initial seconds that are excluded from the results.", minimum=0)
    drain_s: float = setting(60.0, "Seconds after the last arrival in which calls may finish.", minimum=0)
    seed: int = setting(1, "Random seed. The same seed produces identical results.", minimum=0)

    @property
    def rate(self) -> float:
        """Calls a second, if there is no trace."""
        functions = 1 if self.call == "one-shot" else self.functions
        cpus = (1 + self.max_cpus) / 2
        return self.rate_per_s or self.load * self.executors / (cpus * functions * self.service_ms / 1e3)

    @property
    def nodes(self) -> int:
        return -(-self.executors // self.per_node)

    @property
    def function_names(self) -> list[tuple[str, ...]]:
        """The functions of each DAG, in the order in which they run."""
        return [tuple(f"f{dag}.{position}" for position in range(self.functions)) for dag in range(self.dags)]

    def labels_of(self, node: int) -> tuple[tuple[str, str], ...]:
        """Return the labels of a node. The first nodes have `label`."""
        name, _, value = self.label.partition("=")
        return ((name, value),) if name and node < self.labelled_nodes else ()

    def config(self, base: Config) -> Config:
        return base.replace(mgmt="" if self.mode == "local" else ANY_MANAGEMENT)

    def check(self) -> None:
        """Raise ConfigError if fields contradict each other."""
        wanted = self.dags * self.functions * max(1, self.replicas)
        bursts = self.arrivals == "bursts" and not self.trace
        most = self.burst_period_s / self.burst_length_s
        for name, is_wrong, allowed in (
            ("warm_up_s", self.warm_up_s >= self.duration_s, f"less than duration_s ({self.duration_s:g})"),
            ("schedulers", self.schedulers > self.nodes, f"at most one for each of the {self.nodes} nodes"),
            (
                "burst_length_s",
                bursts and self.burst_length_s >= self.burst_period_s,
                f"less than burst_period_s ({self.burst_period_s:g})",
            ),
            (
                "burst_factor",
                bursts and self.burst_factor > most,
                f"at most burst_period_s / burst_length_s ({most:g})",
            ),
            (
                "node_start_s",
                self.node_start_s > 0 and (self.mode, self.schedulers, self.reports) != ("local", 1, "load"),
                "0, unless there is one scheduler in local mode and executors report their load",
            ),
            (
                "max_cpus",
                self.max_cpus > min(self.per_node, self.executors),
                "at most the executors of a node",
            ),
            (
                "reports",
                self.reports != "load" and (self.max_cpus > 1 or self.max_memory),
                "load for calls with a size",
            ),
            ("label", self.label and self.label.find("=") < 1, "NAME=VALUE"),
            ("label", self.label and self.reports != "load", "empty: Cloudburst executors have no labels"),
            ("labelled_nodes", self.labelled_nodes > self.nodes, f"at most the {self.nodes} nodes"),
            ("replicas", self.replicas > self.executors, f"at most executors ({self.executors})"),
            (
                "executors",
                self.mode == "cluster" and self.call == "dag" and wanted > self.executors,
                f"at least {wanted}: in cluster mode an executor holds one function",
            ),
        ):
            if is_wrong:
                raise ConfigError(f"{name} must be {allowed}, got {getattr(self, name)!r}")

    def holders(self) -> dict[str, list[int]]:
        """Return the numbers of the executors that hold each function, spread over the nodes."""
        names = [name for functions in self.function_names for name in functions]
        if self.mode == "cluster":
            filled = min(self.executors, self.replicas * len(names) or self.executors)
            return {
                name: list(range(number, filled, len(names)))
                for number, name in enumerate(names)
                if self.call == "dag"
            }
        replicas = self.replicas or self.executors
        step = max(1, self.executors // replicas)
        return {
            name: sorted((number + replica * step) % self.executors for replica in range(replicas))
            for number, name in enumerate(names)
        }
