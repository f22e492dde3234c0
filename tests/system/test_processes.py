"""The processes of a group: their priorities, ports and logs, and what happens when they stop or die."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.cluster.launch.bound_ports import group_ports
from tests.guarantees.calls import lines, note, outcome
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CONTROL = (names.SCHEDULER, names.POLICY, names.INGRESS, names.STATS, names.GOSSIP)


def pids(group: Group) -> dict[str, int]:
    """Return the process of each actor that answers."""
    return {role: answer["pid"] for role, answer in group.status().items() if "pid" in answer}


def test_all_threads_of_background_actors_have_a_lower_priority(group: Group) -> None:
    def priorities(pid: int) -> set[int]:
        found = set()
        for thread in map(int, os.listdir(f"/proc/{pid}/task")):
            with contextlib.suppress(ProcessLookupError):  # it has ended
                found.add(os.getpriority(os.PRIO_PROCESS, thread))
        return found

    own, actors = os.getpriority(os.PRIO_PROCESS, 0), pids(group)
    lower = min(own + CONFIG.constants.background_nice, 19)
    for role in (names.GOSSIP, names.WEB):
        assert priorities(actors[role]) == {lower}, role
    for role in (names.INGRESS, names.SCHEDULER, names.POLICY, names.KVS):
        assert priorities(actors[role]) == {own}, role


def test_a_group_listens_on_its_address_and_ray_on_loopback(group: Group) -> None:
    listening: set[tuple[str, int]] = set()

    def has_all_ports() -> bool:
        # Ray's own processes, and all that they started, are children of this one.
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):  # it has ended
                sockets = process.net_connections("tcp")
                listening.update(tuple(each.laddr) for each in sockets if each.status == psutil.CONN_LISTEN)
        return {port for ip, port in listening if ip == CONFIG.host} >= set(group_ports(CONFIG))

    eventually(has_all_ports, "all ports are open")  # an earlier test may have restarted an executor
    assert {ip for ip, _ in listening} <= {CONFIG.host, "127.0.0.1", "::1", "::ffff:127.0.0.1"}


def test_idle_connections_of_a_group_and_its_clients_are_kept_alive(group: Group, client: Client) -> None:
    """Firewalls forget other connections, and the next call would time out."""
    client.put("kept_alive", 1)
    assert client.submit(abs, -1).result(WAIT_S) == 1
    host = socket.inet_aton(CONFIG.host)[::-1].hex().upper()
    ends = {f"{host}:{port:04X}" for port in group_ports(CONFIG)}
    ends.add(f"0100007F:{int(client._connection.reply_to.rpartition(':')[2]):04X}")

    def timers() -> list[str]:
        """Return the kind of timer that each end of an established connection has."""
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        return [row[5][:2] for row in rows if row[3] == "01" and ends & {row[1], row[2]}]

    assert len(timers()) > 10
    eventually(lambda: set(timers()) == {"02"}, "each connection has the timer of keep-alive", details=timers)


def test_no_log_has_the_text_of_an_error(group: Group, client: Client, scheduler: Any) -> None:
    """Also not those of Ray. `tests/security` checks the logs of the actors on all levels."""

    def fails(library: Any, text: str) -> None:
        raise ValueError(text)

    call = client.register(fails, "fails")("canary-7f3d19")
    with pytest.raises(ray_sched.ExecutionError, match="canary"):
        call.get(WAIT_S)
    with pytest.raises(ray_sched.ExecutionError, match="canary"):
        ray.get(scheduler.call.remote("fails", "canary-7f3d19"), timeout=WAIT_S)
    folder = Path(ray._private.worker.global_worker.node.get_session_dir_path()) / "logs"
    logs = {file: file.read_text(errors="replace") for file in folder.rglob("*") if file.is_file()}
    assert any(f"group={CONFIG.host}" in text for text in logs.values()), "these are not the logs"
    assert not [file.name for file, text in logs.items() if "canary" in text]


@pytest.fixture
def dag(client: Client) -> Iterator[str]:
    client.register(lambda _, x: x + 1, "die_incr")
    client.register_dag("die_dag", ["die_incr"])
    yield "die_dag"
    client.delete_dag("die_dag")


def test_calls_go_on_while_the_scheduler_and_the_policy_are_stopped(
    group: Group, client: Client, dag: str
) -> None:
    """They need only the Ingress. SIGSTOP stops the two processes, as a swapping machine would."""
    function, actors = client.function("die_incr"), pids(group)
    stopped = [actors[role] for role in (names.SCHEDULER, names.POLICY)]
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    try:
        calls = [client.call_dag(dag, {"die_incr": [x]}) for x in range(50)]
        calls += [function(x) for x in range(50)]
        assert [call.get(WAIT_S) for call in calls] == 2 * list(range(1, 51))
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.nightly
def test_short_calls_that_a_dead_executor_has_not_started_go_on(client: Client, tmp_path: Path) -> None:
    """The executor is suspended, and then restarts, within this group's long time-out."""
    executor = psutil.Process(client.submit(os.getpid).result(WAIT_S))
    square = client.function(lambda x: x * x)
    finished = {f"{tmp_path} {x}": x * x for x in range(300)}
    assert [*map(outcome, [square.call(x, response_key=key) for x, key in enumerate(finished)])] == [
        *finished.values()
    ]
    late: list[Any] = []

    def has_several() -> bool:
        """It gets several calls at once only if they are known to be short, as on a busy machine they may
        not."""
        executor.resume()
        assert [*map(outcome, late)] == [x * x for x in range(len(late))]
        executor.suspend()
        late[:] = [square(x) for x in range(3000)]
        # Any call may go to the suspended executor, also the last one.
        eventually(lambda: square(0).done(0.5), "the other executors take the rest")
        return sum(future.running() for future in late if not future.done()) > 1

    try:
        eventually(has_several, "the suspended executor has several calls")
    finally:
        executor.kill()
    assert [*map(outcome, late)] == [x * x for x in range(3000)]
    assert {key: client.get(key) for key in finished} == finished


