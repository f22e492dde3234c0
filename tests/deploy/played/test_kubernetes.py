"""The manifest for Kubernetes, with played pods: a head, workers that come and go, and clients within and
outside."""

from __future__ import annotations

from pathlib import Path

import ray_sched
from ray_sched.wire.ports import RELAY
from tests.deploy.played.containers import Container, Network
from tests.deploy.played.image import Image
from tests.deploy.played.kuberay import Kubernetes

CONNECTED = """
import time, ray_sched
from ray_sched.errors import RaySchedError

def where():
    import socket
    return socket.gethostbyname(socket.gethostname())

deadline = time.monotonic() + 300
while True:
    try:
        client = ray_sched.connect("ray-sched")
        break
    except RaySchedError:
        if time.monotonic() > deadline:
            raise
"""
LONG_JOB = """
job = client.function(lambda: time.sleep(15) or where()).enqueue()
while job.id not in [each.id for each in client.jobs(state="running")]:
    time.sleep(0.1)
print(job.id)
"""


def python(client: Container, program: str) -> str:
    """Run a program that uses the group, and return what it prints."""
    return client.execute(["python", "-c", CONNECTED + program]).strip()


def test_a_group_on_kubernetes(network: Network, tmp_path: Path) -> None:
    kubernetes = Kubernetes(network, tmp_path)
    with network.pod("client") as pod:
        client = pod.start(Image(), ["sleep", "infinity"])
        with kubernetes.head() as (head, on_head), kubernetes.worker("executor") as (first, worker):
            assert python(client, "print(client.submit(where).result(timeout=300))") == first.ip
            with (
                head.forwarded(RELAY) as port,
                ray_sched.connect(f"127.0.0.1:{port}", timeout_s=120) as outside,
            ):
                assert outside.submit(pow, 2, 10).result(timeout=300) == 1024
            job = python(client, LONG_JOB)
            with kubernetes.worker("executor") as (second, _):
                worker.execute(kubernetes.worker_pre_stop)
                worker.terminate()
                worker.wait()
                assert python(client, f"print(client.future({job!r}).result(timeout=300))") == first.ip
                found = python(client, "print(client.submit(where).result(timeout=300))")
                assert found == second.ip
            python(client, "client.put('kept', 12); client.function(pow, name='power')")
            assert on_head.execute(kubernetes.pre_stop).endswith(" is stopped.\n")
        with kubernetes.head() as _, kubernetes.worker("executor") as (third, _):
            found = python(client, "print(client.get('kept'), client.submit(where).result(timeout=300))")
            assert found == f"12 {third.ip}"
            power = client.execute(["ray-sched", "call", "power", "2", "10", "--host", "ray-sched"])
            assert power == "1024\n"
