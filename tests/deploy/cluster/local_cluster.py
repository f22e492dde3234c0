"""A cluster from the real `ray up cluster-local.yaml`, an operator's laptop, and programs on that laptop."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.deploy.cluster.image import HOME, PROJECT
from tests.deploy.cluster.machines import ONLY_SSHD, SHARED, SYSTEMD, Machine
from tests.deploy.played.containers import START_S, Network
from tests.waiting import eventually

MESSAGES: Final = f"{HOME}/.local/state/ray_sched/node/messages"
TOKEN: Final = f"{HOME}/store/kvs.db-token"
_NOISE: Final = r"^\S+ \S+\s+V*INFO |^\S*$|^(sent|sending|total size|Shared connection) "
"""Ray's log lines, and what rsync and ssh print."""
_BUSY_MACHINE: Final = "export RAY_raylet_start_wait_time_s=60"


class LocalCluster:
    def __init__(self, network: Network, inits: Sequence[Sequence[str]]) -> None:
        self.laptop = Machine(network, "laptop", 100, ONLY_SSHD)
        self.head = Machine(network, "head", 110, inits[0])
        self.workers = [Machine(network, f"worker{n}", 110 + n, inits[n]) for n in range(1, len(inits))]
        self.machines = (self.laptop, self.head, *self.workers)
        self.shared = self.laptop.shared
        self._ray_log = network.folder / "ray-output"

    def prepare(self) -> None:
        """Do what the manual asks for before the first `ray up`."""
        for machine in (self.head, *self.workers):
            machine.run(f"echo '{_BUSY_MACHINE}' >>~/.profile")
        self.head.run("mkdir -p /etc/needrestart/conf.d", as_root=True)  # as on Ubuntu
        self.laptop.run(
            "mkdir ~/.ray; umask 077; head -c32 /dev/urandom | sha256sum | cut -c-64 >~/.ray/auth_token"
        )
        self.edit("cluster-local.yaml", "192.168.1.10", self.head.name)
        self.edit(
            "cluster-local.yaml", "192.168.1.11, 192.168.1.12", ", ".join(each.ip for each in self.workers)
        )

    def edit(self, file: str, old: str, new: str) -> None:
        """Change a file of the operator's clone."""
        path = self.laptop.path(f"{PROJECT}/{file}")
        text = path.read_text()
        assert old in text
        path.write_text(text.replace(old, new))

    def require(self, lines: str) -> None:
        """Replace the packages for every node."""
        self.laptop.path(f"{PROJECT}/deploy/app-requirements.txt").write_text(lines)

    def begin(self, command: str) -> subprocess.Popen[bytes]:
        """Start `ray up` or `ray down`."""
        script = f"cd {PROJECT}; RAY_USAGE_STATS_ENABLED=0 ray {command} -y cluster-local.yaml"
        return self.laptop.start(script, self._ray_log)

    def finish(self, command: subprocess.Popen[bytes], *, fails: bool = False) -> str:
        code = command.wait(START_S)
        assert bool(code) == fails, self.output()
        return self.output()

    def up(self, *, fails: bool = False) -> str:
        return self.finish(self.begin("up"), fails=fails)

    def await_updated_workers(self) -> None:
        """Wait until the head's autoscaler has run the setup and start commands on all workers."""
        count = "cat /tmp/ray/session_latest/logs/monitor.* | grep 'Applied config' | wc -l"
        eventually(lambda: int(self.head.run(count).split()[-1]) >= len(self.workers), "updates end", START_S)

    def output(self) -> str:
        """Return what the latest command of Ray has printed so far, without Ray's own log."""
        lines = self._ray_log.read_text(errors="replace").splitlines()
        return "\n".join(line for line in lines if not re.search(_NOISE, line))

    def print_logs(self) -> None:
        """pytest shows them if the test fails."""
        sys.stdout.write(self.output()[-3000:] if self._ray_log.exists() else "")
        files = MESSAGES, "/tmp/ray/session_latest/logs/monitor.log", f"{SHARED}/producer.log"
        for machine, file in [*((self.head, file) for file in files), *((w, MESSAGES) for w in self.workers)]:
            if (path := machine.path(file)).exists():
                sys.stdout.write(f"--- {machine.name}:{file}\n{path.read_text(errors='replace')[-2500:]}\n")


