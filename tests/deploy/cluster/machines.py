"""Machines in Linux namespaces. Each has its own disk and network, and systemd as its first process.

Their network has no route to this machine or beyond.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
import subprocess
import uuid
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.cluster import image
from tests.deploy.played import containers
from tests.deploy.played.containers import GROUP_ID, START_S, USER_ID, Network
from tests.waiting import eventually

SHARED: Final = "/shared"
"""A folder that all machines and the test have in common."""
SYSTEMD: Final = ("/lib/systemd/systemd",)
ONLY_SSHD: Final = ("sh", "-c", "mkdir /run/sshd; /usr/sbin/sshd; while true; do sleep 3600; done")
"""The first process of a machine without systemd."""
_POWER_OFF: Final = signal.SIGRTMIN + 4
_VARIABLES: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "container": "test"}
_BOOT: Final = r"""
disk=$1 image=$2 hosts=$3 shared=$4 name=$5; shift 5
mount -t overlay -o "lowerdir=$image,upperdir=$disk/files,workdir=$disk/work" disk "$disk/root"
cd "$disk/root"
mkdir -p shared
touch etc/hosts
mount --bind "$shared" shared
mount --bind "$hosts" etc/hosts
echo "$name" >etc/hostname
hostname "$name"
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount --bind "$disk/boot_id" proc/sys/kernel/random/boot_id
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup sys/fs/cgroup
mount -t tmpfs -o mode=755 run run
mount -t tmpfs tmp tmp
mount -t tmpfs -o mode=755 dev dev
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666,mode=620,gid=5 devpts dev/pts
mount -t tmpfs shm dev/shm
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd
cp -a "$disk/devices/." dev
pivot_root . mnt
umount --lazy /mnt
exec setpriv --bounding-set=-sys_boot,-sys_module,-sys_time,-sys_rawio,-syslog "$@"
"""


def skip_unless_possible() -> None:
    """Skip the test, with the reason, if machines cannot run here."""
    containers.skip_unless_possible()
    if not image.INSTALLED.exists():
        pytest.skip("there is no bare Debian: apt-get install mmdebstrap, then make test-cluster")
    if "overlay" not in Path("/proc/filesystems").read_text():
        pytest.skip("this kernel has no overlay file system")
    if (cgroup := _own_cgroup()) is None or not os.access(cgroup, os.W_OK):
        pytest.skip("systemd needs a writable cgroup2 file system")


class Machine:
    """A machine that is switched off at first. Its disk stays between boots."""

    def __init__(self, network: Network, name: str, number: int, init: Sequence[str] = SYSTEMD) -> None:
        self.name = name
        self.number = number
        """The end of its address, at the next boot."""
        self._network = network
        self._init = init
        self._disk = network.folder / name
        self.devices = self._disk / "devices"
        """What is in this folder appears in /dev at the next boot."""
        for folder in ("files", "work", "root", "devices"):
            (self._disk / folder).mkdir(parents=True)
        self.shared = network.folder / "shared"
        self.shared.mkdir(exist_ok=True)
        self.shared.chmod(0o777)
        self._running = ExitStack()
        self._first = 0

    @property
    def ip(self) -> str:
        return containers.address(self.number)

    def boot(self) -> None:
        """Switch it on, and return when its first process runs."""
        pod = self._running.enter_context(self._network.pod(self.name, number=self.number))
        (self._disk / "boot_id").write_text(f"{uuid.uuid4()}\n")
        cgroup = Path(_own_cgroup() or "", f"ray-sched-test-{uuid.uuid4().hex[:8]}")
        cgroup.mkdir()
        self._running.callback(eventually, lambda: _removed(cgroup), "all its processes have ended")
        arguments = (self._disk, image.FOLDER, self._network.hosts, self.shared, self.name, *self._init)
        command = [
            *("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(cgroup)),
            *("nsenter", f"--net=/proc/{pod.pid}/ns/net", "--"),
            *("unshare", "--mount", "--pid", "--uts", "--ipc", "--cgroup", "--fork", "--kill-child"),
            *("sh", "-ec", _BOOT, "boot", *map(str, arguments)),
        ]
        with (self._disk / "log").open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=_VARIABLES
            )
        self._running.callback(self._process.wait)
        self._running.callback(self._process.kill)
        self._running.callback(pod.unplug)
        eventually(self._has_booted, f"{self.name} boots")

    def cut_power(self) -> None:
        """End all its processes at once. No peer gets a last packet."""
        self._running.close()

    def begin_shutdown(self) -> None:
        """Let systemd stop all services, as `poweroff` does."""
        os.kill(self._first, _POWER_OFF)

    def await_shutdown(self) -> None:
        self._process.wait(START_S)
        self._running.close()

    def path(self, path: str) -> Path:
        """Return where the test finds a file of the running machine."""
        return Path(f"/proc/{self._first}/root{path}")

    def start(self, script: str, log: Path, *, as_root: bool = False) -> subprocess.Popen[bytes]:
        """Start a shell script, which writes to `log`."""
        user = () if as_root else (f"--setuid={USER_ID}", f"--setgid={GROUP_ID}")
        variables = {"HOME": image.HOME, "USER": image.USER, "LANG": "C.UTF-8"}
        with log.open("wb") as output:
            return subprocess.Popen(
                ["nsenter", f"--target={self._first}", "--all", *user, "--", "bash", "-ec", f"cd; {script}"],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=variables | {"PATH": f"{image.HOME}/venv/bin:{_VARIABLES['PATH']}"},
            )

    def run(self, script: str, *, as_root: bool = False, fails: bool = False) -> str:
        """Run a shell script, and return its output. Raises AssertionError unless it ends as expected."""
        log = self._disk / "output"
        code = self.start(script, log, as_root=as_root).wait(START_S)
        output = log.read_text(errors="replace")
        assert bool(code) == fails, f"{self.name}: {shlex.quote(script)} has the exit code {code}\n{output}"
        return output

    def _has_booted(self) -> bool:
        assert self._process.poll() is None, (self._disk / "log").read_text()
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        self._first = int(children[0]) if children else 0
        return bool(children) and self.path("/run/sshd").exists() and self.path(image.PROJECT).exists()


def _own_cgroup() -> Path | None:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    own = [line[3:] for line in Path("/proc/self/cgroup").read_text().splitlines() if line.startswith("0::")]
    return next((Path(mount[1] + path) for mount in mounts if mount[2] == "cgroup2" for path in own), None)


def _removed(cgroup: Path) -> bool:
    for folder, _, _ in os.walk(cgroup, topdown=False):
        with contextlib.suppress(OSError):  # it still has processes
            os.rmdir(folder)
    return not cgroup.exists()
