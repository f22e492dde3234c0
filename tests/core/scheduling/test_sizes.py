"""Calls with `num_cpus` and `memory`. `WorkingGroup` fails if a node is ever overcommitted."""

import random

import pytest

from ray_sched.cli import group_status
from ray_sched.cluster.messages import SupplyOfKind
from ray_sched.config import KindConfig
from ray_sched.core.catalog.function_settings import FunctionSettings
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S, Growth
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.ingress import call_reports
from ray_sched.policy import Prefer
from ray_sched.wire import calls_pb2 as pb
from tests.core.scheduling.timed import Nodes, ip
from tests.dags import dag
from tests.policies import Scripted
from tests.world.group import Group
from tests.world.messages import CHAIN, header, ids
from tests.world.working import WorkingGroup

pytestmark = pytest.mark.heavy

GB = 10**9
WAITS = {"open": 0, "least_depth": 1}
"""The load of a function that waits for a nested call, or of a generator that has only just blocked."""
STALLED = {**WAITS, "takes_any": True}


def why(group, id):
    return call_reports._current(group.owner, group.calls[id], group.now)


# --- what a call holds ---


def test_a_call_holds_executors_idle_until_it_ends():
    group = Group(4)
    [large] = group.call("large", num_cpus=3)
    assert len(group.submit(header(), *"abcd")) == 1
    assert "no larger call holds" in why(group, "b")
    assert len(group.finish(large)) == 3


def test_memory_is_shared_by_all_kinds_of_a_node():
    group = Group(2)
    group.join(2, kind="gpu")
    [first] = group.call(memory=10 * GB)
    assert group.call("f", "2", memory=10 * GB, kind="gpu") == []
    assert f"10.0 GB to spare (rule: size) for 0.000 s, and has reserved {ip(0)};" in why(group, "2")
    assert ids(group.call("g", "states none")) == ["states none"]
    assert ids(group.finish(first)) == ["2"]


@pytest.mark.parametrize(("num_cpus", "at_once"), [(0.5, 4), (2, 4), (2.5, 2), (8, 1)])
def test_cpus_are_rounded_up_to_executors(num_cpus, at_once):
    group = Group(4, **{"executor.kinds": {"cpu": KindConfig(num_cpus=2)}})
    assert len(group.submit(header(num_cpus=num_cpus), *"abcde")) == at_once


def test_a_call_has_its_executor_to_itself():
    group = Group(1)
    group.table.set_run_time("f", 10)
    assert len(group.submit(header(memory=1), *"ab")) == 1
    assert group.call() == []


def test_a_batch_holds_its_size_once_and_has_one_size():
    group = Group(4)
    group.owner.known.learn({"f": FunctionSettings(4)}, {})
    group.owner.submit(header(num_cpus=2, memory=8 * GB), [*"abcdefgh"], [b""] * 8, group.now)
    assert len(group.flush()) == 8
    group.restart()
    assert group.handler.status(group.now)["nodes"][0]["memory_in_use"] == 16 * GB
    group.owner.known.learn({"f": FunctionSettings(4)}, {})
    group.dispatcher.targets.clear()
    group.call("f", "other", num_cpus=1)
    group.call("f", "i", num_cpus=2, memory=8 * GB)
    assert len(group.dispatcher.waiting.by_function) == 2


def test_functions_of_a_dag_have_their_own_sizes_or_that_of_the_call():
    sized = dag("sized", "f->g")
    sized.functions[1].num_cpus = 4
    group = Group(4, sized)
    [first] = group.call("sized", memory=GB)
    [second] = group.finish(first)
    assert [first.header.size, second.header.size] == [(0, GB), (4, GB)] and group.call() == []


def test_a_chain_holds_the_size_of_its_call():
    group = Group(2)
    [run] = group.call(CHAIN, num_cpus=2)
    assert len(run.header.functions) > 1 and group.call() == []


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_a_restarted_ingress_knows_what_calls_hold(from_snapshot):
    group = Group(4)
    [large] = group.call(num_cpus=4, detached=True)
    group.call("f", "job", num_cpus=3, detached=True)
    assert group.restart(from_snapshot=from_snapshot) == [] and group.call("g") == []
    job, plain = group.finish(large)
    assert {job.header.size, plain.header.size} == {(3, 0), None}


def test_a_stopped_function_holds_its_size_while_it_goes_on():
    group = Group(2)
    [run] = group.call(num_cpus=2)
    group.call("g", "next")
    tid = group.tid(run)
    group.nodes[tid].outcomes.end(run, pb.Outcome(kind=pb.Outcome.CANCELLED))
    assert group.report(tid, stopping_runs=[run.number]) == []
    assert ids(group.report(tid)) == ["next"]


