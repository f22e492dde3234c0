"""A server that answers as a group's web server does. It runs the calls in threads, and invents the load.

`python -m tests.system.web_page.fake_group [PORT]` serves it for work on the page.
"""

from __future__ import annotations

import inspect
import itertools
import json
import math
import mimetypes
import queue
import random
import sys
import threading
import time
import traceback
import uuid
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from tests.system.web_page.functions import DAG, DAG_FUNCTIONS, DAG_LINKS, FUNCTIONS

STATIC = Path(__file__).parents[3] / "ray_sched/web/static"
EXECUTORS = {f"127.0.0.1:{number}": "GPU" if number == 5 else "CPU" for number in range(6)}
_RELEASE = {
    "app": "shop",
    "created_at": 1.79e9,
    "modules": ["shop.tasks"],
    "variables": ["DATABASE_URL"],
    "copy_of": None,
}
APPS = [
    _RELEASE | {"number": 7, "state": "serving", "executors": 2, "error": ""},
    _RELEASE | {"number": 8, "state": "failed", "executors": 0, "error": "Traceback ...\nKeyError: 'VAT'"},
]
PINS = {"words": [0, 1], "longest": [1], "count": [2], "report": [3]}
TRAFFIC = (
    ("square", [12]),
    (DAG, {"words": ["to be or not to be"]}),
    ("fetch", ["https://example.org"]),
    ("price", ["cake"]),
)
PAST_S = 240


