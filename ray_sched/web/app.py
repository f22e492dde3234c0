"""The routes of the HTTP server. docs/http.md describes them."""

from __future__ import annotations

import asyncio
import json
import math
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from dataclasses import asdict, fields
from functools import partial
from pathlib import Path
from typing import Any, Final

from starlette.applications import Starlette
from starlette.datastructures import QueryParams
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, RedirectResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from ray_sched.client.jobs import JobRequests
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.core.calls.programs import program_of
from ray_sched.core.catalog.releases import kind_of
from ray_sched.core.stats.tallies import Tally
from ray_sched.errors import BadMessageError, NotRunningError, RaySchedError
from ray_sched.ingress.call_reports import HANDED_OVER, RUNNING, WAITING
from ray_sched.observe import timeline
from ray_sched.observe.metrics import GAUGE, METRICS, Sample
from ray_sched.runtime import spans
from ray_sched.web import large_bodies, recent_calls, tokens
from ray_sched.web.access import HEADERS, HEALTH, Access
from ray_sched.web.app_health import SharedAnswer, is_failing
from ray_sched.web.arguments import CallReader
from ray_sched.web.event_streams import EVENTS, event, event_stream
from ray_sched.web.group_view import GroupView
from ray_sched.web.http_calls import HttpCalls, end_of, is_set, json_of_state, state_of
from ray_sched.web.job_routes import JobRoutes, as_json
from ray_sched.web.live import Live
from ray_sched.web.openapi import CALL_OPTIONS, MAX_KEY, Signatures, as_page, describe
from ray_sched.web.problems import ProblemError, number_in, problem_of
from ray_sched.web.tokens import CallTokens
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import jobs_pb2

_STATIC: Final = Path(__file__).parent / "static"
_PERIOD_S: Final = 1.0
"""Time between two reads of a call's state, for its events."""
_LIMIT: Final = 1000
"""The most calls in one answer, and the most functions in the OpenAPI document."""

_CANCEL_S: Final = 30.0
"""Time that a request waits for the end of the call that it cancels."""
_OPEN: Final = (WAITING, RUNNING)

_LAST: Final = "last"
"""The id of a call's last event."""

_COMPRESSIONS: Final = ("gzip", "deflate", "br", "zstd", "compress")
_PREFIX: Final = re.compile(r"(/[\w.~%@:+-]+)+", re.ASCII)
"""A path that a client cannot take for the address of another host."""


PROMETHEUS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_WEEK_MINUTES: Final = 7 * 24 * 60
_CHART_POINTS: Final = 180
"""A chart has at most about this many points."""
_STEPS_MINUTES: Final = (1, 2, 5, 10, 30, 60)
_COUNTS: Final = [each.name for each in fields(Tally)]
STORE_S: Final = 3.0
"""Time that the store has to answer."""
STORE_KEY: Final = "ray_sched/health"
"""A store key that is read. It need not exist."""
UNSERVED_S: Final = 30.0
"""An app is unhealthy when its calls have waited this long without any executor. A start takes less."""


