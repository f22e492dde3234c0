"""Jobs, idempotency keys, locks, limits, schedules and apps mean the same through every member."""

from __future__ import annotations

import json
import re
import time
import warnings
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.client.transport.replies import response_in
from ray_sched.errors import NotPrimaryError, NotRunningError, TimedOutError
from ray_sched.observe import timeline
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.message_types import LIST_JOBS
from tests.addresses import module_addresses
from tests.commands import run
from tests.members.traffic import WITHOUT_STORE, Members, Traffic
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.slow,
    pytest.mark.cluster,
    pytest.mark.usefixtures("without_extras"),
    pytest.mark.timeout(600),
]

MEMBER, PRIMARY = module_addresses(__name__, 2)
APP = """
import ray_sched

@ray_sched.function(name="shop_price")
def price(x):
    return 2 * x

@ray_sched.function(name="shop_words")
def words(number):
    yield from range(number)
"""


@pytest.fixture(scope="module")
def members(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Members]:
    folder = tmp_path_factory.mktemp("members")
    with pytest.MonkeyPatch.context() as patch, closing(Members([PRIMARY, MEMBER], folder)) as members:
        patch.setenv("RAY_SCHED_STATE_DIR", str(folder))
        patch.setenv("RAY_SCHED_WEB_TOKEN", "secret")
        yield members


@pytest.fixture(scope="module")
def http(members: Members) -> Iterator[httpx.Client]:
    """Starts both groups, and returns a client of the member's web server."""
    members.up(PRIMARY)
    url = re.findall(r"http://[\d.]+:\d+", members.up(MEMBER))[0]
    members.wait_until_all_are_known()
    with httpx.Client(base_url=url, headers={"Authorization": "Bearer secret"}, timeout=WAIT_S) as http:
        yield http


@pytest.fixture(params=[MEMBER, f"{MEMBER}:{ports.RELAY}"], ids=["direct", "relay"])
def member(http: httpx.Client, request: pytest.FixtureRequest) -> Iterator[Client]:
    with closing(ray_sched.connect(request.param, timeout_s=WAIT_S)) as client:
        yield client


@pytest.fixture
def primary(http: httpx.Client) -> Iterator[Client]:
    with closing(ray_sched.connect(PRIMARY, timeout_s=WAIT_S)) as client:
        yield client


def count(file: str, seconds: float = 0.0) -> str:
    """Count a run, and return the host of the executor's group."""
    from ray_sched.runtime import nesting

    with open(file, "a") as runs:
        print("begin", file=runs, flush=True)
        time.sleep(seconds)
        print("end", file=runs)
    return nesting.home.host  # type: ignore[union-attr]


def test_plain_calls_stay_and_jobs_go_to_the_primary(member: Client, primary: Client, tmp_path: Path) -> None:
    counted, file = member.function(count), str(tmp_path / "runs")
    assert {*member.map(count, [file] * 5)} == {counted(file).result(WAIT_S)} == {MEMBER}
    job = counted.enqueue(file)
    assert job.result(WAIT_S) == primary.future(job.id).result(WAIT_S) == PRIMARY
    assert job.id in [each.id for each in member.jobs()]
    assert member.submit(str.split, counted.enqueue(file), ".").result(WAIT_S) == PRIMARY.split(".")
    assert member.function(len).enqueue(counted(file)).result(WAIT_S) == len(MEMBER)

    later = primary.function(count).options(delay_s=3600).enqueue(file)
    assert not member.future(later.id).done() and member.cancel(later.id)

    def nested() -> Any:
        return ray_sched.connect().function(count).enqueue(file).result()

    assert member.submit(nested).result(WAIT_S) == PRIMARY


def test_a_pause_through_a_member_is_the_primarys(
    member: Client, primary: Client, http: httpx.Client, tmp_path: Path
) -> None:
    counted = member.function(count, name="paused")
    member.pause("paused")
    job = counted.enqueue(str(tmp_path / "runs"))
    assert primary.pauses() == member.pauses() == {"paused": 1}
    assert json.loads(run("status", "--json", "--host", MEMBER).stdout)["pauses"] == [
        {"name": "paused", "held": 1}
    ]
    assert http.delete("/api/pauses/paused").status_code == 204
    assert job.result(WAIT_S) == PRIMARY


def test_a_key_a_lock_and_a_limit_apply_once(member: Client, primary: Client, tmp_path: Path) -> None:
    member.function(count, name="count")
    member.limit("one", concurrency=1)
    options: Any
    for options, runs in ({"key": tmp_path.name}, 1), ({"lock": "one"}, 4), ({"limit": "one"}, 4):
        file = tmp_path / next(iter(options))
        calls = [each.function("count").options(**options)(str(file), 0.05) for each in (member, primary) * 2]
        assert {call.result(WAIT_S) for call in calls} == {PRIMARY}
        assert file.read_text().split() == ["begin", "end"] * runs