class Group:
    def __init__(self, has_functions: bool) -> None:
        self.functions = FUNCTIONS if has_functions else {}
        self.dags = [DAG] if has_functions else []
        self.calls: deque[dict[str, Any]] = deque(maxlen=1000)
        self.is_over = threading.Event()
        self._free: queue.Queue[str] = queue.Queue()
        for address in EXECUTORS:
            self._free.put(address)
        self.traffic = [
            threading.Thread(target=self._make_traffic, args=(offset,), daemon=True)
            for offset in range(6 if has_functions else 0)
        ]
        for thread in self.traffic:
            thread.start()

    def _make_traffic(self, offset: int) -> None:
        for name, arguments in itertools.islice(itertools.cycle(TRAFFIC), offset, None):
            self.run(name, arguments)
            if self.is_over.wait(random.uniform(0.1, 1)):
                return

    def run(self, name: str, arguments: Any) -> tuple[dict[str, Any], Any]:
        """Return the call when it has ended, and its result."""
        call: dict[str, Any] = {
            "id": uuid.uuid4().hex[:16], "name": name, "state": "waiting", "came_at": time.time(),
            "waited_ms": 0.0, "ran_ms": None, "executor": "", "error": "", "steps": [], "events": [],
            "attempts": 0, "next_attempt_at": None,
        }  # fmt: skip
        self.calls.appendleft(call)
        note(call, "the scheduler got the call")
        address = self._free.get()
        time.sleep(random.uniform(0.0005, 0.004))
        waited_s = time.time() - call["came_at"]
        call.update(state="running", waited_ms=1000 * waited_s, executor=address, attempts=1)
        call["steps"].append(step("waited", "", call["came_at"], waited_s))
        note(call, f"sent to {address}, which was free")
        results: dict[str, Any] = {}
        worker = threading.Thread(target=self._work, args=(call, arguments, results), daemon=True)
        worker.start()
        while worker.is_alive() and call["state"] == "running":
            worker.join(0.02)
        if call["state"] == "running":
            call["state"] = "failed" if call["error"] else "done"
        call["ran_ms"] = 1000 * (time.time() - call["came_at"] - waited_s)
        note(call, f"{call['state']} on {address}")
        self._free.put(address)
        return call, next(reversed(results.values()), None)

    def _work(self, call: dict[str, Any], arguments: Any, results: dict[str, Any]) -> None:
        if call["name"] != DAG:
            return self._run_function(call, call["name"], arguments, results)
        for names in (["words"], ["longest", "count"], ["report"]):
            runs = []
            for name in names:
                before = [results[first] for first, then in DAG_LINKS if then == name]
                given = call, name, [*arguments.get(name, []), *before], results
                runs.append(threading.Thread(target=self._run_function, args=given, daemon=True))
                runs[-1].start()
            for run in runs:
                run.join()
            if call["error"]:
                break

    def _run_function(self, call: dict[str, Any], name: str, arguments: Any, results: dict[str, Any]) -> None:
        executor = f"127.0.0.1:{PINS[name][0]}" if call["name"] == DAG else call["executor"]
        began_at, error = time.time(), dict[str, str]()
        try:
            by_name = isinstance(arguments, dict)
            results[name] = FUNCTIONS[name](**arguments) if by_name else FUNCTIONS[name](*arguments)
        except Exception as raised:
            call["error"] = f"{type(raised).__name__}: {raised}"
            error = {"error": call["error"], "traceback": traceback.format_exc()}
        call["steps"].append(step(name, executor, began_at, time.time() - began_at) | error)

    def live(self, at: float) -> dict[str, Any]:
        """Return the state now, or an invented one for a time in the past."""
        runs: dict[str, list[dict[str, Any]]] = {address: [] for address in EXECUTORS}
        for call in list(self.calls):
            if call["state"] == "running":
                runs[call["executor"]].append({"function": call["name"], "seconds": at - call["came_at"]})
        if at < time.time() - 2 and self.functions:
            run = {"function": "fetch", "seconds": 0.5}
            runs = {address: [run] * (math.sin(at / 9 + index) > 0) for index, address in enumerate(runs)}
        waiting = max(0, round(9 * math.sin(at / 17) + 4 * math.sin(at / 5))) if self.functions else 0
        pinned_on = {name: [f"127.0.0.1:{number}" for number in on] for name, on in PINS.items()}
        return {
            "time": at,
            "group": "127.0.0.1",
            "queue": {"calls": waiting, "oldest_s": waiting * 0.04, "retrying": 0, "held": 0},
            "limits": [],
            "locks": [],
            "maps": [],
            "results": [],
            "apps": APPS if self.functions else [],
            "rates": rates(at, 40 if self.functions else 0),
            "supply": {"CPU": {"wanted": 6, "there": 5, "starting": 1, "why": "calls need 6"}},
            "executors": [
                {
                    "address": address,
                    "type": EXECUTORS[address],
                    "state": "running" if running else "idle",
                    "utilization": 0.3 + 0.4 * bool(running) + 0.2 * math.sin(at / 30 + index)
                    if self.functions
                    else 0.0,
                    "functions": [name for name, on in pinned_on.items() if self.dags and address in on],
                    "running": running,
                    "processes": [],
                }
                for index, (address, running) in enumerate(runs.items())
            ],
            "functions": [
                {"name": name, "signature": str(inspect.signature(function)).replace("'", "")}
                | {"is_callable": True, "done": 1000 * index, "waiting": waiting, "failed": 0}
                | rates(at + 9 * index, 9 + 4 * index, errors=name == "price")
                for index, (name, function) in enumerate(self.functions.items())
            ],
            "dags": [
                {"name": name, "functions": DAG_FUNCTIONS, "links": DAG_LINKS, "pinned_on": pinned_on}
                | {"signature": ""}
                | rates(at, 9, errors=False)
                for name in self.dags
            ],
        }


def note(call: dict[str, Any], text: str) -> None:
    call["events"].append({"time": time.time(), "text": text})


def step(what: str, executor: str, began_at: float, took_s: float) -> dict[str, Any]:
    times = {"began_at": began_at, "took_ms": 1000 * took_s}
    return {"what": what, "executor": executor, **times, "error": "", "traceback": ""}


def rates(at: float, calls: float, errors: bool = True) -> dict[str, float]:
    noise = random.Random(at).random()
    wave = 1 + 0.35 * math.sin(at / 23) + 0.15 * math.sin(at / 7) + 0.1 * noise
    return {
        "calls_per_s": calls * wave,
        "errors_per_s": calls * 0.02 * max(0.0, wave - 0.8) * errors,
        "mean_ms": (2 * wave + calls / 2) * (calls > 0),
        "p50_ms": (2 * wave + calls / 2) * (calls > 0),
        "p99_ms": (9 * wave * (2 + noise) + calls) * (calls > 0),
    }