def create_app(config: Config, view: GroupView, calls: HttpCalls) -> Access:
    """Return the whole application, with its access control."""
    pages = _Pages(config, view, calls)
    routes = [
        Route("/functions/{name:path}", partial(pages.call, is_dag=False), methods=["POST"]),
        Route("/dags/{name:path}", partial(pages.call, is_dag=True), methods=["POST"]),
        Route("/dags/{name:path}", pages.delete_dag, methods=["DELETE"]),
        Route("/calls/{id:path}/events", pages.call_events),
        Route("/calls/{id:path}/retry", pages.retry, methods=["POST"]),
        Route("/calls/{id:path}/run-now", partial(pages.run_now, is_schedule=False), methods=["POST"]),
        Route("/calls/{id:path}", pages.call_state, methods=["GET"]),
        Route("/calls/{id:path}", pages.cancel_call, methods=["DELETE"]),
        Route("/api/live", pages.live),
        Route("/api/calls", pages.recent_calls),
        Route("/api/calls/{id:path}", pages.recent_call),
        *JobRoutes(calls).routes,
        Route("/api/timeline", pages.timeline),
        Route("/api/timeline/file", pages.timeline_file),
        Route("/api/history", pages.history),
        Route("/api/schedules", pages.schedules),
        Route("/api/schedules/{id:path}/run-now", partial(pages.run_now, is_schedule=True), methods=["POST"]),
        Route("/api/pauses", pages.pauses),
        Route("/api/pauses/{name:path}", pages.pause, methods=["PUT"]),
        Route("/api/pauses/{name:path}", pages.resume, methods=["DELETE"]),
        Route(HEALTH, pages.health),
        Route("/metrics", pages.metrics),
        Route("/openapi.json", pages.openapi),
        Route("/docs", pages.docs),
        Route("/", pages.index),
        Mount("/static", StaticFiles(directory=_STATIC, check_dir=False)),
    ]
    app = Starlette(
        routes=routes,
        exception_handlers={
            ProblemError: _on_problem,
            HTTPException: _on_http_error,
            RaySchedError: _on_error,
        },
    )
    app.router.redirect_slashes = False
    return Access(app, config, CallTokens(config, calls.kvs))


def _on_problem(request: Request, error: Exception) -> Response:
    assert isinstance(error, ProblemError)
    return error.response()


def _on_http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return ProblemError(error.status_code, error.detail).response(error.headers)


def _on_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, RaySchedError)
    return problem_of(error).response()


