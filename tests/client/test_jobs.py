"""Jobs in the client, with a played Ingress."""

from __future__ import annotations

import concurrent.futures
import math
import warnings
import weakref
from datetime import datetime
from typing import Any

import pytest

from ray_sched.client.calls import futures
from ray_sched.client.client import Client
from ray_sched.client.functions import RemoteFunction
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.holders import folder_of_program
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import BadMessageError, FunctionNotFoundError, NotRunningError, RefusedError
from ray_sched.kvs.client import KvsClient
from ray_sched.serialization.values import dumps
from ray_sched.wire.codec import refusal
from tests.client.conftest import FakeIngress
from tests.waiting import WAIT_S, eventually


@pytest.fixture
def mail(ingress: FakeIngress, kvs: KvsClient) -> RemoteFunction[..., Any]:
    ingress.client.peer.is_durable = True
    kvs.put_bytes(FUNCTIONS + "mail", b"code")
    return RemoteFunction(ingress.client, "mail")


def test_the_client_keeps_nothing_of_a_job(ingress: FakeIngress, mail: Any) -> None:
    job = mail.options(delay_s=60).enqueue(17)
    call = ingress.next_call()
    assert (call.id, call.header.options.detached, call.header.options.delay_s) == (job.id, True, 60)
    dropped = weakref.ref(job)
    del job
    assert dropped() is None
    assert not ingress.client.calls.table.sent
    assert not ingress.client.calls.table.unfinished


def test_the_future_of_a_job_asks_for_its_result_when_it_is_used(
    ingress: FakeIngress, mail: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(futures, "FRESH_S", 0.0)
    job, call = mail.enqueue(17), ingress.next_call()
    assert not ingress.lookups
    assert not concurrent.futures.wait([job], 0).done
    eventually(lambda: ingress.lookups)
    twin = ingress.client.calls.futures.future_of_job("mail", job.id, WAIT_S)
    assert not twin.done()
    ingress.send_result(call, dumps("sent"))
    assert job.result(WAIT_S) == twin.result(WAIT_S) == "sent"


def test_a_new_job_needs_no_request_for_its_result(
    ingress: FakeIngress, mail: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(futures, "FRESH_S", math.inf)
    ingress.client.calls.channel.answers.confirm(WAIT_S)
    job, call = mail.enqueue(17), ingress.next_call()
    assert not concurrent.futures.wait([job], 0).done
    ingress.send_result(call, dumps("sent"))
    assert job.result(WAIT_S) == "sent"
    ingress.client.calls.channel.answers.confirm(WAIT_S)  # its reply follows that to any earlier request
    assert not ingress.lookups


@pytest.mark.parametrize("restarts", [False, True])
def test_a_new_job_asks_for_a_result_that_it_may_have_missed(
    ingress: FakeIngress, mail: Any, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    monkeypatch.setattr(futures, "FRESH_S", math.inf)
    channel = ingress.client.calls.channel
    channel.answers.confirm(WAIT_S)
    job, call, changes = mail.enqueue(17), ingress.next_call(), channel.answers.changes
    if restarts:
        ingress.restart()
        channel.answers.confirm(WAIT_S)
    else:
        ingress.send_result(call, dumps("sent"))
    eventually(lambda: channel.answers.changes > changes)
    concurrent.futures.wait([job], 0)
    eventually(lambda: [[*lookup.names] for lookup in ingress.lookups] == [[job.id]])


def test_a_job_that_ended_long_ago_is_done_at_once(
    ingress: FakeIngress, mail: Any, kvs: KvsClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(futures, "FRESH_S", 0.0)
    job = mail.enqueue(17)
    ingress.states.clear()
    kvs.put_bytes(ONCE + job.id, dumps("sent"))
    assert job.done()
    assert job.result(0) == "sent"


def test_a_job_without_a_reply_is_sent_again_to_a_restarted_ingress(ingress: FakeIngress, mail: Any) -> None:
    ingress.client.calls.channel.answers.confirm(WAIT_S)
    ingress.is_silent = True
    with concurrent.futures.ThreadPoolExecutor() as pool:
        enqueued = pool.submit(mail.enqueue, 17)
        lost = ingress.next_call()
        ingress.is_silent, ingress.stream = False, ingress.stream + 1
        assert enqueued.result(WAIT_S).id == lost.id
    assert ingress.next_call() == lost


def test_a_refusal_is_raised(ingress: FakeIngress, mail: Any) -> None:
    ingress.refusal = refusal(RefusedError("the disk is full"))
    with pytest.raises(RefusedError, match="the disk is full"):
        mail.enqueue(17)
    with pytest.raises(FunctionNotFoundError):
        RemoteFunction(ingress.client, "missing").enqueue()


def test_the_end_of_a_with_block_waits_for_no_delayed_job(ingress: FakeIngress, mail: Any) -> None:
    with ingress.client:
        jobs = [mail.options(delay_s=60)(1), mail.options(delay_s=60).enqueue(2)]
    assert {*ingress.states} == {job.id for job in jobs}
    assert all(isinstance(job.exception(0), NotRunningError) for job in jobs)


def test_only_the_first_job_warns_of_a_group_without_a_file(ingress: FakeIngress, mail: Any) -> None:
    ingress.client.peer.is_durable = False
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        mail.enqueue(1)
        mail.enqueue(2)
    assert [(each.filename, "--kvs-path" in str(each.message)) for each in caught] == [(__file__, True)]


def test_a_job_names_its_shared_values_and_the_client_drops_its_own_holds(
    ingress: FakeIngress, mail: Any, kvs: KvsClient
) -> None:
    used, unrelated = ingress.client.share("used"), ingress.client.share("unrelated")
    mail.enqueue([used])
    assert ingress.next_call().header.needs == [used.key]
    del used
    eventually(lambda: ingress.dropped_holds)
    assert ingress.dropped_holds == [folder_of_program(ingress.client.calls.program) + "0"]
    assert kvs.existing([unrelated.key])


def test_wrong_schedules_and_filters_are_refused_here(ingress: FakeIngress, mail: Any) -> None:
    client = ingress.client
    with pytest.raises(BadMessageError, match="cannot have the options `key`, `delay_s` or `at`"):
        client.schedule("a", mail.options(key="k"), "* * * * *")
    with pytest.raises(BadMessageError, match="cannot take a future"):
        client.schedule("a", mail, "* * * * *", args=(mail(1),))
    with pytest.raises(BadMessageError, match="must be a tuple"):
        client.schedule("a", mail, "* * * * *", args="text")
    with pytest.raises(TypeError, match="missing a required argument"):
        client.schedule("a", lambda x: x, "* * * * *")
    with pytest.raises(BadMessageError, match="one of waiting, running"):
        client.jobs(state="lost")
    with pytest.raises(BadMessageError, match="timezone-aware"):
        client.jobs(since=datetime(2030, 1, 1))


def test_a_cloudburst_scheduler_refuses_jobs_in_words(client: Client) -> None:
    remote: Any = RemoteFunction(client, "mail")
    calls = [remote.options(delay_s=1), remote.options(limit="a"), remote.options(lock="a")]
    for refused in (*calls, remote.enqueue, client.jobs, client.schedules):
        with pytest.raises(BadMessageError, match="a Cloudburst scheduler"):
            refused()
