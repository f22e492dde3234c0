"""An executor of B also reports to A, whose store it uses, and to a group with another store."""

import time
from concurrent.futures import wait
from contextlib import suppress

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.errors import FunctionNotFoundError, NoSuchDagError
from tests.addresses import module_addresses
from tests.members.groups import Member
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.filterwarnings("ignore:.*kvs-path")

A, B, STRANGER = module_addresses(__name__, 3)


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    folder, sharing = tmp_path_factory.mktemp("groups"), {"executor.scheduler_ips": (A, B, STRANGER)}
    with (
        Member(A, folder) as a,
        Member(STRANGER, folder) as stranger,
        Member(B, folder, **{"kvs.host": A}, **sharing) as b,
    ):
        b.add_executor()
        eventually(lambda: a.knows_executor_of(b))
        yield a, b, stranger


@pytest.fixture(scope="module")
def a(groups):
    return groups[0].connect()


@pytest.fixture(scope="module")
def b(groups):
    return groups[1].connect()


def test_a_group_with_another_store_does_not_use_the_executor(groups):
    _, b, stranger = groups
    ingress = stranger.actors[names.INGRESS]
    eventually(lambda: ingress.status()["counts"].get("statuses_of_other_stores"), "the status is refused")
    assert not stranger.knows_executor_of(b)


@pytest.mark.slow
def test_changes_of_functions_and_dags_reach_the_other_group(a, b):
    def result_at_b():
        with suppress(NoSuchDagError):
            return b.call_dag("changing", [1]).result(WAIT_S)

    for added in 1, 2, 3:
        if added == 3:
            a.delete_dag("changing")
            eventually(lambda: result_at_b() is None, "the DAG is deleted")
        add = a.function(lambda x, y=added: x + y, name=f"add{added}")
        a.dag(lambda x: add(add(x)), name="changing")  # noqa: B023
        eventually(lambda added=added: result_at_b() == 1 + 2 * added, "the new DAG runs")

    a.function(lambda: 1, name="removed")
    assert b.function("removed")().result(WAIT_S) == 1
    a.remove("removed")

    def is_removed():
        try:
            b.function("removed")().result(WAIT_S)
        except FunctionNotFoundError:
            return True

    eventually(is_removed)


@pytest.mark.slow
def test_what_a_function_makes_belongs_to_the_scheduler_that_sent_it(a, b, tmp_path):
    def count(file):
        with open(file, "a") as runs:
            print("run", file=runs)

    counted = a.function(count, name="count")

    def by_closure(file):
        counted.options(key=file)(file).result()
        return counted.enqueue(f"{file}.job").id

    def by_connect(file):
        with ray_sched.connect() as client:
            client.function("count").options(key=file)(file).result()
            return client.function("count").enqueue(f"{file}.job").id

    for function in by_closure, by_connect:
        for sender, other, host in (a, b, A), (b, a, B):
            file = tmp_path / f"{function.__name__}-{host}"
            job = sender.submit(function, str(file)).result(WAIT_S)
            assert job in [each.id for each in sender.jobs()]
            assert job not in [each.id for each in other.jobs()]
            sender.function("count").options(key=str(file))(str(file)).result(WAIT_S)
            assert file.read_text() == "run\n"


def test_a_reference_reads_the_value_that_was_just_put(a):
    first = a.function(lambda value: value[0])
    for number in range(5):
        a.put("large", bytes([number]) * 200_000)
        assert first(ray_sched.CloudburstReference("large")).result(WAIT_S) == number


@pytest.mark.parametrize(("seconds", "backlog", "most"), [(0.0002, 2000, 500), (0.05, 100, 20), (1.1, 8, 3)])
@pytest.mark.slow
def test_the_schedulers_take_turns(a, b, seconds, backlog, most, tmp_path):
    """Short calls are sent ahead, and the calls behind a long one are returned."""
    runs, stop = tmp_path / "runs", tmp_path / "stop"

    def work(line):
        with runs.open("a") as file:
            print(line, file=file)
        time.sleep(0 if stop.exists() or line == "A" else seconds)

    at_b, at_a = b.function(work, name=f"work{backlog}"), a.function(work, name=f"other{backlog}")
    at_a("A").result(WAIT_S)
    calls = [at_b("B") for _ in range(backlog)]
    wait(calls[:2], WAIT_S)
    call = at_a("A")
    before = len(runs.read_text().split())
    call.result(WAIT_S)
    stop.touch()
    wait(calls, WAIT_S)
    assert runs.read_text().split().index("A", 1) - before <= most
