"""Which process of an executor gets a call, and what the Ingress concludes from the processes' reports."""

from __future__ import annotations

import pytest

from ray_sched.core.catalog.process_keys import CLOUDBURST
from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.core.generated_names import generated_name
from ray_sched.core.scheduling.program_processes import ENDED_IDLE_S, JOBS_IDLE_S, LEVEL_S, RETRY_S
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.message_types import RETIRE, split_process
from tests.world.group import Group
from tests.world.node import Node

A, TWIN_OF_A, B = "aaaaaaaa00000001", "aaaaaaaa00000002", "bbbbbbbb00000001"


class Processes(Group):
    """One executor, which starts a simulated process for each key. A program's id is its key."""

    def __init__(self, **settings):
        self.processes: dict[str, Node] = {}
        self.retired: list[str] = []
        self.connected = {A, TWIN_OF_A, B}
        super().__init__(1, **settings)

    def _start(self):
        super()._start()
        self.owner.dispatcher.processes.is_running = lambda turn: any(
            id[:-1] == turn for id in self.connected
        )

    def send_statuses(self, node, **load):
        super().send_statuses(node, has_processes=True, **load)

    def send_typed(self, address, body, message_type):
        plain_type, key = split_process(message_type)
        if plain_type == RETIRE:
            self.retired.append(body.decode())
        elif not key:
            super().send_typed(address, body, message_type)
        else:
            self.runs += (self.processes.get(key) or self.start_process(key)).receive(
                body, plain_type, self.now
            )

    def start_process(self, key, *, records=(), follows_crash=False):
        before = self.processes.get(key)
        node = self.processes[key] = Node(self.nodes[0].status.address)
        node.pid = before.pid + 1 if before else 100 * len(self.processes)
        node.outcomes.schedulers[0].reports.last = 1000 * node.pid
        node.outcomes.join([(self.nodes[0].outcomes.schedulers[0].session, True)])
        died = pb.Outcome(kind=pb.Outcome.MAY_RETRY, error="died")
        node.outcomes.recover(records, died, follows_crash=follows_crash)
        return node

    def call_of(self, program, **fields):
        """Make a call that is known to be short, so that the executor has capacity for several."""
        name = generated_name("f", "0" * 12, program)
        self.table.set_run_time(name, 1)
        [run] = self.call(name, f"{program}-{next(self._numbers)}", **fields)
        return run

    def key_of(self, run):
        return next(key for key, node in self.processes.items() if node.outcomes.schedulers[0] is run.owner)

    def report_of(self, key, **load):
        self.send_statuses(node := self.processes[key], process_key=key, **load)
        return self.flush() + (self.report_of(key, **load) if node.outcomes.has_news else [])

    def succeed(self, run):
        self.processes[self.key_of(run)].succeed(run)
        return self.report_of(self.key_of(run))

    def refuse(self, run):
        refusal = pb.Outcome(kind=pb.Outcome.RETURNED, is_refused=True)
        self.processes[self.key_of(run)].outcomes.end(run, refusal)
        return self.report_of(self.key_of(run))

    @property
    def executor(self):
        return self.table.executors[self.nodes[0].status.address]


@pytest.fixture
def group():
    return Processes()


def test_each_program_has_a_process_and_cloudbursts_functions_share_one(group):
    runs = [group.call_of(A), group.call_of(B), group.call_of(A), *group.call("of cloudburst")]
    assert [*map(group.key_of, runs)] == [A, B, A, CLOUDBURST]


def test_the_numbers_of_other_processes_are_not_taken_for_lost_runs(group):
    first, other, second = group.call_of(A), group.call_of(B), group.call_of(A)
    assert group.succeed(first) + group.succeed(second) == []
    assert len(group.executor.runs) == 1
    assert group.succeed(other) == [] and not group.executor.runs
    assert all(group.owner.find(run.id).has_succeeded for run in (first, other, second))


def test_the_load_of_an_executor_is_that_of_all_its_processes(group):
    group.call_of(A), group.call_of(B)
    group.report_of(A, least_depth=2, open=0)
    group.report_of(B, is_late=True)
    group.report(0)
    assert (group.executor.least_depth, group.executor.is_late, len(group.executor.runs)) == (2, True, 1)
    group.report_of(B)
    assert (group.executor.least_depth, group.executor.is_late) == (2, False)


@pytest.mark.parametrize(("is_running", "key"), [(True, A), (False, TWIN_OF_A)])
def test_programs_of_a_family_share_a_process_only_if_they_run_at_once(group, is_running, key):
    group.succeed(group.call_of(A))
    group.connected = {A} if is_running else set()
    assert group.key_of(group.call_of(TWIN_OF_A)) == key


def test_a_refused_call_goes_up_the_levels_and_then_waits():
    group = Processes(**{"executor.max_extra_processes": 1})
    [second] = group.refuse(group.call_of(A))
    assert group.key_of(second) == f"{A}+1" and group.refuse(second) == []
    [again] = group.later(RETRY_S)
    assert group.key_of(again) == A

    group.now += LEVEL_S
    [older] = group.refuse(*group.refuse(again))
    assert group.key_of(older) == f"{A}+2"


def test_a_process_that_exits_after_its_calls_keeps_no_call_from_its_executor(group):
    group.call_of(A)
    group.report_of(A, least_depth=NO_CALLS, open=0)
    assert [group.key_of(group.call_of(program)) for program in (A, B)] == [f"{A}+1", B]


def test_a_process_is_retired_when_its_program_and_its_calls_have_ended(group):
    run = group.call_of(A)
    group.succeed(group.call_of(B))
    group.connected = {B}
    group.later(JOBS_IDLE_S + 2)
    assert group.retired == []
    group.succeed(run)
    group.later(ENDED_IDLE_S + 2)
    assert group.retired == [A]


def test_a_run_that_an_exiting_process_has_not_got_goes_to_its_successor(group):
    group.succeed(group.call_of(A))
    exiting = group.processes[A]
    exiting.outcomes.end_all(pb.Outcome())
    assert group.call(generated_name("f", "0" * 12, A), f"{A}-late") == []
    group.report_of(A, has_exited=True)
    group.start_process(A)
    [run] = group.later(1) + group.report_of(A)
    assert (run.id, run.failures) == (f"{A}-late", 0)


@pytest.mark.parametrize("restarts_ingress", [False, True])
def test_a_crash_costs_only_the_started_calls_of_its_process(group, restarts_ingress):
    started, other, queued = group.call_of(A), group.call_of(B), group.call_of(A)
    group.processes[A].outcomes.start(started)
    group.report_of(A)
    if restarts_ingress:
        group.restart()
        group.table.set_run_time(queued.function, 1)
    group.start_process(A, records=[*group.processes[A].outcomes.snapshot()], follows_crash=True)
    again = group.report_of(A) + group.succeed(other)
    assert [run.id for run in again] == [queued.id]
    assert group.owner.find(started.id).outcome not in (None, pb.Outcome.DONE)
    assert group.owner.find(other.id).has_succeeded


def test_without_a_journal_all_calls_of_the_process_count_as_started(group):
    run, other = group.call_of(A), group.call_of(B)
    group.report_of(A)
    group.start_process(A, follows_crash=True)
    assert group.report_of(A) == []
    assert group.owner.find(run.id).has_ended and not group.owner.find(other.id).has_ended
