"""What large bodies cost, and how they delay other requests.

    python -m benchmarks.apps.http_bodies [MEGABYTES]

Each shape is sent at the limit of the group, and one at ten times the limit. Meanwhile, other requests call a
short function. Memory is the growth of a process's peak, as a multiple of the body's size. "Work" is the
most processor time that the server and the Ingress have used during one short request. Unlike
the wait, it hardly depends on the load of the machine. Further arguments select cases by their names.
"""

from __future__ import annotations

import http.client
import sys
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import psutil

import ray_sched

TOKEN: Final = "benchmark"
JSON: Final = "application/json"
FORM: Final = "multipart/form-data; boundary=edge"
PART: Final = b'--edge\r\nContent-Disposition: form-data; name="x"; filename="x"\r\n\r\n'


class Shape(NamedTuple):
    """A body with a repeated middle, and the status with which a function of `x` answers it."""

    content_type: str
    start: bytes
    middle: bytes
    end: bytes
    status: int

    def body(self, size: int) -> bytes:
        return b"".join([self.start, self.middle * (size // len(self.middle)), self.end])


SHAPES: Final = {
    "many arguments": Shape(JSON, b"[", b"0,", b"0]", 422),
    "a list of zeros": Shape(JSON, b"[[", b"0,", b"0]]", 200),
    "a list of floats": Shape(JSON, b"[[", b"0.123456789,", b"0]]", 200),
    "empty objects": Shape(JSON, b"[[", b"{},", b"0]]", 413),
    "deep lists": Shape(JSON, b"[", b"[", b"]", 400),
    "one text": Shape(JSON, b'["', b"x", b'"]', 200),
    "raw bytes": Shape("image/jpeg", b"", b"\xff", b"", 200),
    "a file in a form": Shape(FORM, PART, b"\r\n--edg", b"\r\n--edge--", 200),
    "many files": Shape(FORM, b"", PART + b"\r\n", b"--edge--", 400),
    "encoded fields": Shape("application/x-www-form-urlencoded", b"x=", b"%41", b"", 413),
}


def post(address: str, function: str, pieces: Iterable[bytes], content_type: str) -> int:
    with closing(http.client.HTTPConnection(address, timeout=600)) as connection:
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
        with suppress(ConnectionError):  # the server has answered before the end
            connection.request("POST", f"/functions/{function}", pieces, headers)
        return connection.getresponse().status


def memory(process: psutil.Process, name: str) -> int:
    """Return a size of /proc/PID/status in bytes; 0 if the process has ended."""
    with suppress(OSError, IndexError):
        return 1024 * int(Path(f"/proc/{process.pid}/status").read_text().split(f"{name}:")[1].split()[0])
    return 0


def work_s(web: psutil.Process, ingress: psutil.Process) -> float:
    """Return the processor time of both processes so far."""
    return sum(sum(each.cpu_times()[:2]) for each in (web, ingress))


def measure(address: str, function: str, pieces: Iterable[bytes], content_type: str, size: int) -> str:
    titled = [(each, "".join(each.cmdline())) for each in psutil.Process().children(True)]
    web = [each for each, title in titled if title.startswith("ray::Web")]
    executors = [each for each, title in titled if title.startswith("ray::Executor")]
    [ingress] = [each for each, title in titled if title.startswith("ray::Ingress")]
    for each in (*web, *executors):
        Path(f"/proc/{each.pid}/clear_refs").write_text("5")  # resets the peak
    before = {each: memory(each, "VmRSS") for each in (*web, *executors)}
    began, slowest_s, most_work_s, of_checker = time.monotonic(), 0.0, 0.0, 0
    with ThreadPoolExecutor(1) as pool:
        large = pool.submit(post, address, function, pieces, content_type)
        while not large.done():
            asked, worked_s = time.monotonic(), work_s(web[0], ingress)
            if post(address, "short", [b"[]"], JSON) != 200:
                raise RuntimeError("a short request has failed")
            slowest_s = max(slowest_s, time.monotonic() - asked)
            most_work_s = max(most_work_s, work_s(web[0], ingress) - worked_s)
            of_checker = max([of_checker, *(memory(each, "VmHWM") for each in web[0].children())])
            time.sleep(0.01)
    grown = {each: memory(each, "VmHWM") - size_before for each, size_before in before.items()}
    of_web, of_executor = grown[web[0]], max(grown[each] for each in executors)
    return (
        f"{large.result()} in {time.monotonic() - began:5.2f} s, others wait {slowest_s:4.2f} s, "
        f"work {most_work_s:4.2f} s, memory: "
        f"server {of_web / size:4.1f}, checker {of_checker / size:4.1f}, executor {of_executor / size:4.1f}"
    )


def typed(x: list[float]) -> int:
    return len(x)


def main() -> None:
    limit = int(sys.argv[1] if len(sys.argv) > 1 else 256) << 20
    size = limit - 4096
    settings = {"web.token": TOKEN, "scheduler.max_message_bytes": limit}
    with (
        tempfile.TemporaryDirectory() as folder,
        ray_sched.start(settings | {"kvs.path": f"{folder}/store"}, executors=2) as client,
    ):
        assert client.group is not None
        address = urlsplit(client.group.url).netloc
        client.function(lambda x: len(x), name="size")  # noqa: PLW0108
        client.function(lambda: 0, name="short")
        client.function(typed, name="typed")
        cases = [(name, "size", shape) for name, shape in SHAPES.items()]
        cases.append(("zeros as list[float]", "typed", SHAPES["a list of zeros"]._replace(status=422)))
        cases.append(("floats as list[float]", "typed", SHAPES["a list of floats"]))
        cases.append(("wrong items", "typed", Shape(JSON, b"[[", b'"a",', b"0]]", 422)))
        cases.append(("a job", "size?wait=false&delay_s=3600", SHAPES["raw bytes"]._replace(status=202)))
        post(address, "short", [b"[]"], JSON)
        for name, function, shape in cases:
            if sys.argv[2:] and name not in sys.argv[2:]:
                continue
            print(
                f"{name:22}{measure(address, function, [shape.body(size)], shape.content_type, size)}",
                flush=True,
            )
        too_large = [SHAPES["a list of zeros"].body(size)] * 10
        print(f"{'ten times the limit':22}{measure(address, 'size', too_large, JSON, size)}")


if __name__ == "__main__":
    main()
