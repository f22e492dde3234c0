"""What a web team needs around a request, in a real group: types, statuses, load, and call tokens."""

from __future__ import annotations

import asyncio
import io
import json
import os
import pickle
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import httpx
import pytest
from click.testing import CliRunner
from PIL import Image, ImageStat

import ray_sched
from ray_sched.cli.main import main
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.web.tokens import RECORDS
from tests.system.conftest import CONFIG
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

Connect = Callable[[str], httpx.Client]


@pytest.fixture
def connect(group: Group) -> Iterator[Connect]:
    address = f"http://{CONFIG.host}:{CONFIG.web.port}"
    with ExitStack() as stack:
        yield lambda token: stack.enter_context(
            httpx.Client(base_url=address, headers={"Authorization": f"Bearer {token}"}, timeout=120)
        )


@pytest.fixture
def http(connect: Connect) -> httpx.Client:
    return connect(CONFIG.web.token)


@pytest.fixture(scope="module", autouse=True)
def functions(client: Client) -> None:
    def note(path: str) -> None:
        Path(path).touch()

    def refuse(status: int) -> None:
        raise ray_sched.HttpError(status, "no such order") if status else KeyError("order")

    client.function(note, name="note")
    client.function(refuse, name="refuse")
    client.function(lambda x: repr(x), name="shown")  # noqa: PLW0108


@contextmanager
def busy_executors(client: Client, folder: Path) -> Iterator[None]:
    def block(number: int) -> None:
        (folder / f"began {number}").touch()
        while not (folder / "open").exists():
            time.sleep(0.02)

    calls = []
    try:
        for number in range(CONFIG.executor.count):
            calls.append(client.submit(block, number))
            eventually((folder / f"began {number}").exists)
        yield
    finally:
        (folder / "open").touch()
        for call in calls:
            call.result(120)


def states(http: httpx.Client, name: str, limit: int) -> list[str]:
    calls = http.get("/api/calls", params={"name": name, "limit": limit}).json()["calls"]
    return sorted(call["state"] for call in calls)


def ended(http: httpx.Client, path: str) -> Any:
    return json.loads(http.get(f"{path}/events").text.split("data: ")[-1])


