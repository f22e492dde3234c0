"""The module of the programs in `test_occupancy.py`. Each runs in a folder with its name."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ray_sched.client.functions import plain
from ray_sched.runtime import nesting

scale = 0
pool = ThreadPoolExecutor(1)
tasks = set()


def _seen():
    return Path.cwd().name, scale


def _until_end():
    Path("../started").touch()
    while not Path("../end").exists():
        time.sleep(0.005)
    return _seen()


async def _polls():
    while not Path("../end").exists():
        await asyncio.sleep(0.005)


seen = plain(_seen)
counts = plain(lambda *given: Path("../counted").touch())
leaves_thread = plain(lambda: threading.Thread(target=_until_end).start())
leaves_pool = plain(lambda: pool.submit(time.sleep, 0).result())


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


@plain
async def leaves_task():
    tasks.add(asyncio.create_task(_polls()))