class _Pages:
    def __init__(self, config: Config, view: GroupView, calls: HttpCalls) -> None:
        self._view = view
        self._calls = calls
        self._max_bytes = config.scheduler.max_message_bytes
        self._address = f"http://{config.web_url_host}:{config.web.port}"
        self._signatures = Signatures(calls.kvs)
        live = Live(view, self._signatures.of)
        self._report = SharedAnswer(lambda: json.dumps(live.report()).encode())
        self._health = Health(view, calls)

    # --- for programs ---

    async def call(self, request: Request, is_dag: bool) -> Response:
        headers = request.scope[HEADERS]
        reader = CallReader(request.path_params["name"], is_dag, self._calls)
        call, bodies = await reader.call(
            await self._body(request), headers.get("content-type", ""), request.scope["query_string"]
        )
        waits, timeout_s = _waiting(request)
        is_function = isinstance(call, cb.FunctionCall) and len(call.name) <= MAX_KEY
        declared = await self._calls.options_of(call.name) if is_function else DEFAULTS
        options = _options(request, declared, reader.own_parameters)
        del reader  # no variable may keep the body while the request waits
        traceparent = spans.of_request(headers)
        if waits:
            return await self._calls.respond(
                call, bodies, timeout_s, headers.get("accept", ""), options, request.receive, traceparent
            )
        call_id = await self._calls.start(call, bodies, options, traceparent)
        return _accepted(request, call_id)

    async def call_state(self, request: Request) -> Response:
        return _state_response(await self._state(request.path_params["id"]))

    async def _state(self, call_id: str) -> dict[str, Any]:
        """Return the state of a call. Raises ProblemError if it is unknown, and RaySchedError."""
        call = await asyncio.to_thread(self._view.one_call, call_id)
        if call is None:  # it has left the table long ago, or before a restart
            value = await self._calls.result(call_id)
            state = {} if value is None else state_of(call_id, value)
            # The store has other things, too, at keys that are no ids.
            if not state or not (program_of(call_id) or {"result", "error"} & state.keys()):
                raise ProblemError(404, f"no call {call_id!r} is known")
            return state
        state, value = {"id": call_id, "state": RUNNING if call.awaited_key else call.state}, None
        if call.awaited_key:
            value = await self._calls.stored(call.awaited_key)
        elif call.state == HANDED_OVER or (call.is_json and call.state not in _OPEN):
            value = await self._calls.result(call.id)
        if value is not None:
            state = state_of(call_id, value)
        more = {
            "error": call.error,
            "next_attempt_at": call.next_attempt_at,
            "progress": call.progress and asdict(call.progress),
        }
        may_see_code = tokens.current.get() is None
        if call.is_json and call.state in _OPEN and call.error and may_see_code:
            job = await asyncio.to_thread(recent_calls.job_of, self._calls.jobs, call)
            more["traceback"] = job.traceback
        return (
            state
            | {"attempts": call.attempts}
            | {name: each for name, each in more.items() if each and name not in state}
        )

    async def _end_of(self, call_id: str) -> asyncio.Event:
        """Return an event for the end of a call."""
        if (future := await self._calls.find(call_id)) is not None:
            return end_of(future)
        ended = asyncio.Event()
        ended.set()
        return ended

    async def call_events(self, request: Request) -> Response:
        call_id = request.path_params["id"]
        if request.headers.get("last-event-id") == _LAST:  # a browser connects again when the events end
            return Response(status_code=204)  # this status stops it
        first = await self._state(call_id)
        # Clients other than browsers parse the events themselves, and expect only `data` lines.
        accept = request.headers.get("accept", "")
        is_browser = EVENTS in accept

        async def events() -> AsyncIterator[bytes]:
            state = first
            yield _state_event(state, is_browser)
            if state["state"] not in _OPEN:
                return
            ended = await self._end_of(call_id)
            while state["state"] in _OPEN:
                # The end comes as a message. For the changes before it, the table is read again.
                if ended.is_set() and state is not first:
                    await asyncio.sleep(_PERIOD_S)
                await is_set(ended, _PERIOD_S)
                before = state
                try:
                    state = await self._state(call_id)
                except NotRunningError:  # the Ingress restarts
                    await asyncio.sleep(_PERIOD_S)
                if any(state.get(name) != before.get(name) for name in ("state", "attempts", "progress")):
                    yield _state_event(state, is_browser)

        return event_stream(events(), accept)

    async def cancel_call(self, request: Request) -> Response:
        call_id = request.path_params["id"]
        force = request.query_params.get("force", "true")
        if force not in ("true", "false"):
            raise ProblemError(422, f"force must be true or false, got {force[:100]!r}")
        state = await self._state(call_id)
        if state["state"] in _OPEN:
            ended = await self._end_of(call_id)
            if not await self._calls.cancel(call_id, force == "true") and force == "false":
                raise ProblemError(409, "the call is no longer waiting, so it was not cancelled")
            await is_set(ended, _CANCEL_S)
            state = await self._state(call_id)
        return _state_response(state)

    async def retry(self, request: Request) -> Response:
        call_id = request.path_params["id"]
        await asyncio.to_thread(self._calls.jobs.retry, call_id)
        return _accepted(request, call_id)

    async def run_now(self, request: Request, is_schedule: bool) -> Response:
        name = request.path_params["id"]
        return _accepted(
            request, await asyncio.to_thread(self._calls.jobs.run_now, name, is_schedule=is_schedule)
        )

    async def health(self, request: Request) -> Response:
        answer = await self._health.answer(request.query_params.get("app"))
        return JSONResponse(answer, 200 if answer["takes_calls"] else 503)

    async def metrics(self, request: Request) -> Response:
        found = await asyncio.to_thread(self._view.samples)
        samples = [sample for own in found.values() for sample in own]
        return Response(prometheus_text(self._view.name, samples), media_type=PROMETHEUS_TYPE)

    async def openapi(self, request: Request) -> Response:
        text = await asyncio.to_thread(lambda: json.dumps(self._described()))  # it escapes lone surrogates
        return Response(text, media_type="application/json")

    async def docs(self, request: Request) -> Response:
        page = await asyncio.to_thread(lambda: as_page(self._described(), self._address))
        return HTMLResponse(page.encode(errors="replace"))

    def _described(self) -> dict[str, Any]:
        scheduler = self._view.status().get(names.SCHEDULER, {})
        return describe(
            self._signatures.of(scheduler.get("functions", [])[:_LIMIT]), scheduler.get("dags", {})
        )

    # --- for the page ---

    async def index(self, request: Request) -> Response:
        page = _STATIC / "index.html"
        return HTMLResponse(page.read_bytes()) if page.exists() else RedirectResponse("docs")

    async def live(self, request: Request) -> Response:
        """Return the overview. All open pages share one report each second."""
        return Response(await self._report.get(), media_type="application/json")

    async def recent_calls(self, request: Request) -> Response:
        query = request.query_params
        limit = int(number_in(query.get("limit", "100"), "limit", 1, _LIMIT))
        wanted = query.get("search", ""), query.get("name", ""), limit, query.get("state", "")
        return JSONResponse({"calls": await asyncio.to_thread(recent_calls.latest, self._view, *wanted)})

    async def recent_call(self, request: Request) -> Response:
        found = await asyncio.to_thread(
            recent_calls.one, self._view, self._calls.jobs, request.path_params["id"]
        )
        if found is None:
            raise ProblemError(404, f"call {request.path_params['id']!r} is not in the recent history")
        return JSONResponse(found)

    async def timeline(self, request: Request) -> Response:
        first = int(number_in(request.query_params.get("first", "0"), "first", 0, 2**53))
        text = await asyncio.to_thread(lambda: json.dumps(self._view.timeline(first), separators=(",", ":")))
        return Response(text, media_type="application/json")

    async def timeline_file(self, request: Request) -> Response:
        content = await asyncio.to_thread(lambda: timeline.as_file(timeline.download(self._view.timeline)))
        return Response(content, media_type="application/json")

    async def history(self, request: Request) -> Response:
        query = request.query_params
        minutes = int(number_in(query.get("minutes", "60"), "minutes", 1, _WEEK_MINUTES))
        return JSONResponse(
            await asyncio.to_thread(_history, self._calls.jobs, minutes, query.get("function", ""))
        )

    async def schedules(self, request: Request) -> Response:
        return JSONResponse(
            {"schedules": [*map(as_json, await asyncio.to_thread(self._calls.jobs.schedules))]}
        )

    async def pauses(self, request: Request) -> Response:
        found = await asyncio.to_thread(self._calls.jobs.pauses)
        return JSONResponse({"pauses": [{"name": name, "held": held} for name, held in found.items()]})

    async def pause(self, request: Request) -> Response:
        await asyncio.to_thread(self._calls.jobs.pause, request.path_params["name"])
        return Response(status_code=204)

    async def resume(self, request: Request) -> Response:
        if not await asyncio.to_thread(self._calls.jobs.resume, name := request.path_params["name"]):
            raise ProblemError(404, f"not paused: {name[:100]!r}")
        return Response(status_code=204)

    async def delete_dag(self, request: Request) -> Response:
        await self._calls.delete_dag(request.path_params["name"])
        return Response(status_code=204)

    async def _body(self, request: Request) -> bytes:
        """Return the whole body. Raises ProblemError: a call with a part of it would get wrong arguments."""
        if _may_hide_body(request):
            raise ProblemError(411, "HTTP/1.0 requests require Content-Length, even if the body is empty")
        encoding = request.scope[HEADERS].get("content-encoding", "").lower()
        if encoding and _is_compressed(encoding):
            detail = f"Content-Encoding {encoding[:100]!r} is not supported: send the body uncompressed"
            raise HTTPException(415, detail, {"Accept-Encoding": "identity"})
        self._check_body(int(request.scope[HEADERS].get("content-length", 0)))
        parts, size = [], 0
        while (message := await request.receive())["type"] == "http.request":
            parts.append(message.get("body", b""))
            size += len(parts[-1])
            self._check_body(size)
            if not message.get("more_body"):
                return await large_bodies.joined(parts)
        raise ProblemError(400, "the connection was closed before the body was complete")

    def _check_body(self, size: int) -> None:
        if size > self._max_bytes:
            raise ProblemError(413, f"the limit is {self._max_bytes} bytes (scheduler.max_message_bytes)")