def test_an_executor_that_a_call_holds_does_not_leave():
    group = Group(2)
    [run] = group.call(num_cpus=2)
    assert not group.handler.executors.retire((ip(0), 1 - group.tid(run)), group.now)


def test_large_calls_leave_the_executor_for_short_calls_alone():
    group = WorkingGroup()
    group.define("short", 0.001)
    group.define("large", 1.0)
    for _ in range(70):
        group.start("w", "short")
        group.work(0.1)
    for _ in range(20):
        group.start("p", "large", num_cpus=2)
    for _ in range(50):
        id = group.start("w", "short")
        group.work(0.1)
        assert id in group.ended_at


def test_cloudburst_executors_get_no_call_with_a_size():
    group = Group()
    group.cloudburst(0)
    with pytest.raises(BadMessageError, match="supports neither num_cpus nor memory"):
        group.call(num_cpus=1)


def test_a_policy_sees_sizes_and_only_nodes_that_are_large_enough(monkeypatch):
    seen = []

    def answer(call, candidates):
        first = candidates.free[0]
        seen.append((call.options["num_cpus"], call.options["memory"], first.spare_cpus, first.spare_memory))
        assert [*candidates.nodes] == [ip(0)]
        return first

    monkeypatch.setattr(Scripted, "answer", answer)
    group = Nodes(5, per_node=4, **{"policy.name": "tests.policies:Scripted"})
    group.submit(header("odd", num_cpus=2, memory=GB), *"ab")
    assert seen == [(2, GB, 4, 16 * GB), (2, GB, 2, 15 * GB)] and not group.owner.policy.errors


def test_status_shows_what_a_node_has_given_out():
    group = Group(4)
    group.call(num_cpus=3, memory=8 * GB)
    group.call("f", "next", num_cpus=4)
    group.call("g")

    class Asked:
        name = "group"

        def status(self):
            return {"ingress": group.handler.status(group.now)}

    lines = group_status.as_tables(group_status.of_group(Asked())).splitlines()
    assert f"{ip(0)} 3 of 4 8.0 GB of 16.0 GB next" in [" ".join(line.split()) for line in lines]


# --- reservations ---


@pytest.mark.parametrize("program", ["p", "q"])
@pytest.mark.parametrize("size", [{"num_cpus": 4}, {"memory": 16 * GB}])
@pytest.mark.parametrize("small", ["calls", "map", "threads", "nested"])
@pytest.mark.slow
def test_a_call_for_the_whole_node_starts_beside_a_backlog(program, size, small):
    group, rng = WorkingGroup(), random.Random(0)
    group.define("small", lambda run: rng.uniform(0.25, 0.35), at_once=4 * (small == "threads"))
    group.define("outer", 0.01, inner="small")
    group.define("large", 1.0)
    own = {"memory": GB} if "memory" in size and small != "threads" else {}
    for _ in range(1 if small == "map" else 400):
        group.start("p", "outer" if small == "nested" else "small", 400 * (small == "map"), **own)
    group.work(3)
    began, large = group.now, group.start(program, "large", **size)
    group.work(30, until=lambda: large in group.started_at)
    assert group.now - began < (2 if program == "p" else 1)


def test_short_calls_fill_the_gap_before_a_large_call_and_long_ones_do_not():
    group = WorkingGroup()
    for name, seconds in {"long": 20, "short": 2, "large": 1}.items():
        group.define(name, seconds)
        group.start("p", name)
    group.work(21)
    began = group.now
    group.start("p", "long")
    group.work(1)
    large = group.start("p", "large", num_cpus=4)
    group.work(1)
    long, short = group.start("q", "long"), [group.start("q", "short") for _ in range(40)]
    group.work(100, until=lambda: large in group.started_at)
    assert group.now - began == pytest.approx(20, abs=0.01)
    assert long not in group.started_at and sum(each in group.ended_at for each in short) >= 24


def test_calls_use_what_a_reservation_does_not_need():
    group = Group(4)
    [first] = group.call("a", num_cpus=2)
    group.later(0.1)
    group.call("b", "large", num_cpus=3)
    group.later(0.1)
    assert len(group.submit(header(), *"xyz")) == 1
    assert ids(group.finish(first)) == ["large"]


def test_a_call_that_waits_for_a_busy_executor_does_not_ask_its_policy_without_end(monkeypatch):
    asked = []

    def answer(call, candidates):
        asked.append(call.function)
        executors = sorted(candidates.all, key=lambda each: each.name)
        return Prefer(executors[:1], 60.0) if call.function == "odd" else candidates.free[0]

    monkeypatch.setattr(Scripted, "answer", answer)
    group = Group(3, **{"policy.name": "tests.policies:Scripted"})
    [first] = group.submit(header("odd", num_cpus=1), "a", "b")
    assert len(group.submit(header(), *"xyz")) == 2 and asked.count("odd") == 2
    assert ids(group.finish(first)) == ["b"]