@contextmanager
def local_cluster(folder: Path, inits: Sequence[Sequence[str]] = (SYSTEMD,) * 3) -> Iterator[LocalCluster]:
    """Boot the machines. `inits` has the first process of the head, and that of each worker."""
    with Network(folder) as network, ExitStack() as power:
        cluster = LocalCluster(network, inits)
        for machine in cluster.machines:
            power.callback(machine.cut_power)
            machine.boot()
        cluster.prepare()
        yield cluster


class Producer:
    """Runs `producer.py` on the laptop, and reads its files."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._folder = cluster.shared
        shutil.copy(Path(__file__).with_name("producer.py"), self._folder)
        self._log = self._folder / "producer.log"
        self.process = cluster.laptop.start(f"cd {SHARED}; exec python producer.py head", self._log)

    def lines(self, file: str) -> list[list[Any]]:
        return _json_lines(self._folder / file)

    def confirmed(self) -> set[str]:
        return {number for number, _ in self.lines("confirmed")}

    def await_new_job(self) -> None:
        """Wait until a job that is not confirmed yet has finished."""
        earlier = self.confirmed() | {each[0] for each in self.lines("started")}

        def has_run() -> bool:
            assert self.process.poll() is None, self._log.read_text()
            return any(number not in earlier for number, _ in self.lines("finished"))

        eventually(has_run, "a new job runs", START_S)

    def hold(self, name: str) -> str:
        """Enqueue a job that runs until `release`. Return its machine, once it runs."""
        (self._folder / f"hold-{name}").touch()
        eventually(lambda: name in dict(self.lines("started")), f"the job {name} runs", START_S)
        return str(dict(self.lines("started"))[name])

    def release(self, name: str) -> None:
        (self._folder / f"hold-{name}").unlink()

    def stop(self) -> dict[str, str]:
        """End the program. Return the error of each confirmed job, or an empty text."""
        (self._folder / "stop").touch()
        assert self.process.wait(START_S) == 0, self._log.read_text()
        return dict(self.lines("outcomes"))


class Answer(NamedTuple):
    way: str
    at: float
    version: str
    error: str


class Shop:
    """Deploys `shop.py`, and runs its customers on the laptop within the context. HTTP must be exposed."""

    WAYS: Final = ("http", "call", "job")

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._log = cluster.shared / "shop.log"

    def __enter__(self) -> Shop:
        laptop = self._cluster.laptop
        laptop.run(f"mkdir -p shop; rm -f shop/stop {SHARED}/answers")
        shutil.copy(Path(__file__).with_name("shop.py"), laptop.path(f"{HOME}/shop"))
        self.deploy()
        token = self._cluster.head.path(TOKEN).read_text()
        self._customers = laptop.start(f"cd shop; exec python shop.py {token} >{SHARED}/answers", self._log)
        return self

    def __exit__(self, *error: object) -> None:
        self._cluster.laptop.run("touch shop/stop")
        assert self._customers.wait(START_S) == 0, self._log.read_text()
        self._cluster.laptop.run("ray-sched remove shop --host head")

    def deploy(self, requirement: str = "", *, fails: bool = False) -> str:
        """Deploy with a wheel from the shared folder, and return the output."""
        lines = f"--no-index\n--find-links {SHARED}\n{requirement}" if requirement else ""
        self._cluster.laptop.path(f"{HOME}/shop/requirements.txt").write_text(lines)
        command = "cd shop; ray-sched deploy shop --requirements requirements.txt --executors 1 --host head"
        return self._cluster.laptop.run(command, fails=fails)

    def answers(self) -> list[Answer]:
        return [Answer(*line) for line in _json_lines(self._cluster.shared / "answers")]

    def await_answers(self, version: str) -> None:
        """Wait for a new answer with this version of the package, in each way."""
        earlier = len(self.answers())

        def have_come() -> bool:
            assert self._customers.poll() is None, self._log.read_text()
            return {each.way for each in self.answers()[earlier:] if each.version == version} == {*self.WAYS}

        eventually(have_come, f"the app answers with {version}", START_S)


def _json_lines(path: Path) -> list[list[Any]]:
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []
