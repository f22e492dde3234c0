from __future__ import annotations

import queue
import threading
from concurrent.futures import Future
from types import SimpleNamespace

from ray_sched.client.joblib_backend import Backend
from tests.waiting import WAIT_S


def test_the_thread_that_receives_a_result_does_not_wait_for_joblib() -> None:
    future, threads = Future[int](), queue.Queue[threading.Thread]()
    backend = Backend(SimpleNamespace(submit=lambda *_: future))
    backend.submit(int, lambda _: threads.put(threading.current_thread()))
    future.set_result(0)
    assert threads.get(timeout=WAIT_S) is not threading.current_thread()
