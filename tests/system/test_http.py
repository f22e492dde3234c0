"""HTTP requests to a real group."""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import schemathesis
from hypothesis import HealthCheck, given, settings

import ray_sched
from ray_sched.cli import group_status
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from tests.system.conftest import CONFIG
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

HEADERS = {"Authorization": f"Bearer {CONFIG.web.token}"}


@pytest.fixture
def http(group: Group) -> Iterator[httpx.Client]:
    address = f"http://{CONFIG.host}:{CONFIG.web.port}"
    with httpx.Client(base_url=address, headers=HEADERS, timeout=60) as http:
        yield http


@pytest.fixture(scope="module", autouse=True)
def functions(client: Client) -> Iterator[None]:
    def power(base: int, exponent: int = 2) -> int:
        """Return the power.

        Not in the API.
        """
        return base**exponent

    def wait(seconds: float) -> str:
        time.sleep(seconds)
        return "waited"

    def counted(path: str, failures: int = 0) -> int:
        with open(path, "ab") as file:
            file.write(b".")
            if (runs := file.tell()) <= failures:
                raise ValueError("private")
        return runs

    def anything(text: str, number: int = 1, *, options: dict[str, bool] | None = None) -> list[str]:
        return [text, str(number), str(options)]

    def incr(library: object, x: int) -> int:
        return x + 1

    def double(library: object, x: int) -> int:
        return x * 2

    raised = client.function(power, name="power")
    client.function(wait, name="wait")
    client.function(counted, name="counted")
    client.function(lambda size: b"\x89PNG\r\n\x1a\n" + bytes(size), name="picture")
    length = client.function(len, name="length")
    client.dag(lambda text: raised(length(text)), name="power_of_length")
    client.function(anything, name="anything")
    client.register(incr, "incr")
    client.register(double, "double")
    client.register_dag("both", ["incr", "double"], [("incr", "double")])
    yield
    client.delete_dag("both")


def events(http: httpx.Client, path: str) -> Iterator[Any]:
    with http.stream("GET", path) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        for line in response.iter_lines():
            if line:
                yield json.loads(line.removeprefix("data: "))


def test_functions_and_dags_are_called_with_json(http: httpx.Client) -> None:
    assert http.post("/functions/power", json=[3]).json() == 9
    assert http.post("/functions/power", json={"exponent": 3, "base": 2}).json() == 8
    assert http.post("/functions/incr", content="[1]").json() == 2
    assert http.post("/dags/both", json={"incr": [20]}).json() == 42
    assert http.post("/dags/power_of_length", json=["four"]).json() == 16


def test_bytes_are_sent_and_received_as_they_are(http: httpx.Client) -> None:
    picture = http.post("/functions/picture", json=[8])
    assert picture.headers["content-type"] == "image/png"
    assert len(picture.content) == 16
    headers = {"Content-Type": "application/octet-stream"}
    assert http.post("/functions/length", content=b"four", headers=headers).json() == 4


@pytest.mark.parametrize(
    ("path", "arguments", "status", "detail"),
    [
        ("/functions/nobody", [], 404, "no such function is registered"),
        ("/functions/power", [], 422, "missing a required argument: 'base'"),
        ("/functions/power", {"bass": 1}, 422, "missing a required argument: 'base'"),
        ("/functions/power", 5, 422, "JSON array"),
        ("/functions/power", [2, "b"], 422, "exponent: Input should be a valid integer"),
        ("/functions/power", [0, -1], 500, "ZeroDivisionError: "),
        ("/functions/wait?timeout_s=0.1", [0.5], 504, "no result after 0.1 s"),
        ("/dags/nobody", {}, 404, "no DAG 'nobody' exists"),
        ("/dags/both", {"other": [1]}, 422, "has no function 'other'"),
        ("/dags/both", {}, 422, "missing a required argument"),
        ("/dags/both", 1, 422, "JSON object"),
        ("/dags/both", [1], 422, "has no function 'both/arguments~'"),
        ("/dags/power_of_length", [], 422, "missing a required argument: 'text'"),
    ],
)
def test_errors_are_problem_details(
    http: httpx.Client, path: str, arguments: Any, status: int, detail: str
) -> None:
    response = http.post(path, json=arguments)
    assert response.headers["content-type"] == "application/problem+json"
    problem = response.json()
    assert (response.status_code, problem["status"]) == (status, status), problem
    assert detail in problem["detail"]
    assert ("traceback" in problem) == (status == 500)


def test_a_call_is_followed_until_its_result(http: httpx.Client) -> None:
    assert http.get("/calls/nothing").status_code == 404  # the first question takes longest
    started = http.post("/functions/wait?wait=false", json=[2.0])
    assert started.status_code == 202
    path = f"/calls/{started.json()['id']}"
    states = list(events(http, f"{path}/events"))
    assert [state["state"] for state in states][-2:] == ["running", "done"]
    assert http.get(path).json() == states[-1]
    assert states[-1]["result"] == "waited"


