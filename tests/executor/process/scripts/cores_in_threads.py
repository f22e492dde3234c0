"""Switches cores as an executor does, from several threads. The argument is OpenMP's file."""

import ctypes
import os
import sys
from concurrent.futures import ThreadPoolExecutor

from ray_sched.code.surroundings import ProcessSurroundings
from ray_sched.executor.process.call_settings import CallCores, CallSettings

os.environ["OMP_NUM_THREADS"] = "1"
settings = CallSettings(owns_process=True)
other_thread = ThreadPoolExecutor(1)


def counts():
    from threadpoolctl import threadpool_info

    settings.enter_thread()
    return {each["num_threads"] for each in threadpool_info()} | {int(os.environ["OMP_NUM_THREADS"])}


def with_own_limit():
    from threadpoolctl import threadpool_info, threadpool_limits

    with threadpool_limits(2):
        return {each["num_threads"] for each in threadpool_info()}


def loaded_during_a_call_with_a_size():
    settings.use_cores(CallCores(2))
    settings.switch_version(ProcessSurroundings)
    import numpy  # noqa: F401

    ctypes.CDLL(sys.argv[1])
    assert counts() == {2}
    settings.use_cores(None)
    assert counts() == other_thread.submit(counts).result() == {1}
    assert other_thread.submit(with_own_limit).result() == {2}


def nested_in_a_functions_own_limit():
    from threadpoolctl import threadpool_limits

    with threadpool_limits(1):
        other_thread.submit(settings.use_cores, CallCores(2)).result()
        assert other_thread.submit(counts).result() == {2}
        other_thread.submit(settings.use_cores, None).result()
        assert counts() == {1}


loaded_during_a_call_with_a_size()
nested_in_a_functions_own_limit()
