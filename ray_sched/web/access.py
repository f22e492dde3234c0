"""Access control for the HTTP server.

The server accepts requests with the group's token, from its own page or from programs. A call token
(`tokens.py`) reaches only the routes that this module names. Pages of the origins in `web.origins` may use
call tokens, and nothing else.
"""

from __future__ import annotations

import hmac
import ipaddress
import time
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qs

from starlette.middleware.cors import CORSMiddleware
from starlette.responses import HTMLResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ray_sched.config import Config
from ray_sched.errors import RaySchedError
from ray_sched.web import forms, tokens
from ray_sched.web.openapi import OWN_PARAMETERS
from ray_sched.web.problems import ProblemError, number_in
from ray_sched.web.tokens import CallToken, CallTokens

HEADERS: Final = "ray_sched.headers"
"""Where the scope has a request's headers as a dictionary, which is much faster than Starlette's."""
HEALTH: Final = "/healthz"
"""The only path that needs no token. Load balancers ask for it, with any Host header."""
_FOR_CALL_TOKENS: Final = ("wait", "timeout_s", "affinity")
"""The built-in parameters that a call token may set. The others would override the function's rules."""
_DEADLINE: Final = "ray-sched-deadline"
"""The header in which the page says until which Unix time its action may begin."""
_WITHOUT_TOKEN: Final = """<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>ray_sched</title>
<h1>This page needs the group's token</h1>
<p>The address has no token, or a wrong one.
A group with a temporary store gets a new token at each start.</p>
<p>Run <code>ray-sched status</code> on the group's machine, and open the URL that it prints.</p>
</html>"""
_PAGES: Final = ("/", "/docs")
_OF_CALLS: Final = ("/functions/", "/calls/")
_HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; "
        "font-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    "referrer-policy": "no-referrer",
    "cache-control": "no-store",
    "cross-origin-resource-policy": "same-origin",
}
_SAFE_HEADERS: Final = {name.encode(): value.encode() for name, value in _HEADERS.items()}


