"""The module of the programs in `test_occupancy.py`. Each runs in a folder with its name."""

import asyncio
import time
from pathlib import Path

from ray_sched.client.functions import plain
from ray_sched.runtime import nesting

scale = 0


def _seen():
    return Path.cwd().name, scale


def _until_end():
    Path("../started").touch()
    while not Path("../end").exists():
        time.sleep(0.005)
    return _seen()


seen = plain(_seen)
counts = plain(lambda *given: Path("../counted").touch())


@plain
async def async_seen():
    return _seen()


@plain
async def task():
    return await asyncio.to_thread(_until_end)


@plain
def waits():
    with nesting.waiting():
        _until_end()
    return _seen()
