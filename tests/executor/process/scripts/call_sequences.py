"""Makes random sequences of calls on one executor, and checks what each call sees of its process.

Each sequence loads a new copy of OpenMP at a random point, because a library keeps the count with which it
was loaded. The arguments are that library, and the number of sequences.
"""

import ctypes
import os
import random
import shutil
import sys
from pathlib import Path

import ray_sched

SIZES = {"plain": 0, "threaded": 0, "async": 0, "one core": 1, "two cores": 2, "three cores": 3}
PROGRAMS = {"first": {"TEA": "green"}, "second": {"TEA": "black", "OMP_NUM_THREADS": "2"}}
KIND = {"count": 1, "max_count": 1, "num_cpus": 4, "runtime_env": {"env_vars": {"OMP_NUM_THREADS": "1"}}}


def counts():
    from threadpoolctl import threadpool_info

    return {(each["user_api"], each["num_threads"]) for each in threadpool_info()}


def view(library):
    import numpy  # noqa: F401
    from threadpoolctl import threadpool_limits

    if library:
        ctypes.CDLL(library)
    seen = {"pid": os.getpid(), "counts": counts(), "folder": os.getcwd(), "variables": dict(os.environ)}
    seen["limits"] = []
    for limit in (1, 2):
        with threadpool_limits(limit):
            seen["limits"].append({count for _, count in counts()})
    return seen


def submit(client, steps):
    style = steps[0][0]
    options = {"threads": 4} if style == "threaded" else {"num_cpus": SIZES[style] or None}
    return client.function(run_async if style == "async" else run).options(executor="wide", **options)(steps)


def run(steps):
    """Return what this call and its nested calls see, each before and after its wait."""
    (style, library), *nested = steps
    before = style, view(library)
    return [before, *submit(ray_sched.connect(), nested).result(), (style, view(""))] if nested else [before]


async def run_async(steps):
    (style, library), *nested = steps
    before = style, view(library)
    return [before, *await submit(ray_sched.connect(), nested), (style, view(""))] if nested else [before]


def make_a_mess():
    from threadpoolctl import threadpool_limits

    threadpool_limits(2 if os.environ["OMP_NUM_THREADS"] == "1" else 1)
    os.environ.update(TEA="cold", OMP_NUM_THREADS="7", OPENBLAS_NUM_THREADS="2")
    os.chdir("/")


def check(program, style, seen, first):
    """Compare with the executor's first call, whose variables differ only by its program and its size."""
    variables = first["variables"] | {"OMP_NUM_THREADS": "1"} | PROGRAMS[program]
    count = SIZES[style] or int(variables["OMP_NUM_THREADS"])
    blas = "blas", min(count, len(os.sched_getaffinity(0)))
    assert seen["counts"] - {("openmp", count)} == {blas}, seen["counts"]
    assert not seen["variables"].items() ^ (variables | {"OMP_NUM_THREADS": str(count)}).items()
    assert seen["folder"] == os.getcwd()
    assert seen["limits"] == [{1}, {2}]
    assert seen["pid"] == first["pid"]


def main(openmp, sequences):
    home, first = Path.cwd(), None
    with ray_sched.start({"executor.kinds": {"wide": KIND}}, executors=0) as owner:
        clients = {name: ray_sched.connect(owner.group.host, env=env) for name, env in PROGRAMS.items()}
        for seed in range(sequences):
            draw, made = random.Random(seed), []
            library = shutil.copy(openmp, home / f"libgomp-{seed}.so")
            for _ in range(15):
                program = draw.choice([*PROGRAMS])
                styles = draw.choices([*SIZES], k=draw.randint(1, 3)) if first else ["two cores"]
                steps = [(style, str(library) if draw.random() < 0.2 else "") for style in styles]
                made.append((program, steps))
                (home / program).mkdir(exist_ok=True)
                os.chdir(home / program)
                for position, (style, seen) in enumerate(submit(clients[program], steps).result(100)):
                    first = first or seen
                    try:
                        check(program, style, seen, first)
                    except AssertionError as error:
                        raise AssertionError(f"seed {seed}, view {position} of the last of {made}") from error
                if draw.random() < 0.2:
                    made.append("mess")
                    mess = owner.function(make_a_mess, executor="wide", num_cpus=draw.choice([None, 2]))
                    mess().result(100)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
