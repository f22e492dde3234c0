"""Makes seeded calls that change their process, and prints what each one has seen.

Usage: vandal.py SEED STEPS. Before it changes a setting, a call reports its value unless this program has
set it. So a program's output does not depend on which executor gets a call, but only on other programs.
"""

import asyncio
import builtins
import decimal
import fractions
import json
import random
import string
import sys
import threading
import time

import numpy

import ray_sched

SEED, STEPS = map(int, sys.argv[1:3])
MARK = f"program {SEED}"


def keep_changing(mark):
    while True:
        string.vandal = mark
        time.sleep(0.005)


def look():
    """Return the marks of other programs in this process."""
    marks = [getattr(each, "vandal", MARK) for each in (builtins, string, fractions.Fraction, numpy)]
    marks += [each.name for each in threading.enumerate() if each.name.startswith("program ")]
    precision = numpy.get_printoptions()["precision"]
    marks += [] if precision in (8, SEED + 10) else [f"precision {precision}"]
    digits = sys.get_int_max_str_digits()
    marks += [] if digits in (4300, 1000 + SEED) else [f"digits {digits}"]
    return sorted(set(marks) - {MARK}), decimal.getcontext().prec


def vandalize(how):
    seen = look()
    if how == "thread":
        threading.Thread(target=keep_changing, args=(MARK,), name=MARK, daemon=True).start()
    elif how == "options":
        numpy.set_printoptions(precision=SEED + 10)
        sys.set_int_max_str_digits(1000 + SEED)
    else:
        for each in builtins, fractions.Fraction, numpy:
            each.vandal = MARK
    return seen


async def overlapping(how):
    await asyncio.sleep(0.02)
    return vandalize(how)


def nested(how):
    return ray_sched.connect().submit(vandalize, how).result(), look()


decimal.getcontext().prec = 30 + SEED
choices = random.Random(SEED)
with ray_sched.connect() as client:
    ways = {
        "plain": client.function(vandalize),
        "async": client.function(overlapping),
        "nested": client.function(nested),
        "threaded": client.function(vandalize, threads=4),
        "job": client.function(vandalize).enqueue,
        "named": client.function(vandalize, name=f"vandal-{SEED}"),
    }
    for _ in range(STEPS):
        way, count = choices.choice([*ways]), choices.randint(1, 4)
        futures = [ways[way](choices.choice(["thread", "options", "patch"])) for _ in range(count)]
        print(json.dumps([way, [future.result() for future in futures]]))