def test_a_call_whose_large_result_was_delivered_is_done(http: httpx.Client, client: Client) -> None:
    client.function(lambda: "x" * 2_000_000, name="delivered")
    assert len(http.post("/functions/delivered", json=[]).json()) == 2_000_000
    [call] = http.get("/api/calls?search=delivered&limit=1").json()["calls"]
    assert [http.get(f"/calls/{call['id']}").json()["state"] for _ in range(3)] == ["done"] * 3


def test_a_job_waits_for_its_time_and_a_failed_one_runs_again(http: httpx.Client, tmp_path: Path) -> None:
    assert http.get("/healthz", headers={"Authorization": ""}).json() == {"takes_calls": True}
    assert http.post("/functions/power?delay_s=0.1", json=[3]).json() == 9
    later = http.post("/functions/power?wait=false&delay_s=86400", json=[3]).headers["location"]
    assert http.get(later).json()["state"] == "waiting"
    assert http.post(f"{later}/retry").status_code == 422
    assert http.delete(later).json()["state"] == "cancelled"
    job = http.post("/functions/counted?wait=false", json=[str(tmp_path / "runs"), 1]).headers["location"]
    eventually(lambda: http.get(job).json()["state"] == "failed")
    assert http.post(f"{job}/retry").status_code == 202
    assert http.get(job).json()["state"] != "failed"
    eventually(lambda: http.get(job).json().get("result") == 2)
    id = job.rpartition("/")[2]
    listed = http.get("/api/calls", params={"search": id}).json()["calls"]
    assert [call["state"] for call in listed if call["id"] == id] == ["done"]


def test_a_call_has_the_options_of_its_decorator(http: httpx.Client, client: Client, tmp_path: Path) -> None:
    def fail(path: str) -> None:
        with open(path, "a") as file:
            file.write(".")
        raise KeyError

    for number, (options, query, runs) in enumerate(
        [
            ({"retries": 2}, "", 3),
            ({"retries": 2}, "?retries=0", 1),
            ({"retries": 2, "retry_on": OSError}, "", 1),
        ]
    ):
        declared = ray_sched.function(fail, name="declared", **options)
        assert client.submit(declared, "/dev/null").exception()
        assert http.post(f"/functions/declared{query}", json=[f"{tmp_path}/{number}"]).status_code == 500
        assert (tmp_path / str(number)).read_text() == "." * runs


@pytest.mark.nightly
def test_a_running_call_is_cancelled(http: httpx.Client) -> None:
    path = f"/calls/{http.post('/functions/wait?wait=false', json=[60]).json()['id']}"
    eventually(lambda: http.get(f"/api{path}").json()["arguments"], "an executor has read its arguments")
    assert http.delete(path).json()["state"] == "cancelled"
    for state in events(http, f"{path}/events"):
        last = state["state"]
    assert last == "cancelled"
    call = {}

    def has_its_run() -> bool:
        """The executor knows of it before its end, and again after its restart."""
        call.update(http.get(f"/api{path}").json())
        return bool(call["steps"][1:])

    eventually(has_its_run, "the executor answers")
    assert (call["state"], call["error"]) == ("cancelled", "was cancelled while it ran")
    assert [step["what"] for step in call["steps"]] == ["waited", "wait"]


def test_a_waiting_call_is_cancelled(http: httpx.Client) -> None:
    calls = [http.post("/functions/wait?wait=false", json=[3]) for _ in range(CONFIG.executor.count + 1)]
    paths = [f"/calls/{call.json()['id']}" for call in calls]
    assert http.get(paths[-1]).json()["state"] == "waiting"
    assert any("is queued" in reason for reason in http.get(f"/api{paths[-1]}").json()["why"])
    http.delete(paths[-1])
    for state in events(http, f"{paths[-1]}/events"):
        last = state["state"]
    assert last == http.get(f"/api{paths[-1]}").json()["state"] == "cancelled"


def test_the_page_sees_the_group_and_its_calls(http: httpx.Client, group: Group) -> None:
    assert group.status()[names.WEB]["url"] == f"http://{CONFIG.host}:{CONFIG.web.port}/?token=secret"
    assert http.post("/dags/both", json={"incr": [1]}).json() == 4
    live = http.get("/api/live").json()
    assert (live["group"], live["queue"]["calls"]) == (CONFIG.host, 0)
    assert {executor["type"] for executor in live["executors"]} == {"CPU"}
    assert live["rates"]["p50_ms"] > 0
    functions = {function["name"]: function for function in live["functions"]}
    assert functions["power"]["signature"] == "(base: int, exponent: int = 2) -> int"
    assert functions["incr"]["p99_ms"] > 0
    [dag] = [dag for dag in live["dags"] if dag["name"] == "both"]
    assert dag["links"] == [["incr", "double"]]
    assert all(dag["pinned_on"][function] for function in ("incr", "double"))
    assert dag["p50_ms"] > 0

    latest = http.get("/api/calls?search=BOTH&limit=1").json()["calls"][0]
    assert (latest["name"], latest["state"]) == ("both", "done")
    call = http.get(f"/api/calls/{latest['id']}").json()
    assert [step["what"] for step in call["steps"]] == ["waited", "incr", "double"]
    assert any("call" in event["text"] for event in call["events"])


