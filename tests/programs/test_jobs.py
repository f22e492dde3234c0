"""Programs with `@ray_sched.function`, jobs and schedules."""

from __future__ import annotations

import json
from contextlib import closing

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.main import main
from tests.commands import PATIENCE_S
from tests.programs.conftest import SCRIPTS, Program
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

INSTALLED = """
import threading
import ray_sched

lock = threading.Lock()

@ray_sched.function
def locked():
    return lock.locked()
"""


IN_LOCAL_GROUP = "from ray_sched.testing import local_group\nwith local_group(): exec(open('main.py').read())"


@pytest.mark.parametrize("arguments", [(), ("-c", IN_LOCAL_GROUP)], ids=["real", "local"])
@pytest.mark.nightly
def test_all_kinds_of_functions_are_called_and_enqueued(program: Program, arguments: tuple[str, ...]) -> None:
    late = "import ray_sched\n@ray_sched.function\ndef late():\n    return 'late'\n"
    program.copy(SCRIPTS / "jobs")
    program.write({"kinds_late.py": late, "site-packages/installed_tasks.py": INSTALLED})
    program.run(*arguments, PYTHONPATH=str(program.folder / "site-packages"))


VERSION = """
import ray_sched

@ray_sched.function
def greet({parameters}):
    return "{version}"

@ray_sched.function
def other():
    pass
"""
OLD_WORKER = """
import pathlib, time
import versions

print("imported", flush=True)
while not pathlib.Path("../deployed").exists():
    time.sleep(0.02)
print(versions.greet.enqueue("you").result())
"""


@pytest.mark.nightly
def test_jobs_and_keys_follow_a_change_of_the_code(program: Program, group: str) -> None:
    def deploy(version: str, parameters: str, statement: str) -> str:
        program.write({f"{version}/versions.py": VERSION.format(version=version, parameters=parameters)})
        return program.run("-c", f"from versions import *; {statement}", cwd=program.folder / version).strip()

    def command(*arguments: str) -> tuple[int, str]:
        done = CliRunner().invoke(main, [*arguments, "--host", group])
        return done.exit_code, done.output

    with_key = "print(greet.options(key='greeting').enqueue('you').result())"
    assert deploy("first", "name", with_key) == "first"
    with (
        program.start("-c", OLD_WORKER, cwd=program.folder / "first") as old,
        closing(ray_sched.connect(group)) as client,
    ):
        try:
            assert old.stdout is not None
            assert old.stdout.readline() == "imported\n"
            assert deploy("second", "name, title", with_key) == "first"
            unfit = client.function("versions.greet").options(detached=True)("you")
            assert isinstance(unfit.exception(WAIT_S), TypeError)
            eventually(lambda: unfit.id in command("jobs", "--state", "failed")[1])
            listed = json.loads(
                command("jobs", "--state", "failed", "--function", "versions.greet", "--json")[1]
            )
            assert (listed["id"], listed["attempts"], "title" in listed["error"]) == (unfit.id, 1, True)

            deploy("third", "name, title=''", "other.name")
        finally:
            (program.folder / "deployed").touch()
        output, errors = old.communicate(timeout=PATIENCE_S)
        assert output == "third\n"
        assert "versions.greet runs different code" in errors
        code, output = command("retry", "unknown", unfit.id)
        assert (code, f"{unfit.id} is requeued" in output, "retry job 'unknown'" in output) == (1, True, True)
        assert client.future(unfit.id).result(WAIT_S) == "third"


SCHEDULING = """
import ray_sched

with ray_sched.connect() as client:
    text = client.share("shared")
    client.schedule("ticks", lambda text, *, end: text + end, "* * * * * *", (text,), {"end": "!"})
"""


def test_a_schedule_outlives_its_program_with_all_that_it_needs(program: Program, group: str) -> None:
    program.run("-c", SCHEDULING)
    with closing(ray_sched.connect(group)) as client:
        [before] = [each for each in client.schedules() if each.name == "ticks"]
        assert "* * * * * *  UTC" in CliRunner().invoke(main, ["schedules", "--host", group]).output

        def later() -> list[str]:
            return [job.id for job in client.jobs(since=before.next_at) if job.schedule == "ticks"]

        eventually(later)
        assert (client.unschedule("ticks"), client.unschedule("ticks")) == (True, False)
        assert client.future(later()[-1]).result(WAIT_S) == "shared!"


SHARING = """
import sys, ray_sched

@ray_sched.function
def size(value):
    return len(value)

client = ray_sched.connect()
shared = client.share(bytes(100))
print(size.options(delay_s=3600).enqueue(shared).id, shared.key)
"""


def test_a_job_keeps_what_another_client_of_its_program_has_shared(program: Program, group: str) -> None:
    program.write({"main.py": SHARING})
    id, key = program.run().split()
    with closing(ray_sched.connect(group)) as client:
        assert client.get(key) == bytes(100)
        client.cancel(id)


NESTING = """
import ray_sched

SCALE = 1

@ray_sched.function
def inner():
    return SCALE

@ray_sched.function
def outer():
    return inner().result()
"""


def test_a_nested_call_leaves_a_function_to_its_program(program: Program) -> None:
    main = "import nests as n; n.outer().result(); n.SCALE = 5; print(n.inner().result(), n.outer().result())"
    program.write({"nests.py": NESTING, "main.py": main})
    assert program.run() == "5 5\n"


NEEDY = {
    "framework.py": """
import sys

def set_up():
    sys.modules[__name__].is_ready = True
""",
    "needy.py": """
import framework, ray_sched

framework.is_ready

@ray_sched.function(setup=framework.set_up)
def module():
    import needy
    return needy.__name__
""",
    "main.py": """
import framework, ray_sched

framework.set_up()
import needy

print(needy.module().result())
ray_sched.connect().function(abs, name="needy.module")  # its release ends
""",
}


@pytest.mark.nightly
def test_a_module_may_need_its_setup_before_it_is_imported(program: Program) -> None:
    program.write(NEEDY)
    assert program.run() == "needy\n"
