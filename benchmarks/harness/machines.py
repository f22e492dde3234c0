"""Machines for benchmarks and tests: network namespaces whose links can be slow, or go down.

Each has its own shared memory and temporary folder, and they share all other files. Their network reaches
nothing else, and all their processes end with the head.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

HEAD: Final = "10.9.0.1"
ISOLATED: Final = ("unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child")
BOOT: Final = "mount -t tmpfs none /dev/shm; ip link set lo up; echo $$; cat"
"""It prints its process id, and lasts until its input ends."""
VARIABLES: Final = {
    "RAY_AUTH_MODE": "disabled",
    "RAY_worker_niceness": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_event_stats": "0",
    "RAY_raylet_start_wait_time_s": "200",
    "RAY_SCHED_START_TIMEOUT_S": "200",
}
START_RAY: Final = "ray start --include-log-monitor false --node-ip-address"
SMALL_STORE: Final = "--object-store-memory 100000000"
COMMAND_S: Final = 240.0
TUNSETIFF: Final = 0x400454CA
TAP_WITHOUT_HEADER: Final = 0x1002
LACKING: Final = "this needs `ip`, `unshare`, `nsenter`, /dev/net/tun, and the right to create namespaces"


def are_possible() -> bool:
    command = ["env", *ISOLATED, "sh", "-ec", "nsenter --version; ip tuntap add mode tap"]
    return not subprocess.run(command, capture_output=True, check=False).returncode


def link_bytes() -> Counter[str]:
    """Return the bytes that each machine has sent and received, by its address. Call it on any of them."""
    counts = Counter[str]()
    for line in Path("/proc/1/net/dev").read_text().splitlines()[2:]:  # the first process is the head's
        device, *fields = line.replace(":", " ").split()
        if device == "lan" or device.startswith("to"):
            ip = HEAD if device == "lan" else f"{HEAD.rpartition('.')[0]}.{device[2:]}"
            counts[ip] = int(fields[0]) + int(fields[8])
    return counts


def set_link(ip: str, state: Literal["up", "down"]) -> None:
    """Switch the link of a machine. Call it on any of them."""
    subprocess.run(["nsenter", "--target=1", "--net", "ip", "link", "set", _link_of(ip), state], check=True)


def _link_of(ip: str) -> str:
    return f"to{ip.rpartition('.')[2]}"


class Machine:
    """Each command has a session of its own, and so a share of the cores, as each actor has."""

    def __init__(self, ip: str, enter: list[str], variables: dict[str, str], folder: Path) -> None:
        self.ip = ip
        self.enter = enter
        """The command that runs others on this machine."""
        self.link = _link_of(ip)
        """The head's end of its link."""
        own = folder / self.link
        own.mkdir()
        self._variables = {**variables, "TMPDIR": str(own)}

    def start(self, *command: str) -> subprocess.Popen[str]:
        """Start a command, with pipes for its input and output."""
        pipe = subprocess.PIPE
        return subprocess.Popen(
            [*self.enter, *command],
            env=self._variables,
            stdin=pipe,
            stdout=pipe,
            text=True,
            start_new_session=True,
        )

    def run(self, script: str) -> str:
        """Run a shell script, and return its output. Raises RuntimeError if it fails."""
        with tempfile.TemporaryFile("w+") as file:  # a pipe would stay open in the servers that it starts
            command = [*self.enter, "sh", "-ec", script]
            done = subprocess.run(
                command,
                env=self._variables,
                stdout=file,
                stderr=file,
                timeout=COMMAND_S,
                check=False,
                start_new_session=True,
            )
            file.seek(0)
            output = file.read()
        if done.returncode:
            raise RuntimeError(f"{script} failed on {self.ip}: {output[-3000:]}")
        return output

    def join_ray(self, cpus: int, options: str = SMALL_STORE) -> None:
        self.run(f"{START_RAY} {self.ip} {options} --num-cpus {cpus} --address {HEAD}:6379")