class Access:
    """Middleware that refuses requests without the token, and those that other web pages cause.

    `?token=` sets a cookie, so that a browser needs the token once. The cookie's name has the port in it,
    because browsers send cookies to all ports of a host. With `SameSite=Strict`, a link from another site
    would come without it.
    """

    def __init__(self, app: ASGIApp, config: Config, call_tokens: CallTokens) -> None:
        self._app = app
        self._call_tokens = call_tokens
        self._token = config.web.token.encode()
        self._is_loopback = ipaddress.ip_address(config.web_host).is_loopback
        self._cookie = f"ray_sched_{config.web.port}"
        self._for_other_origins = CORSMiddleware(
            self._serve_other_origin,
            allow_origins=config.web.origins,
            allow_methods=("GET", "POST"),
            allow_headers=("*",),
            expose_headers=("Location", "Retry-After"),
        )

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = scope[HEADERS] = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in reversed(scope["headers"])
        }
        sets_cookie = False

        async def send_safely(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*(_SAFE_HEADERS | dict(message["headers"])).items()]
                if sets_cookie:
                    cookie = f"{self._cookie}={self._token.decode()}; Path=/; HttpOnly; SameSite=Lax"
                    message["headers"].append((b"set-cookie", cookie.encode()))
            await send(message)

        app, call_token = self._app, None
        try:
            forms.check_count(scope["query_string"])
            if scope["path"] != HEALTH and self._is_from_other_origin(scope, headers):
                app = self._for_other_origins
            elif scope["path"] != HEALTH:
                call_token = await self._check_call_token(scope, _bearer(headers))
                sets_cookie = call_token is None and self._check_token(scope["query_string"], headers)
            _check_deadline(headers)
        except ProblemError as problem:
            is_page = scope["path"] in _PAGES and "text/html" in headers.get("accept", "")
            app = _refusal(problem, is_page=is_page)
        tokens.current.set(call_token)
        await app(scope, receive, send_safely)

    def _is_from_other_origin(self, scope: Scope, headers: dict[str, str]) -> bool:
        """Return whether a page of `web.origins` has asked. Raises ProblemError for other sites' pages."""
        # The other site cannot read the answer to a link, and GET changes nothing. The token is still needed.
        if scope["method"] == "GET" and headers.get("sec-fetch-dest") == "document":
            return False
        try:
            self._check_origin(headers)
        except ProblemError:
            origin = headers.get("origin")
            is_call = scope["path"].startswith(_OF_CALLS)
            if not (origin and is_call and self._for_other_origins.is_allowed_origin(origin)):
                raise
            return True
        return False

    async def _serve_other_origin(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve a request within the middleware, so that its page can read a refusal, too."""
        app = self._app
        try:
            if (call_token := await self._check_call_token(scope, _bearer(scope[HEADERS]))) is None:
                raise ProblemError(
                    401, "a cross-origin request requires a call token: see `ray-sched token new`"
                )
            tokens.current.set(call_token)
        except ProblemError as problem:
            app = _refusal(problem)
        await app(scope, receive, send)

    async def _check_call_token(self, scope: Scope, given: str) -> CallToken | None:
        """Return the call token of a request, or None. Raises ProblemError for what the token may not do."""
        try:
            token = None if self._is_token(given) else await self._call_tokens.find(given)
            if token is not None:
                await self._check_route(token, scope["method"], scope["path"])
        except RaySchedError:  # its text is not for strangers
            raise ProblemError(503, "the token cannot be checked now: try again") from None
        if token is not None and (query := scope["query_string"]):
            for name in parse_qs(query.decode("latin-1"), keep_blank_values=True):
                if name in OWN_PARAMETERS and name not in _FOR_CALL_TOKENS:
                    raise ProblemError(403, f"this token may not set the parameter {name[:100]!r}")
        return token

    async def _check_route(self, token: CallToken, method: str, path: str) -> None:
        if method == "POST" and path.startswith("/functions/"):
            if not await self._call_tokens.may_call(token, function := path.removeprefix("/functions/")):
                raise ProblemError(403, f"this token may not call {function[:100]!r}")
        elif method == "GET" and path.startswith("/calls/"):
            if not token.owns(call_id := path.removeprefix("/calls/").removesuffix("/events")):
                raise ProblemError(404, f"this token did not submit a call {call_id[:100]!r}")
        else:
            raise ProblemError(403, "this token may only call functions and read its own calls")

    def _check_origin(self, headers: dict[str, str]) -> None:
        """Refuse requests from another site's page, even if that site's name resolves to our address."""
        site = headers.get("sec-fetch-site")
        if site is not None:  # a browser says so itself, also behind a proxy that changes the host
            if site not in ("same-origin", "none"):
                raise ProblemError(403, "cross-site requests are not allowed: see the setting web.origins")
            return
        host = headers.get("host", "")
        if "x-forwarded-for" in headers or "x-forwarded-host" in headers:
            host = headers.get("x-forwarded-host", host).partition(",")[0].strip()
        elif self._is_loopback and not _is_local(host):
            raise ProblemError(
                403,
                f"the host {host[:100]!r} is not an address of this machine: this server listens on "
                "loopback, so use localhost or its IP address, or set web.host",
            )
        origin = headers.get("origin")
        if origin is not None and origin not in (f"http://{host}", f"https://{host}"):
            raise ProblemError(
                403,
                f"requests from {origin[:100]!r} are not allowed; if that is a reverse proxy for this "
                "server, configure it to send X-Forwarded-Host",
            )

    def _check_token(self, query: bytes, headers: dict[str, str]) -> bool:
        """Return whether the token came in the URL. Raises ProblemError if there is no right one."""
        if (given := _bearer(headers)) and self._is_token(given):
            return False
        if b"token=" in query and any(
            map(self._is_token, parse_qs(query.decode("latin-1")).get("token", []))
        ):
            return True
        for part in headers.get("cookie", "").split(";"):
            name, _, value = part.strip().partition("=")
            if name == self._cookie and self._is_token(value):
                return False
        raise ProblemError(
            401,
            "open the URL that `ray-sched up` printed, or send its token as `Authorization: Bearer TOKEN`; "
            "`ray-sched status` also prints the URL",
        )

    def _is_token(self, given: str) -> bool:
        return hmac.compare_digest(given.encode(), self._token)


def _check_deadline(headers: dict[str, str]) -> None:
    """Refuse an action that a stalled connection delivers after the page has reported it as failed."""
    if _DEADLINE in headers and number_in(headers[_DEADLINE], "Ray-Sched-Deadline", 0, 1e11) < time.time():
        raise ProblemError(412, "the request arrived too late, so nothing was done: try again")


def _refusal(problem: ProblemError, *, is_page: bool = False) -> ASGIApp:
    if problem.status != 401:
        return problem.response()
    headers = {"WWW-Authenticate": "Bearer"}
    return HTMLResponse(_WITHOUT_TOKEN, 401, headers) if is_page else problem.response(headers)


def _bearer(headers: dict[str, str]) -> str:
    scheme, _, given = headers.get("authorization", "").partition(" ")
    return given.strip() if scheme.lower() == "bearer" else ""


@lru_cache(maxsize=64)
def _is_local(host: str) -> bool:
    """Return whether a Host header has an IP address or localhost: names may belong to other sites."""
    name = host.rpartition(":")[0] if not host.endswith("]") and ":" in host else host
    if name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
