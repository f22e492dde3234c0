"""`deploy/kuberay.yaml` against a real kube-apiserver, without nodes and without KubeRay's operator.

The variable KUBERAY_CRD may name KubeRay's `ray.io_rayclusters.yaml`. Then the RayCluster is checked, too.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.deploy.played.containers import ROOT
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.nightly

PROGRAMS = ROOT / "build/kubernetes/bin"
OBJECTS = {each["kind"]: each for each in yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text())}
CORE = "/api/v1/namespaces/default"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[httpx.Client]:
    if not (PROGRAMS / "kube-apiserver").exists():
        pytest.skip("there is no kube-apiserver: install micromamba or conda, then make test-cluster")
    folder, port = tmp_path_factory.mktemp("kubernetes"), free_port()
    store, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    (folder / "tokens").write_text("secret,admin,1,system:masters\n")
    subprocess.run(["openssl", "genrsa", "-out", folder / "key", "2048"], check=True)
    etcd = f"etcd --listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls={peers}"
    server = (
        f"kube-apiserver --etcd-servers={store} --bind-address=127.0.0.1 --secure-port={port} --cert-dir=. "
        "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=tokens "
        "--service-account-issuer=test --service-account-key-file=key --service-account-signing-key-file=key "
        "--disable-admission-plugins=ServiceAccount"
    )
    with contextlib.ExitStack() as running:
        for command in (etcd, server):
            process = running.enter_context(subprocess.Popen(f"{PROGRAMS}/{command}".split(), cwd=folder))
            running.callback(process.kill)
        headers = {"Authorization": "Bearer secret"}
        client = httpx.Client(
            base_url=f"https://127.0.0.1:{port}", headers=headers, verify=False, timeout=WAIT_S
        )

        def is_ready() -> bool:
            with contextlib.suppress(httpx.TransportError):
                return client.get("/readyz").is_success and client.get(CORE).is_success
            return False

        eventually(is_ready, "the server starts")
        with contextlib.closing(client):
            yield client


def create(api: httpx.Client, path: str, body: dict[str, Any]) -> None:
    answer = api.post(path, json=body, params={"fieldValidation": "Strict"})
    assert answer.status_code == 201, answer.text


def test_it_accepts_the_services_the_claim_and_each_pod(api: httpx.Client) -> None:
    create(api, f"{CORE}/services", OBJECTS["Service"])
    create(api, f"{CORE}/persistentvolumeclaims", OBJECTS["PersistentVolumeClaim"])
    policy = yaml.safe_load((ROOT / "deploy/network-policy.yaml").read_text())
    create(api, "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies", policy)
    spec = OBJECTS["RayCluster"]["spec"]
    create(api, f"{CORE}/services", {"metadata": {"name": "head"}, **spec["headGroupSpec"]["headService"]})
    for group in (spec["headGroupSpec"], *spec["workerGroupSpecs"]):
        create(
            api, f"{CORE}/pods", {"metadata": {"name": group.get("groupName", "head")}, **group["template"]}
        )
    pods = {pod["metadata"]["name"] for pod in api.get(f"{CORE}/pods").json()["items"]}
    assert pods == {"head", "executor", "gpu-executor"}


def test_it_accepts_the_ray_cluster(api: httpx.Client) -> None:
    if not (file := os.environ.get("KUBERAY_CRD")):
        pytest.skip("set KUBERAY_CRD to the path of KubeRay's ray.io_rayclusters.yaml")
    definition = yaml.safe_load(Path(file).read_text())
    create(api, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    clusters = "/apis/ray.io/v1/namespaces/default/rayclusters"
    eventually(lambda: api.get(clusters).is_success, "the server knows RayCluster")
    create(api, clusters, OBJECTS["RayCluster"])