class Network:
    """A head and further machines. `variables` are for all their processes."""

    def __init__(self, **variables: str) -> None:
        self._stack = contextlib.ExitStack()
        # Ray's sockets need short paths.
        self._folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
        self._variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        self._variables |= VARIABLES | variables | {"RAY_SCHED_STATE_DIR": str(self._folder / "state")}
        self._variables["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._count = 1
        self._others = self._stack.enter_context(contextlib.ExitStack())
        pipe = subprocess.PIPE
        first = subprocess.Popen([*ISOLATED, "sh", "-ec", BOOT], stdin=pipe, stdout=pipe, text=True)
        _first_line(self._stack.enter_context(first))
        enter = ["nsenter", f"--target={first.pid}", "--user", "--preserve-credentials", "--net", "--mount"]
        enter += [f"--pid=/proc/{first.pid}/ns/pid_for_children", "--wd=."]
        self.head = Machine(HEAD, enter, self._variables, self._folder)
        self.head.run(f"ip link add lan type bridge; ip address add {HEAD}/24 dev lan; ip link set lan up")

    def close(self) -> None:
        self._stack.close()

    def add(self, round_trip_s: float = 0.0) -> Machine:
        """Add a machine with a link to the head."""
        self._count += 1
        ip = f"{HEAD.rpartition('.')[0]}.{self._count}"
        pid = self._keep("unshare", "--net", "--mount", "sh", "-ec", BOOT)
        enter = [*self.head.enter, "nsenter", f"--target={pid}", "--net", "--mount", "--wd=."]
        machine = Machine(ip, enter, self._variables, self._folder)
        if round_trip_s:
            self._keep(sys.executable, "-I", __file__, machine.link, "eth0", str(round_trip_s / 2))
        else:
            self.head.run(f"ip link add {machine.link} type veth peer name eth0")
        self.head.run(f"ip link set eth0 netns {pid}; ip link set {machine.link} master lan up")
        machine.run(f"ip address add {ip}/24 dev eth0; ip link set eth0 up")
        return machine

    def start_ray(self, cpus: dict[Machine, int], options: str = SMALL_STORE) -> None:
        """Start a Ray cluster. Its head has no CPUs. `options` are for the other machines."""
        self.head.run(f"{START_RAY} {HEAD} {SMALL_STORE} --num-cpus 0 --head --include-dashboard false")
        for machine, count in cpus.items():
            machine.join_ray(count, options)

    @contextlib.contextmanager
    def without(self, machine: Machine) -> Iterator[None]:
        """Take a machine's link down meanwhile. Its packets vanish, and no connection is closed."""
        self.head.run(f"ip link set {machine.link} down")
        try:
            yield
        finally:
            self.head.run(f"ip link set {machine.link} up")

    def _keep(self, *command: str) -> str:
        return _first_line(self._others.enter_context(self.head.start(*command)))


def _first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    if not (line := process.stdout.readline()):
        raise RuntimeError(f"{process.args!r} failed: {LACKING}")
    return line.strip()


def _delay(names: list[str], delay_s: float) -> None:
    """Create two devices, and pass each frame from one to the other after a time. Not all kernels have
    netem."""
    devices = [os.open("/dev/net/tun", os.O_RDWR) for _ in names]
    for device, name in zip(devices, names, strict=True):
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_WITHOUT_HEADER))
    print("ready", flush=True)
    other = dict(zip(devices, reversed(devices), strict=True))
    frames: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0.0, frames[0][0] - time.monotonic()) if frames else None
        for device in select.select(devices, [], [], wait_s)[0]:
            frames.append((time.monotonic() + delay_s, other[device], os.read(device, 1 << 16)))
        while frames and frames[0][0] <= time.monotonic():
            with contextlib.suppress(OSError):  # that device is down
                os.write(*frames.popleft()[1:])


if __name__ == "__main__":
    _delay(sys.argv[1:3], float(sys.argv[3]))
