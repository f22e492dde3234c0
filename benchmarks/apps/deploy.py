"""`python -m benchmarks.apps.deploy`: from a deployment's command to the first answer, next to `serve run`.

It needs `pip install "ray[serve]"`. Both systems run already, each on a Ray cluster of its own, and serve an
earlier version of one function. The time runs from the start of `ray-sched deploy` or `serve run` until HTTP
gives the new version's answer. They take turns, and the first round of each does not count.

Limit: half the time of Ray Serve.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Sequence
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import ray_sched
from ray_sched.ray_access.ray_environment import OWN_CLUSTER

SERVE_PORT: Final = 8299
POLL_S: Final = 0.05
OURS: Final = """
import ray_sched

@ray_sched.function
def version():
    return {version}
"""
SERVE: Final = """
from ray import serve

@serve.deployment(ray_actor_options={{"num_cpus": 0}})
def version():
    return {version}

app = version.bind()
"""


class Deployer(NamedTuple):
    code: str
    command: Sequence[str]
    request: urllib.request.Request


def answer_to(request: urllib.request.Request) -> bytes:
    with contextlib.suppress(OSError), urllib.request.urlopen(request, timeout=60) as response:
        return bytes(response.read().strip())
    return b""


def seconds_to_answer(deployer: Deployer, version: int) -> float:
    with TemporaryDirectory() as folder:
        Path(folder, "service.py").write_text(deployer.code.format(version=version))
        began = time.perf_counter()
        with subprocess.Popen(deployer.command, cwd=folder, stdout=subprocess.DEVNULL) as process:
            while answer_to(deployer.request) != b"%d" % version:
                if process.poll():
                    sys.exit(f"{' '.join(deployer.command)} has failed")
                time.sleep(POLL_S)
            return time.perf_counter() - began


@contextlib.contextmanager
def ours() -> Iterator[Deployer]:
    with ray_sched.start(executors=1) as client:
        assert client.group is not None
        url = urlsplit(client.group.url)
        token = {"Authorization": f"Bearer {url.query.removeprefix('token=')}"}
        command = [
            sys.executable,
            "-m",
            "ray_sched.cli.main",
            "deploy",
            "service",
            "--host",
            client.group.host,
        ]
        address = f"http://{url.netloc}/functions/service.version"
        yield Deployer(OURS, command, urllib.request.Request(address, b"[]", token))


@contextlib.contextmanager
def ray_serve() -> Iterator[Deployer]:
    os.environ.update(OWN_CLUSTER)  # the settings of our own Ray cluster
    ray, serve = import_module("ray"), import_module("ray.serve")
    address = ray.init("local", include_dashboard=False, log_to_driver=False).address_info["address"]
    try:
        serve.start(http_options={"port": SERVE_PORT})
        program = os.path.join(os.path.dirname(sys.executable), "serve")
        command = [
            program,
            "run",
            "--non-blocking",
            "--address",
            address,
            "--working-dir",
            ".",
            "service:app",
        ]
        yield Deployer(SERVE, command, urllib.request.Request(f"http://127.0.0.1:{SERVE_PORT}/"))
    finally:
        ray.shutdown()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = range(parser.parse_args().rounds + 1)
    with ours() as first, ray_serve() as second:
        times = [(seconds_to_answer(first, number), seconds_to_answer(second, number)) for number in rounds][
            1:
        ]
    for name, seconds in zip(("ray-sched deploy", "serve run"), zip(*times, strict=True), strict=True):
        print(f"{name:<18}{statistics.median(seconds):6.2f} s   ({min(seconds):.2f} to {max(seconds):.2f})")
    share = statistics.median(own / other for own, other in times)
    print(f"{share:.2f} of the time of Ray Serve")
    sys.exit(share > 0.5)


if __name__ == "__main__":
    main()
