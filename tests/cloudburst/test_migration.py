"""The steps of "Migrate a running cluster", and the takeover of DAGs, with fake Cloudburst programs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli import main
from ray_sched.cli.common import load_config
from ray_sched.cluster import names
from ray_sched.executor.executor_server import ExecutorServer
from tests.addresses import new_address
from tests.cloudburst.cluster import (
    DAG,
    FIRST,
    LAST,
    CheckingClient,
    Cluster,
    call_dag,
    call_one_shot,
    create_dag,
    holder,
    pins_of,
)
from tests.cloudburst.programs import Executor, Scheduler, value_of
from tests.members.groups import Member
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "cloudburst.md"


class Operator:
    """Runs the guide's commands. The groups are in this process, so `up` and `down` are simulated."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.hosts = {name: new_address() for name in ("OLD", "NEW", "FINAL")}
        self.hosts |= {"ROUTING": cluster.routing, "MGMT": cluster.management.ip}
        self.groups: dict[str, Member] = {}
        self.executors: dict[str, list[ExecutorServer]] = {}
        blocks = re.findall(r"^(\d)\. \*\*(?:(?!^\d\. ).)*?```bash\n(.*?)```", PAGE.read_text(), re.S | re.M)
        self._steps = {int(number): block.strip() for number, block in blocks}

    def step(self, number: int, machine: str = "", **other_hosts: str) -> None:
        hosts = self.hosts | {"MACHINE": machine} | other_hosts
        for line in self._steps[number].splitlines():
            self.run(re.sub("|".join(hosts), lambda name: hosts[name[0]], line))

    def run(self, line: str) -> None:
        command, *arguments = shlex.split(line.partition("ray-sched")[2].replace("< keys.txt", "kept"))
        if command == "up":
            self._up(arguments)
        elif command == "down":
            executors = self.executors[arguments[-1]]
            eventually(lambda: not sum(each.drain() for each in executors), "the executors have drained")
            self.groups.pop(arguments[-1]).close()
        else:
            result = CliRunner().invoke(main.main, [command, *arguments])
            assert result.exit_code == 0, result.output

    def _up(self, arguments: list[str]) -> None:
        options = main.up.make_context("up", arguments).params
        assert options.pop("detach")
        config = load_config(**options)
        settings = {"kvs.host": config.kvs.host, "executor.scheduler_ips": config.executor.scheduler_ips}
        group = self.groups[config.host] = self.cluster.group(config.host, mgmt=config.mgmt, **settings)
        self.executors[config.host] = self.cluster.native_executors(group, min(3, config.executors_on_host))
        for scheduler in {*config.scheduler_ips} & self.groups.keys():
            self.cluster.await_executors(self.groups[scheduler], self.executors[config.host])


def old_cluster(cluster: Cluster, ip: str, *others: str) -> tuple[Scheduler, list[Executor]]:
    """Start a scheduler with a DAG. The executors also report to the `others`."""
    cluster.management.schedulers = [ip]
    scheduler, executors = cluster.old_scheduler(ip), cluster.old_executors(4, ip, *others)
    eventually(lambda: len(scheduler.free) == len(executors), "the executors have reported")
    client = cluster.client(ip)
    cluster.register(client)
    assert create_dag(client).success
    return scheduler, executors


def await_dag(group: Member) -> None:
    eventually(lambda: DAG in group.actors[names.SCHEDULER].status()["dags"], "the DAG is known")


def await_gossip(group: Member, updates: int) -> None:
    def taken() -> int:
        return int(group.actors[names.GOSSIP].status()["counts"]["updates_taken"])

    wanted = taken() + updates
    eventually(lambda: taken() >= wanted, "updates arrive")


