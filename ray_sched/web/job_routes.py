"""The routes below `/api/jobs`, which list, count, retry and cancel the jobs that match filters.

Starlette runs them in threads. So a bulk operation goes on if its client disconnects.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

from google.protobuf.message import Message
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from ray_sched.errors import BadMessageError
from ray_sched.runtime.current_call import progress_in
from ray_sched.runtime.remote_errors import title
from ray_sched.web.http_calls import HttpCalls
from ray_sched.web.problems import ProblemError, number_in
from ray_sched.wire import jobs_pb2

_TEXTS: Final = ("state", "function", "error_type", "search")
_TIMES: Final = ("since", "until")
_FILTERS: Final = _TEXTS + _TIMES
_MAX_PAGE: Final = 1000


class JobRoutes:
    def __init__(self, calls: HttpCalls) -> None:
        self._calls = calls
        self._retrying = threading.Lock()
        """Keeps two requests from both listing a job, and retrying it twice."""
        self.routes = [
            _route("GET", "/api/jobs", self._list),
            _route("GET", "/api/jobs/summary", self._summary),
            _route("POST", "/api/jobs/retry", self._retry),
            _route("POST", "/api/jobs/cancel", self._cancel),
        ]

    def _list(self, request: Request) -> dict[str, Any]:
        wanted, query = _selection(request), request.query_params
        wanted.newest_first = True
        wanted.limit = int(number_in(query.get("limit", "100"), "limit", 1, _MAX_PAGE))
        wanted.page = int(number_in(query.get("page", "0"), "page", 0, 2**53, is_whole=True))
        page = self._calls.jobs.page(wanted)
        return {
            "jobs": [*map(as_json, page.jobs)],
            "has_more": bool(page.next_page),
            "next_page": page.next_page or None,
            "time": page.listed_at,
        }

    def _summary(self, request: Request) -> dict[str, Any]:
        page = self._calls.jobs.summary(_selection(request))
        counts = {state: page.counts.get(state, 0) for state in ("waiting", "running", "failed")}
        return counts | {"failures": [*map(as_json, page.failures)], "time": page.listed_at}

    def _retry(self, request: Request) -> dict[str, Any]:
        wanted = _strict_selection(request)
        with self._retrying:
            return {"count": len(self._calls.jobs.retry_all(wanted))}

    def _cancel(self, request: Request) -> dict[str, Any]:
        wanted = _strict_selection(request, "count")
        counts = request.query_params.getlist("count")
        confirmed = min((number_in(each, "count", 0, 2**53, is_whole=True) for each in counts), default=None)

        def check_count(count: int) -> None:
            if confirmed is not None and count > confirmed:
                raise ProblemError(
                    409, f"count is {confirmed}, but {count} jobs match now: none was cancelled"
                )

        return {"count": len(self._calls.jobs.cancel_all(wanted, force=True, check_count=check_count))}


def _route(method: str, path: str, answer: Callable[[Request], dict[str, Any]]) -> Route:
    def respond(request: Request) -> Response:
        try:
            return JSONResponse(answer(request))
        except BadMessageError as error:
            raise ProblemError(422, str(error)) from None

    return Route(path, respond, methods=[method])


def _selection(request: Request) -> jobs_pb2.ListJobs:
    query = request.query_params
    filters: dict[str, Any] = {name: query.get(name) for name in _TEXTS}
    filters |= {name: number_in(query.get(name, "0"), name, 0, 1e11) for name in _TIMES}
    return jobs_pb2.ListJobs(**filters)


def _strict_selection(request: Request, *other_parameters: str) -> jobs_pb2.ListJobs:
    """Return the filters of a bulk operation. Raises ProblemError for any that would be ignored."""
    wanted, query = _selection(request), request.query_params
    names = sorted(query.keys() - {"token", *other_parameters})
    has_body = request.headers.get("content-length", "0") != "0" or "transfer-encoding" in request.headers
    if has_body or not names:
        raise ProblemError(422, f"pass filters in the query string, and no body: {', '.join(_FILTERS)}")
    for name in names:
        if name not in _FILTERS:
            raise ProblemError(422, f"{name[:100]!r} is not a filter: use {', '.join(_FILTERS)}")
        if not getattr(wanted, name) or len(query.getlist(name)) > 1:
            raise ProblemError(422, f"{name} must have exactly one value, which is neither empty nor 0")
    return wanted


def as_json(message: Message) -> dict[str, Any]:
    """Return the fields of a job, a schedule or a group of failures."""
    found = {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}
    shown = {name: value for name, value in found.items() if not isinstance(value, (bytes, Message))}
    if isinstance(message, jobs_pb2.Job):
        shown["prints"] = [*message.prints]
        shown["progress"] = asdict(progress_in(message.work)) if message.HasField("work") else None
    return shown | {"function": title(found["function"])}