def test_a_cancelled_call_gives_up_its_reservation():
    group = Group(2)
    group.call("long")
    group.call("f", "large", num_cpus=2)
    assert group.call("g", "small") == []
    group.cancel("large")
    assert ids(group.runs)[-1] == "small"


def test_a_reservation_leaves_a_node_whose_call_does_not_end():
    group = WorkingGroup(("cpu",) * 4, per_node=2)
    group.define("f", lambda run: 10_000 if run.id[0] == "s" else 1.0)
    group.define("slow", 5.0)
    group.define("large", 1.0)
    group.start("p", "f"), group.start("p", "slow")
    group.work(6)
    group.start("s", "f")
    for _ in range(200):
        group.start("p", "slow")
    group.work(0.1)
    large = group.start("q", "large", num_cpus=2)
    group.work(30)
    assert large in group.ended_at


@pytest.mark.parametrize("size", [{"num_cpus": 2}, {"num_cpus": 4}, {"memory": 8 * GB}])
@pytest.mark.slow
def test_a_program_is_charged_for_what_its_calls_hold(size):
    group = WorkingGroup()
    group.define("f", 0.5)
    for _ in range(400):
        group.start("p", "f")
        group.start("q", "f", **size)
    group.work(40)
    assert 0.9 < group.used_s["p"] / group.used_s["q"] < 1.1 and group.used_s.total() > 0.9 * 160


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_mixed_sizes_end_soon_after_the_lower_bound(seed):
    group, rng = WorkingGroup(("cpu",) * 8, per_node=4), random.Random(seed)
    times_s, work_s = {}, 0.0
    group.define("f", lambda run: times_s[run.id])
    for _ in range(120):
        cpus, seconds = rng.randint(1, 4), rng.uniform(0.1, 0.5)
        times_s[group.start("p", "f", num_cpus=cpus)] = seconds
        work_s += cpus * seconds
    began = group.now
    group.work(100, until=group.is_done)
    assert group.now - began <= 1.15 * work_s / 8


# --- functions that wait ---


@pytest.mark.parametrize("outer", [{}, {"num_cpus": 2}, {"num_cpus": 4}, {"memory": 10 * GB}])
@pytest.mark.parametrize("inner", [{}, {"num_cpus": 3}, {"num_cpus": 4}, {"memory": 10 * GB}])
@pytest.mark.parametrize("executors", [4, 8])
@pytest.mark.slow
def test_nested_calls_do_not_deadlock(outer, inner, executors):
    group = WorkingGroup(("cpu",) * executors, per_node=4)
    group.define("leaf", 0.2)
    group.define("middle", 0.1, inner="leaf", items=2, inner_size=inner)
    group.define("outer", 0.1, inner="middle", items=2, inner_size=outer)
    for _ in range(10):
        group.start("p", "outer", **outer)
        group.start("q", "leaf", num_cpus=4)
    group.work(60, until=group.is_done)
    assert group.is_done()


def test_a_nested_call_does_not_borrow_if_it_will_fit_elsewhere():
    group = Nodes(2)
    [outer], [other] = group.call(memory=10 * GB), group.call(memory=10 * GB)
    group.report(group.tid(outer), **WAITS)
    group.call("g", "inner", memory=10 * GB, depth=1)
    group.now += 0.5
    assert group.report(group.tid(outer), **WAITS) == []
    assert group.tids(group.finish(other)) == [group.tid(other)]


@pytest.mark.parametrize(
    ("streams", "held", "needed"),
    [
        (1, {}, {"num_cpus": 3}),
        (2, {}, {"num_cpus": 2}),
        (3, {}, {"num_cpus": 1}),
        (3, {}, {"memory": GB}),
        (1, {"num_cpus": 3}, {}),
        (1, {"num_cpus": 2}, {"num_cpus": 2, "stream": True}),
        (1, {"memory": 10 * GB}, {"memory": 10 * GB, "stream": True}),
        (2, {"memory": 7 * GB}, {"memory": 10 * GB}),
    ],
)
def test_stalled_generators_lend_at_once_to_one_call_after_the_other(streams, held, needed):
    group = Group(3)
    tids = group.tids([run for _ in range(streams) for run in group.call(stream=True, **held)])
    for _ in range(3):
        for tid in tids:
            group.report(tid, **STALLED)
        [run] = group.call("g", **needed)
        group.nodes[group.tid(run)].succeed(run)
        group.report(group.tid(run), **(STALLED if group.tid(run) in tids else {}))


