"""The schedulers under test: groups of ours in this process, or with `--target` one that is running already.

Having executors, a management node or an Anna are properties of a whole scheduler, so the tests need several
kinds of schedulers. A target is of one kind, and the tests of the other kinds are skipped (see
CONTRIBUTING.md).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass

import pytest

from ray_sched.config import Config
from ray_sched.executor.executor_server import ExecutorServer
from ray_sched.wire import ports
from tests.actors.in_process import group
from tests.addresses import new_address
from tests.waiting import eventually
from tests.wire.fakes import (
    AnnaClient,
    FakeAnna,
    FakeManagement,
    FakeSink,
    LegacyClient,
    Pusher,
    Stage,
    messages,
)

EXECUTING, LOCAL, CLUSTER, ANNA = "executing", "local", "cluster", "anna"
"""The kinds of schedulers."""
SETTINGS = {
    "gossip.period_s": 0.3,
    # A busy machine may let a fake executor wait for some time.
    "scheduler.pin_timeout_s": 3.0,
    # Without random picks, tests know who gets a call.
    "policy.random_threshold": 0.0,
    # As the Cloudburst schedulers.
    "policy.max_utilization": 0.7,
    "policy.max_recent_calls": 1000,
    "constants.stats_period_s": 0.5,
    "constants.flush_period_s": 0.1,
    "constants.sync_period_s": 0.5,
}


def pytest_addoption(parser: pytest.Parser) -> None:
    wire = parser.getgroup("wire", "conformance to the wire protocol")
    wire.addoption("--target", default="", help="IP address of a running scheduler to test instead of ours")
    wire.addoption(
        "--target-kind",
        default=LOCAL,
        choices=(EXECUTING, LOCAL, CLUSTER, ANNA),
        help="executing: it has executors; local: it has neither executors nor a management node; "
        "cluster: it has no executors, and the tests are its management node at --target-mgmt; "
        "anna: it has executors, and the tests are its Anna at --target-anna",
    )
    wire.addoption("--target-layout", default="classic", choices=tuple(ports.LAYOUTS), help="executor ports")
    wire.addoption("--target-mgmt", default="127.0.6.9", help="address of the fake management node")
    wire.addoption("--target-anna", default="127.0.6.8", help="address of the fake Anna")


@dataclass(frozen=True)
class Scheduler:
    ip: str
    layout: ports.Layout
    management: FakeManagement | None = None
    anna: FakeAnna | None = None


def address_of_fake(request: pytest.FixtureRequest, option: str) -> str:
    """Return the address at which the target expects a fake, or without a target a new one."""
    return request.config.getoption(option) if request.config.getoption("--target", "") else new_address()


@contextmanager
def scheduler(
    request: pytest.FixtureRequest,
    kind: str,
    config: Config,
    management: FakeManagement | None = None,
    anna: FakeAnna | None = None,
) -> Iterator[Scheduler]:
    """The target if it is of this kind; otherwise a group of ours that runs during the block."""
    with ExitStack() as stack:
        ip, layout = config.host, config.layout
        if target := request.config.getoption("--target", ""):
            if request.config.getoption("--target-kind") != kind:
                pytest.skip(f"the target is not of the kind {kind!r}")
            ip, layout = target, request.config.getoption("--target-layout")
        else:
            folder = request.getfixturevalue("tmp_path_factory").mktemp("wire")
            config = config.replace(**SETTINGS, **{"executor.runtime_dir": str(folder)})
            stack.enter_context(group(config))
            for tid in range(config.executor.count):
                executor = ExecutorServer(config, tid)
                executor.start()
                stack.callback(executor.stop)
        client = stack.enter_context(LegacyClient(ip))
        if kind in (EXECUTING, ANNA):
            eventually(lambda: client.call("nobody").error != messages.NO_RESOURCES, "it has executors", 90.0)
        yield Scheduler(ip, ports.LAYOUTS[layout], management, anna)


@pytest.fixture(scope="package")
def executing(request: pytest.FixtureRequest) -> Iterator[Scheduler]:
    config = Config(host=new_address()).replace(**{"executor.count": 2})
    with scheduler(request, EXECUTING, config) as started:
        yield started


@pytest.fixture(scope="package")
def local(request: pytest.FixtureRequest) -> Iterator[Scheduler]:
    config = Config(host=new_address()).replace(**{"executor.count": 0})
    with scheduler(request, LOCAL, config) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest) -> Iterator[Scheduler]:
    ip = address_of_fake(request, "--target-mgmt")
    config = Config(host=new_address(), mgmt=ip, layout="wide").replace(**{"executor.count": 0})
    with (
        closing(FakeManagement(ip, layout=ports.WIDE)) as management,
        scheduler(request, CLUSTER, config, management=management) as started,
    ):
        yield started


@pytest.fixture(scope="package")
def with_anna(request: pytest.FixtureRequest, pusher: Pusher) -> Iterator[Scheduler]:
    ip = address_of_fake(request, "--target-anna")
    config = Config(host=new_address()).replace(
        **{"executor.count": 1, "kvs.host": ip, "kvs.routing_ports": ports.KVS_ROUTING_THREADS}
    )
    with (
        closing(FakeAnna(ip, pusher)) as anna,
        scheduler(request, ANNA, config, anna=anna) as started,
    ):
        yield started


@pytest.fixture(scope="session")
def node_addresses() -> Iterator[str]:
    return iter(new_address, None)


@pytest.fixture
def stage(local: Scheduler, node_addresses: Iterator[str]) -> Iterator[Stage]:
    """Fake executors of a scheduler in local mode."""
    with Stage(local.ip, node_addresses, layout=local.layout) as stage:
        yield stage


@pytest.fixture
def cluster_stage(cluster: Scheduler, node_addresses: Iterator[str]) -> Iterator[Stage]:
    """Fake executors of a scheduler in cluster mode."""
    with Stage(cluster.ip, node_addresses, layout=cluster.layout) as stage:
        yield stage


@pytest.fixture
def anna_client(stage: Stage) -> Iterator[AnnaClient]:
    """A client of the key-value store that the stage's scheduler uses."""
    with closing(AnnaClient(stage.client.connect(), stage.node(), stage.pusher)) as client:
        yield client


@pytest.fixture(scope="package")
def pusher() -> Iterator[Pusher]:
    with closing(Pusher()) as pusher:
        yield pusher


@pytest.fixture
def sink() -> Iterator[FakeSink]:
    with closing(FakeSink(new_address())) as sink:
        yield sink
