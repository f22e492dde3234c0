"""Ray clusters of several nodes on this machine, started by the test or by Ray's autoscaler.

Ray notices dead nodes after about two seconds here, instead of more than ten by default.
"""

from __future__ import annotations

import gc
import json
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from ray_sched.ray_access import processes, ray_connection, ray_environment

QUICK = {
    "RAY_health_check_period_ms": "500",
    # A killed node refuses the connection at once. One that starts on a busy machine may not answer for long.
    "RAY_health_check_timeout_ms": "20000",
    "RAY_health_check_failure_threshold": "3",
    "RAY_health_check_initial_delay_ms": "500",
}
START_S = 200.0
UNCLOSED = pytest.mark.filterwarnings("ignore:unclosed file:ResourceWarning")
"""Ray 2.53 does not close the log files of its nodes."""


def _home_in(folder: str) -> dict[str, str]:
    """Return a HOME with a cluster file. Without one, Ray's head asks the clouds' metadata services."""
    ray_connection.use_token()
    Path(folder, "ray_bootstrap_config.yaml").write_text("{}")
    Path(folder, ".ray").symlink_to(Path.home() / ".ray")
    return {"HOME": folder}


class Nodes:
    """A cluster to which the test adds nodes; this process is connected to it.

    `dashboard`: start Ray's dashboard, which needs `ray[default]`.
    """

    def __init__(self, patch: pytest.MonkeyPatch, *, cpus: int = 0, dashboard: bool = False) -> None:
        from ray.cluster_utils import Cluster

        for name, value in QUICK.items():
            patch.setenv(name, value)
        self._folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        head = {"num_cpus": cpus, "include_dashboard": dashboard, "node_ip_address": "127.0.0.1"}
        with ray_environment.variables(_home_in(self._folder.name)):
            self._cluster = Cluster(initialize_head=True, head_node_args=head)
        self.address: str = self._cluster.address
        self.dashboard = f"http://{self._cluster.webui_url}" if dashboard else ""
        """Address of the dashboard; empty without one."""
        ray_connection.connect(self.address, START_S)

    def __enter__(self) -> Nodes:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        ray_connection.disconnect()
        self._cluster.shutdown()
        self._folder.cleanup()
        del self._cluster
        gc.collect()  # while the warnings of UNCLOSED are ignored

    def add(self, ip: str, cpus: int, gpus: int = 0, **resources: float) -> Any:
        """Add a node; returns a handle for `cut`."""
        return self._cluster.add_node(num_cpus=cpus, num_gpus=gpus, resources=resources, node_ip_address=ip)

    def cut(self, node: Any) -> None:
        """Kill a node."""
        self._cluster.remove_node(node, allow_graceful=False)


class AutoscaledNodes:
    """A head node without CPUs, and nodes with so many CPUs each, which its autoscaler starts and stops."""

    def __init__(self, cpus: int, max_nodes: int, idle_timeout_s: float, min_nodes: int = 0) -> None:
        self._folder = tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True)
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port = probe.getsockname()[1]
        self.address = f"127.0.0.1:{port}"
        worker = {"CPU": cpus, "object_store_memory": 80 * 2**20}
        config = {
            "cluster_name": "fake",
            "max_workers": max_nodes,
            "upscaling_speed": 10.0,
            "idle_timeout_minutes": idle_timeout_s / 60,
            "provider": {
                "type": "fake_multinode",
                "gcs_address": self.address,
                "launch_multiple": True,
                # Otherwise the autoscaler misses nodes that come while it counts, starts too many, and then
                # removes some that have work.
                "foreground_node_launch": True,
                # All nodes share one address. Without this, the autoscaler takes their heartbeats for the
                # head's, and tries to repair them instead of stopping idle ones.
                "use_node_id_as_ip": True,
                # Nodes need no setup through SSH.
                "disable_node_updaters": True,
                "disable_launch_config_check": True,
            },
            "available_node_types": {
                "ray.head.default": {"resources": {"CPU": 0}, "node_config": {}, "max_workers": 0},
                "worker": {
                    "resources": worker,
                    "node_config": {},
                    "min_workers": min_nodes,
                    "max_workers": max_nodes,
                },
            },
            "head_node_type": "ray.head.default",
            **{name: {} for name in ("auth", "docker", "file_mounts")},
            **{name: [] for name in _COMMANDS},
        }
        file = Path(self._folder.name) / "autoscaling.json"
        file.write_text(json.dumps(config))
        home = _home_in(self._folder.name)
        self._mark = f"autoscaled-{os.getpid()}-{port}"
        started = subprocess.run(
            [
                *(sys.executable, "-m", "ray.scripts.scripts", "start", "--head", "--num-cpus=0"),
                *(f"--autoscaling-config={file}", f"--port={port}", "--node-ip-address=127.0.0.1"),
                *("--include-dashboard=false", f"--temp-dir={self._folder.name}/r"),
                "--object-store-memory=80000000",
                *("--min-worker-port=0", "--max-worker-port=0"),  # any free ports, beside other clusters
            ],
            env={
                **os.environ,
                **QUICK,
                **home,
                "AUTOSCALER_UPDATE_INTERVAL_S": "1",
                "RAY_FAKE_CLUSTER": "1",
                processes.MARK: self._mark,
            },
            timeout=START_S,
            check=False,
            capture_output=True,
            text=True,
        )
        assert started.returncode == 0, started.stdout + started.stderr
        ray_connection.connect(self.address, START_S)

    def __enter__(self) -> AutoscaledNodes:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        ray_connection.disconnect()
        processes.end(self._mark, grace_s=0.0)
        self._folder.cleanup()


_COMMANDS = (
    "cluster_synced_files",
    "file_mounts_sync_continuously",
    "rsync_exclude",
    "rsync_filter",
    "initialization_commands",
    "setup_commands",
    "head_setup_commands",
    "worker_setup_commands",
    "head_start_ray_commands",
    "worker_start_ray_commands",
)
