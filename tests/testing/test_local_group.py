"""`ray_sched.testing`, as the tests of a project use it."""

from __future__ import annotations

import gc
import inspect
import logging
import os
import pydoc
import resource
import runpy
import signal
import subprocess
import sys
import threading
import time
import uuid
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import ray_sched
from ray_sched import testing
from ray_sched.client import connecting
from ray_sched.scheduler.catalog_sync import CatalogSync
from ray_sched.testing import TestGroup, local_group
from tests.testing import tasks
from tests.waiting import WAIT_S, eventually


@pytest.fixture(autouse=True)
def nothing_seen() -> None:
    tasks.seen.clear()


@pytest.fixture
def group() -> Iterator[TestGroup]:
    with local_group() as group:
        yield group


@pytest.mark.slow
def test_functions_see_mocks_and_log_to_caplog(group: TestGroup, caplog: pytest.LogCaptureFixture) -> None:
    for reply in "first", "second":
        with mock.patch.object(tasks, "fetch", return_value=reply) as fetch:
            assert tasks.send("ada").result(WAIT_S) == reply
        assert fetch.mock_calls == [mock.call("ada")]
    assert caplog.messages == ["sending to ada"] * 2


@pytest.mark.slow
def test_an_initializer_runs_once_in_the_program(group: TestGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INITIALIZED", "")

    def initialize(mark):
        os.environ["INITIALIZED"] += mark

    with ray_sched.connect(initializer=initialize, initargs=iter("x")) as client:
        assert client.submit(os.getenv, "INITIALIZED").result(WAIT_S) == "x"


def test_breakpoints_and_tracers_reach_functions() -> None:
    traced, before = set(), threading.gettrace()
    threading.settrace(lambda frame, event, value: traced.add(frame.f_code))  # as coverage.py does
    try:
        with local_group() as group, mock.patch("sys.breakpointhook", lambda: tasks.seen.append("stopped")):
            group.client.submit(lambda: breakpoint()).result(WAIT_S)  # noqa: PLW0108
            tasks.note().result(WAIT_S)
    finally:
        threading.settrace(before)
    assert tasks.seen == ["stopped"]
    assert tasks.note.function.__code__ in traced


@pytest.mark.slow
def test_a_function_follows_the_latest_group(group: TestGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks.note.enqueue("outer")
    with local_group() as inner, monkeypatch.context() as patch:
        patch.setenv("RAY_SCHED_HOST", group.host)
        tasks.parent.enqueue(False)
        assert len(inner.run_jobs()) == 2
    tasks.note.enqueue("outer")
    assert [job.function for job in group.run_jobs()] == [tasks.note.title] * 2


@pytest.mark.slow
def test_inspecting_a_function_registers_nothing(group: TestGroup) -> None:
    with mock.patch("ray_sched.client.decorator.default_client", side_effect=AssertionError("it connects")):
        inspect.getmembers(tasks.send)
        pydoc.render_doc(tasks)
        assert [*inspect.signature(tasks.send).parameters] == ["to", "subject", "urgent"]
        with mock.patch.object(tasks, "send", autospec=True) as send:
            tasks.send.enqueue("ada")
        send.enqueue.assert_called_once_with("ada")
    with mock.patch.object(group.client, "register_message", side_effect=AssertionError("it registers")):
        bound = group.client.function(tasks.fetch)
        inspect.getmembers(bound)
        inspect.getmembers(group.client.dag(lambda url: bound(url)))  # noqa: PLW0108
    assert group.client.list() == []


@pytest.mark.slow
def test_held_jobs_show_their_arguments_as_they_were_enqueued(group: TestGroup) -> None:
    with pytest.raises(ray_sched.InvalidArgumentError, match="call hold_jobs"):
        group.enqueued()
    group.hold_jobs()
    items, large = [1], os.urandom(3_000_000)
    first = tasks.note.enqueue(items, items, (2, 3), data=large)
    items.append(2)
    tasks.send.options(delay_s=3600).enqueue(urgent=True, subject="hi", to="ada")
    tasks.note.enqueue(first, [first])
    group.client.dag(lambda x: tasks.double(tasks.double(x)), name="twice").enqueue(5)
    noted, sent, dependent, dag = group.enqueued()
    assert (noted.args, noted.kwargs, noted.due_at) == (([1], [1], (2, 3)), {"data": large}, None)
    assert (sent.args, sent.kwargs) == ((), {"to": "ada", "subject": "hi", "urgent": True})
    assert dependent.args[0].id == dependent.args[1][0].id == first.id
    assert (dag.function, dag.args) == ("twice", (5,))
    assert group.enqueued(tasks.send) == [sent]
    assert tasks.double(2).result(WAIT_S) == 4
    assert not tasks.seen


@pytest.mark.slow
def test_jobs_run_in_the_order_of_their_times_and_are_held_again(group: TestGroup) -> None:
    group.hold_jobs()
    tasks.note.options(delay_s=86_400).enqueue("tomorrow")
    tasks.note.enqueue("now")
    tasks.parent.enqueue(True)
    assert [job.state for job in group.run_jobs(timeout_s=WAIT_S)] == ["done"] * 4
    assert tasks.seen == ["now", "child", "tomorrow"]
    tasks.note.enqueue()
    assert len(group.enqueued()) == 1


@pytest.mark.slow
def test_a_long_delay_is_skipped_after_the_backoff_of_a_nested_call(group: TestGroup) -> None:
    tasks.with_reminder.enqueue()
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["attempt", "attempt", True]


@pytest.mark.slow
def test_a_long_delay_is_skipped_after_a_rate_limit(group: TestGroup) -> None:
    group.hold_jobs()
    group.client.limit("slow", rate="2/s")
    tasks.note.options(delay_s=600).enqueue("later")
    for number in range(3):
        tasks.note.options(limit="slow").enqueue(number)
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == [0, 1, 2, "later"]


@pytest.mark.slow
def test_a_rate_that_is_not_used_up_holds_no_delay_back(group: TestGroup) -> None:
    group.hold_jobs()
    group.client.limit("one", concurrency=1, rate="100/h")

    def parent() -> None:
        tasks.note.options(delay_s=86_400).enqueue("child").result()

    for _ in range(2):
        group.client.function(parent).options(limit="one").enqueue()
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["child"] * 2


@pytest.mark.slow
def test_a_long_delay_is_skipped_after_the_wait_for_a_batch(group: TestGroup) -> None:
    def note_all(items: list[str]) -> list[str]:
        tasks.note.function(*items)
        return items

    group.hold_jobs()
    group.client.function(note_all, batch_size=4, batch_wait_s=0.3).enqueue("batch")
    tasks.note.options(delay_s=600).enqueue("later")
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["batch", "later"]


@pytest.mark.slow
def test_a_finalizer_gets_no_error_of_a_dropped_parent(group: TestGroup) -> None:
    tasks.parent.enqueue(True)
    eventually(lambda: len(group.client.jobs()) == 2, "the child exists")
    group.end_test()
    assert [job.state for job in group.run_jobs()] == ["failed", "cancelled"]


@pytest.mark.slow
def test_a_delay_is_skipped_after_time_travel(group: TestGroup) -> None:
    class Tomorrow(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days=1)

    tasks.note.options(delay_s=600).enqueue("later")
    with mock.patch.object(testing, "datetime", Tomorrow):
        group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["later"]


@pytest.mark.slow
def test_only_functions_call_the_mocks_of_sleep_and_perf_counter(group: TestGroup) -> None:
    group.hold_jobs()
    with mock.patch("time.sleep") as sleep, mock.patch("time.perf_counter", side_effect=[100, 105]):
        job = tasks.polite.enqueue()
        group.run_jobs(timeout_s=WAIT_S)
        assert job.result(WAIT_S) == 5
    sleep.assert_called_once_with(30)


@pytest.mark.slow
def test_a_held_job_is_not_logged_as_a_failure_at_the_end(caplog: pytest.LogCaptureFixture) -> None:
    with local_group() as group:
        group.hold_jobs()
        tasks.note.enqueue("held")
    assert not tasks.seen and "a job has failed" not in caplog.messages


@pytest.mark.slow
def test_a_delay_is_skipped_for_a_threaded_parent(group: TestGroup) -> None:
    tasks.threaded_parent.enqueue()
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["child"]


@pytest.mark.parametrize(("is_step", "in_thread"), [(False, False), (False, True), (True, False)])
@pytest.mark.slow
def test_a_delay_is_skipped_only_when_async_code_waits_for_a_call(
    group: TestGroup, is_step: bool, in_thread: bool
) -> None:
    dag = group.client.dag(lambda x: tasks.async_parent(tasks.double(x)))
    (dag if is_step else tasks.async_parent).enqueue(in_thread)
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["parent", "child"]


@pytest.mark.slow
def test_after_a_test_only_the_jobs_of_finalizers_run(group: TestGroup) -> None:
    tasks.parent.options(retries=3).enqueue(True)
    eventually(lambda: len(group.client.jobs()) == 2, "the child exists")
    group.end_test()
    tasks.note.enqueue("cleanup").result(WAIT_S)
    group.run_jobs(raises=False)
    assert tasks.seen == ["cleanup"]


@pytest.mark.parametrize("is_map", [False, True])
@pytest.mark.slow
def test_after_a_test_no_waiting_call_starts(group: TestGroup, is_map: bool) -> None:
    with mock.patch.object(testing, "SETTLE_S", WAIT_S), ThreadPoolExecutor(1) as thread:
        tasks.gate.clear()
        running = tasks.nested_after_gate(2)
        eventually(lambda: tasks.seen == ["started"], "the call runs")
        results = group.client.map(tasks.note, range(100_000)) if is_map else None
        waiting = [tasks.note(number) for number in range(30)]
        ended = thread.submit(group.end_test)
        try:
            eventually(lambda: all(each.done() for each in waiting), "they are cancelled")
        finally:
            tasks.gate.set()
        ended.result(WAIT_S)
    assert running.result(WAIT_S) == tasks.double(2).result(WAIT_S) == 4
    assert tasks.seen == ["started"], results


@pytest.mark.slow
def test_a_call_leaves_the_classes_of_a_test_as_they_are(group: TestGroup) -> None:
    sent = []

    class Mailer:
        price = 1

        def send(self, to: str) -> None:
            sent.append(to)

    group.hold_jobs()
    job = group.client.function(lambda mailer: mailer.send("job") or mailer).enqueue(Mailer())
    Mailer.price = 2
    group.enqueued()
    group.run_jobs()
    job.result(WAIT_S).send("test")
    assert (sent, Mailer.price) == (["job", "test"], 2)


@pytest.mark.slow
def test_ids_are_unique_while_a_test_fixes_its_own(group: TestGroup) -> None:
    with mock.patch("uuid.uuid4", return_value=uuid.UUID(int=1)) as uuid4:
        for name in "ada", "bob":
            with ray_sched.connect() as client:
                client.function(tasks.note.function).enqueue(name)
                client.counter("orders").add(1)
                group.run_jobs(timeout_s=WAIT_S)
    assert (tasks.seen, group.client.counter("orders").value, uuid4.call_count) == (["ada", "bob"], 2, 0)


@pytest.mark.slow
def test_the_arguments_of_an_unnamed_dag_are_not_listed_as_empty(group: TestGroup) -> None:
    group.hold_jobs()
    group.client.dag(lambda x: tasks.double(tasks.double(x))).enqueue(5)
    with pytest.raises(ray_sched.InvalidArgumentError, match="name it"):
        group.enqueued()
    assert group.enqueued(tasks.note) == []


@pytest.mark.slow
def test_finalizers_see_the_jobs_that_the_test_has_held(group: TestGroup) -> None:
    group.hold_jobs()
    tasks.note.enqueue()
    group.end_test()
    assert len(group.enqueued()) == 1


def test_the_plugin_loads_without_the_names_of_pytest_7(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "meta_path", sys.meta_path[:])
    monkeypatch.setitem(sys.modules, "pytest", mock.Mock(spec=["fixture", "hookimpl"]))
    assert "ray_sched_group" in runpy.run_path(f"{ray_sched.__path__[0]}/pytest_plugin.py")


@pytest.mark.slow
def test_the_last_error_of_a_job_is_raised_once_after_its_handler(group: TestGroup) -> None:
    with mock.patch.object(tasks, "fetch", side_effect=KeyError("ada")) as fetch:
        job = tasks.send.options(retries=12, on_failure=tasks.note).enqueue("ada")
        with pytest.raises(KeyError, match="ada"):
            group.run_jobs(timeout_s=WAIT_S)
        assert fetch.call_count == 13
        assert [failed.id for failed in tasks.seen] == [job.id]
        assert group.run_jobs() == []
        tasks.send.enqueue("ada")
        assert [each.state for each in group.run_jobs(raises=False)] == ["failed"]


@pytest.mark.slow
def test_jobs_that_cannot_end_raise_an_error(group: TestGroup) -> None:
    tasks.forever.enqueue()
    with pytest.raises(ray_sched.TimedOutError, match=r"max_skips = 3: .*forever \(waiting\)"):
        group.run_jobs(max_skips=3)
    group.client.pause(tasks.forever.title)
    with pytest.raises(ray_sched.RefusedError, match="forever' is paused"):
        group.run_jobs()


@pytest.mark.slow
def test_run_now_starts_jobs_and_schedules(group: TestGroup) -> None:
    client, job = group.client, tasks.double.options(delay_s=3600).enqueue(2)
    assert client.run_now(job.id).result(WAIT_S) == job.result(WAIT_S) == 4
    client.schedule("yearly", tasks.double, "0 0 29 2 *", [3])
    assert client.run_now(schedule="yearly").result(WAIT_S) == 6
    with pytest.raises(ray_sched.RefusedError, match="now: it has already ended"):
        client.run_now(job.id)
    with pytest.raises(ray_sched.InvalidArgumentError, match="either"):
        client.run_now()


@pytest.mark.slow
def test_a_function_that_outlasts_its_test_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(testing, "SETTLE_S", 0.01)
    with pytest.warns(UserWarning, match="spin still ran"), local_group() as group:
        tasks.spin.enqueue()
        eventually(lambda: tasks.seen == ["started"], "the job runs")
        with pytest.raises(ray_sched.TimedOutError, match=r"spin \(running\)"):
            group.run_jobs(timeout_s=0.01)
        with ThreadPoolExecutor(1) as thread, pytest.raises(ray_sched.NotRunningError):
            thread.submit(ray_sched.library).result()  # the test's threads do not belong to the job
    eventually(lambda: tasks.seen == ["started", "interrupted"], "the job has stopped")


@pytest.mark.slow
def test_a_time_limit_stops_the_function_and_not_its_executor() -> None:
    with local_group():
        for _ in range(2):
            with pytest.raises(ray_sched.RaySchedError, match="time limit"):
                tasks.spin.options(time_limit_s=0.1)().result(WAIT_S)
            assert tasks.nested(2).result(WAIT_S) == 4
    assert tasks.seen == ["started", "interrupted"] * 2


@pytest.mark.slow
def test_a_stop_during_the_schedulers_clean_up_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    threads: list[threading.Thread] = []
    has_stopped = threading.Event()
    poll = CatalogSync.poll

    def late_poll(sync: CatalogSync) -> None:
        threads.append(threading.current_thread())
        has_stopped.wait(WAIT_S)
        poll(sync)

    with mock.patch.object(CatalogSync, "poll", late_poll), local_group():
        eventually(lambda: bool(threads), "the clean-up has begun")
    has_stopped.set()
    threads[0].join(WAIT_S)
    assert [record.message for record in caplog.records if record.thread == threads[0].ident] == []


@pytest.mark.parametrize("setting", ["host", "group"])
@pytest.mark.slow
def test_groups_with_the_same_name_share_no_jobs_keys_or_pauses(setting: str, ip: str) -> None:
    for number in range(2):
        with local_group({setting: ip}) as group:
            assert (group.client.jobs(), group.client.pauses()) == ([], {})
            assert tasks.double.options(key="order").enqueue(number).result(WAIT_S) == 2 * number


@pytest.mark.slow
def test_a_group_leaves_the_files_of_a_real_group_with_its_name_alone(tmp_path: Path) -> None:
    files = {tmp_path / f"shop-{name}": name for name in ("kvs.scratch", "table", "pins", "programs")}
    for file, content in files.items():
        file.write_text(content)
    with local_group({"group": "shop", "executor.runtime_dir": str(tmp_path)}):
        tasks.note.enqueue().result(WAIT_S)
    assert {file: file.read_text() for file in tmp_path.iterdir()} == files


@pytest.mark.parametrize("holds", [False, True])
@pytest.mark.slow
def test_a_store_file_stays_paused_only_if_the_test_has_held_its_jobs(holds: bool, tmp_path: Path) -> None:
    settings = {"kvs.path": str(tmp_path / "store")}
    with local_group(settings) as group:
        if holds:
            group.hold_jobs()
        tasks.note.options(delay_s=3600).enqueue("left")
    with local_group(settings) as group:
        assert (bool(group.client.pauses()), tasks.seen) == (holds, [])
        group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["left"]


@pytest.mark.slow
def test_a_due_job_stays_in_the_store_file_at_the_end(tmp_path: Path) -> None:
    settings = {"kvs.path": str(tmp_path / "store")}
    with mock.patch.object(testing, "SETTLE_S", WAIT_S), local_group(settings):
        tasks.enqueue_when_paused.enqueue()
        eventually(lambda: tasks.seen, "the job runs")
    assert tasks.seen == ["started"]
    with local_group(settings) as group:
        group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == ["started", "left"]


@pytest.mark.slow
def test_an_async_job_enqueues_into_its_own_group(group: TestGroup) -> None:
    tasks.gate.clear()
    job = tasks.enqueue_after_gate.enqueue()
    with local_group() as later:
        tasks.gate.set()
        job.result(WAIT_S)
        assert later.client.jobs() == []
    assert len(group.run_jobs()) == 2


@pytest.mark.slow
def test_a_call_does_not_get_the_error_of_a_thread_that_calls_a_stopped_group(
    group: TestGroup, ip: str
) -> None:
    clock = mock.Mock(wraps=time)
    with mock.patch.object(connecting, "time", clock), ThreadPoolExecutor(1) as thread:
        with pytest.raises(ray_sched.NotRunningError), connecting.one_at_a_time(ip):
            clock.reset_mock()
            call = thread.submit(tasks.double, 2)
            eventually(lambda: clock.monotonic.called, "the call waits for its turn")
            raise ray_sched.NotRunningError("the group of the previous test has stopped")
        assert call.result(WAIT_S).result(WAIT_S) == 4


@pytest.mark.parametrize("wait", [TestGroup.run_jobs, TestGroup.settle])
@pytest.mark.slow
def test_a_job_counts_as_running_between_its_nested_calls(group: TestGroup, wait: Any) -> None:
    with mock.patch.multiple(testing, SETTLE_S=WAIT_S, QUIET_S=WAIT_S):  # for a busy machine
        tasks.in_steps.enqueue(100)
        eventually(lambda: tasks.seen, "the job runs")
        wait(group)
    assert tasks.seen == ["step"] * 100


@pytest.mark.slow
def test_the_delay_of_a_job_that_writes_a_missing_reference_is_skipped(group: TestGroup) -> None:
    tasks.note.enqueue(ray_sched.CloudburstReference("price"))
    group.client.function(lambda: ray_sched.library().put("price", 12)).options(delay_s=600).enqueue()
    group.run_jobs(timeout_s=WAIT_S)
    assert tasks.seen == [12]


@pytest.mark.slow
def test_enqueued_warns_if_a_later_group_gets_the_jobs(group: TestGroup) -> None:
    group.hold_jobs()
    with local_group(), pytest.warns(UserWarning, match="started after this one"):
        assert group.enqueued() == []


FORKED_POOL = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
import ray_sched
from ray_sched.testing import local_group

with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
    for _ in range(2):
        with local_group({"host": sys.argv[1], "kvs.path": "store"}), ray_sched.connect() as client:
            assert pool.submit(abs, -2).result() == client.submit(abs, -2).result() == 2
"""


@pytest.mark.slow
def test_a_forked_pool_may_outlive_a_group(ip: str, tmp_path: Path) -> None:
    """In a new process, because Ray may crash in a fork of this one if an earlier test has used it."""
    subprocess.run([sys.executable, "-c", FORKED_POOL, ip], cwd=tmp_path, check=True, timeout=2 * WAIT_S)


def process_state() -> list[Any]:
    loggers = [logging.getLogger(name) for name in ("", "ray_sched")]
    return [
        (dict(os.environ), os.getcwd(), os.getsid(0), os.nice(0), gc.isenabled(), gc.get_threshold()),
        (sys.path[:], sys.meta_path[:], sys.stdout, sys.stderr, sys.getswitchinterval(), sys.excepthook),
        resource.getrlimit(resource.RLIMIT_NOFILE),
        [(each.level, each.handlers[:], each.propagate) for each in loggers],
        [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGALRM)],
    ]


@pytest.mark.parametrize("count", [5, pytest.param(200, marks=pytest.mark.nightly)])
@pytest.mark.slow
def test_groups_leave_the_process_as_it_was(count: int) -> None:
    connections = weakref.WeakSet[object]()

    def one_test() -> None:
        with local_group() as group:
            connections.add(group.client._connection)
            group.client.share("value")
            ray_sched.connect().put("never", "closed")
            assert group.client.jobs() == []
            tasks.nested.options(delay_s=3600).enqueue(1)
            group.run_jobs()
            assert len(tasks.double(bytes(1_000_000)).result(WAIT_S)) == 2_000_000

    def counts() -> list[int]:
        return [len(os.listdir(f"/proc/self/{each}")) for each in ("task", "fd")]

    before = process_state()
    one_test()  # some threads and files exist once in a process
    threads, files = counts()
    for _ in range(count):
        one_test()
    eventually(lambda: counts()[0] <= threads, "no thread is left")
    eventually(lambda: counts()[1] <= files, "no descriptor is left")
    assert process_state() == before
    gc.collect()
    assert len(connections) <= 1, "decorated functions keep only their latest client"