def pins(group: Group) -> list[str]:
    executors = group.status()["policy"].get("executors", [])
    return sorted(pin for executor in executors for pin in executor["pinned_for"])


def settled_pins(group: Group) -> list[str]:
    """Return the pins once those of an executor that an earlier test has killed are replaced."""
    found: list[str] = []

    def is_settled() -> bool:
        found[:] = pins(group)
        return not group.status()["policy"]["missing_pins"] and pins(group) == found

    eventually(is_settled, "no pin is missing")
    return found


def succeeds(client: Client, dag: str) -> bool:
    try:
        return bool(client.call_dag(dag, {"die_incr": [1]}).get(timeout_s=2.0) == 2)
    except (ray_sched.NoResourcesError, ray_sched.TimedOutError, ray_sched.ExecutionError):
        return False


def test_dags_and_pins_survive_the_death_of_all_actors_but_the_store(
    group: Group, client: Client, dag: str
) -> None:
    """`tests/faults` kills one after the other."""
    before, old = settled_pins(group), pids(group)
    for role in CONTROL:
        os.kill(old[role], signal.SIGKILL)
    eventually(lambda: all(pids(group).get(role, old[role]) != old[role] for role in CONTROL), "new actors")
    eventually(lambda: succeeds(client, dag), "a call succeeds")
    with pytest.raises(ray_sched.DagExistsError):
        client.register_dag(dag, ["die_incr"], wait_s=WAIT_S)
    # When the new Policy has pinned another DAG, it has dealt with the pins that it found.
    client.register_dag("die_probe", ["die_incr"], wait_s=WAIT_S)
    client.delete_dag("die_probe")
    eventually(lambda: pins(group) == before, "the pins are the same", details=lambda: (before, pins(group)))


@pytest.mark.nightly
def test_functions_with_setup_stay_ready_through_the_death_of_all_actors_but_the_store(
    group: Group, client: Client, tmp_path: Path
) -> None:
    def load() -> None:
        note(tmp_path / "loads")

    def replicas() -> int:
        supply = group.status()["policy"].get("supply", {})
        return sum(each["there"] for kind, each in supply.items() if kind.startswith("die_model~"))

    model = client.function(abs, name="die_model", setup=load, replicas=2)
    eventually(lambda: len(lines(tmp_path / "loads")) == 2, "both replicas are ready")
    old = pids(group)
    for role in CONTROL:
        os.kill(old[role], signal.SIGKILL)
    eventually(lambda: all(pids(group).get(role, old[role]) != old[role] for role in CONTROL), "new actors")
    eventually(lambda: replicas() == 2, "the Policy has both replicas again")
    assert model(-1).result(WAIT_S) == 1
    assert len(lines(tmp_path / "loads")) == 2
    client.function(abs, name="die_model")
    eventually(lambda: len(group.status()["ingress"]["executors"]) == 3, "the replicas have left")


def test_a_function_that_ends_its_process_fails_and_its_executor_gets_its_pins_again(
    group: Group, client: Client, dag: str
) -> None:
    client.register(lambda _: os._exit(3), "die_leave")
    client.register_dag("die_leaves", ["die_leave"])
    with pytest.raises(ray_sched.ExecutionError, match="executor exited"):
        client.call_dag("die_leaves", {}).get(WAIT_S)
    client.delete_dag("die_leaves")
    eventually(lambda: succeeds(client, dag), "a call succeeds")
    eventually(lambda: "die_dag/die_incr" in pins(group), "the lost pin is made again")