def _is_compressed(encoding: str) -> bool:
    """Return whether `Content-Encoding` names a compression. Some clients put a character set there."""
    return any(each.strip().removeprefix("x-") in _COMPRESSIONS for each in encoding.split(","))


def _accepted(request: Request, call_id: str) -> Response:
    """Return the answer for a job. A proxy that serves us under a path names it in `X-Forwarded-Prefix`."""
    prefix = request.scope[HEADERS].get("x-forwarded-prefix", "").rstrip("/")
    if not _PREFIX.fullmatch(prefix):
        prefix = ""
    return JSONResponse({"id": call_id}, 202, {"Location": f"{prefix}/calls/{call_id}"})


def _may_hide_body(request: Request) -> bool:
    """Return True for HTTP/1.0 without a length: the server would not read a body that follows.

    nginx forwards a request without a body in that form, but adds `Connection: close`.
    """
    headers = request.scope[HEADERS]
    return (
        request.scope["http_version"] == "1.0"
        and "content-length" not in headers
        and "transfer-encoding" not in headers
        and headers.get("connection") != "close"
    )


def _waiting(request: Request) -> tuple[bool, float | None]:
    """Return whether the request waits for the result, and for how long. Raises ProblemError."""
    if not request.scope["query_string"]:
        return True, None
    query = request.query_params
    waits = query.get("wait", "true").lower()
    if waits not in ("true", "false"):
        raise ProblemError(422, f"wait must be true or false, got {waits[:100]!r}")
    timeout_s = query.get("timeout_s")
    return waits == "true", None if timeout_s is None else number_in(timeout_s, "timeout_s", 0.001, 1e6)


