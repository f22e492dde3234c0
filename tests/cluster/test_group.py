"""The start and the stop of a group, on a real Ray cluster or in threads, with stand-ins for the actors."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray

from ray_sched.cluster import group, names
from ray_sched.cluster.group import Group
from ray_sched.cluster.local_mode import ThreadRuntime
from ray_sched.cluster.ray_nodes import gpus_of_each, host_node, living_nodes
from ray_sched.config import Config
from ray_sched.errors import AlreadyRunningError, NotRunningError, PortTakenError, TimedOutError
from ray_sched.ray_access import named_actors
from tests.cluster import standins
from tests.local_cluster import local_cluster
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module", autouse=True)
def cluster(without_extras: None) -> Iterator[str]:
    with local_cluster() as address:
        yield address


@pytest.fixture
def config(tmp_path: Path, ip: str) -> Config:
    """A host for each test, without executors."""
    changes = {"kvs.path": str(tmp_path / "calls"), "executor.count": 0, "stop_timeout_s": 40.0}
    return Config(host=ip).replace(**changes)


@pytest.fixture
def in_threads(config: Config) -> Iterator[None]:
    """For the tests whose subject is not Ray."""
    with ThreadRuntime(config.group_name).installed():
        yield


def calls(config: Config) -> list[str]:
    """The calls of `ready` and `stop` that the stand-ins have noted."""
    return Path(config.kvs.path).read_text().splitlines()


@pytest.mark.parametrize(
    ("wanted", "executors", "gpus", "share"),
    [
        (1, 2, 2, 1),
        (1, 2, 8, 1),
        (2, 2, 8, 2),
        (2, 2, 3, 1),
        (0.25, 2, 1, 0.25),
        (1, 5, 2, 0.3333),
        (1, 2, 0, 0),
    ],
)
def test_gpu_executors_share_gpus_only_if_there_are_too_few(
    wanted: float, executors: int, gpus: int, share: float
) -> None:
    assert gpus_of_each(wanted, executors, gpus) == share


@pytest.mark.nightly
def test_actors_become_ready_in_order_and_stop_in_the_opposite_order(config: Config) -> None:
    seen: list[str] = []
    config = config.replace(**{"executor.count": 2, "executor.gpu_count": 1})
    group = Group.start(config, lambda role, facts, seconds: seen.append(role), parts=standins.parts())
    order = ["kvs", "stats", "policy", "scheduler", "gossip", "ingress"]
    assert seen[:6] == order
    assert len(seen) == 7 and names.is_executor(seen[6]), "the group does not wait for the second one"
    both = ["ready executor 0", "ready executor 1 gpu"]
    eventually(lambda: sorted(calls(config)[6:]) == both, "both become ready")
    assert calls(config)[:6] == [f"ready {role}" for role in order]

    Path(config.kvs.path).unlink()
    assert list(group.drain(timeout_s=0)) == []
    assert [running for running in group.drain(timeout_s=600) if running is not None] == [1]
    group.stop(timeout_s=20)
    stopped = calls(config)
    assert stopped[:2] == ["stop ingress", "stop policy"]
    assert sorted(stopped[2:4]) == ["stop executor 0", "stop executor 1 gpu"]
    assert stopped[4:] == ["stop gossip", "stop scheduler", "stop stats", "stop kvs"]
    assert config.host not in named_actors.roles_by_group()
    socket.create_server((config.host, 5000)).close()


@pytest.mark.usefixtures("in_threads")
def test_with_an_anna_there_is_no_kvs_actor(config: Config) -> None:
    started = Group.start(config.replace(**{"kvs.host": "127.0.5.9"}), parts=standins.parts())
    started.stop(timeout_s=20)
    assert sorted(started.handles) == ["gossip", "ingress", "policy", "scheduler", "stats"]


@pytest.fixture
def running(config: Config) -> Iterator[Group]:
    """A group whose order of actors is not that of their names."""
    started = Group.start(config, parts=standins.parts(standins.Stats, standins.Scheduler))
    yield started
    started.stop(timeout_s=20)


def test_a_second_group_of_the_name_is_refused_and_the_first_keeps_running(running: Group) -> None:
    with pytest.raises(AlreadyRunningError, match="is already running in this Ray cluster"):
        Group.start(Config(host=running.name), parts=standins.parts())
    attached = Group.attach(running.name)
    assert list(attached.handles) == list(running.handles)
    assert attached.status()["scheduler"]["role"] == "scheduler"


@pytest.mark.parametrize(
    ("policy", "message"),
    [
        (standins.BrokenPolicy, "port 5000 is taken by somebody"),
        (standins.StillbornPolicy, "port 5001 is taken by somebody else"),
    ],
)
@pytest.mark.nightly
def test_a_start_raises_the_error_of_an_actor_and_leaves_nothing(
    config: Config, policy: type[standins.StandIn], message: str
) -> None:
    with pytest.raises(PortTakenError) as caught:
        Group.start(config, parts=standins.parts(standins.StandIn, policy, standins.DrainingIngress))
    assert str(caught.value) == message
    assert config.host not in named_actors.roles_by_group()


def test_a_start_that_takes_too_long_fails_and_leaves_nothing(config: Config) -> None:
    config = config.replace(start_timeout_s=1.0)
    with pytest.raises(TimedOutError, match=r"\w+ did not become ready within start_timeout_s = 1 s"):
        Group.start(config, parts=standins.parts(standins.SlowPolicy))
    assert config.host not in named_actors.roles_by_group()


def test_a_group_that_runs_calls_outlasts_the_slow_start_of_another_actor(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed_s = [0.0]
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + passed_s[0], sleep=time.sleep)
    monkeypatch.setattr(group, "time", clock)
    facts: dict[str, object] = {}
    started = Group.start(
        config,
        lambda role, given, seconds: facts.update({role: given}),
        parts=standins.parts(standins.StandIn, standins.SlowStats, standins.Policy),
        on_usable=lambda: passed_s.insert(0, config.start_timeout_s),
    )
    try:
        assert facts["stats"] == {group.LATE: True}
        assert sorted(named_actors.roles_by_group()[config.host]) == ["kvs", "policy", "stats"]
    finally:
        started.stop(timeout_s=10)


@pytest.mark.parametrize(
    ("idle_cores", "running", "waited_s"), [(1, 5, 0.25), (0, 0, 0.25), (0.4, 5, 3), (0, None, 3)]
)
def test_the_last_actors_wait_only_while_calls_keep_all_cores_busy(
    idle_cores: float, running: int | None, waited_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []
    monkeypatch.setattr(group, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))
    monkeypatch.setattr(group, "idle_core_s", lambda: idle_cores * sum(pauses))
    monkeypatch.setattr(Group, "ask", lambda *_: {names.INGRESS: {"sent_calls": running}})
    Group("group", {})._await_free_core(3)
    assert sum(pauses) == waited_s


def node(id: str, address: str, *, is_head: bool = False) -> dict[str, object]:
    resources = {"node:__internal_head__": 1.0} if is_head else {}
    return {"NodeID": id, "NodeManagerAddress": address, "Resources": resources}


@pytest.mark.parametrize(
    ("host", "here", "chosen"),
    [
        ("10.0.0.1", "first", "head"),
        ("10.0.0.1", "far", "head"),
        ("127.0.0.2", "first", "head"),
        ("10.0.0.2", "head", "far"),
        ("10.0.0.2", "also far", "also far"),
        ("127.0.0.2", "also far", "also far"),
    ],
)
def test_of_the_nodes_on_its_machine_a_group_takes_the_head(host: str, here: str, chosen: str) -> None:
    nodes = [
        node("first", "10.0.0.1"),
        node("head", "10.0.0.1", is_head=True),
        node("far", "10.0.0.2"),
        node("also far", "10.0.0.2"),
    ]
    assert host_node(nodes, host, here)["NodeID"] == chosen


def test_rays_head_is_recognized() -> None:
    (head,) = living_nodes()
    address = head["NodeManagerAddress"]
    assert host_node([node("worker", address), head], address, "worker") is head


def test_a_start_on_a_node_that_is_gone_says_what_to_do(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = [*living_nodes(), node(ray.NodeID.from_random().hex(), config.host)]
    monkeypatch.setattr(group, "living_nodes", lambda: nodes)
    with pytest.raises(NotRunningError, match=r"kvs cannot run.*start the group on the head"):
        Group.start(config, parts=standins.parts(standins.StandIn, standins.Policy))
    assert config.host not in named_actors.roles_by_group()


@pytest.mark.usefixtures("in_threads")
def test_a_start_fails_if_no_status_of_an_executor_comes(
    config: Config, monkeypatch: pytest.MonkeyPatch
) -> None:
    late: list[float] = []

    def on_ready(role: str, facts: object, seconds: float) -> None:
        if names.is_executor(role):  # from now on, the time for the start is over
            late.append(time.monotonic() - seconds + config.start_timeout_s + 1)

    clock = SimpleNamespace(monotonic=lambda: late[0] if late else time.monotonic(), sleep=time.sleep)
    monkeypatch.setattr(group, "time", clock)
    with pytest.raises(TimedOutError, match=r"no status of executor-.* has reached the policy within"):
        Group.start(
            config.replace(**{"executor.count": 1}), on_ready, parts=standins.parts(standins.UntoldPolicy)
        )


def test_an_actor_that_hangs_does_not_prevent_the_stop_of_the_others(config: Config) -> None:
    deaf = Group.start(config, parts=standins.parts(standins.StandIn, standins.DeafPolicy))

    def store_answers() -> bool:
        answers = deaf.status(timeout_s=1.0)
        assert answers["policy"] == {"error": "not answering"}
        return "pid" in answers["kvs"]

    eventually(store_answers, "the store answers beside the deaf policy")
    deaf.stop(timeout_s=20)
    assert calls(config)[-1] == "stop kvs"
    assert config.host not in named_actors.roles_by_group()


def test_a_missing_group_gives_an_error() -> None:
    with pytest.raises(NotRunningError, match=r"no scheduler group '127\.0\.5\.99' is running"):
        Group.attach("127.0.5.99")
    with pytest.raises(NotRunningError, match="no ingress"):
        names.find("127.0.5.99", names.INGRESS)
