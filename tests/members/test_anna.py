"""Groups whose store is an Anna."""

from contextlib import closing

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.errors import NotRunningError
from tests.addresses import module_addresses
from tests.members.groups import Member
from tests.waiting import WAIT_S, eventually
from tests.wire.fakes import FakeAnna, Pusher
from tests.wire.fakes import messages as m

pytestmark = pytest.mark.slow

ANNA, A, B = module_addresses(__name__, 3)
ON_ANNA = {"kvs.host": ANNA}


@pytest.fixture
def anna():
    with closing(Pusher()) as pusher, closing(FakeAnna(ANNA, pusher)) as anna:
        yield anna


def keys_read(anna):
    requests = anna.mailbox.all("storage")
    return [pair.key for request in requests if request.type == m.GET for pair in request.tuples]


def test_the_primary_keeps_its_jobs_in_a_file(anna, tmp_path):
    settings = {**ON_ANNA, "kvs.path": str(tmp_path / "jobs.db")}
    with Member(A, tmp_path / "first", **settings) as first:
        client = first.connect()
        length = client.function(len, name="length")
        ids = [length.options(delay_s=2).enqueue(bytes(size)).id for size in (3, 300_000)]
        client.schedule("yearly", length, "@yearly", ("",))
    with Member(A, tmp_path / "second", **settings) as second:
        second.add_executor()
        client = second.connect()
        assert [client.future(id).result(WAIT_S) for id in ids] == [3, 300_000]
        assert [each.name for each in client.schedules()] == ["yearly"]


def test_an_idle_group_reads_no_functions_and_still_runs_the_latest_code(anna, tmp_path):
    def await_periods():
        before = keys_read(anna).count("ray_sched/identity")
        eventually(lambda: keys_read(anna).count("ray_sched/identity") >= before + 3)

    with Member(A, tmp_path, **ON_ANNA) as group:
        group.add_executor()
        client, table = group.connect(), bytes(100_000)
        assert [*client.map(lambda index: table[index], range(3))] == [0] * 3
        named, other = (client.function(lambda n=n: n, name=f"f{n}") for n in (1, 2))
        assert (named().result(WAIT_S), other().result(WAIT_S)) == (1, 2)
        await_periods()
        before = len(keys_read(anna))
        await_periods()
        assert [key for key in keys_read(anna)[before:] if key.startswith("funcs/")] == []

        anna.stored["funcs/f1"] = anna.stored["funcs/f2"]  # as a Cloudburst scheduler registers
        assert named().result(WAIT_S) == 2


def test_dags_are_written_again_to_an_anna_that_has_restarted_empty(anna, tmp_path):
    with Member(A, tmp_path, **ON_ANNA) as group:
        executor = group.add_executor()
        client = group.connect()
        double = client.function(lambda x: 2 * x, name="double")
        twice = client.dag(lambda x: double(double(x)), name="twice")
        assert twice(1).result(WAIT_S) == 4
        anna.stored.clear()
        eventually(lambda: "twice" in anna.stored)
        assert twice(2).result(WAIT_S) == 8
        executor.stop()
        eventually(lambda: not group.knows_executor_of(group))
        group.add_executor()  # it has no code, so the client has to register the functions again
        assert twice(3).result(WAIT_S) == 12
    with Member(A, tmp_path, **ON_ANNA) as group:
        assert "twice" in group.actors[names.SCHEDULER].status()["dags"]


def test_a_member_goes_on_without_the_primary(anna, tmp_path):
    with Member(A, tmp_path, **ON_ANNA) as primary, Member(B, tmp_path, join=A) as member:
        primary.add_executor()
        member.add_executor()
        creator = primary.connect()
        creator.register(lambda library, x: x + 1, "increment")
        creator.register_dag("once", ["increment"])
        eventually(lambda: "increment" in member.pinned(), "the member has its own pin")
        primary.close()

        client = member.connect()
        assert client.call_dag("once", {"increment": [1]}).result(WAIT_S) == 2
        negate = client.function(lambda x: -x, name="negate")
        assert negate(1).result(WAIT_S) == -1
        with ray_sched.connect(B) as impatient, pytest.raises(NotRunningError, match=f"primary.* {A}"):
            impatient.function("negate").enqueue(1)


def test_a_peer_pins_the_dags_of_a_dead_group(anna, tmp_path):
    with (
        Member(B, tmp_path, **ON_ANNA) as survivor,
        Member(A, tmp_path, **ON_ANNA, **{"gossip.peers": (B,)}) as first,
    ):
        survivor.add_executor()
        first.add_executor()
        creator = first.connect()
        creator.register(lambda library, x: x + 1, "increment")
        creator.register_dag("once", ["increment"])
        first.close()
        eventually(lambda: "increment" in survivor.pinned(), "the survivor has pinned the function")
        assert survivor.connect().call_dag("once", {"increment": [1]}).result(WAIT_S) == 2


@pytest.mark.parametrize("name", ["steps", None])
def test_a_changed_dag_brings_back_its_unchanged_functions_if_they_are_lost(anna, tmp_path, name):
    runs = str(tmp_path / "runs")

    def add(x, more):
        with open(runs, "a") as file:
            file.write(f"{more} ")
        return x + more

    with Member(A, tmp_path, **ON_ANNA) as group:
        executor = group.add_executor()
        client = group.connect()
        first, second = client.function(add), client.function(lambda x: 2 * x)

        def dag_with(more):
            return client.dag(lambda x: second(first(x, more)), name=name)

        assert dag_with(1)(1).result(WAIT_S) == 4
        for key in [key for key in anna.stored.copy() if key.startswith("funcs/")]:
            del anna.stored[key]
        executor.stop()
        eventually(lambda: not group.knows_executor_of(group))
        group.add_executor()
        assert dag_with(2)(1).result(WAIT_S) == 6
        assert (tmp_path / "runs").read_text() == "1 2 "


def test_a_dag_is_registered_whole_after_an_empty_restart(anna, tmp_path):
    with Member(A, tmp_path, **ON_ANNA) as group:
        executor = group.add_executor()
        client = group.connect()
        double = client.function(lambda x: 2 * x)

        def twice(x):
            return double(double(x))

        assert client.dag(twice, name="twice")(1).result(WAIT_S) == 4
        anna.stored.clear()
        eventually(lambda: "twice" in anna.stored)
        executor.stop()
        eventually(lambda: not group.knows_executor_of(group))
        group.add_executor()
        assert client.dag(twice, name="twice")(2).result(WAIT_S) == 8