def _options(request: Request, declared: Options, own_parameters: tuple[str, ...]) -> Options:
    """Return the options of the call: the function's, and those in the request. Raises ProblemError."""
    key = request.scope[HEADERS].get("idempotency-key")
    if key is None and not request.scope["query_string"]:
        return declared
    if key is not None:
        key = key[1:-1] if len(key) > 1 and key[0] == key[-1] == '"' else key
        if not 0 < len(key) <= MAX_KEY:
            raise ProblemError(422, f"Idempotency-Key must have 1 to {MAX_KEY} characters")
    query = request.query_params
    names = [name for name in CALL_OPTIONS if name in query and name in own_parameters]
    given: Any = {name: _option(query, name, CALL_OPTIONS[name]) for name in names}
    try:
        return declared.changed(given | {"key": key}) if given or key else declared
    except BadMessageError as error:
        raise ProblemError(422, str(error)) from None


def _option(query: QueryParams, name: str, schema: Mapping[str, Any]) -> Any:
    if schema["type"] != "array":
        return _item(query[name], name, schema)
    return [_item(text, name, schema["items"]) for text in ",".join(query.getlist(name)).split(",")]


def _item(text: str, name: str, schema: Mapping[str, Any]) -> Any:
    if schema["type"] != "string":
        return number_in(text, name, schema["minimum"], schema["maximum"], schema["type"] == "integer")
    if not 0 < len(text) <= MAX_KEY:
        raise ProblemError(422, f"{name} must have 1 to {MAX_KEY} characters")
    return text


def _state_response(state: Mapping[str, Any]) -> Response:
    return Response(json_of_state(state), media_type="application/json")


