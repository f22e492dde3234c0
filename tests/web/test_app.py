"""The HTTP server without a group."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.responses import JSONResponse

from ray_sched.client.options import DEFAULTS, Options
from ray_sched.config import Config
from ray_sched.errors import ConfigError, NotRunningError, QueueFullError
from ray_sched.ingress.call_reports import CallReport
from ray_sched.observe.metrics import Sample
from ray_sched.serialization.values import media_type_of
from ray_sched.web import event_streams
from ray_sched.web.app import create_app
from ray_sched.web.problems import problem_of
from ray_sched.web.tokens import CallToken, CallTokens, group_token
from ray_sched.wire import cloudburst_pb2 as cb

URL = "http://127.0.0.1:8266"
TOKEN = {"Authorization": "Bearer secret"}
SHOP = "https://shop.example"
CONFIG = Config().replace(
    **{"web.token": "secret", "web.origins": (SHOP,), "scheduler.max_message_bytes": 1024}
)


class Calls:
    """Answers each call with its message."""

    kvs: Any = None

    async def options_of(self, function: str) -> Options:
        return DEFAULTS

    async def signature_of(self, function: str) -> Any:
        return {}

    async def respond(
        self,
        call: Any,
        bodies: Any,
        timeout_s: float | None,
        accept: str,
        options: Options,
        receive: Any,
        traceparent: str,
    ) -> Any:
        if call.name == "refused":
            raise problem_of(QueueFullError("the queue is full"))
        headers = {"traceparent": traceparent, "options": repr(options)}
        return JSONResponse({"name": call.name, "timeout_s": timeout_s}, headers=headers)

    async def start(self, call: Any, bodies: Any, options: Options, traceparent: str) -> str:
        return "id"

    async def result(self, name: str) -> cb.Value | None:
        return {"id": cb.Value(body=b"1", type=cb.JSON), "pickle": cb.Value(body=b"?")}.get(name)


class View:
    name = "127.0.0.1"

    def samples(self) -> dict[str, list[Sample]]:
        return {
            "ingress": [Sample("errors", 1, ("failed",)), Sample("waiting_calls", 3)],
            "scheduler": [Sample("errors", 2, ("failed",))],
        }

    def takes_calls(self) -> bool:
        return False

    def status(self) -> Any:
        raise NotRunningError("the group is gone")

    def one_call(self, name: str) -> CallReport | None:
        if name == "unreachable":
            raise NotRunningError("the Ingress does not answer")
        paused = CallReport(name, "f", "waiting", 1.0, attempts=2, error="KeyError: 1", next_attempt_at=9.0)
        return paused if name == "paused" else None


def request(method: str, path: str, headers: dict[str, str] = TOKEN, **options: Any) -> httpx.Response:
    view: Any = View()
    calls: Any = Calls()
    app: Any = create_app(CONFIG, view, calls)

    async def send() -> httpx.Response:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app=app), base_url=URL) as client:
            return await client.request(method, path, headers=headers, **options)

    return asyncio.run(send())


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 401),
        ({"Authorization": "Bearer wrong"}, 401),
        ({"Authorization": "Basic secret"}, 401),
        ({"Cookie": "ray_sched_8267=secret"}, 401),
        ({"Cookie": "other=1; ray_sched_8266=secret"}, 200),
        (TOKEN, 200),
        ({**TOKEN, "Host": "localhost:8266"}, 200),
        ({**TOKEN, "Host": "[::1]:8266"}, 200),
        ({**TOKEN, "Host": "rebound.example:8266"}, 403),
        ({**TOKEN, "Origin": URL}, 200),
        ({**TOKEN, "Origin": "https://other.example"}, 403),
        ({**TOKEN, "Origin": "http://127.0.0.1:80"}, 403),
        ({**TOKEN, "Origin": "null"}, 403),
        # Behind a proxy that changes the host, or keeps it.
        ({**TOKEN, "Origin": "https://sched.example", "Sec-Fetch-Site": "same-origin"}, 200),
        ({**TOKEN, "Host": "sched.example", "Sec-Fetch-Site": "none"}, 200),
        ({**TOKEN, "Host": "sched.example", "X-Forwarded-For": "10.0.0.2"}, 200),
        ({**TOKEN, "Origin": "http://sched.example", "X-Forwarded-Host": "sched.example"}, 200),
        ({**TOKEN, "Origin": "http://other.example", "X-Forwarded-Host": "sched.example"}, 403),
        ({**TOKEN, "Sec-Fetch-Site": "cross-site"}, 403),
        ({**TOKEN, "Sec-Fetch-Site": "same-site"}, 403),
        # A link on another site opens the page. Nothing can embed it.
        ({**TOKEN, "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, 200),
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"}, 401),
        ({**TOKEN, "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "iframe"}, 403),
    ],
)
def test_only_the_own_page_and_programs_with_the_token_have_access(
    headers: dict[str, str], status: int
) -> None:
    response = request("GET", "/metrics", headers)
    assert response.status_code == status
    assert response.headers["x-content-type-options"] == "nosniff"
    assert "frame-ancestors 'none'" in response.headers["content-security-policy"]


def test_a_page_of_another_origin_needs_a_call_token_and_reaches_only_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def find(self: Any, token: str) -> CallToken | None:
        return CallToken("page", "t1", "", ["f"], 0) if token == "of the page" else None

    def answer(method: str, path: str, headers: dict[str, str], origin: str = SHOP) -> tuple[int, bool]:
        response = request(method, path, {"Origin": origin, "Sec-Fetch-Site": "cross-site", **headers})
        assert not {"set-cookie", "access-control-allow-credentials"} & response.headers.keys()
        return response.status_code, response.headers.get("access-control-allow-origin") == origin

    monkeypatch.setattr(CallTokens, "find", find)
    own, asks = {"Authorization": "Bearer of the page"}, {"Access-Control-Request-Method": "POST"}
    assert answer("OPTIONS", "/functions/f", asks) == answer("POST", "/functions/f", own) == (200, True)
    for path, headers in ("", TOKEN), ("?token=secret", {}), ("", {"Cookie": "ray_sched_8266=secret"}):
        assert answer("POST", f"/functions/f{path}", headers) == (401, True)
    assert answer("POST", "/functions/f?retries=1", own) == answer("DELETE", "/calls/id", own) == (403, True)
    assert answer("GET", "/calls/id", own) == (404, True)
    for path in "/dags/f", "/openapi.json", "/api/calls", "/":
        for method, headers in ("OPTIONS", asks), ("GET", own), ("GET", TOKEN):
            assert answer(method, path, headers) == (403, False)
    for origin in "https://shop.example.org", "http://shop.example", "null":
        assert answer("OPTIONS", "/functions/f", asks, origin) == (403, False)
        assert answer("POST", "/functions/f", own, origin) == (403, False)


@pytest.mark.parametrize(("accept", "filler"), [("text/event-stream", b":\n\n"), ("*/*", b"\n")])
def test_a_quiet_event_stream_is_kept_alive(
    accept: str, filler: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_streams, "QUIET_S", 0.01)
    sent: list[bytes] = []

    async def stream() -> None:
        filled = asyncio.Event()

        async def items() -> Any:
            yield b"1"
            await filled.wait()
            yield b"2"

        async def send(message: Any) -> None:
            sent.append(message.get("body", b""))
            if sent.count(filler) == 2:
                filled.set()

        await event_streams.item_stream(items(), accept, lambda: None)({"type": "http"}, asyncio.Future, send)

    asyncio.run(stream())
    assert [each for each in sent if each not in (b"", filler)] == [b"data: 1\n\n", b"data: 2\n\n"]


def test_the_health_check_needs_no_token_and_says_nothing_else() -> None:
    response = request("GET", "/healthz", {"Host": "balancer.example"})
    assert (response.status_code, response.json()) == (503, {"takes_calls": False})
    assert request("GET", "/healthz/", {}).status_code == 401
    assert request("GET", "/api/jobs", {}).status_code == 401


def test_a_misspelt_parameter_is_refused() -> None:
    response = request("POST", "/functions/f?retrys=3")
    assert response.status_code == 400
    assert "'retrys': use wait, timeout_s, retries" in response.json()["detail"]


def test_delays_limits_and_locks_are_parameters() -> None:
    response = request("POST", "/functions/f?delay_s=1.5&limit=mail&lock=order-17&token=secret")
    assert response.headers["options"] == repr(Options(delay_s=1.5, limit="mail", lock="order-17"))
    for wrong in "delay_s=-1", "delay_s=nan", "lock=", "limit=":
        assert request("POST", f"/functions/f?{wrong}").status_code == 422


def test_a_form_of_another_site_cannot_call() -> None:
    headers = {**TOKEN, "Sec-Fetch-Site": "same-site", "Sec-Fetch-Dest": "document"}
    assert request("POST", "/functions/f", headers).status_code == 403


def test_a_browser_with_a_wrong_token_is_told_what_to_do() -> None:
    page = request("GET", "/?token=wrong", {"Accept": "text/html"})
    assert page.status_code == 401 and "<code>ray-sched status</code>" in page.text
    assert request("GET", "/?token=wrong", {}).json()["status"] == 401


@pytest.mark.parametrize(("deadline", "status"), [("1", 412), ("9999999999.5", 200), ("soon", 422)])
def test_a_request_that_arrives_after_its_deadline_is_refused(deadline: str, status: int) -> None:
    headers = {**TOKEN, "Ray-Sched-Deadline": deadline}
    assert request("POST", "/functions/f", headers, json=[]).status_code == status


def test_a_persistent_group_keeps_its_token_in_a_private_file(tmp_path: Path) -> None:
    config, file = Config().replace(**{"kvs.path": str(tmp_path / "kvs.db")}), tmp_path / "kvs.db-token"
    assert group_token(config) == group_token(config) == file.read_text()
    assert file.stat().st_mode & 0o077 == 0
    assert group_token(config.replace(**{"web.token": "own"})) == "own"
    file.write_text("\n")
    with pytest.raises(ConfigError, match="is empty"):
        group_token(config)


def test_the_token_in_the_url_sets_a_cookie() -> None:
    response = request("GET", "/metrics?token=secret", {})
    assert response.headers["set-cookie"] == "ray_sched_8266=secret; Path=/; HttpOnly; SameSite=Lax"
    assert "set-cookie" not in request("GET", "/metrics?token=wrong", {}).headers


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/functions/f", 405),
        ("GET", "/nothing", 404),
        ("POST", "/functions/f?wait=perhaps", 422),
        ("POST", "/functions/f?timeout_s=nan", 422),
        ("POST", "/functions/f?retries=-1", 422),
        ("POST", "/functions/f?retries=1.5", 422),
        ("POST", "/functions/f?retry_delay_s=9,1", 422),
        ("POST", "/functions/f?retry_delay_s=1,x", 422),
        ("POST", "/functions/f?priority=high", 422),
        ("POST", "/dags/d?time_limit_s=0", 422),
        ("GET", "/calls/nothing", 404),
        ("GET", "/calls/pickle", 404),
        ("GET", "/calls/unreachable", 503),
        ("POST", "/functions/refused", 503),
        ("GET", "/openapi.json", 503),
    ],
)
def test_requests_that_fail_get_problem_details(method: str, path: str, status: int) -> None:
    response = request(method, path)
    assert (response.status_code, response.json()["status"]) == (status, status)
    assert ("Retry-After" in response.headers) == (status == 503)


def test_bodies_are_limited_and_checked() -> None:
    assert request("POST", "/functions/f", content=b"[" + b" " * 2000 + b"]").status_code == 413
    assert request("POST", "/functions/f", content=b"[").status_code == 400
    assert request("POST", "/functions/f", content=b"[" * 1000).status_code == 400
    twice = request("POST", "/functions/f", content=b'{"x": 1, "x": 2}')
    assert twice.status_code == 400 and "duplicate key 'x'" in twice.json()["detail"]
    assert request("POST", "/functions/a%2Fb?timeout_s=2").json() == {"name": "a/b", "timeout_s": 2.0}


def test_parameters_and_a_header_are_the_options_of_a_call() -> None:
    path = "/functions/f?retries=2&priority=-1&time_limit_s=0.5&retry_delay_s=1,9"
    expected = Options(retries=2, priority=-1, time_limit_s=0.5, key="k", retry_delay_s=(1.0, 9.0))
    for key in "k", '"k"':
        assert request("POST", path, {**TOKEN, "Idempotency-Key": key}).headers["options"] == repr(expected)
    for key in "", '""', "k" * 256:
        assert request("POST", path, {**TOKEN, "Idempotency-Key": key}).status_code == 422


def test_a_call_between_two_attempts_waits() -> None:
    assert request("GET", "/calls/paused").json() == {
        "id": "paused",
        "state": "waiting",
        "attempts": 2,
        "error": "KeyError: 1",
        "next_attempt_at": 9.0,
    }


def test_the_events_of_a_call_end_in_a_browser() -> None:
    """It connects again whenever they end, unless the answer is 204."""
    last = 'data: {"id": "id", "state": "done", "result": 1}\n\n'
    assert request("GET", "/calls/id/events").text == last
    browser = {**TOKEN, "Accept": "text/event-stream"}
    assert request("GET", "/calls/id/events", browser).text == "id: last\n" + last
    assert request("GET", "/calls/id/events", {**TOKEN, "Last-Event-ID": "last"}).status_code == 204


def test_a_call_belongs_to_the_trace_of_the_request() -> None:
    context = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    response = request("POST", "/functions/f", {**TOKEN, "traceparent": context})
    assert response.headers["traceparent"].startswith(f"{context} ")
    response = request("POST", "/functions/f", {**TOKEN, "traceparent": context, "tracestate": "a=1,b=2"})
    assert response.headers["traceparent"].endswith(" tracestate=a=1,b=2")


def test_metrics_of_several_actors_are_added_up() -> None:
    assert (
        'ray_ray_sched_errors_total{group="127.0.0.1",kind="failed"} 3\n' in request("GET", "/metrics").text
    )


@pytest.mark.parametrize(
    ("body", "kind"),
    [
        (b"\xff\xd8\xff\xe0", "image/jpeg"),
        (b"%PDF-1.7", "application/pdf"),
        (b"<svg>", "application/octet-stream"),
    ],
)
def test_the_type_of_bytes_is_guessed(body: bytes, kind: str) -> None:
    assert media_type_of(body) == kind


@pytest.mark.parametrize(
    ("encoding", "status"), [("gzip", 415), ("identity, BR", 415), ("identity", 200), ("UTF-8", 200)]
)
def test_a_compressed_body_is_refused(encoding: str, status: int) -> None:
    response = request("POST", "/functions/f", TOKEN | {"Content-Encoding": encoding}, content=b"[]")
    assert response.status_code == status
    assert status == 200 or "uncompressed" in response.json()["detail"]


@pytest.mark.parametrize(
    ("prefix", "start"), [("", ""), ("/", ""), ("/a/b/", "/a/b"), ("//a", ""), ("a", "")]
)
def test_the_location_of_a_job_has_the_path_of_a_proxy(prefix: str, start: str) -> None:
    response = request("POST", "/functions/f?wait=false", TOKEN | {"X-Forwarded-Prefix": prefix})
    assert response.headers["location"] == f"{start}/calls/id"


def test_affinity_is_a_call_option() -> None:
    assert "affinity='c-17'" in request("POST", "/functions/f?affinity=c-17").headers["options"]
    assert request("POST", "/functions/f?affinity=").status_code == 422
