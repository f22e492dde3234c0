"""`python -m benchmarks.apps.models`: an embedding model over HTTP, next to Ray Serve with `serve.batch`.

It needs `pip install onnxruntime "tokenizers<1" huggingface_hub "ray[serve]"`, and downloads the model of
`examples/embeddings.py`. Each of 32 connections sends a short text, and the next one when it has the vector.
All servers have the same number of replicas, each with one thread. They take turns.

Limits: 1.2 times the requests a second of the better Ray Serve, at a lower p99, and twice those of ours
without batches. At last, one of two replicas is killed, and no request may take as long as a load.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import re
import select
import signal
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

import ray_sched

CONNECTIONS: Final = 32
BATCH_SIZE: Final = 32
SERVE_PORT: Final = 8299
SERVE_WAITS_S: Final = (0.0, 0.01)
"""Its `batch_wait_timeout_s`: as ours, and its default."""
SLOW_LOAD_S: Final = 10.0
"""Is added to the load of the replicas of which one is killed, so that a wait for it would show."""
WORDS: Final = re.findall(r"[a-z]{2,}", __doc__)
_LENGTH: Final = re.compile(rb"content-length: (\d+)", re.IGNORECASE)

example: Any = import_module("examples.embeddings")


class Round(NamedTuple):
    per_s: float
    p99_ms: float
    longest_s: float
    failed: int


def requests_to(address: str, path: str) -> Iterator[bytes]:
    url, rng = urlsplit(address), random.Random(1)
    token = url.query.removeprefix("token=")
    head = f"POST {path} HTTP/1.1\r\nHost: {url.netloc}\r\nAuthorization: Bearer {token}"
    bodies = [json.dumps([" ".join(rng.choices(WORDS, k=rng.randint(4, 8)))]) for _ in range(1000)]
    return itertools.cycle(
        [f"{head}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode() for body in bodies]
    )


def is_complete(answer: bytes) -> bool:
    head, found, body = answer.partition(b"\r\n\r\n")
    length = _LENGTH.search(head)
    return bool(found) and (len(body) >= int(length[1]) if length else body.endswith(b"0\r\n\r\n"))


def measure(address: str, path: str, duration_s: float) -> Round:
    """A library for HTTP would take much of the time of the servers."""
    url, requests, times, failed = urlsplit(address), requests_to(address, path), [], 0
    with contextlib.ExitStack() as opened:
        place = url.hostname or "", url.port or 0
        answers = {opened.enter_context(socket.create_connection(place)): b"" for _ in range(CONNECTIONS)}
        sent_at = dict.fromkeys(answers, began := time.perf_counter())
        for connection in answers:
            connection.sendall(next(requests))
        while answers:
            if not (readable := select.select(answers, [], [], 120)[0]):
                raise TimeoutError(f"{path} does not answer")
            for connection in readable:
                if not (received := connection.recv(1 << 16)):
                    raise ConnectionError(f"{path} has closed a connection")
                answers[connection] += received
                if is_complete(answer := answers[connection]):
                    failed += not answer.startswith(b"HTTP/1.1 200") or answer.count(b",") < 383
                    times.append((now := time.perf_counter()) - sent_at[connection])
                    answers[connection], sent_at[connection] = b"", now
                    if now - began < duration_s:
                        connection.sendall(next(requests))
                    else:
                        del answers[connection]
    times.sort()
    return Round(len(times) / (now - began), times[len(times) * 99 // 100] * 1e3, times[-1], failed)


def serve(replicas: int) -> None:
    """Run Ray Serve, with a Ray cluster of its own, until the standard input ends."""
    ray, ray_serve = import_module("ray"), import_module("ray.serve")
    responses = import_module("starlette.responses")
    logging = {"enable_access_log": False, "log_level": "WARNING"}
    ray.init(address="local", include_dashboard=False, log_to_driver=False)
    ray_serve.start(http_options={"port": SERVE_PORT}, logging_config=logging)
    for wait_s in SERVE_WAITS_S:

        async def embed(self: Any, texts: list[str]) -> Any:
            return example.embed(texts)

        async def answer(self: Any, request: Any) -> Any:
            return responses.JSONResponse(await self.embed((await request.json())[0]))

        batched = ray_serve.batch(max_batch_size=BATCH_SIZE, batch_wait_timeout_s=wait_s)(embed)
        deployment = ray_serve.deployment(
            type("Embed", (), {"embed": batched, "__call__": answer}), num_replicas=replicas,
            max_ongoing_requests=2 * CONNECTIONS, ray_actor_options={"num_cpus": 0}, logging_config=logging,
        )  # fmt: skip
        ray_serve.run(deployment.bind(), name=f"wait {wait_s}", route_prefix=f"/{wait_s}")
    print("ready", flush=True)
    sys.stdin.read()
    ray.shutdown()


def compare(client: ray_sched.Client, url: str, replicas: int, rounds: int, duration_s: float) -> bool:
    client.function(
        example.embed, name="batches", batch_size=BATCH_SIZE, setup=example.model, replicas=replicas
    )
    client.function(
        lambda text: example.embed([text])[0], name="single", setup=example.model, replicas=replicas
    )
    servers = {
        "ray_sched": (url, "/functions/batches"),
        "ray_sched without batches": (url, "/functions/single"),
    }
    rivals = {
        f"Ray Serve, batches wait {wait_s:g} s": (f"http://127.0.0.1:{SERVE_PORT}", f"/{wait_s}")
        for wait_s in SERVE_WAITS_S
    }
    servers |= rivals
    for server in servers.values():
        if measure(*server, 1.0).failed:  # this loads and warms up
            sys.exit(f"requests to {server[1]} fail: run examples/embeddings.py to see why")
    results: dict[str, list[Round]] = {name: [] for name in servers}
    for number in range(rounds):
        for name in [*servers][:: -1 if number % 2 else 1]:
            results[name].append(measure(*servers[name], duration_s))
    per_s = {name: statistics.median(each.per_s for each in found) for name, found in results.items()}
    p99_ms = {name: statistics.median(each.p99_ms for each in found) for name, found in results.items()}
    for name, found in results.items():
        spread = f"{min(found).per_s:.0f} to {max(found).per_s:.0f}"
        print(f"{name:32} {per_s[name]:5.0f}/s ({spread}), p99 {p99_ms[name]:4.0f} ms")
    ours, single = per_s["ray_sched"], per_s["ray_sched without batches"]
    best, lowest_ms = max(map(per_s.__getitem__, rivals)), min(map(p99_ms.__getitem__, rivals))
    failed = sum(each.failed for found in results.values() for each in found)
    print(
        f"{ours / best:.2f} times Ray Serve, {ours / single:.2f} times ours without batches, {failed} failed"
    )
    return ours >= 1.2 * best and p99_ms["ray_sched"] < lowest_ms and ours >= 2 * single and not failed


def kill_one(client: ray_sched.Client, url: str, folder: Path) -> bool:
    def load() -> None:
        example.model()
        time.sleep(SLOW_LOAD_S)
        (folder / str(os.getpid())).touch()

    def loaded() -> list[int]:
        return [int(file.name) for file in folder.iterdir()]

    for name in "batches", "single":
        client.function(abs, name=name)  # this ends their releases
    client.function(example.embed, name="killed", batch_size=BATCH_SIZE, setup=load, replicas=2)
    wait_until(lambda: len(loaded()) == 2)
    threading.Timer(1.0, os.kill, (loaded()[0], signal.SIGKILL)).start()
    rounds = [measure(url, "/functions/killed", 5.0)]
    while len(loaded()) < 3 and len(rounds) < 20:
        rounds.append(measure(url, "/functions/killed", 5.0))
    longest_s, failed = max(each.longest_s for each in rounds), sum(each.failed for each in rounds)
    print(
        f"one of two replicas is killed, and a load takes over {SLOW_LOAD_S:g} s: the longest request took "
        f"{longest_s:.1f} s, and {failed} failed with the killed process"
    )
    return longest_s < SLOW_LOAD_S and len(loaded()) == 3


def wait_until(holds: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError("the replicas have not loaded")
        time.sleep(0.1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, default=1, help="of each server that is compared")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve(options.replicas)
        return
    command = [sys.executable, "-m", "benchmarks.apps.models", "--serve", "--replicas", str(options.replicas)]
    with ray_sched.start(executors=max(2, options.replicas)) as client, TemporaryDirectory() as folder:
        assert client.group is not None
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rival:
            if b"ready\n" not in (rival.stdout or ()):
                sys.exit('Ray Serve has not started: pip install "ray[serve]"')
            is_fast = compare(client, client.group.url, options.replicas, options.rounds, options.seconds)
        is_ready = kill_one(client, client.group.url, Path(folder))
    sys.exit(not (is_fast and is_ready))


if __name__ == "__main__":
    main()