def history(now: float) -> dict[str, Any]:
    """Return an invented day."""

    def counts(calls: float, failed: int) -> dict[str, float]:
        waits = {"waited_s": calls / 50, "longest_wait_s": 0.2 + failed / 3}
        return {"calls": round(calls), "failed": failed, "retries": 5 * failed, **waits}

    times = range(int(now) - 86_400, int(now), 600)
    steps = [
        {"time": at} | counts(3000 + 2000 * math.sin(number / 20), 12 * (60 <= number < 63))
        for number, at in enumerate(times)
    ]
    functions = [{"name": "price"} | counts(4100, 36), {"name": "square"} | counts(452_000, 0)]
    return {"since": times[0], "step_s": 600, "steps": steps, "functions": functions}


class Handler(BaseHTTPRequestHandler):
    group: Group
    times: Iterator[float]
    """The times of the overviews. They begin in the past, so that the charts are soon full."""

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if url.path == "/api/live":
            self._answer(self.group.live(min(next(self.times), time.time())))
        elif url.path == "/api/history":
            self._answer(history(time.time()))
        elif url.path == "/api/jobs":
            self._answer({"jobs": [], "next_page": None})
        elif url.path == "/api/jobs/summary":
            self._answer({"waiting": 0, "running": 0, "failed": 0, "failures": []})
        elif url.path == "/api/calls":
            query = {key: value for key, (value,) in parse_qs(url.query).items()}
            found = [
                call
                for call in list(self.group.calls)
                if query.get("name", call["name"]) == call["name"]
                and query.get("search", "")
                in f"{call['id']} {call['name']} {call['executor']} {call['error']}"
            ]
            self._answer({"calls": found[: int(query.get("limit", 100))]})
        elif url.path.startswith("/api/calls/"):
            found = [call for call in list(self.group.calls) if url.path.endswith(call["id"])]
            self._answer(found[0] | {"prints": [], "why": []}) if found else self._fail(404, "Unknown call")
        else:
            file = STATIC / (Path(url.path).name or "index.html")
            self._answer(file.read_bytes(), type=mimetypes.guess_type(file)[0] or "")

    def do_POST(self) -> None:
        name = unquote(self.path.split("/")[-1])
        if name not in [*self.group.functions, *self.group.dags]:
            return self._fail(404, "Unknown function", f"There is no {name}.")
        arguments = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        call, result = self.group.run(name, arguments)
        if call["state"] == "done":
            return self._answer(result, type="image/png" if isinstance(result, bytes) else "application/json")
        lines = call["steps"][-1]["traceback"]
        self._fail(
            500, f"The call {call['state']}", call["error"] or "Somebody cancelled it.", traceback=lines
        )

    def do_DELETE(self) -> None:
        _, kind, name = self.path.partition("?")[0].split("/")
        if kind == "dags":
            self.group.dags.remove(unquote(name))
        else:
            next(call for call in self.group.calls if call["id"] == name)["state"] = "cancelled"
        self._answer({})

    def _fail(self, status: int, title: str, detail: str = "", **more: Any) -> None:
        problem = {"type": "about:blank", "title": title, "status": status, "detail": detail, **more}
        self._answer(problem, status, "application/problem+json")

    def _answer(self, body: Any, status: int = 200, type: str = "application/json") -> None:
        self._begin(status, type)
        self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())

    def _begin(self, status: int, type: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", type)
        self.send_header("Content-Security-Policy", "default-src 'self'")
        self.end_headers()

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing."""


@contextmanager
def served(port: int = 0, has_functions: bool = True) -> Iterator[str]:
    """Serve a group of its own, and return the address of its page.

    Its threads end with the block: Hypothesis and Python's parser may fail while others use random numbers or
    format tracebacks.
    """
    group = Group(has_functions)
    times = itertools.count(time.time() - PAST_S, 10)
    handler = type("Handler", (Handler,), {"group": group, "times": times})
    with ThreadingHTTPServer(("127.0.0.1", port), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
            group.is_over.set()
            for thread in group.traffic:
                thread.join()


if __name__ == "__main__":
    with served(int(sys.argv[1]) if len(sys.argv) > 1 else 8266) as address:
        sys.stdout.write(f"{address}\n")
        threading.Event().wait()