def test_the_typed_function_of_a_script_without_pydantic(http: httpx.Client) -> None:
    script = f"""
from __future__ import annotations
import dataclasses, datetime, sys, ray_sched

@dataclasses.dataclass
class Visit:
    day: datetime.date
    nights: int = 1

def leaves(stay: Visit) -> datetime.date:
    return stay.day.fromordinal(stay.day.toordinal() + stay.nights)

with ray_sched.connect({CONFIG.host!r}) as client:
    assert client.function(leaves, name="leaves")(Visit(datetime.date(2030, 1, 1))).result().day == 2
assert "pydantic" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=240)
    stay = {"day": "2030-01-31", "nights": "2"}
    assert http.post("/functions/leaves", json=[stay]).json() == "2030-02-02"
    job = http.post("/functions/leaves?wait=false", json={"stay": stay}).headers["location"]
    assert ended(http, job)["result"] == "2030-02-02"
    wrong = http.post("/functions/leaves", json=[{"day": "soon"}])
    assert wrong.status_code == 422 and wrong.json()["detail"].startswith("stay.day: ")
    assert http.get("/openapi.json").json()["components"]["schemas"]["Visit"]["required"] == ["day"]


def test_a_dag_has_the_types_of_its_own_parameters(http: httpx.Client, client: Client) -> None:
    year, add = client.function(lambda day: day.year), client.function(lambda a, b: a + b)

    def years(first: date, second: date) -> int:
        return add(year(first), year(second))

    client.dag(years, name="years")
    assert http.post("/dags/years", json=["2000-01-01", "0030-01-01"]).json() == 2030
    assert http.post("/dags/years", json=["2000-01-01", "x"]).json()["detail"].startswith("second: ")
    client.delete_dag("years")


def test_a_function_chooses_its_status(http: httpx.Client, client: Client) -> None:
    problem = {"type": "about:blank", "title": "Not Found", "status": 404, "detail": "no such order"}
    response = http.post("/functions/refuse", json=[404])
    assert (response.status_code, response.json()) == (404, problem)
    assert http.post("/functions/refuse", json=[499]).status_code == 499
    state = ended(http, http.post("/functions/refuse?wait=false&retries=3", json=[409]).headers["location"])
    assert (state["state"], state["status"], state["attempts"]) == ("failed", 409, 1)
    error = client.function("refuse")(404).exception(120)
    assert isinstance(error, ray_sched.HttpError) and (error.status, error.detail) == (404, "no such order")


def request(function: str, path: Path, header: str = "") -> bytes:
    body = json.dumps([str(path)])
    return (
        f"POST /functions/{function} HTTP/1.1\r\nHost: {CONFIG.host}\r\nContent-Length: {len(body)}\r\n"
        f"Authorization: Bearer {CONFIG.web.token}\r\n{header}\r\n{body}"
    ).encode()


def test_a_call_that_runs_goes_on_if_its_client_leaves(
    http: httpx.Client, client: Client, tmp_path: Path
) -> None:
    async def patient(folder: Path) -> None:
        (folder / "began").touch()
        while not (folder / "open").exists():
            await asyncio.sleep(0.02)

    client.function(patient, name="patient")
    with socket.create_connection((CONFIG.host, CONFIG.web.port)) as connection:
        connection.sendall(request("patient", tmp_path))
        eventually((tmp_path / "began").exists)
    assert http.post("/functions/shown", json=[1]).json() == "1"  # it follows the cancellation
    (tmp_path / "open").touch()
    eventually(lambda: states(http, "patient", 1) == ["done"])


def test_clients_that_leave_cancel_their_waiting_calls_without_a_key(
    http: httpx.Client, client: Client, tmp_path: Path
) -> None:
    requests = [request("note", tmp_path / f"left {number}") for number in range(18)]
    keyed = request("note", tmp_path / "keyed", f"Idempotency-Key: {tmp_path.name}\r\n")
    with busy_executors(client, tmp_path):
        with ExitStack() as connections:
            for each in [keyed, *requests]:
                connection = socket.create_connection((CONFIG.host, CONFIG.web.port))
                connections.enter_context(connection).sendall(each)
            eventually(lambda: states(http, "note", 19) == ["waiting"] * 19)
        eventually(lambda: states(http, "note", 19) == ["cancelled"] * 18 + ["waiting"])
    eventually((tmp_path / "keyed").exists)
    assert not [*tmp_path.glob("left *")]


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_max_waiting_refuses_requests_and_holds_python_calls_back(
    http: httpx.Client, client: Client, tmp_path: Path
) -> None:
    declared = ray_sched.function(lambda x: x, name="crowded", max_waiting=2)
    assert client.submit(declared, 0).result(120) == 0
    with busy_executors(client, tmp_path):
        jobs = [http.post("/functions/crowded?wait=false", json=[1]).headers["location"] for _ in range(2)]
        for query in "", "?wait=false":
            refused = http.post(f"/functions/crowded{query}", json=[1])
            assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
            assert "max_waiting" in refused.json()["detail"]
        assert http.post("/functions/crowded?max_waiting=9", json=[1]).status_code == 400
        with pytest.raises(ray_sched.QueueFullError):
            client.function("crowded").options(max_waiting=2).enqueue(1)
        later = client.submit(declared, 3)
    assert later.result(120) == 3 and [ended(http, job)["result"] for job in jobs] == [1, 1]


# --- call tokens ---


def command(*arguments: str, code: int = 0) -> str:
    result = CliRunner().invoke(main, ["token", *arguments, "--host", CONFIG.host])
    assert result.exit_code == code, result.output
    return result.output


def new_token(name: str) -> str:
    return command("new", name, "--allow", "shown", "--allow", "refuse").splitlines()[0]


@pytest.mark.nightly
def test_a_token_is_made_listed_and_revoked(connect: Connect, client: Client, group: Group) -> None:
    def status() -> int | None:
        with suppress(httpx.TransportError):
            return caller.get(job).status_code
        return None

    caller = connect(token := new_token("billing"))
    assert "already" in command("new", "billing", "--allow", "note", code=1)
    assert "a token name must have" in command("new", "a.b", "--allow", "note", code=1)
    assert "refuse, shown" in command("list") and token not in command("list", "--json")
    assert token.rpartition(".")[2].encode() not in (
        client.kvs.get_bytes(RECORDS + "billing") or token.encode()
    )
    assert connect(token + "x").post("/functions/shown", json=[1]).status_code == 401
    job = caller.post("/functions/shown?wait=false", json=[1]).headers["location"]
    os.kill(pid := group.status()[names.WEB]["pid"], signal.SIGKILL)
    eventually(lambda: group.status()[names.WEB].get("pid", pid) != pid and status() == 200, "it is back")
    assert ended(caller, job)["result"] == "1"
    command("revoke", "billing")
    eventually(lambda: status() == 401)
    assert "billing" not in command("list") and "no token" in command("revoke", "billing", code=1)
    successor = connect(new_token("billing"))
    eventually(lambda: successor.get(job).status_code == 404)


def test_a_token_reaches_only_its_functions_and_its_calls(connect: Connect, http: httpx.Client) -> None:
    caller = connect(token := new_token("narrow"))
    own = caller.post("/functions/shown?wait=false", json=[1]).headers["location"]
    assert ended(caller, own)["result"] == http.get(own).json()["result"] == "1"
    pages = (
        "",
        "docs",
        "openapi.json",
        "metrics",
        "api/live",
        "api/calls",
        "api/jobs",
        f"api{own}",
        "static/x",
    )
    for method, path in [
        *(("GET", f"/{page}") for page in pages),
        *(("POST", f"/functions/shown?{option}=1") for option in ("retries", "lock", "time_limit_s")),
        ("POST", "/functions/note"),
        ("POST", "/functions/shown/"),
        ("POST", "/dags/shown"),
        ("DELETE", "/dags/shown"),
        ("DELETE", own),
        ("POST", f"{own}/retry"),
    ]:
        assert caller.request(method, path).status_code == 403, path
    assert connect("none").get(own, params={"token": token}).status_code == 401
    failed = caller.post("/functions/refuse", json=[0]).json()
    job = caller.post("/functions/refuse?wait=false", json=[0]).headers["location"]
    assert failed["status"] == 500 and "traceback" not in {*failed, *ended(caller, job)}


def test_a_token_reads_nothing_of_others_and_sends_no_pickles(
    connect: Connect, http: httpx.Client, client: Client
) -> None:
    first, second = connect(new_token("first")), connect(new_token("second"))
    key, jobs = {"Idempotency-Key": "one key"}, []
    for number, caller in enumerate([http, first, second]):
        jobs.append(
            caller.post("/functions/shown?wait=false", json=[number], headers=key).headers["location"]
        )
        assert caller.post("/functions/shown", json=[number], headers=key).json() == str(number)
    client.put("private", "value")
    for path in *jobs[:2], "/calls/one key", "/calls/private", f"/calls/{RECORDS}first":
        assert second.get(path).status_code == second.get(f"{path}/events").status_code == 404
    body = pickle.dumps(ray_sched.CloudburstReference("private", True))
    for more in {}, {"Idempotency-Key": "another key"}:
        headers = {"Content-Type": "application/octet-stream", **more}
        assert second.post("/functions/shown", content=body, headers=headers).json() == repr(body)


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_a_paused_function_accepts_jobs_and_only_the_groups_token_resumes_it(
    client: Client, http: httpx.Client, connect: Connect
) -> None:
    client.function(lambda x: -x, name="pausable")
    made = CliRunner().invoke(main, ["token", "new", "pauser", "--allow", "pausable", "--host", CONFIG.host])
    caller = connect(made.stdout.strip())
    assert caller.put("/api/pauses/pausable").status_code == 403
    assert "did you mean pausable?" in http.put("/api/pauses/pausabl").json()["detail"]
    assert http.put("/api/pauses/pausable").status_code == 204

    for headers in {}, {"Idempotency-Key": "waits"}:
        refused = caller.post("/functions/pausable", json=[1], headers=headers)
        assert (refused.status_code, refused.headers["Retry-After"]) == (503, "1")
        assert "'pausable' is paused" in refused.json()["detail"]
    job = caller.post("/functions/pausable?wait=false", json=[2]).headers["Location"]
    call = client.function("pausable")(3)
    eventually(lambda: http.get("/api/pauses").json()["pauses"] == [{"name": "pausable", "held": 2}], "held")

    assert [each.delete("/api/pauses/pausable").status_code for each in (caller, http, http)] == [
        403,
        204,
        404,
    ]
    assert call.result() == -3
    eventually(lambda: caller.get(job).json().get("result") == -2, "the job has run")
    CliRunner().invoke(main, ["token", "revoke", "pauser", "--host", CONFIG.host])


def test_a_truncated_image_fails_only_its_own_request(client: Client, http: httpx.Client) -> None:
    def brightness_of(image: bytes) -> float | ray_sched.HttpError:
        try:
            pixels = Image.open(io.BytesIO(image)).convert("L")  # `open` alone does not find a truncated file
        except OSError as error:
            return ray_sched.HttpError(422, f"the image cannot be read: {error}")
        return ImageStat.Stat(pixels).mean[0]

    def brightness(image: list[bytes]) -> list[float | ray_sched.HttpError]:
        return [brightness_of(each) for each in image]

    client.function(brightness, name="brightness", batch_size=16, batch_wait_s=60)
    Image.new("L", (64, 64), 100).save(file := io.BytesIO(), "JPEG")
    bodies = [file.getvalue()] * 15 + [file.getvalue()[:-20]]

    def post(body: bytes) -> httpx.Response:
        return http.post("/functions/brightness", content=body, headers={"Content-Type": "image/jpeg"})

    with ThreadPoolExecutor(len(bodies)) as threads:
        *good, bad = threads.map(post, bodies)
    assert [each.json() for each in good] == [100.0] * 15
    assert bad.status_code == 422 and "truncated" in bad.json()["detail"].lower()


def test_a_parameter_with_the_name_affinity_stays_an_argument(client: Client, http: httpx.Client) -> None:
    client.function(lambda affinity="rbf": affinity, name="clusters")
    client.function(lambda **keywords: keywords["affinity"], name="any_clusters")
    paths = http.get("/openapi.json").json()["paths"]
    for name in ("clusters", "any_clusters"):
        for value in ("cosine", "x" * 300):
            assert http.post(f"/functions/{name}?affinity={value}").json() == value
        assert "placement hint" not in str(paths[f"/functions/{name}"])
    assert "placement hint" in str(paths)


def test_amounts_that_differ_in_their_last_digit_are_no_duplicates(
    http: httpx.Client, client: Client
) -> None:
    @client.function(name="pay")
    def pay(amount: Decimal) -> str:
        return str(amount)

    def post(amount: str) -> httpx.Response:
        return http.post("/functions/pay", content=f"[{amount}]", headers={"Idempotency-Key": "payment"})

    for _ in range(2):
        assert post("1.000000000000000001").json() == "1.000000000000000001"
    assert post("1.000000000000000002").status_code == 422
