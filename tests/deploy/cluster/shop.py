"""An app, and a program that sends it HTTP requests, calls and jobs until the file `stop` exists.

The program takes the HTTP token, and prints `[way, monotonic time, result, error]` for each answer.
"""

from __future__ import annotations

import importlib.util
import json
import os
import sys
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import ray_sched
from ray_sched.errors import RaySchedError

PERIOD_S = 0.2
ANSWER_S = 120


@ray_sched.function(name="flavour")
def flavour() -> str:
    return importlib.import_module("flavour").VERSION if importlib.util.find_spec("flavour") else "none"


def repeat(way: str, ask: Callable[[], object]) -> None:
    while not os.path.exists("stop"):
        try:
            outcome = ask(), ""
        except (RaySchedError, OSError) as error:
            outcome = "", repr(error)
        os.write(1, json.dumps([way, time.monotonic(), *outcome]).encode() + b"\n")
        time.sleep(PERIOD_S)


def main(token: str) -> None:
    def post() -> object:
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        request = urllib.request.Request("http://head:8266/functions/flavour", b"[]", headers)
        with urllib.request.urlopen(request, timeout=ANSWER_S) as response:
            return json.load(response)

    with ray_sched.connect("head") as client, ThreadPoolExecutor(3) as threads:
        function = client.function("flavour")
        ways = {
            "http": post,
            "call": lambda: function().result(ANSWER_S),
            "job": lambda: function.enqueue().result(ANSWER_S),
        }
        list(threads.map(repeat, ways, ways.values()))


if __name__ == "__main__":
    main(sys.argv[1])
