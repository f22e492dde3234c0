"""Requests over 16 connections, and a Starlette server that only answers them, with the same options as
ours."""

from __future__ import annotations

import contextlib
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from ray_sched.web.server import create_server, listening

CONNECTIONS: Final = 16
REQUESTS: Final = 5000


def ms_per_request(address: str) -> float:
    """Each connection asks again as soon as it has an answer. A library for HTTP would be slower than the
    servers."""
    url = urlsplit(address)
    request = (
        f"POST /functions/http HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 3\r\n"
        f"Authorization: Bearer {url.query.removeprefix('token=')}\r\n\r\n[1]"
    ).encode()
    with contextlib.ExitStack() as opened:
        place = url.hostname or "", url.port or 0
        answers = {opened.enter_context(socket.create_connection(place, 30)): b"" for _ in range(CONNECTIONS)}
        began, done = time.perf_counter(), 0
        for connection in answers:
            connection.sendall(request)
        while done < REQUESTS:
            if time.perf_counter() - began > 60:
                raise TimeoutError(f"{url.netloc} has not answered 2, but {[*answers.values()][:1]}")
            for connection in select.select(answers, [], [], 1)[0]:
                answers[connection] += connection.recv(4096)
                if answers[connection].endswith(b"\r\n\r\n2"):
                    answers[connection], done = b"", done + 1
                    connection.sendall(request)
        return (time.perf_counter() - began) * 1e3 / done


@contextlib.contextmanager
def bare_server(ip: str) -> Iterator[str]:
    with listening(ip, 0) as listener:
        number = listener.fileno()
        with subprocess.Popen([sys.executable, "-m", __name__, str(number)], pass_fds=[number]) as server:
            try:
                yield f"http://{ip}:{listener.getsockname()[1]}/?token=none"
            finally:
                server.kill()


async def _increment(request: Request) -> JSONResponse:
    return JSONResponse((await request.json())[0] + 1)


if __name__ == "__main__":
    app = Starlette(routes=[Route("/functions/{name}", _increment, methods=["POST"])])
    create_server(app).run([socket.socket(fileno=int(sys.argv[1]))])
