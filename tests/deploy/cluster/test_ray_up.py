"""The life of a cluster from `ray up cluster-local.yaml`, while one program enqueues jobs all the time.

The tests share the cluster and the program, and run in this order. The last but one accounts for every job.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator

import pytest

from ray_sched.ray_access.ray_environment import EVERY_NODE
from tests.deploy.cluster.image import HOME, PROJECT
from tests.deploy.cluster.local_cluster import MESSAGES, TOKEN, LocalCluster, Producer, Shop, local_cluster
from tests.deploy.cluster.machines import SHARED, Machine, skip_unless_possible
from tests.deploy.played.containers import START_S
from tests.waiting import eventually
from tests.wheels import write_wheel

USE = "import ray_sched; client = ray_sched.connect('head'); "


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    skip_unless_possible()
    with local_cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        assert "systemd restarts this node" in cluster.up()
        yield cluster


@pytest.fixture(scope="module")
def producer(cluster: LocalCluster) -> Iterator[Producer]:
    producer = Producer(cluster)
    yield producer
    producer.process.kill()
    producer.process.wait()


@pytest.fixture(scope="module")
def before_failures() -> set[str]:
    """The jobs that had finished before the first unplanned event."""
    return set()


@pytest.fixture(autouse=True)
def logs(cluster: LocalCluster) -> Iterator[None]:
    yield
    cluster.print_logs()


def joins(worker: Machine) -> int:
    path = worker.path(MESSAGES)
    return path.read_text().count("has joined") if path.exists() else 0


def await_planned(producer: Producer, before_failures: set[str]) -> None:
    """Wait until all jobs that are confirmed so far have finished."""
    producer.await_new_job()
    before_failures |= producer.confirmed()
    eventually(lambda: before_failures <= dict(producer.lines("finished")).keys(), "no job is lost", START_S)


def test_all_workers_join_with_our_variables(cluster: LocalCluster, producer: Producer) -> None:
    producer.await_new_job()
    eventually(lambda: all(map(joins, cluster.workers)), "both workers join", START_S)
    program = USE + "import os; print(client.submit(lambda: os.environ['RAY_ROTATION_MAX_BYTES']).result())"
    assert cluster.laptop.run(f'python -c "{program}"').split()[-1] == EVERY_NODE["RAY_ROTATION_MAX_BYTES"]


def test_the_dashboard_runs_although_it_starts_last(cluster: LocalCluster) -> None:
    cluster.head.run("echo >/dev/tcp/127.0.0.1/8265")


def test_a_worker_has_a_log_monitor(cluster: LocalCluster) -> None:
    worker = cluster.workers[0]
    eventually(lambda: joins(worker), "the worker joins", START_S)
    worker.run("grep -qs 'log_monito[r].py' /proc/[0-9]*/cmdline")


def test_needrestart_leaves_the_node_alone(cluster: LocalCluster) -> None:
    rules = "do $_ for </etc/needrestart/conf.d/*.conf>; %rules = %{$nrconf{override_rc}}"
    verdict = 'print $rules{$_} for grep { "ray-sched-node.service" =~ $_ } keys %rules'
    assert cluster.head.run(f"perl -e '{rules}; {verdict}'") == "0"


def test_a_second_ray_up_waits_for_a_job_and_exposes_http_with_the_same_token(
    cluster: LocalCluster, producer: Producer, before_failures: set[str]
) -> None:
    token = cluster.head.path(TOKEN).read_text()
    url = f"http://head:8266/openapi.json?token={token}"
    fetch = f"python -c \"import urllib.request as r; r.urlopen('{url}')\""
    assert "refused" in cluster.laptop.run(fetch, fails=True)
    cluster.edit("deploy/group.yaml", "# web:", "web:")
    producer.hold("restart")
    up = cluster.begin("up")
    eventually(lambda: "Waiting up to 590 s for" in cluster.output(), "it waits", START_S)
    producer.release("restart")
    output = cluster.finish(up)
    assert "\n  job  " in output and token not in output
    await_planned(producer, before_failures)
    cluster.laptop.run(fetch)


@pytest.mark.nightly
def test_a_restart_applies_the_units_variables_and_retains_the_logs(
    cluster: LocalCluster, producer: Producer
) -> None:
    cluster.laptop.run(f'python -c "{USE}client.submit(print, 7 * 11111).result()"')
    folder = "/etc/systemd/system/ray-sched-node.service.d"
    override = "[Service]\nEnvironment=RAY_SCHED_WEB_PORT=8267"
    cluster.head.run(f"sudo mkdir -p {folder}; echo '{override}' | sudo tee {folder}/port.conf")
    restart = "sudo systemctl daemon-reload; sudo systemctl restart ray-sched-node"
    cluster.head.run(restart)
    eventually(lambda: ":8267" in cluster.head.path(MESSAGES).read_text(), "the port applies", START_S)
    cluster.head.run(f"sudo rm {folder}/port.conf; {restart}")
    producer.await_new_job()

    as_cron_does = f"env -i HOME={HOME} {HOME}/venv/bin/ray-sched"
    for command in ("status", "jobs", "backup /tmp/backup.db"):
        cluster.head.run(f"{as_cron_does} {command}")
    read = f"{as_cron_does} logs -n 100000"
    eventually(lambda: "77777" in cluster.head.run(read).splitlines(), "the print is retained", START_S)


@pytest.mark.nightly
def test_faulty_settings_stop_nothing(cluster: LocalCluster, producer: Producer) -> None:
    cluster.edit("deploy/group.yaml", "min_count: 0", "min_count: many")
    output = cluster.up(fails=True)
    cluster.edit("deploy/group.yaml", "min_count: many", "min_count: 0")
    assert "executor.min_count" in output and "Stopping" not in output
    producer.await_new_job()


@pytest.mark.nightly
def test_changing_packages_fails_no_request_call_or_job(cluster: LocalCluster) -> None:
    wheels = [write_wheel(cluster.shared, "flavour", version) for version in ("1", "2")]
    with Shop(cluster) as shop:
        shop.await_answers("none")
        for version in ("1", "2"):
            shop.deploy(f"flavour=={version}")
            shop.await_answers(version)
        for wheel in wheels:  # from now on, an installation would fail
            before = wheel.stat()  # with another size or time, the deployment would see a change
            wheel.write_bytes(bytes(before.st_size))
            os.utime(wheel, ns=(before.st_atime_ns, before.st_mtime_ns))
        shop.deploy("flavour==2")
        write_wheel(cluster.shared, "pydantic", "1")
        assert "must agree with" in shop.deploy("pydantic<2", fails=True)
        shop.await_answers("2")

        for worker in cluster.workers:
            worker.run(
                "touch /tmp/old; echo 'd /tmp - - - 0' | sudo systemd-tmpfiles --clean -; [ ! -e /tmp/old ]"
            )
        cluster.laptop.run("ray-sched rollback shop --to 2 --host head")
        shop.await_answers("1")

        # The first would break ray_sched. The second installs only on the head, as if it needed its compiler.
        local = write_wheel(cluster.head.path(HOME), "local", "1")
        for line, machine in (
            (f"--no-index -f {SHARED}\npydantic<2", "head"),
            (f"{HOME}/{local.name}", "worker1"),
        ):
            cluster.require(line)
            output = cluster.up(fails=True)
            assert f"has failed on {machine}" in output and "Stopping" not in output
        cluster.require("")
        cluster.head.run("python -c 'import local'", fails=True)
        shop.await_answers("1")
    assert [each for each in shop.answers() if each.error] == []


@pytest.mark.nightly
def test_a_worker_finishes_its_job_before_it_reboots(
    cluster: LocalCluster, producer: Producer, before_failures: set[str]
) -> None:
    name = producer.hold("reboot")
    (worker,) = (each for each in cluster.workers if each.name == name)
    earlier = joins(worker)
    worker.begin_shutdown()
    eventually(
        lambda: "calls that are running on this node" in worker.path(MESSAGES).read_text(), "it drains"
    )
    producer.await_new_job()
    producer.release("reboot")
    worker.await_shutdown()
    worker.boot()
    eventually(lambda: joins(worker) > earlier, "it joins again", START_S)
    await_planned(producer, before_failures)


@pytest.mark.nightly
def test_an_upgrade_of_the_package_reaches_all_machines(
    cluster: LocalCluster, producer: Producer, before_failures: set[str]
) -> None:
    cluster.edit("ray_sched/errors.py", "\nclass RaySchedError", "\nUPGRADED = True\n\n\nclass RaySchedError")
    output = cluster.up()
    assert output.rindex("Installing the packages") < output.index("Stopping the group")
    installed = {each.run("cat ~/venv/installed") for each in (cluster.head, *cluster.workers)}
    assert len(installed) == 1
    program = USE + "print(client.submit(lambda: __import__('ray_sched').errors.UPGRADED).result())"
    assert cluster.laptop.run(f'python -c "{program}"').split()[-1] == "True"
    await_planned(producer, before_failures)


@pytest.mark.nightly
def test_a_worker_loses_its_power(cluster: LocalCluster, producer: Producer) -> None:
    name = producer.hold("power")
    (worker,) = (each for each in cluster.workers if each.name == name)
    earlier = joins(worker)
    worker.cut_power()
    producer.release("power")
    worker.boot()
    eventually(lambda: joins(worker) > earlier, "it joins again", START_S)
    producer.await_new_job()


@pytest.mark.nightly
def test_the_gcs_is_killed(cluster: LocalCluster, producer: Producer) -> None:
    def starts() -> int:
        return cluster.head.path(MESSAGES).read_text().count("is ready")

    earlier = starts()
    cluster.head.run("kill -KILL $(pidof gcs_server)")
    eventually(lambda: starts() > earlier, "the head restarts", START_S)
    producer.await_new_job()


def test_the_head_loses_its_power(cluster: LocalCluster, producer: Producer) -> None:
    cluster.head.cut_power()
    cluster.head.boot()
    producer.await_new_job()


@pytest.mark.nightly
def test_the_head_comes_back_at_a_new_address(cluster: LocalCluster, producer: Producer) -> None:
    create = "double = client.function(lambda x: 2 * x); client.dag(lambda x: double(double(x)), name='four')"
    cluster.laptop.run(f'python -c "{USE}{create}"')
    producer.await_new_job()  # its commit also puts the DAG on the disk
    cluster.head.cut_power()
    cluster.head.number += 10
    cluster.head.boot()
    producer.await_new_job()
    call = "print(client.call_dag('four', [3]).result(120))"
    assert cluster.laptop.run(f'python -c "{USE}{call}"').split()[-1] == "12"


def test_every_job_is_accounted_for(producer: Producer, before_failures: set[str]) -> None:
    errors = producer.stop()
    retries = {number: count for number, count, *_ in producer.lines("refused") + producer.lines("confirmed")}
    starts = Counter(number for number, _ in producer.lines("started"))
    finished = dict(producer.lines("finished"))
    assert errors.keys() == producer.confirmed()
    assert set(errors.values()) <= {"", "ExecutorDiedError"}
    assert [number for number, error in errors.items() if not error and number not in finished] == []
    assert [number for number, count in starts.items() if count > 1 + retries[number]] == []
    assert before_failures
    assert [number for number in before_failures if errors[number] or starts[number] != 1] == []


@pytest.mark.nightly
def test_one_line_turns_access_keys_on(cluster: LocalCluster) -> None:
    cluster.laptop.run(f"cd {PROJECT}; ray-sched keys new alice")
    cluster.edit("deploy/group.yaml", "# curve:", "curve:")
    cluster.up()
    nested = "client.submit(lambda: ray_sched.connect().submit(abs, -1).result()).result()"
    program = f'python -c "{USE}print({nested})"'
    assert "AccessDeniedError" in cluster.laptop.run(program, fails=True)
    keys = f"{HOME}/ray_sched/keys"
    for worker in cluster.workers:
        eventually(worker.path(f"{keys}/executor.key_secret").exists, "it has the keys", START_S)
    assert cluster.laptop.run(f"RAY_SCHED_KEYS={PROJECT}/keys/clients/alice {program}").split()[-1] == "1"
    assert not cluster.head.path(f"{keys}/clients/alice").exists()
    cluster.head.run(f"{HOME}/venv/bin/ray-sched jobs --host head")


def test_ray_down_stops_the_head_for_good_and_leaves_the_store(cluster: LocalCluster) -> None:
    assert "This node is stopped" in cluster.finish(cluster.begin("down"))
    assert cluster.head.run("sudo systemctl is-enabled ray-sched-node", fails=True) == "disabled\n"
    cluster.head.run("pidof raylet gcs_server", fails=True)
    assert cluster.head.path(f"{HOME}/store/kvs.db").exists()
