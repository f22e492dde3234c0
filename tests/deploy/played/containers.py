"""Plays pods and containers with Linux namespaces, without Docker and Kubernetes.

Each pod has a network of its own, and each container its own processes, files and shared memory.
"""

from __future__ import annotations

import itertools
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, Protocol

import pytest

from tests.waiting import eventually

ROOT: Final = Path(__file__).parents[3]
PROGRAMS: Final = {"bwrap": "bubblewrap", "ip": "iproute2", "unshare": "util-linux", "setpriv": "util-linux"}
"""Each program, and Debian's package that has it."""
USER_ID: Final = 1000
GROUP_ID: Final = 100
AS_USER: Final = ("setpriv", f"--reuid={USER_ID}", f"--regid={GROUP_ID}", "--clear-groups", "--inh-caps=-all")
OWN_TMP: Final = ("--perms", "1777", "--tmpfs", "/tmp")
FORWARD: Final = """
import signal, socket, sys
from tests.one_port import Forwarder
Forwarder(socket.socket(fileno=int(sys.argv[1])), ("127.0.0.1", int(sys.argv[2])))
signal.pause()
"""
START_S: Final = 400.0
"""Longest time for anything here; a busy machine needs minutes to start a group."""


def skip_unless_possible() -> None:
    """Skip the test, with the reason, on machines without namespaces."""
    if os.geteuid() != 0:
        pytest.skip("namespaces need root")
    if missing := sorted({package for name, package in PROGRAMS.items() if not shutil.which(name)}):
        pytest.skip(f"these packages are missing: {' '.join(missing)}")
    tried = subprocess.run(["unshare", "--net", "true"], check=False, capture_output=True, text=True)
    if tried.returncode:
        pytest.skip(f"this machine allows no namespaces: {tried.stderr.strip()}")


def address(number: int) -> str:
    return f"10.1.0.{number}"


class System(Protocol):
    """The files of a container."""

    @property
    def env(self) -> Mapping[str, str]: ...

    @property
    def home(self) -> Path: ...

    def mounts(self, folder: Path) -> Sequence[str]:
        """Return the options of `bwrap` for a new container, which may keep files in `folder`."""


class Network:
    """The network of all pods, and the names that all of them know."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.hosts = folder / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        self._numbers = itertools.count(2)
        self._exit = ExitStack()
        self._switch = self._exit.enter_context(_namespace())
        _run(self._switch, "ip link add br0 type bridge")
        _run(self._switch, "ip link set br0 up")

    def __enter__(self) -> Network:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._exit.close()
        self.print_logs()

    def print_logs(self) -> None:
        """pytest shows them if the test fails."""
        for log in sorted(self.folder.glob("*/log")):
            sys.stdout.write(f"--- {log.parent.name}\n{log.read_text(errors='replace')}\n")

    @contextmanager
    def pod(self, name: str, *services: str, number: int = 0) -> Iterator[Pod]:
        """A pod that others reach by its name, and by those of its services. `number` ends its address."""
        link = f"pod{(fresh := next(self._numbers))}"
        number = number or fresh
        with _namespace() as pid, ExitStack() as containers:
            _run(self._switch, f"ip link add {link} type veth peer name eth0 netns {pid}")
            _run(self._switch, f"ip link set {link} master br0 up")
            ip = address(number)
            _run(pid, f"ip addr add {ip}/24 dev eth0")
            _run(pid, f"ip link set eth0 address 02:00:00:00:00:{number:02x} up")
            _run(pid, "ip link set lo up")
            self._add_names(ip, name, *services)
            yield Pod(self, pid, ip, name, containers)

    def _add_names(self, ip: str, *names: str) -> None:
        """Let names stand for an address, and no longer for another one."""
        lines = [line for line in self.hosts.read_text().splitlines() if not set(line.split()) & set(names)]
        # The file is mounted into all containers, so it must stay the same one.
        self.hosts.write_text("\n".join([*lines, " ".join([ip, *names]), ""]))


class Pod:
    def __init__(self, network: Network, pid: int, ip: str, name: str, containers: ExitStack) -> None:
        self.network, self.pid, self.ip, self.name = network, pid, ip, name
        self._containers = containers

    def unplug(self) -> None:
        """Cut the network, so that no peer learns how the pod ends."""
        _run(self.pid, "ip link delete eth0")

    def start(
        self,
        system: System,
        command: Sequence[str],
        env: Mapping[str, str] | None = None,
        volumes: Mapping[str, Path] | None = None,
        *,
        shm_bytes: int = 64 * 2**20,
        init: bool = False,
    ) -> Container:
        """Start a container. `volumes` has folders of this machine by their path in the container.

        `init`: its first process is one that only waits for others.
        """
        folder = self.network.folder / f"{self.name}-{os.urandom(4).hex()}"
        folder.mkdir()
        options = [
            *system.mounts(folder),
            *("--ro-bind", str(self.network.hosts), "/etc/hosts"),
            *("--proc", "/proc", "--dev", "/dev"),
            *("--perms", "1777", "--size", str(shm_bytes), "--tmpfs", "/dev/shm"),
            *(word for path, source in (volumes or {}).items() for word in ("--bind", str(source), path)),
            *("--unshare-pid", "--unshare-ipc", "--unshare-uts", "--hostname", self.name),
            *("--chdir", str(system.home), "--die-with-parent"),
            *([] if init else ["--as-pid-1"]),
        ]
        variables = {
            "PATH": "/usr/local/bin:/usr/bin:/bin",
            "HOME": str(system.home),
            # This machine may be busy.
            "RAY_raylet_start_wait_time_s": "300",
            "RAY_agent_register_timeout_ms": "300000",
            "RAY_LOG_MONITOR_MANY_FILES_THRESHOLD": "0",  # see tests/conftest.py
            **system.env,
            **(env or {}),
        }
        container = Container(self, options, variables, command, folder / "log", init)
        self._containers.callback(container.kill)
        return container

    @contextmanager
    def forwarded(self, port: int) -> Iterator[int]:
        """Play `kubectl port-forward`, which connects to the pod's 127.0.0.1. Returns the port here."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            command = ["nsenter", f"--net=/proc/{self.pid}/ns/net", "--", sys.executable, "-c", FORWARD]
            number = listener.fileno()
            with subprocess.Popen([*command, str(number), str(port)], cwd=ROOT, pass_fds=[number]) as kubectl:
                try:
                    yield listener.getsockname()[1]
                finally:
                    kubectl.kill()