@pytest.mark.parametrize("way", ["back from steps 3 and 5", "back from step 7", "to the end"])
@pytest.mark.nightly
def test_the_guide_and_its_undos_lose_no_call(cluster: Cluster, way: str) -> None:
    operator, listed = Operator(cluster), cluster.management
    old, new, final = (operator.hosts[name] for name in ("OLD", "NEW", "FINAL"))
    machines = new_address(), new_address()
    scheduler, executors = old_cluster(cluster, old)
    cluster.anna.write("kept", value_of("a value").SerializeToString())

    def start_new() -> None:
        operator.step(1)
        listed.schedulers = [old, new]
        await_dag(operator.groups[new])

    def undo_start() -> None:
        listed.schedulers = [each for each in listed.schedulers if each != new]
        operator.run(f"ray-sched down --host {new}")
        listed.schedulers = [old]

    def add_machines() -> None:
        for machine in machines:
            operator.step(2, machine)

    def undo_machines() -> None:
        for machine in machines:
            operator.run(f"ray-sched down --host {machine}")

    def stop_old() -> None:
        scheduler.close()
        listed.schedulers = [new]
        eventually(lambda: pins_of(operator.groups[new]) == {FIRST, LAST}, "the DAG is taken over")

    def restart_old() -> None:
        nonlocal scheduler
        scheduler = cluster.old_scheduler(old)
        listed.schedulers = [old, new]
        eventually(lambda: DAG in scheduler.dags and len(scheduler.free) > 1, "it has learned the DAG")

    def stop_executors() -> None:
        for executor in executors:
            executor.close()

    def restart_cloudburst() -> None:
        nonlocal scheduler
        scheduler = cluster.old_scheduler(old)
        executors[:] = cluster.old_executors(len(executors), old, ip=executors[0].ip)
        eventually(lambda: len(scheduler.free) == len(executors), "the executors have reported")
        assert create_dag(cluster.client(old)).success

    def restart_machines(schedulers: str) -> None:
        for machine in machines:
            operator.step(5, machine, NEW=schedulers)

    def replace_anna() -> None:
        operator.step(7)
        client.move_to(final)

    def undo_replacement() -> None:
        operator.groups[final].connect().put("kept", "changed")
        operator.run(f"ray-sched copy {final} kept --host {new}")
        assert operator.groups[new].connect().get("kept") == "changed"
        client.move_to(new)
        operator.run(f"ray-sched down --host {final}")

    with closing(CheckingClient(old)) as client:

        def perform(*actions: Callable[[], None]) -> None:
            for action in actions:
                action()
                client.await_calls()

        undo_3_to_1 = lambda: client.move_to(old), undo_machines, undo_start
        steps_1_to_3 = start_new, add_machines, lambda: client.move_to(new)
        if way == "back from steps 3 and 5":
            perform(*steps_1_to_3, *undo_3_to_1)
        perform(*steps_1_to_3, stop_old, lambda: restart_machines(new))
        if way == "back from steps 3 and 5":
            perform(lambda: restart_machines(f"{old},{new}"), restart_old, lambda: client.move_to(old))
        elif way == "back from step 7":
            perform(stop_executors, replace_anna, undo_replacement, restart_cloudburst, *undo_3_to_1)
        else:
            perform(stop_executors, replace_anna, undo_machines, undo_start)
            cluster.anna.silent = True
            client.await_calls()
            assert operator.groups[final].connect().get("kept") == "a value"


def test_a_stopping_executor_tells_a_cloudburst_scheduler_after_the_gossip_has_dropped_it(
    cluster: Cluster,
) -> None:
    old, new = new_address(), new_address()
    scheduler, group = cluster.old_scheduler(old), cluster.group(new)
    machine = cluster.group(new_address(), **{"executor.scheduler_ips": (old, new)})
    (executor,) = cluster.native_executors(machine, 1)
    client = cluster.client(new)
    cluster.await_executors(group, [executor])
    cluster.register(client)
    cluster.assert_only_results([call_one_shot(client, 1)])
    eventually(lambda: scheduler.free, "the executor has reported")

    assert executor.drain()
    eventually(lambda: group.actors[names.POLICY].unknown([(executor.ip, 0)]), "the group has removed it")
    assert scheduler.free
    eventually(lambda: not (executor.drain() or scheduler.free), "both schedulers have removed it")


