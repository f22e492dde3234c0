"""Plays the KubeRay operator: makes pods from a RayCluster, by the same rules.

The rules are those of KubeRay 1.6 (`ray-operator/controllers/ray/common/pod.go`) that the manifest needs.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml

from tests.deploy.played.containers import ROOT, Container, Network, Pod
from tests.deploy.played.image import Image

TOKEN = "0123456789abcdef" * 4
UNITS = {"": 1, "Mi": 2**20, "Gi": 2**30}


class Kubernetes:
    """A cluster in which `deploy/kuberay.yaml` was applied."""

    def __init__(self, network: Network, folder: Path) -> None:
        objects = list(yaml.safe_load_all((ROOT / "deploy/kuberay.yaml").read_text()))
        by_kind = {each["kind"]: each for each in objects}
        self._network, self._image = network, Image()
        self._cluster, self.service = by_kind["RayCluster"], by_kind["Service"]
        self._name = self._cluster["metadata"]["name"]
        (head,) = self._cluster["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
        self.pre_stop: list[str] = head["lifecycle"]["preStop"]["exec"]["command"]
        (worker,) = self._cluster["spec"]["workerGroupSpecs"][0]["template"]["spec"]["containers"]
        self.worker_pre_stop: list[str] = worker["lifecycle"]["preStop"]["exec"]["command"]
        self._numbers = itertools.count(1)
        self._claims = {}
        for each in objects:
            if each["kind"] == "PersistentVolumeClaim":
                claim = self._claims[each["metadata"]["name"]] = folder / each["metadata"]["name"]
                claim.mkdir()
        self._head_name = f"{self._name}-head-svc.default.svc.cluster.local"

    @contextmanager
    def head(self) -> Iterator[tuple[Pod, Container]]:
        """The pod of the head. The names of services stand for its address."""
        selector = self.service["spec"]["selector"]
        assert selector == {"ray.io/cluster": self._name, "ray.io/node-type": "head"}
        group = self._cluster["spec"]["headGroupSpec"]
        start = {"dashboard-host": "0.0.0.0", "no-monitor": "true"}
        with self._network.pod("head", self._head_name, self.service["metadata"]["name"]) as pod:
            yield pod, self._start(pod, group, "ray start --head", start, "127.0.0.1")

    @contextmanager
    def worker(self, group_name: str) -> Iterator[tuple[Pod, Container]]:
        """A pod of a group of workers."""
        (group,) = (
            each for each in self._cluster["spec"]["workerGroupSpecs"] if each["groupName"] == group_name
        )
        start = {"address": f"{self._head_name}:6379"}
        with self._network.pod(f"{group_name}-{next(self._numbers)}") as pod:
            yield pod, self._start(pod, group, "ray start", start, self._head_name)

    def _start(
        self, pod: Pod, group: Mapping[str, Any], ray: str, start: dict[str, str], head: str
    ) -> Container:
        spec = group["template"]["spec"]
        (container,) = spec["containers"]
        limits = container["resources"]["limits"]
        memory = _bytes(limits["memory"])
        parameters = {
            **start,
            "metrics-export-port": "8080",
            "block": "true",
            "dashboard-agent-listen-port": "52365",
            "num-cpus": limits["cpu"],
            "memory": str(memory),
            **group["rayStartParams"],
        }
        flags = [
            f"--{name}" if value == "true" else f"--{name}={value}"
            for name, value in sorted(parameters.items())
        ]
        command = f"ulimit -n 65536; {ray} {' '.join(flags)}"
        if own := [*container.get("command", []), *container.get("args", [])]:
            command = f"{' '.join(own)} && {command}"
        claims = {
            volume["name"]: self._claims[volume["persistentVolumeClaim"]["claimName"]]
            for volume in spec.get("volumes", [])
            if not volume.get("secret", {}).get("optional")  # this cluster has no secrets
        }
        for claim in claims.values():
            claim.chmod(0o2775)
            os.chown(claim, 0, spec["securityContext"]["fsGroup"])
        env = {entry["name"]: self._value(entry, pod) for entry in container["env"]}
        assert self._cluster["spec"]["authOptions"]["mode"] == "token"
        return pod.start(
            self._image,
            ["/bin/bash", "-lc", "--", command],
            {
                "RAY_AUTH_MODE": "token",
                "RAY_AUTH_TOKEN": TOKEN,
                "RAY_CLUSTER_NAME": self._name,
                "RAY_ADDRESS": f"{head}:6379",
                "RAY_PORT": "6379",
                "KUBERNETES_SERVICE_HOST": "127.0.0.1",  # every container has this variable
                **env,
            },
            {
                mount["mountPath"]: claims[mount["name"]]
                for mount in container["volumeMounts"]
                if mount["name"] in claims
            },
            shm_bytes=memory,
        )

    def _value(self, entry: Mapping[str, Any], pod: Pod) -> str:
        if "value" in entry:
            return str(entry["value"])
        assert entry["valueFrom"] == {"fieldRef": {"fieldPath": "status.podIP"}}
        return pod.ip


def _bytes(quantity: str) -> int:
    found = re.fullmatch(r"(\d+)(\w*)", quantity)
    assert found
    return int(found[1]) * UNITS[found[2]]