@pytest.mark.parametrize("load", [{"open": 0}, WAITS], ids=["async", "just blocked"])
def test_a_stream_without_a_size_lends_before_it_stalls(load):
    group = Group(2)
    [stream] = group.call(stream=True)
    assert group.call("g", "large", num_cpus=2) == []
    assert ids(group.report(group.tid(stream), **load)) == ["large"]


@pytest.mark.parametrize("size", [{"num_cpus": 2}, {"memory": 10 * GB}])
def test_a_generator_keeps_its_size_until_it_stalls(size):
    group = Group(3)
    [stream] = group.call(stream=True, **size)
    group.call("g", "next", **size)
    for _ in range(60):
        group.now += 0.5
        assert group.report(group.tid(stream), **WAITS) == []
    assert ids(group.report(group.tid(stream), **STALLED)) == ["next"]


def test_memory_is_lent_once_and_not_after_the_generator_resumes():
    group = Group(3)
    [stream] = group.call(stream=True, memory=10 * GB)
    group.report(group.tid(stream), **STALLED)
    [borrower] = group.submit(header("g", memory=10 * GB), *"ab")
    assert group.report(group.tid(stream)) == [] and group.call("h", "c", memory=GB) == []
    assert "b" not in ids(group.finish(borrower))
    assert "b" in ids(group.finish(stream))


# --- calls that fit no node ---


def test_a_call_waits_for_the_executors_that_start_with_the_group():
    group = Group(1, **{"host": ip(0), "executor.count": 2})
    group.handler.on_supply({"cpu": SupplyOfKind(to_add="add a node", growth=Growth(1, {}))})
    with pytest.raises(NoResourcesError, match="largest size that fits is num_cpus=2"):
        group.call(num_cpus=3)
    assert group.call("f", "a", num_cpus=2) == []
    assert ids(group.join(1)) == ["a"]


@pytest.mark.parametrize(
    "options", [{"num_cpus": 5}, {"memory": 17 * GB}, {"num_cpus": 5, "delay_s": 99, "detached": True}]
)
@pytest.mark.parametrize("name", ["f", CHAIN])
def test_a_call_that_fits_no_node_fails_at_once(name, options):
    with pytest.raises(NoResourcesError, match='largest size that fits is num_cpus=4 with memory="16000MB"'):
        Nodes(6, per_node=4).call(name, **options)


def test_a_call_waits_for_an_executor_that_restarts_and_fails_if_it_stays_away():
    group = Group(2)
    group.later(1)
    group.table.remove((ip(0), 1))
    del group.nodes[1]
    assert group.call("f", "1", num_cpus=2) == []
    assert len(group.call("g")) == 1
    group.later(NO_EXECUTOR_S + 2)
    assert "largest size that fits is num_cpus=1" in group.error("1")


def growing(executors):
    group = Nodes(2, per_node=2)
    group.handler.on_supply({"cpu": SupplyOfKind(growth=Growth(1.0, executors))})
    return group


@pytest.mark.slow
def test_a_group_that_can_grow_does_so_until_one_node_is_large_enough():
    group = growing(None)
    group.call("f", "1", num_cpus=4)
    group.later(2 * NO_EXECUTOR_S)
    assert group.dispatcher.needed({}, group.now) == {"cpu": 6}
    for tid in range(2, 6):  # Ray spreads them
        group.join(tid, ip=ip(1 + tid % 2))
    group.later(1)
    assert group.dispatcher.needed({}, group.now) == {"cpu": 10}
    group.join(6, ip=ip(1))
    assert ids(group.join(7, ip=ip(1))) == ["1"]
    group.later(2)
    assert group.dispatcher.needed({}, group.now) == {"cpu": 4}


@pytest.mark.slow
def test_a_group_does_not_grow_without_end_for_a_call():
    group = growing(None)
    group.call("f", "1", num_cpus=3)
    while not group.answers:
        group.later(5)
        for tid in range(len(group.nodes), group.dispatcher.needed({}, group.now).get("cpu", 0)):
            group.join(tid, ip=ip(tid // 2))
        assert len(group.nodes) <= 14
    assert "largest size that fits is num_cpus=2" in group.error("1")


def test_the_nodes_of_a_fixed_cluster_bound_the_size():
    group = growing({ip(0): 2, ip(1): 8})
    assert group.call(num_cpus=8) == []
    with pytest.raises(NoResourcesError, match="largest size that fits is num_cpus=8"):
        group.call(num_cpus=9)
