"""Switches between two versions of a program as an executor does. The argument is the name of a case."""

import decimal
import gc
import multiprocessing
import os
import shutil
import sys
import time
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
    for nested in (importing_call, later_call):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(nested).result()
    later_call()


def reused_processes(new_pool, token_in):
    programs.enter(first)
    os.environ["TOKEN"] = "first"
    with new_pool() as held:  # by a call that waits
        assert token_in(held) == "first"
        started = [each for each in psutil.Process().children(True) if "tracker" not in str(each.cmdline())]
        programs.enter(second)
        del os.environ["TOKEN"]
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
