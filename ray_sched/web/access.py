"""Access control for the HTTP server.

The server accepts requests with the group's token, from its own page or from programs. A call token
(`tokens.py`) reaches only the routes that this module names.
"""

from __future__ import annotations

import hmac
import ipaddress
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qs

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ray_sched.errors import RaySchedError
from ray_sched.web import tokens
from ray_sched.web.problems import ProblemError
from ray_sched.web.tokens import CallToken, CallTokens

HEADERS: Final = "ray_sched.headers"
"""Where the scope has a request's headers as a dictionary, which is much faster than Starlette's."""
HEALTH: Final = "/healthz"
"""The only path that needs no token. Load balancers ask for it, with any Host header."""
_FOR_CALL_TOKENS: Final = ("wait", "timeout_s")
"""The parameters that a call token may give. The others would replace the options of the function."""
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
    because browsers send cookies to all ports of a host.
    """

    def __init__(self, app: ASGIApp, token: str, host: str, port: int, call_tokens: CallTokens) -> None:
        self._app = app
        self._call_tokens = call_tokens
        self._token = token.encode()
        self._is_loopback = ipaddress.ip_address(host).is_loopback
        self._cookie = f"ray_sched_{port}"

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = scope[HEADERS] = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in reversed(scope["headers"])
        }
        sets_cookie = False

        async def send_safely(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*(_SAFE_HEADERS | dict(message["headers"])).items()]
                if sets_cookie:
                    cookie = f"{self._cookie}={self._token.decode()}; Path=/; HttpOnly; SameSite=Strict"
                    message["headers"].append((b"set-cookie", cookie.encode()))
            await send(message)

        call_token = None
        try:
            if scope["path"] != HEALTH:
                self._check_origin(headers)
                call_token = await self._check_call_token(scope, _bearer(headers))
                sets_cookie = call_token is None and self._check_token(scope["query_string"], headers)
        except ProblemError as problem:
            extra = {"WWW-Authenticate": "Bearer"} if problem.status == 401 else None
            await problem.response(extra)(scope, receive, send_safely)
            return
        tokens.current.set(call_token)
        await self._app(scope, receive, send_safely)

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
                if name not in _FOR_CALL_TOKENS:
                    raise ProblemError(403, f"this token may not give the parameter {name[:100]!r}")
        return token

    async def _check_route(self, token: CallToken, method: str, path: str) -> None:
        if method == "POST" and path.startswith("/functions/"):
            if not await self._call_tokens.may_call(token, function := path.removeprefix("/functions/")):
                raise ProblemError(403, f"this token may not call {function[:100]!r}")
        elif method == "GET" and path.startswith("/calls/"):
            if not token.owns(call_id := path.removeprefix("/calls/").removesuffix("/events")):
                raise ProblemError(404, f"this token has made no call {call_id[:100]!r}")
        else:
            raise ProblemError(403, "this token only calls functions, and reads its own calls")

    def _check_origin(self, headers: dict[str, str]) -> None:
        """Refuse requests from another site's page, even if that site's name resolves to our address."""
        site = headers.get("sec-fetch-site")
        if site is not None:  # a browser says so itself, also behind a proxy that changes the host
            if site not in ("same-origin", "none"):
                raise ProblemError(403, "requests from other sites are not allowed")
            return
        host = headers.get("host", "")
        if "x-forwarded-for" in headers or "x-forwarded-host" in headers:
            host = headers.get("x-forwarded-host", host).partition(",")[0].strip()
        elif self._is_loopback and not _is_local(host):
            raise ProblemError(403, f"the host {host[:100]!r} is not an address of this machine")
        origin = headers.get("origin")
        if origin is not None and origin not in (f"http://{host}", f"https://{host}"):
            raise ProblemError(
                403,
                f"requests from {origin[:100]!r} are not allowed; if that is a proxy before this server, "
                "let it send X-Forwarded-Host",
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
            "open the address that `ray-sched up` printed, or send the token that is in it as "
            "`Authorization: Bearer TOKEN`; `ray-sched status` prints the address, too",
        )

    def _is_token(self, given: str) -> bool:
        return hmac.compare_digest(given.encode(), self._token)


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