def test_a_job_runs_the_code_that_its_client_has_just_registered(member: Client) -> None:
    for version in range(5):
        assert member.function(lambda v=version: v, name="version").enqueue().result(WAIT_S) == version


def test_other_clients_see_a_change_at_once(http: httpx.Client, member: Client, primary: Client) -> None:
    for version in range(5):
        primary.function(lambda v=version: v, name="shared")
        assert http.post("/functions/shared", json=[]).json() == version
        member.register_dag("of_shared", ["shared"])
        assert primary.call_dag("of_shared").result(WAIT_S) == version
        member.delete_dag("of_shared")


def test_why_and_logs_find_a_job_through_the_member(http: httpx.Client, primary: Client) -> None:
    job = primary.function(lambda: print("at the primary")).enqueue()
    job.result(WAIT_S)
    assert "last event" in run("why", job.id, "--host", f"{MEMBER}:{ports.RELAY}").stdout
    assert "at the primary" in run("logs", job.id, "--host", f"{MEMBER}:{ports.RELAY}").stdout
    details = http.get(f"/api/calls/{job.id}").json()
    assert details["events"] and "at the primary" in "".join(details["prints"])


def test_a_timeline_has_the_attempts_at_both(member: Client, tmp_path: Path) -> None:
    remote = member.function(lambda x: x)
    calls = [remote(1), remote.enqueue(2)]
    assert [each.result(WAIT_S) for each in calls] == [1, 2]
    of_client, of_command = tmp_path / "client.json", tmp_path / "command.json"
    member.timeline(of_client)
    assert run("timeline", str(of_command), "--host", PRIMARY).returncode == 0
    for file in of_client, of_command:
        nodes = {each.id: timeline.node_of(each.executor) for each in timeline.read(str(file)).attempts}
        assert [nodes.get(each.id) for each in calls] == [MEMBER, PRIMARY]


def test_a_call_with_an_input_at_the_member_keeps_its_place(member: Client, tmp_path: Path) -> None:
    def note(text: str) -> None:
        with (tmp_path / "order").open("a") as file:
            file.write(text)

    slow, locked = (
        member.function(lambda: time.sleep(0.5) or "1"),
        member.function(note).options(lock="order"),
    )
    for call in [locked(slow()), locked("2"), locked("3")]:
        call.result(WAIT_S)
    assert (tmp_path / "order").read_text() == "123"


def test_a_cancel_of_a_program_reaches_its_calls_at_both(primary: Client) -> None:
    with closing(ray_sched.connect(MEMBER, timeout_s=WAIT_S)) as member:
        sleep = member.function(time.sleep)
        calls = [sleep(600), sleep.options(lock="long")(600), sleep.options(lock="long")(600)]
        eventually(lambda: calls[0].running() and calls[1].running())
        assert len({call.id for call in calls}) == 3
        assert run("cancel", calls[0].id.partition("-")[0], "--host", PRIMARY).returncode == 0
        eventually(lambda: all(call.done() for call in calls))


def test_a_job_waits_for_the_setup_that_its_client_has_just_registered(primary: Client) -> None:
    with closing(ray_sched.connect(MEMBER, timeout_s=WAIT_S)) as member:
        for version in range(2):
            function = member.function(lambda v=version: v, name="with_setup", setup=lambda: None)
            assert function.enqueue().result(WAIT_S) == version
        member.remove("with_setup")


def test_schedules_are_the_primary_s(member: Client, primary: Client) -> None:
    member.schedule("yearly", member.function(lambda: None, name="nothing"), "@yearly")
    assert [each.name for each in primary.schedules()] == ["yearly"]
    assert "yearly" in run("schedules", "--host", MEMBER).stdout
    assert member.unschedule("yearly") and not primary.schedules()


