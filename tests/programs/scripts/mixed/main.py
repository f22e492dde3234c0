"""One of several programs that mix all sorts of calls: python main.py NAME SEED CALLS PROGRAMS.

Each call returns what it sees of its program. The program fails if that is another program's.
"""

import asyncio
import os
import pathlib
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import helper

import ray_sched

NAME, SEED, CALLS, PROGRAMS = sys.argv[1], *map(int, sys.argv[2:])
WAIT_S = 200
helper.scale = os.environ["OWNER"] = NAME
client = ray_sched.connect(env=["OWNER"], timeout_s=60)


def seen():
    import helper as imported

    return {
        imported.NAME,
        helper.scale,
        pathlib.Path("data.txt").read_text(),
        os.getenv("OWNER"),
        sys.argv[1],
    }


def slowly(seconds):
    before = seen()
    time.sleep(seconds)
    return before | seen()


def threaded(seconds):
    with ThreadPoolExecutor(2) as pool:
        return set().union(*pool.map(slowly, [seconds, seconds / 2]))


async def in_thread(seconds):
    await asyncio.sleep(seconds / 2)
    return seen() | await asyncio.to_thread(slowly, seconds)


def items(count):
    for _ in range(count):
        yield seen()


async def async_items(count):
    for _ in range(count):
        yield seen()


def nested(seed, levels):
    """Wait for a call while a thread of this function goes on."""
    with ThreadPoolExecutor(1) as pool:
        beside = pool.submit(slowly, 0.05)
        return seen() | start(random.Random(seed), levels).result(WAIT_S) | beside.result() | seen()


async def async_nested(seed, levels):
    future = await asyncio.to_thread(start, random.Random(seed), levels)
    return await future | seen()


def calls_other(other):
    """Wait for a function of another program."""
    assert client.function(f"seen by {other}")().result(WAIT_S) == {other}
    return seen()


def start(chance, levels):
    seconds, seed = chance.choice([0, 0.01, 0.1]), chance.getrandbits(32)
    choices = [(slowly, seconds), (threaded, seconds), (in_thread, seconds)]
    if levels:
        other = "abcdefghij"[chance.randrange(PROGRAMS)]
        choices += [(nested, seed, levels - 1), (async_nested, seed, levels - 1), (calls_other, other)]
    function, *arguments = chance.choice(choices)
    return client.function(function, time_limit_s=chance.choice([None, None, WAIT_S]))(*arguments)


def read_stream(chance):
    """Wait for a call while a generator waits for this reader."""
    with client.function(chance.choice([items, async_items])).stream(600) as stream:
        return next(stream) | start(chance, 1).result(WAIT_S) | set().union(*stream)


def main():
    client.function(seen, name=f"seen by {NAME}")
    ready = client.set(f"ready {SEED}")
    ready.add(NAME)
    while len(ready) < PROGRAMS:
        time.sleep(0.01)
    chance, futures = random.Random(f"{SEED} {NAME}"), []
    for number in range(CALLS):
        futures.append(start(chance, 2))
        if number % 10 == 5:
            assert read_stream(chance) == {NAME}
        time.sleep(chance.choice([0, 0, 0.05]))
    print(*sorted(set().union(*[future.result(WAIT_S) for future in futures])))


if __name__ == "__main__":
    main()