@pytest.mark.nightly
def test_the_server_does_what_its_openapi_document_says(http: httpx.Client) -> None:
    document = http.get("/openapi.json").json()
    assert document["paths"]["/functions/power"]["post"]["description"] == "Return the power."
    assert f"-d &#x27;[1]&#x27; http://{CONFIG.host}:8266/functions/power<" in http.get("/docs").text
    schema = schemathesis.openapi.from_dict(document).include(path_regex="anything|/dags/both|/calls/{id}$")
    for found in schema.get_all_operations():

        @settings(max_examples=3, deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(case=found.ok().as_strategy())
        def check(case: schemathesis.Case) -> None:
            (case.query or {}).pop("delay_s", None)  # the request would wait for up to 30 years
            (case.query or {}).pop("retry_delay_s", None)  # no schema can say that its numbers ascend
            answer = case.call(base_url=str(http.base_url), headers=HEADERS)
            if "which no node has" not in answer.text:  # nor which sizes fit
                case.validate_response(answer)

        check()


def test_a_dag_is_deleted(http: httpx.Client, client: Client) -> None:
    client.register_dag("short_lived", ["incr"])
    assert http.delete("/dags/short_lived").status_code == 204
    assert http.delete("/dags/short_lived").status_code == 404


def test_generators_send_events_or_lines_and_stop_with_their_reader(
    client: Client, http: httpx.Client
) -> None:
    @client.function(name="countdown")
    def countdown(first: int, last: int = 1):
        try:
            yield from (6 // number for number in range(first, last - 1, -1))
        finally:
            ray_sched.library().set("countdowns").add(first)

    events = http.post("/functions/countdown", json=[2])
    assert events.text == "data: 3\n\ndata: 6\n\n" and "text/event-stream" in events.headers["content-type"]
    assert http.post("/functions/countdown", json=[0]).text == ""
    assert http.post("/functions/countdown", json=[0, 0]).status_code == 500
    assert http.post("/functions/countdown", json=[1, 0]).text.startswith("data: 6\n\nevent: error\ndata: {")
    lines = http.post("/functions/countdown", json=[2, 0], headers={"Accept": "application/x-ndjson"})
    *items, error = map(json.loads, lines.text.splitlines())
    assert items == [3, 6] and error["ray_sched_error"]["status"] == 500
    with http.stream("POST", "/functions/countdown", json=[10**9]) as endless:
        assert next(endless.iter_lines()) == "data: 0"
    eventually(lambda: 10**9 in client.set("countdowns"), "the generator is closed")


def test_the_page_has_counts_arguments_and_states(client: Client, http: httpx.Client) -> None:
    def counts() -> list[tuple[int, int, int]]:
        functions = http.get("/api/live").json()["functions"]
        return [
            (each["done"], each["waiting"], each["failed"]) for each in functions if each["name"] == "inverse"
        ]

    inverse = client.function(lambda x, *, note="": 1 / x, name="inverse")
    assert isinstance(inverse(0, note=["a", 2.5]).exception(60), ZeroDivisionError)
    wanted = {"name": "inverse", "state": "failed"}
    assert inverse(1).result(60) == 1
    eventually(lambda: http.get("/api/calls", params=wanted).json()["calls"], "the executor has noted it")
    (failed,) = http.get("/api/calls", params=wanted).json()["calls"]
    assert failed["arguments"] == "0, note=['a', 2.5]"
    list(client.map(inverse, range(-200, 200), errors="return"))
    eventually(lambda: counts() == [(400, 0, 2)], details=counts)


def last_state(http: httpx.Client, call_id: str) -> Any:
    return [*events(http, f"/calls/{call_id}/events")][-1]


def test_calls_have_retries_and_time_limits(http: httpx.Client, tmp_path: Path) -> None:
    assert http.post("/functions/counted?retries=2&priority=1", json=[f"{tmp_path}/a", 2]).json() == 3
    assert http.post("/functions/counted?retries=1", json=[f"{tmp_path}/b", 2]).status_code == 500
    id = http.post("/functions/counted?retries=2&wait=false", json=[f"{tmp_path}/c", 2]).json()["id"]
    assert last_state(http, id) == {"id": id, "state": "done", "result": 3, "attempts": 3}
    late = http.post("/functions/wait?time_limit_s=0.1", json=[60])
    assert (late.status_code, late.json()["title"]) == (504, "The function ran for too long")


def test_a_call_that_waits_for_its_next_attempt_is_shown_and_cancelled(
    http: httpx.Client, group: Group, tmp_path: Path
) -> None:
    id = http.post("/functions/counted?retries=99&wait=false", json=[f"{tmp_path}/a", 99]).json()["id"]
    eventually(lambda: "next_attempt_at" in http.get(f"/calls/{id}").json(), "it pauses")
    eventually(lambda: id in group_status.as_tables(group_status.of_group(group)), "status lists it")
    eventually(lambda: "of 100 begins in" in str(group.why(id)), "why shows the pause")
    trace = str(group.why(id))
    assert "attempt 1 has failed: ValueError" in trace and "private" not in trace
    state = http.delete(f"/calls/{id}").json()
    assert state["state"] == "cancelled" and state["attempts"] >= (tmp_path / "a").stat().st_size > 0


def test_a_dag_with_branches_is_one_call_with_attempts(
    http: httpx.Client, client: Client, tmp_path: Path
) -> None:
    client.register_dag("branches", ["counted", "incr", "power"], [("counted", "power"), ("incr", "power")])
    arguments = {"counted": [f"{tmp_path}/a", 1], "incr": [2]}
    id = http.post("/dags/branches?retries=1&wait=false", json=arguments).json()["id"]
    assert last_state(http, id) == {"id": id, "state": "done", "result": 8, "attempts": 2}
    [listed] = http.get("/api/calls", params={"search": id}).json()["calls"]
    assert (listed["name"], listed["error"]) == ("branches", "") and listed["executor"]
    steps = http.get(f"/api/calls/{id}").json()["steps"]
    assert [bool(step["error"]) for step in steps if step["what"] == "counted"] == [True, False]
    client.delete_dag("branches")


def test_requests_with_one_key_run_once(http: httpx.Client, tmp_path: Path) -> None:
    def post(query: str, path: str = "a") -> httpx.Response:
        headers = {"Idempotency-Key": tmp_path.name}
        return http.post(f"/functions/counted{query}", json=[f"{tmp_path}/{path}"], headers=headers)

    id = post("?wait=false").json()["id"]
    assert post("").json() == post("?retries=1").json() == 1
    assert post("?wait=false").json() == {"id": id}
    assert last_state(http, id)["result"] == 1
    for refused in post("", "b"), post("?wait=false", "b"):
        assert refused.status_code == 422 and "had different arguments" in refused.json()["detail"]
    assert [(each.name, each.read_text()) for each in tmp_path.iterdir()] == [("a", ".")]


def test_a_refusal_is_the_answer_also_without_waiting(http: httpx.Client) -> None:
    assert http.post("/dags/nobody?wait=false", json={}).status_code == 404


def test_calls_of_other_programs_are_followed(http: httpx.Client, client: Client) -> None:
    call = client.function("wait")(0.3)
    eventually(lambda: http.get(f"/calls/{call.id}").status_code == 200, "the Ingress has it")
    assert last_state(http, call.id) == {"id": call.id, "state": "done", "attempts": 1}
    failed = client.function("power")("a")
    assert isinstance(failed.exception(60), TypeError)
    state = http.get(f"/calls/{failed.id}").json()
    assert state["state"] == "failed" and state["error"].startswith("TypeError: unsupported operand")
    assert http.get("/calls/both").status_code == 404, "a key of the store, but no call"


@pytest.mark.parametrize("role", [names.WEB, names.INGRESS])
@pytest.mark.nightly
def test_calls_are_found_after_a_restart(
    http: httpx.Client, client: Client, group: Group, tmp_path: Path, role: str
) -> None:
    def gate(path: str) -> str:
        while not os.path.exists(path):
            time.sleep(0.02)
        return "open"

    def state() -> Any:
        try:
            return http.get(f"/calls/{running}").json().get("state")
        except httpx.TransportError:
            return None

    client.function(gate, name="gate")
    ended = http.post("/functions/power?wait=false", json=[3]).json()["id"]
    assert last_state(http, ended)["result"] == 9
    running = http.post("/functions/gate?wait=false", json=[f"{tmp_path}/gate"]).json()["id"]
    eventually(lambda: state() == "running")
    os.kill(pid := group.status()[role]["pid"], signal.SIGKILL)
    eventually(lambda: group.status()[role].get("pid", pid) != pid and state() == "running", "it is back")
    assert http.get(f"/calls/{ended}").json()["result"] == 9
    states = events(http, f"/calls/{running}/events")
    assert next(states)["state"] == "running"
    (tmp_path / "gate").touch()
    assert [each["result"] for each in states] == ["open"]
