"""Installs the head's new packages on its running workers, before anything stops. install.sh runs this.

Ray updates workers only after the head has restarted, so they would restart a second time. And a package that
fails only on a worker would be found too late.

This runs in the head's old environment, so it does not import ray_sched.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

INSTALL = Path(__file__).with_name("install.sh")
AT_ONCE = 32
# Like Ray, this does not check host keys: a cloud reuses addresses.
SSH_OPTIONS = (
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "LogLevel=ERROR",
    "BatchMode=yes",
    "ConnectTimeout=20",
    "ServerAliveInterval=20",
)


def head_address() -> str:
    """Return the address of the Ray cluster whose autoscaler runs on this machine, or ""."""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            flags = dict(word.partition("=")[::2] for word in os.fsdecode(file.read_bytes()).split("\0"))
            if {"--autoscaling-config", "--gcs-address"} <= flags.keys():
                return flags["--gcs-address"]
    return ""


def worker_ips(address: str) -> list[str]:
    import ray

    try:
        with ray.init(address, logging_level="ERROR", log_to_driver=False):
            ips = {node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]}
    except Exception as error:  # `ray up` must be able to replace a broken head
        sys.stderr.write(f"Ray does not list its workers ({error}). It updates them after the restart.\n")
        return []
    return sorted(ips - {address.rpartition(":")[0]})


class Worker:
    def __init__(self, ip: str, cluster: dict[str, Any]) -> None:
        auth = cluster["auth"]
        self._cluster = cluster
        self._target = f"{auth['ssh_user']}@{ip}"
        self._ssh = ["ssh", *(f"-o{option}" for option in SSH_OPTIONS)]
        if "ssh_private_key" in auth:
            self._ssh += ["-i", os.path.expanduser(auth["ssh_private_key"])]

    def build(self) -> bool:
        """Copy the files, and run the setup commands. Return False if that fails on a reachable worker."""
        commands = self._cluster["worker_setup_commands"]
        earlier = itertools.takewhile(lambda command: INSTALL.name not in command, commands)
        is_built = (
            all(map(self._copy, self._cluster["file_mounts"]))
            and all(map(self._shell, earlier))
            and self._install("build")
        )
        return is_built or not self._shell("true")

    def switch(self) -> None:
        self._install("switch")  # if this fails, Ray updates the worker after the restart

    def _install(self, step: str) -> bool:
        return self._shell(shlex.join(["sh", str(INSTALL), step]))

    def _copy(self, mount: str) -> bool:
        path = Path(mount).expanduser()
        source = f"{path}/" if path.is_dir() else str(path)
        excluded = [f"--exclude={pattern}" for pattern in self._cluster.get("rsync_exclude") or ()]
        remote = f"--rsync-path=mkdir -p {shlex.quote(str(path.parent))} && rsync"
        options = ["-a", "--rsh", shlex.join(self._ssh), remote, *excluded]
        return self._run(["rsync", *options, source, f"{self._target}:{source}"])

    def _shell(self, command: str) -> bool:
        """Run a command in an interactive login shell, as Ray does."""
        shell = shlex.join(["bash", "--login", "-i", "-c", f"source ~/.bashrc; ({command})"])
        return self._run([*self._ssh, "-tt", self._target, shell])

    def _run(self, command: list[str]) -> bool:
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as process:
            for line in process.stdout or ():
                sys.stderr.write(f"{self._target}: {line.decode(errors='replace').rstrip()}\n")
        return process.returncode == 0


def has_standard_setup(cluster: dict[str, Any]) -> bool:
    """Return whether all workers run install.sh as the shipped cluster files do, without variables."""
    commands = [each for each in cluster["worker_setup_commands"] if INSTALL.name in each]
    node_types = cluster.get("available_node_types", {}).values()
    is_plain = len(commands) == 1 and re.match(r"(until )?sh \S*install\.sh(;|$)", commands[0])
    return bool(is_plain) and not any("worker_setup_commands" in each for each in node_types)


def main() -> None:
    if not (address := head_address()):
        return
    cluster = json.loads(Path("~/ray_bootstrap_config.yaml").expanduser().read_text())
    if not has_standard_setup(cluster):
        sys.stderr.write(
            "The workers have setup commands of their own. Ray updates them after the restart.\n"
        )
        return
    workers = [Worker(ip, cluster) for ip in worker_ips(address)]
    with ThreadPoolExecutor(AT_ONCE) as threads:
        if not all([*threads.map(Worker.build, workers)]):
            sys.exit("A worker cannot install the packages. The cluster keeps running with its old ones.")
        list(threads.map(Worker.switch, workers))


if __name__ == "__main__":
    main()