@pytest.mark.parametrize("reports", [False, True], ids=["known from gossip", "reporting"])
@pytest.mark.parametrize("departs", [False, True], ids=["killed", "departing"])
def test_a_dag_is_taken_over_when_its_executors_are_gone(
    cluster: Cluster, departs: bool, reports: bool
) -> None:
    old, new = new_address(), new_address()
    group = cluster.group(new)
    _, executors = old_cluster(cluster, old, *[new] * reports)
    cluster.await_executors(group, cluster.native_executors(group, 2))
    cluster.management.schedulers = [old, new]
    await_dag(group)
    client = cluster.client(new)
    cluster.assert_only_results([call_dag(client, 1)])
    assert pins_of(group) == set()

    for executor in executors:
        cluster.depart(executor) if departs else executor.close()
    eventually(lambda: not any(each.is_running for each in executors), "the executors have exited")
    calls = [call_dag(client, x) for x in range(3)]
    cluster.assert_only_results(calls)
    assert pins_of(group) == {FIRST, LAST}


def test_a_dag_that_its_scheduler_has_deleted_is_not_taken_over(cluster: Cluster) -> None:
    old, new = new_address(), new_address()
    group = cluster.group(new)
    scheduler, executors = old_cluster(cluster, old)
    cluster.native_executors(group, 2)
    cluster.management.schedulers = [old, new]
    await_dag(group)
    assert cluster.client(old).delete_dag(DAG).success
    eventually(lambda: sum(each.starts for each in executors) == len(executors) + 2, "they have restarted")
    await_gossip(group, 5)
    assert pins_of(group) == set()
    call = call_dag(cluster.client(new), 1)
    waits = f"it waits for {FIRST!r} to be pinned on an executor"
    eventually(lambda: waits in str(group.actors[names.INGRESS].why(call.key)), "why names the reason")
    assert DAG not in scheduler.dags


def test_a_group_without_executors_goes_on_with_those_of_a_stopped_scheduler(cluster: Cluster) -> None:
    old, new = new_address(), new_address()
    group = cluster.group(new, **{"scheduler.executor_timeout_s": 2.0})
    scheduler, executors = old_cluster(cluster, old)
    cluster.management.schedulers = [old, new]
    await_dag(group)
    scheduler.close()
    eventually(lambda: group.actors[names.POLICY].status()["missing_pins"], "the DAG is taken over")
    client = cluster.client(new)
    for x in range(6):  # longer than the executors' time-out
        cluster.assert_only_results([call_dag(client, x, first_s=0.5)])
    assert holder(executors, FIRST).starts == 1


def test_copy_keeps_the_functions_of_native_clients_and_names_what_it_lacks(cluster: Cluster) -> None:
    source, target = (
        cluster.group(new_address()),
        cluster.group(new_address(), mgmt="", **{"kvs.host": "embedded"}),
    )
    for group in source, target:
        cluster.await_executors(group, cluster.native_executors(group, 6))
    client, table = source.connect(), bytes(2_000_000)
    add = client.function(lambda x, y=1: x + y, name="add")
    twice = client.dag(lambda x: add(add(x), y=2), name="twice")
    assert twice(1).result(WAIT_S) == 4
    look_up = client.function(lambda x: table[x])

    @client.dag(name="large")
    def large(x: int) -> int:
        return look_up(x)

    assert large(1).result(WAIT_S) == 0
    client.register(lambda library: 0, "lost")
    client.register_dag("broken", ["lost"], [])
    client.kvs.remove("funcs/lost")

    def copy(*keys: str) -> str:
        result = CliRunner().invoke(main.main, ["copy", cluster.routing, *keys, "--host", target.host])
        assert result.exit_code == 1
        return result.output

    assert "these DAGs were not copied: broken;" in copy()
    with closing(ray_sched.connect(target.host)) as there:
        assert there.call_dag("twice", [5]).result(WAIT_S) == 8
        assert there.call_dag("large", [1]).result(WAIT_S) == 0
        client.put("there", 1)
        assert "lacks 1 of the keys, such as 'missing'" in copy("missing", "there")
        assert there.get("there") == 1
