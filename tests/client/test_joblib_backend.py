from __future__ import annotations

import queue
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import joblib

from ray_sched.client.joblib_backend import Backend
from tests.waiting import WAIT_S


def test_the_thread_that_receives_a_result_does_not_wait_for_joblib() -> None:
    future, threads = Future[int](), queue.Queue[threading.Thread]()
    backend = Backend(SimpleNamespace(submit=lambda *_: future))
    backend.submit(int, lambda _: threads.put(threading.current_thread()))
    future.set_result(0)
    assert threads.get(timeout=WAIT_S) is not threading.current_thread()


def test_quick_items_share_calls() -> None:
    sizes = []

    def submit(function, batch):
        sizes.append(len(batch))
        future = Future()
        future.set_result(function(batch))
        return future

    parallel = joblib.Parallel(2, backend=Backend(SimpleNamespace(submit=submit), nesting_level=0))
    assert parallel(joblib.delayed(abs)(-x) for x in range(2000)) == [*range(2000)]
    assert sum(sizes) == 2000 and len(sizes) < 1000
