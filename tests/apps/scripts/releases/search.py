"""An app whose jobs call a helper of their own app. The variable HELPER names it, and VERSION the release."""

import os
import time
from pathlib import Path

import ray_sched

VERSION = os.environ.get("VERSION", "outside of the app")


@ray_sched.function(name=os.environ.get("HELPER", "embed"))
def embed() -> str:
    return VERSION


@ray_sched.function(name="search.version", schedule=os.environ.get("CRON"))
def version() -> str:
    return VERSION


@ray_sched.function(name="search.index")
def index(gate: str = "", pause_s: float = 0.0) -> list[str]:
    """Return the versions of this call and of its nested calls. Between them, wait for the file `gate`."""
    first = embed().result()
    if gate:
        Path(f"{gate}.reached").touch()
        while not Path(gate).exists():
            time.sleep(0.02)
    time.sleep(pause_s)
    return [VERSION, first, embed().result()]


@ray_sched.function(name="search.index_in_all_ways")
def index_in_all_ways(gate: str) -> tuple[list[str], str]:
    """Also return the id of a job. The time limit needs another process, and `submit` another executor."""
    versions = index.function(gate)
    client = ray_sched.connect()
    versions.append(embed.options(time_limit_s=100)().result())
    versions.append(client.function(embed.name)().result())
    versions.append(client.submit(embed_outside).result())
    return versions, version.enqueue().id


@ray_sched.function(name="search.poll")
def poll(gate: str) -> list[str]:
    """Wait for a nested call without lending this executor to it."""
    versions = index.function(gate)
    future = embed()
    while not future.done():
        time.sleep(0.02)
    return [*versions, future.result()]


def embed_outside() -> str:
    return embed().result()