class Container:
    def __init__(
        self,
        pod: Pod,
        options: Sequence[str],
        env: Mapping[str, str],
        command: Sequence[str],
        log: Path,
        init: bool,
    ) -> None:
        self._env, self._init = env, init
        reader, writer = os.pipe()
        self._status = os.fdopen(reader)  # `bwrap` also writes to it when the container ends
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                [
                    *("nsenter", f"--net=/proc/{pod.pid}/ns/net", "--", "bwrap", *options),
                    *("--json-status-fd", str(writer), "--clearenv"),
                    *(word for name, value in env.items() for word in ("--setenv", name, value)),
                    *("--", *AS_USER, "--", *command),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[writer],
            )
        os.close(writer)
        self._first: int = json.loads(self._status.readline())["child-pid"]
        # Until then, it has the files of this machine.
        eventually(lambda: self._process.poll() is not None or self._main(), "the container runs", START_S)

    def execute(self, command: Sequence[str]) -> str:
        """Run another command in the container; returns its output. Raises AssertionError if it fails."""
        done = subprocess.run(
            ["nsenter", f"--target={self._first}", "--all", "--", *AS_USER, "--", *command],
            check=False,
            env=self._env,
            capture_output=True,
            text=True,
            timeout=START_S,
        )
        assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}{done.stderr}"
        return done.stdout

    def wait(self, timeout_s: float = START_S) -> int:
        """Wait until the container ends; returns its exit code."""
        return self._process.wait(timeout_s)

    def terminate(self) -> None:
        """Send SIGTERM, as `docker stop` and Kubernetes do."""
        if pid := self._main():
            os.kill(pid, signal.SIGTERM)

    def _main(self) -> int:
        """Return the id of the process that runs the container's command; 0 if there is none."""
        try:
            pid = self._first
            if self._init:
                pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
            return 0 if os.readlink(f"/proc/{pid}/exe").endswith("/bwrap") else pid
        except (OSError, IndexError):
            return 0

    def kill(self) -> None:
        """End all its processes at once."""
        if self._process.poll() is None:
            os.kill(self._first, signal.SIGKILL)
            self._process.kill()  # it would wait for processes that this machine may never reap
        self._process.wait()
        self._status.close()


@contextmanager
def _namespace() -> Iterator[int]:
    """A network namespace; returns the id of a process in it."""
    with subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout
        holder.stdout.readline()
        try:
            yield holder.pid
        finally:
            holder.kill()


def _run(pid: int, command: str) -> None:
    """Run a command in the network of a process."""
    subprocess.run(["nsenter", f"--net=/proc/{pid}/ns/net", "--", *command.split()], check=True)
