"""Metrics of a running group at the Prometheus endpoint of a Ray node. Needs `ray[default]`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing

import pytest
import ray

import ray_sched
from ray_sched.cluster.group import Group
from ray_sched.cluster.metrics_publisher import can_export
from ray_sched.config import Config
from ray_sched.observe.metrics import METRICS
from ray_sched.wire import ports
from tests.addresses import module_addresses
from tests.local_cluster import local_cluster
from tests.ray_pages import ray_page
from tests.waiting import eventually
from tests.wire.fakes import Pusher

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(not can_export(), reason="ray[default] is not installed; make test-metrics has it"),
]

WAIT_S = 60.0
HOST, PEER = module_addresses(__name__, 2)
"""Nothing listens at `PEER`."""
CONFIG = Config(host=HOST, start_timeout_s=240.0).replace(
    **{
        "executor.count": 2,
        "executor.idle_timeout_s": 8.0,  # executors report their cache counters four times as often
        "gossip.period_s": 0.3,
        "gossip.peers": (PEER,),
        "constants.metrics_period_s": 0.2,
    }
)

Series = dict[tuple[str, frozenset[tuple[str, str]]], float]


@pytest.fixture(scope="module")
def group() -> Iterator[Group]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_metrics_report_interval_ms", "500")  # default: 10 s
        with local_cluster():
            group = Group.start(CONFIG)
            yield group
            group.stop(30)


def scrape() -> Series:
    """Return the series of this package, by name and by the labels that it has itself."""
    node = ray.nodes()[0]
    address = f"http://{node['NodeManagerAddress']}:{node['MetricsExportPort']}/metrics"
    text = ray_page(address)
    found: Series = {}
    for name, labels, value in re.findall(r"^(ray_ray_sched_\w+)\{(.*)\} (\S+)$", text, re.MULTILINE):
        own = {label for metric in METRICS for label in metric.labels} | {"group"}
        pairs = frozenset(pair for pair in re.findall(r'(\w+)="([^"]*)"', labels) if pair[0] in own)
        found[name, pairs] = found.get((name, pairs), 0) + float(value)
    return found


def value(series: Series, name: str, **labels: str) -> float:
    return series.get((f"ray_ray_sched_{name}", frozenset({"group": CONFIG.host, **labels}.items())), -1)


EXPECTED = {
    "calls_total kind=dag": 8,  # includes 2 refused ones
    "errors_total kind=NO_SUCH_DAG": 2,
    "stage_seconds_total stage=turn le=+Inf": 6,
    "stage_seconds_total stage=pin le=+Inf": 1,
    "stage_seconds_total stage=create le=+Inf": 1,
    "functions": 1,
    "pins": 1,
    "dags": 1,
    "peers": 1,
    "cache_hits_total": 1,
    "cache_misses_total": 1,
    "executors state=free type=cpu": 2,
}


def shown() -> dict[str, float]:
    """Return the present values of the series in `EXPECTED`."""
    series = scrape()
    found = {}
    for key in EXPECTED:
        name, *labels = key.split()
        found[key] = value(series, name, **dict(label.split("=", 1) for label in labels))
    return found


def test_counters_start_at_zero(group: Group) -> None:
    """Prometheus's `increase` would miss the events before the first scrape of a series."""
    unused = [
        ("errors_total", {"kind": "NO_RESOURCES"}),
        ("errors_total", {"kind": "failed"}),
        ("gossip_updates_total", {"direction": "taken"}),
        ("stage_seconds_total", {"stage": "pin", "le": "5e-05"}),
    ]
    eventually(
        lambda: {value(scrape(), name, **labels) for name, labels in unused} == {0},
        "all are 0",
        WAIT_S,
        scrape,
    )


def test_the_endpoint_has_every_metric_with_the_right_value(group: Group) -> None:
    with ray_sched.connect(CONFIG.host) as client, closing(Pusher()) as peer:
        peer.push(ports.tcp(CONFIG.host, ports.SCHEDULER_UPDATE), b"")
        client.register(lambda _, x, *unused: x + 1, "incr")
        large = client.share(bytes(100_000))
        client.register_dag("one", ["incr"])
        for number in range(5):
            arguments = [number, large] if number < 2 else [number]
            found = client.call_dag("one", {"incr": arguments}, direct_response=True)
            assert found.get(timeout_s=WAIT_S) == number + 1
        with pytest.raises(ray_sched.NoSuchDagError):
            client.call_dag("none", {}).get()
        scheduler = ray_sched.get_scheduler(CONFIG.host)
        assert ray.get(scheduler.call_dag.remote("one", {"incr": [1]}), timeout=WAIT_S) == 2
        with pytest.raises(ray_sched.NoSuchDagError):
            ray.get(scheduler.call_dag.remote("none", {}), timeout=WAIT_S)

        eventually(lambda: shown() == EXPECTED, "the metrics have the expected values", WAIT_S, shown)
        eventually(
            lambda: {name for name, _ in scrape()} == {metric.prometheus_name for metric in METRICS},
            "the endpoint has all metrics of the list and no others",
            timeout_s=WAIT_S,
        )
        assert value(scrape(), "waiting_calls") == 0
        assert "incr" not in str(scrape()), "names of functions and DAGs are no labels"
        client.delete_dag("one")
        eventually(lambda: value(scrape(), "pins") == 0, "the pin is gone", timeout_s=WAIT_S)
