"""Switches between two programs as an executor does. The argument is the name of a case."""

import csv
import decimal
import gc
import io
import logging
import multiprocessing
import os
import random
import shutil
import socket
import sys
import tempfile
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import psutil

from ray_sched.code.sources import Manifest, pack
from ray_sched.executor.code.program_modules import PYTHON, LoadedPrograms
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.wire import cloudburst_pb2 as cb

call_settings = CallSettings(owns_process=True)
programs = LoadedPrograms(Path("programs").absolute(), lambda name: b"", call_settings)
first, second = [
    programs.of(cb.Value(sources=pack(Manifest(os.getcwd(), {}, [name], PYTHON), {}).archive))
    for name in "ab"
]


def settings():
    mask = os.umask(0)
    os.umask(mask)
    return [
        os.environ.get("TEA"),
        "PATH" in os.environ,
        time.localtime(0).tm_hour,
        os.getcwd(),
        "/tea" in sys.path,
        mask,
        [*warnings.filters],
        logging.root.level,
        [*logging.root.handlers],
        logging.root.manager.disable,
        sys.getrecursionlimit(),
        decimal.getcontext().prec,
        np.geterr(),
        sys.stdout,
        tempfile.tempdir,
        socket.getdefaulttimeout(),
        gc.isenabled(),
        csv.field_size_limit(),
    ]


def own_settings():
    programs.enter(first)
    usual = settings()
    os.environ.update(TEA="green", TZ="TEA-5:30")
    os.environ.pop("PATH")
    time.tzset()
    os.chdir("/")
    sys.path.append("/tea")
    os.umask(0o123)
    warnings.simplefilter("error")
    logging.basicConfig(level=logging.DEBUG)
    logging.disable(5)
    sys.setrecursionlimit(777)
    decimal.getcontext().prec, sys.stdout, tempfile.tempdir = 3, io.StringIO(), "/tea"
    np.seterr(all="raise")
    socket.setdefaulttimeout(3)
    gc.disable()
    csv.field_size_limit(3)
    random.seed(1)
    np.random.seed(1)
    seeded = random.Random(1).random(), np.random.RandomState(1).rand()
    changed = settings()
    assert all(one != other for one, other in zip(usual, changed, strict=True))
    for program in (second, None):
        programs.enter(program)
        assert settings() == usual, settings()
        assert os.system('test -z "$TEA"') == 0
        assert random.random() != seeded[0] and np.random.rand() != seeded[1]
    programs.enter(first)
    assert settings() == changed, settings()
    assert (random.random(), np.random.rand()) == seeded

    # While a function waits for a call, another thread runs functions of other programs.
    other = threading.Thread(target=programs.enter, args=(second,))
    other.start()
    other.join()
    programs.enter(first)
    assert settings() == changed, settings()


def variables_of_an_import():
    programs.enter(second)
    programs.enter(first)
    sys.path.append("site-packages")
    import installed

    installed.configure()
    programs.enter(second)
    assert (os.environ.get("AT_IMPORT"), os.environ.get("LATER")) == ("1", None)


def replaced_folder():
    folder = Path("current").absolute()
    folder.mkdir()
    program = programs.of(cb.Value(sources=pack(Manifest(str(folder), {}, [], PYTHON), {}).archive))
    programs.enter(program)
    for number, between in enumerate([program, program, second, second]):
        folder.rename(folder.with_name(f"old{number}")) if number % 2 else shutil.rmtree(folder)
        programs.enter(between)
        folder.mkdir()
        (folder / str(number)).touch()
        call_settings.follow_folder()
        programs.enter(program)
        assert os.listdir() == [str(number)]
    os.chdir("/")  # as an import or a `setup` may
    call_settings.follow_folder()
    assert os.getcwd() == "/"


MONEY = """
import contextvars, decimal, numpy
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
decimal.getcontext().traps[decimal.FloatOperation] = True
numpy.seterr(divide="raise")
entries = contextvars.ContextVar("entries")
entries.set(["import"])
"""


def settings_of_an_import():
    Path("money.py").write_text(MONEY)
    manifest = Manifest(os.getcwd(), {"money": os.getcwd()}, [], PYTHON)
    program = programs.of(cb.Value(sources=pack(manifest, {"money.py": Path("money.py")}).archive))

    def of_context():
        context = decimal.getcontext()
        return context.prec, context.rounding, context.traps[decimal.FloatOperation], np.geterr()["divide"]

    def importing_call():
        programs.enter(program)
        decimal.getcontext().prec = 3
        __import__("money").entries.get().append("call")

    def later_call():
        programs.enter(program)
        entries = __import__("money").entries.get()
        assert (*of_context(), entries) == (28, decimal.ROUND_HALF_UP, True, "raise", ["import"])

    programs.enter(program)
    usual = of_context()
    for nested in (importing_call, later_call):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(nested).result()
    later_call()
    programs.enter(second)
    assert of_context() == usual
    later_call()


def reused_processes(new_pool, token_in):
    programs.enter(first)
    os.environ["TOKEN"] = "first"
    with new_pool() as held:  # by a call that waits
        assert token_in(held) == "first"
        started = [each for each in psutil.Process().children(True) if "tracker" not in str(each.cmdline())]
        programs.enter(second)
        with new_pool() as pool:
            assert token_in(pool) is None
        programs.enter(first)
        assert token_in(held) == "first"
    assert started
    while any(each.is_running() for each in started):
        time.sleep(0.01)


def workers_of_joblib():
    import joblib

    gc.disable()
    reused_processes(lambda: joblib.Parallel(2), lambda pool: pool([joblib.delayed(os.getenv)("TOKEN")])[0])


def fork_server():
    context = multiprocessing.get_context("forkserver")
    reused_processes(lambda: context.Pool(1), lambda pool: pool.apply(os.getenv, ["TOKEN"]))


globals()[sys.argv[1]]()