def test_an_app_serves_through_the_member(
    http: httpx.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.py").write_text(APP)
    deployed = run("deploy", "shop", "--host", MEMBER)
    assert deployed.returncode == 0, deployed.stderr
    for host in MEMBER, f"{MEMBER}:{ports.RELAY}":
        with closing(ray_sched.connect(host, timeout_s=WAIT_S)) as member:
            assert [*member.map(member.function("shop_price"), range(50))] == [*range(0, 100, 2)]
            assert member.function("shop_price")(4).result(WAIT_S) == 8
            assert [*member.function("shop_words").stream(500)] == [*range(500)]
    assert http.post("/functions/shop_price", json=[21]).json() == 42
    assert http.get("/healthz?app=shop").status_code == 200
    assert "shop" in run("apps", "--host", MEMBER).stdout


def test_http_at_the_member_has_the_primary_s_jobs(
    http: httpx.Client, primary: Client, tmp_path: Path
) -> None:
    primary.function(count, name="count")
    file, key = tmp_path / "runs", {"Idempotency-Key": "order-17"}
    assert [http.post("/functions/count", json=[str(file)], headers=key).json() for _ in "12"] == [
        PRIMARY
    ] * 2
    assert file.read_text().split() == ["begin", "end"]
    id = http.post("/functions/count?wait=false&delay_s=3600", json=[str(file)]).json()["id"]
    assert id in [job.id for job in primary.jobs(state="waiting")]
    assert http.get(f"/calls/{id}").json()["state"] == "waiting"
    assert http.delete(f"/calls/{id}").json()["state"] == "cancelled"


def test_a_member_names_the_primary_in_its_refusal(member: Client) -> None:
    call = cb.FunctionCall(name="shop_price").SerializeToString()
    reply = member._connection.request(ports.FUNCTION_CALL, [b"", LIST_JOBS], "list", WAIT_S)
    with pytest.raises(NotPrimaryError, match=PRIMARY):
        response_in(reply, "list")
    reply = member._connection.request(ports.FUNCTION_CALL, [call, WANTS_REASON], "call", WAIT_S)
    assert not cb.GenericResponse.FromString(reply[0]).success


def test_status_lists_the_members(http: httpx.Client) -> None:
    def members() -> set[tuple[str, bool]]:
        state = json.loads(run("status", "--json", "--host", f"{PRIMARY}:{ports.RELAY}").stdout)
        return {(each["address"], each["is_primary"]) for each in state["members"] if each["is_live"]}

    eventually(lambda: members() == {(PRIMARY, True), (MEMBER, False)})
    assert re.search(rf"{MEMBER} +joined +live", run("status", "--host", f"{MEMBER}:{ports.RELAY}").stdout)


def test_a_timeline_has_each_attempt_once_after_a_failover(
    members: Members, member: Client, tmp_path: Path
) -> None:
    job = member.function(abs).enqueue(-1)
    assert job.result(WAIT_S) == 1
    members.kill(MEMBER)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("error", UserWarning)
            member.timeline(tmp_path / "run.json")
        command = run("timeline", str(tmp_path / "command.json"), "--host", PRIMARY)
    finally:
        members.up(MEMBER)
        members.wait_until_all_are_known()
    for file in "run.json", "command.json":
        assert [each.id for each in timeline.read(str(tmp_path / file)).attempts].count(job.id) == 1
    assert f"warning: the attempts of member {MEMBER} are missing" in command.stderr


def test_clients_continue_through_a_restart_of_the_member_and_the_end_of_the_primary(
    members: Members, http: httpx.Client, tmp_path: Path
) -> None:
    """This comes last."""
    with (
        closing(Traffic(MEMBER, tmp_path / "direct", 1)) as direct,
        closing(Traffic(f"{MEMBER}:{ports.RELAY}", tmp_path / "relayed", 2)) as relayed,
    ):
        direct.check_each()
        unread = relayed.client.submit(bytes, 4 << 20)
        backlog = [direct.client.submit(count, str(tmp_path / "backlog"), 0.1) for _ in range(100)]
        with direct, relayed:
            members.stop(MEMBER)
        members.up(MEMBER)
        members.wait_until_all_are_known()
        assert direct.errors == relayed.errors == []
        assert {each.result(WAIT_S) for each in backlog} == {MEMBER, PRIMARY}
        assert (tmp_path / "backlog").read_text().count("begin") == 100
        assert len(unread.result(WAIT_S)) == 4 << 20
        for each in direct, relayed:
            each.check_each()

        one = direct.client.function(lambda: 1, name="one")
        members.kill(PRIMARY)
        for each in direct, relayed:  # the member's new executors have none of their code
            eventually(lambda each=each: each.client.submit(abs, 1).exception(WAIT_S) is None)
            each.check_each(WITHOUT_STORE)
            each.check_guarantees()
        with pytest.raises((NotRunningError, TimedOutError), match=f"primary.* {PRIMARY}"):
            one.enqueue()
        with pytest.warns(UserWarning, match="lacks the attempts of the primary"):
            direct.client.timeline(tmp_path / "run.json")
        assert timeline.read(str(tmp_path / "run.json")).attempts
        assert http.get("/healthz").json()["reason"] == "the key-value store is not responding"
