"""The Ingress holds what its calls need, and the rows of jobs and schedules hold theirs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ray_sched.core.calls.destination import GIVEN, SHARED_VALUES
from ray_sched.core.calls.holders import folder_of_program
from ray_sched.core.values.blob_names import BLOBS, STORED_S
from ray_sched.errors import RaySchedError
from ray_sched.wire import answer_forms, jobs_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.jobs.actions import PLAIN
from tests.world.head import DAY, PROGRAM, Head
from tests.world.messages import CLIENT, header

SHARED = SHARED_VALUES + "a/0/hash"
HOLD = folder_of_program(PROGRAM) + "0"
LARGE = answer_forms.of_blob(cb.BlobRef(name="large", size=10**7, machines=["10.0.0.1"]))


@pytest.fixture
def head(tmp_path: Path) -> Iterator[Head]:
    head = Head(tmp_path)
    yield head.up()
    head.close()


def held(head: Head) -> set[str]:
    head.later(1)
    [keys] = head.holds.values()
    return keys


def used(head: Head) -> set[str]:
    head.later(1)
    return {key for (key,) in head.files.jobs._read("SELECT key FROM uses")}


def test_a_call_holds_its_values_until_it_ends_and_through_a_restart(head: Head) -> None:
    inline = cb.Value(program="program~1", needs=["funcs/data~1"]).SerializeToString()
    head.submit("registered", name="f~1", needs=[SHARED], **PLAIN)
    head.submit("inline", name="g~1", function=inline, **PLAIN)
    head.submit("named", **PLAIN)
    needed = {"funcs/f~1", SHARED, "funcs/program~1", "funcs/data~1"}
    assert held(head) == needed
    head.holds.clear()
    head.restart_ingress()
    assert held(head) == needed
    head.finish_all()
    assert held(head) == set()


def test_a_call_holds_its_function_while_its_result_may_be_made_again(head: Head) -> None:
    head.submit("source", name="f~1", retries=1, **PLAIN)
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=LARGE))
    head.later(1)
    assert held(head) == {"funcs/f~1"}


def test_a_hold_is_dropped_only_after_the_calls_hold_their_values(head: Head) -> None:
    head.later(1)
    writes = []

    def write_holds(needs, ttl_s, dropped, then) -> None:
        writes.append(([*needs.values()], dropped))
        then(len(writes) > 1, head.now)

    head.write_holds = write_holds
    head.submit("call", name="f~1", **PLAIN)
    head.ask(head.handler.holds.on_drop, pb.DropHolds(keys=[HOLD]))
    for _ in range(3):
        head.later(1)
    assert writes == [([{"funcs/f~1"}], [HOLD])] * 2, "a failed write is repeated, and no other"
    with pytest.raises(RaySchedError, match="only hold keys"):
        head.ask(head.handler.holds.on_drop, pb.DropHolds(keys=["a user's key"]))


def test_the_holds_of_a_program_end_with_it(head: Head) -> None:
    for program in "a" * 16, "b" * 16:
        head.handler.on_program(program, "tcp://127.0.0.1:1", "main.py", ord(program[0]), head.now)
    head.handler.on_goodbye("a" * 16, head.now)
    head.handler.programs.closed(ord("b"), head.now)
    head.later(1)
    assert head.dropped_holds == [folder_of_program("a" * 16)]
    head.later(60)
    head.later(1)
    assert folder_of_program("b" * 16) in head.dropped_holds


def test_large_values_are_held_before_they_expire(head: Head) -> None:
    result, argument = BLOBS + "large", GIVEN + "large"
    head.submit("source", **PLAIN)
    values = [cb.Value(shared="file", blob=cb.BlobRef(key=key)) for key in (argument, SHARED)]
    stored = cb.Arguments(values=values).SerializeToString()
    head.owner.submit(header(has_files=True), ["reader"], [stored], head.now, inputs=[["source"]])
    reference = cb.BlobRef(name="large", size=10**7, key=result)
    head.node.outcomes.end(head.node.open[0], pb.Outcome(value=answer_forms.of_blob(reference)))
    assert held(head) == {SHARED}
    head.later(STORED_S - DAY)
    assert held(head) == {SHARED, result, argument}
    head.finish()
    head.owner.results.depart(CLIENT, head.now)
    assert held(head) == set()


def test_a_job_holds_its_values_on_disk_while_it_may_run(head: Head) -> None:
    needed = {"funcs/f~1", SHARED}
    head.submit("fails", name="f~1", needs=[SHARED], delay_s=3 * DAY)
    head.submit("succeeds", name="g~1")
    assert used(head) == {*needed, "funcs/g~1"}
    head.finish()
    head.lose_power(3 * DAY)
    assert used(head) == needed
    head.fail()
    head.later(DAY)
    assert used(head) == needed and head.retry("fails").ids and used(head) == needed
    head.fail()
    head.later(8 * DAY)
    assert used(head) == set()


def test_a_schedule_and_a_handler_hold_their_functions(head: Head) -> None:
    of_jobs = header("f~1", needs=[SHARED], on_failure=pb.FailureHandler(function="handler~1"))
    schedule = jobs_pb2.Schedule(name="daily", cron="@daily", header=of_jobs.raw)
    head.ask(head.handler.jobs.on_schedule, schedule)
    assert used(head) == {"funcs/f~1", SHARED, "funcs/handler~1"}
    head.later(DAY)
    head.ask(head.handler.jobs.on_unschedule, jobs_pb2.Unschedule(name="daily"))
    head.fail()
    head.later(1)
    head.lose_power(8 * DAY)
    head.later(1)
    assert "funcs/handler~1" in used(head) and "funcs/f~1" not in used(head)
