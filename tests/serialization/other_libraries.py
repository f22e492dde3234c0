"""A program that compares the state of other libraries before and after it uses ray_sched.

Its argument is the host of a running group. It runs beside `prices.py`, a module of its project.
"""

import contextlib
import gc
import importlib
import logging
import os
import random
import signal
import sys
import warnings

import cloudpickle
import prices

LIBRARIES = """
    asyncio asyncio.events builtins cloudpickle cloudpickle.cloudpickle concurrent.futures
    concurrent.futures._base copyreg dataclasses functools importlib.machinery io linecache logging
    multiprocessing.reduction numpy os pathlib pickle random socket sys threading typing warnings zmq
""".split()  # noqa: SIM905


def functions_and_classes(name, namespace):
    """Yield the callable members of a module, and those of its classes, with their qualified names."""
    for key, value in [*vars(namespace).items()]:
        if callable(value) or isinstance(value, property | classmethod):
            yield f"{name}.{key}", id(value)
        if isinstance(value, type) and not isinstance(namespace, type):
            yield from functions_and_classes(f"{name}.{key}", value)


def snapshot():
    state = {
        "environment": dict(os.environ),
        "signals": [signal.getsignal(number) for number in signal.valid_signals()],
        "warnings": [*warnings.filters],
        "logging": (logging.root.level, [*logging.root.handlers], [*logging.root.filters]),
        "interpreter": (sys.getrecursionlimit(), sys.getswitchinterval(), sys.gettrace(), sys.getprofile()),
        "streams": (sys.stdin, sys.stdout, sys.stderr),
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "random": random.getstate(),
        "imports": ([*sys.path], [*sys.path_hooks]),
        # The finder of ray_sched answers only for former names of its own modules.
        "finders": [
            each for each in sys.meta_path if type(each).__name__ not in ("FormerNames", "ImportLog")
        ],
        "by value": cloudpickle.list_registry_pickle_by_value(),
        "reducers": dict(cloudpickle.Pickler.dispatch_table),
        "pickle": cloudpickle.dumps(prices.net),
    }
    for name in LIBRARIES:
        state.update(functions_and_classes(name, importlib.import_module(name)))
    return state


def check(step):
    after = snapshot()
    changed = {name for name in BEFORE.keys() | after.keys() if BEFORE.get(name) != after.get(name)}
    assert not changed, f"{step} changed {sorted(changed)}"


for library in LIBRARIES:
    importlib.import_module(library)
for dependency in ("typing_extensions", "opentelemetry.trace"):  # they patch typing and importlib themselves
    with contextlib.suppress(ImportError):
        importlib.import_module(dependency)
assert sys.modules["concurrent.futures"].ThreadPoolExecutor  # it is loaded on demand
BEFORE = snapshot()

import ray_sched  # noqa: E402

check("the import")
with ray_sched.connect(sys.argv[1]) as client:
    check("connect")
    assert client.submit(prices.net, 1).result(60) == "with its code"
    assert client.submit(lambda: random.random() < 1).result(60)
    check("a call")
    assert [*client.map(abs, [-1, -2], timeout=60)] == [1, 2]
    check("a map")
    client.put("prices", prices.net)
    check("put")
check("close")