def _state_event(state: Mapping[str, Any], has_id: bool) -> bytes:
    is_last = state["state"] not in _OPEN
    return (f"id: {_LAST}\n" if is_last and has_id else "").encode() + event(json_of_state(state))


def prometheus_text(group: str, samples: Iterable[Sample]) -> str:
    """Return the samples as text. Those of several actors that have the same labels are added up."""
    found: dict[str, dict[tuple[str, ...], float]] = defaultdict(lambda: defaultdict(float))
    for sample in samples:
        found[sample.name][sample.labels] += sample.value
    lines = []
    for metric in METRICS:
        if metric.name not in found:
            continue
        name = metric.prometheus_name
        lines.append(f"# HELP {name} {metric.help}")
        lines.append(f"# TYPE {name} {'gauge' if metric.kind == GAUGE else 'counter'}")
        for labels, value in found[metric.name].items():
            pairs = [("group", group), *zip(metric.labels, labels, strict=True)]
            named = ",".join(f'{label}="{_escaped(text)}"' for label, text in pairs)
            lines.append(f"{name}{{{named}}} {value:g}" if value < 1e6 else f"{name}{{{named}}} {value:.0f}")
    return "\n".join([*lines, ""])


def _escaped(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def _history(jobs: JobRequests, minutes: int, function: str) -> dict[str, Any]:
    """Return the counts of the last minutes, of one function or of all. Waits for the Ingress."""
    step_minutes = next(each for each in _STEPS_MINUTES if each >= math.ceil(minutes / _CHART_POINTS))
    history = jobs.history(
        jobs_pb2.ReadHistory(minutes=minutes, step_minutes=step_minutes, function=function)
    )
    by_time = {each.at: each for each in history.by_time}
    times = range(history.since, int(history.until) + 1, history.step_s)
    return {
        "since": history.since,
        "step_s": history.step_s,
        "steps": [{"time": at} | _counts(by_time.get(at, jobs_pb2.History.Counts())) for at in times],
        "functions": [{"name": each.function} | _counts(each) for each in history.by_function],
    }


def _counts(counts: jobs_pb2.History.Counts) -> dict[str, Any]:
    return {name: getattr(counts, name) for name in _COUNTS}


class Health:
    """The answer to `/healthz`. It needs no token, so it shows no errors, and seldom asks the actors."""

    def __init__(self, view: GroupView, calls: HttpCalls) -> None:
        self._view = view
        self._calls = calls
        self._of_group = SharedAnswer(self._check_group)
        self._unserved = SharedAnswer(lambda: view.unserved_kinds())  # noqa: PLW0108

    async def answer(self, app: str | None) -> dict[str, Any]:
        """Return the health of the group, or of an app in it. Raises ProblemError, RaySchedError."""
        answer = await self._of_group.get()
        if app is None or not answer["takes_calls"]:
            return answer
        if (release := await self._calls.apps.release_of(app)) is None:
            raise ProblemError(404, f"app {app[:100]!r} has no live release")
        if is_failing(release):
            return _unhealthy("the app cannot start an executor: see `ray-sched apps`")
        if (await self._unserved.get()).get(kind_of(release), 0.0) >= UNSERVED_S:
            return _unhealthy("the app has waiting calls, but no executor: see `ray-sched status`")
        return answer

    def _check_group(self) -> dict[str, Any]:
        """Check the parts that the group cannot work without. Executors do not count: they come and go."""
        if not self._view.takes_calls():
            return {"takes_calls": False}
        try:
            self._calls.kvs.get_future(STORE_KEY).result(STORE_S)
        except (RaySchedError, TimeoutError):
            return _unhealthy("the key-value store is not responding")
        if silent := self._view.not_ready((names.SCHEDULER, names.POLICY)):
            return _unhealthy(f"the {silent[0].title()} is not responding")
        return {"takes_calls": True}


def _unhealthy(reason: str) -> dict[str, Any]:
    return {"takes_calls": False, "reason": reason}
