"""What becomes of the calls of a program that ends, and of their results."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import psutil
import pytest

import ray_sched
from ray_sched.cli import group_status
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from tests.programs.conftest import SCRIPTS, Program
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ENDS_S = 150.0
"""The calls of a dead program end after half a minute. The rest is for busy machines."""

DIES = "waits", "has_forked", "is_a_notebook"
"""Programs whose calls end with them. Those that wait are killed."""
LIVES_ON = "sleeps", "closes_its_client", "ends", "has_detached_calls", "has_calls_with_keys"
"""Programs whose calls go on. All but the first one are killed if they wait."""


@pytest.fixture
def attached(group: str) -> Iterator[Group]:
    """The group's actors. A `ray-sched status` for each look would keep a core busy while a test waits."""
    with group_status.attached(Config(host=group)) as attached:
        yield attached


def programs(group: Group) -> set[str]:
    """Return the ids of the programs that have calls."""
    return {program["id"] for program in group_status.of_group(group)["programs"]}


class Started(NamedTuple):
    id: str
    process: subprocess.Popen[str]


@contextmanager
def started(program: Program, group: Group, cases: dict[str, str]) -> Iterator[dict[str, Started]]:
    """Start `ends.py` under each name, with its case. At the end, kill them and cancel their calls."""
    running: dict[str, Started] = {}
    program.write({f"{name}.py": (SCRIPTS / "ends.py").read_text() for name in cases})
    processes = {name: program.start(f"{name}.py", case) for name, case in cases.items()}
    try:
        for name, process in processes.items():
            assert process.stdout is not None
            running[name] = Started(process.stdout.readline().strip(), process)
            assert running[name].id, process.communicate()
        yield running
    finally:
        for left in psutil.process_iter(["cwd"]):
            if left.info["cwd"] == str(program.folder):
                left.kill()
        for process in processes.values():
            process.communicate()
        with ray_sched.connect(group.name) as client:
            for id in programs(group):
                client.cancel(id)
        eventually(lambda: not programs(group), "all calls are cancelled")


def test_the_calls_of_a_program_end_if_it_dies(program: Program, attached: Group) -> None:
    with started(program, attached, {name: name for name in DIES + LIVES_ON}) as running:
        eventually(lambda: programs(attached) == {each.id for each in running.values()}, "all are shown")
        for name, (_, process) in running.items():
            process.send_signal(signal.SIGSTOP if name == "sleeps" else signal.SIGKILL)
        dead, others = ({running[name].id for name in names} for names in (DIES, LIVES_ON))
        eventually(lambda: dead.isdisjoint(programs(attached)), "the calls end", ENDS_S)
        assert programs(attached) == others
        with ray_sched.connect(attached.name) as client:
            key = str((program.folder / "key").readlink())
            eventually(lambda: not client._kvs.existing([key]), "its shared value is removed")


@pytest.mark.nightly
def test_a_restarted_scheduler_finds_out_which_programs_have_died(program: Program, attached: Group) -> None:
    names = ("dies_before", "dies_meanwhile", "sleeps")
    with started(program, attached, dict.fromkeys(names, "sleeps")) as running:
        running["dies_before"].process.kill()
        before = attached.status()["ingress"]["pid"]
        psutil.Process(before).kill()
        running["dies_meanwhile"].process.kill()
        running["sleeps"].process.send_signal(signal.SIGSTOP)
        restarted = {running[name].id for name in ("dies_meanwhile", "sleeps")}
        eventually(lambda: attached.status()["ingress"].get("pid", before) != before, "a restart", ENDS_S)
        eventually(lambda: restarted <= programs(attached), "it knows the programs again", ENDS_S)
        alive = {running["sleeps"].id}
        eventually(lambda: programs(attached) == alive, "the calls end", ENDS_S)


@pytest.mark.nightly
def test_another_program_finds_the_results(program: Program) -> None:
    program.write({
        "first.py": """
import concurrent.futures, time
import ray_sched

client = ray_sched.connect()

@client.function
def wait(result, seconds):
    time.sleep(seconds)
    return result

def fail():
    time.sleep(1)
    raise ValueError("no such file")

running = wait(1, 5)
ended = [wait(2, 1), wait.options(detached=True)(3, 0), client.submit(fail), wait(5, 0)]
wait.options(key="order-17")(4, 0)
wait.options(key="order-18")(5, 3)
concurrent.futures.wait(ended)
print(running.id, *[future.id for future in ended])
""",
        "second.py": """
import sys
import ray_sched

client = ray_sched.connect()
*ids, short = sys.argv[1:]
for name in (*ids, "order-17", "order-18", short, "order-19"):
    try:
        result = client.future(name).result()
        print(result, result == client.get(name))
    except Exception as error:
        print(type(error).__name__, isinstance(error, ray_sched.KeyMissingError))
""",
    })  # fmt: skip
    ids = program.run("first.py").split()
    assert program.run("second.py", *ids).splitlines() == [
        "1 True",
        "2 True",
        "3 True",
        "ValueError False",
        "4 True",
        "5 True",
        "KeyMissingError True",
        "KeyMissingError True",
    ]
