"""A program that enqueues jobs until the file `stop` exists. It connects once, and is never restarted.

All its files are in the current folder, which the machines share. Each line is a JSON list.

- `confirmed` gets `[number, retries]` when `enqueue` has returned.
- `started` and `finished` get `[number, machine]` from the job itself.
- `outcomes` gets `[number, error]` for each confirmed job, at the end.

For each file `hold-NAME`, it enqueues the job NAME, without retries. That job runs while the file exists.
"""

from __future__ import annotations

import itertools
import json
import os
import socket
import sys
import time
from pathlib import Path

import ray_sched
from ray_sched.errors import NotRunningError, RaySchedError, TimedOutError

FOLDER = os.getcwd()
PERIOD_S = 0.2
OUTCOME_S = 120


def note(file: str, *values: object) -> None:
    with open(f"{FOLDER}/{file}", "a") as lines:
        lines.write(json.dumps(values) + "\n")


def job(number: str) -> None:
    note("started", number, socket.gethostname())
    time.sleep(PERIOD_S)  # so that most failures hit a running job
    while os.path.exists(f"{FOLDER}/hold-{number}"):
        time.sleep(0.1)
    note("finished", number, socket.gethostname())


def main(host: str) -> None:
    client = ray_sched.connect(host)
    function = client.function(job, name="job")
    ids: dict[str, str] = {}
    for count in itertools.count():
        if os.path.exists("stop"):
            break
        held = {file.name.removeprefix("hold-") for file in Path().glob("hold-*")} - ids.keys()
        number, retries = (held.pop(), 0) if held else (str(count), count % 2)
        try:
            ids[number] = function.options(retries=retries).enqueue(number).id
            note("confirmed", number, retries)
        except (NotRunningError, TimedOutError) as error:
            note("refused", number, retries, repr(error))
        time.sleep(PERIOD_S)
    for number, id in ids.items():
        try:
            client.future(id).result(timeout=OUTCOME_S)
            note("outcomes", number, "")
        except RaySchedError as error:
            note("outcomes", number, type(error).__name__)
    client.close()


if __name__ == "__main__":
    main(sys.argv[1])
