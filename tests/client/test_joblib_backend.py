"""The backend with a played client. `tests/programs/test_joblib.py` has a real group."""

from __future__ import annotations

import queue
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import joblib
import pytest
from joblib import Parallel, delayed

from ray_sched.client import joblib_backend
from ray_sched.errors import BadMessageError
from ray_sched.wire.message_types import ExecutorCounts
from tests.waiting import WAIT_S


class PlayedClient:
    """Runs batches at once. With `holds`, the test takes them from `sent`, and runs them."""

    peer = SimpleNamespace(takes_parts=False)
    checks = 0

    def __init__(self, present=4, most=4, *, holds=False, argument_bytes=0):
        self.count_executors = lambda: ExecutorCounts(present, most)
        self.sent, self.open, self.most_open = queue.Queue(), 0, 0
        self._holds, self._argument_bytes = holds, argument_bytes

    def _remote(self, function):
        self.checks += 1
        return SimpleNamespace(fixed=lambda is_brief: lambda batch: self._submit(partial(function, batch)))

    def _submit(self, batch):
        future = Future()
        future.argument_bytes = self._argument_bytes
        self.open += 1
        self.most_open = max(self.most_open, self.open)
        self.sent.put((future, batch))
        if not self._holds:
            self.run(future, batch)
        return future

    def run(self, future, batch):
        self.open -= 1
        future.set_result(batch())


def test_the_thread_that_receives_a_result_does_not_wait_for_joblib() -> None:
    client, threads = PlayedClient(holds=True), queue.Queue[threading.Thread]()
    loop = joblib_backend._Loop(client, 4)
    loop.add(
        joblib.parallel.BatchedCalls([], "sequential"), lambda _: threads.put(threading.current_thread())
    )
    client.run(*client.sent.get(timeout=WAIT_S))
    assert threads.get(timeout=WAIT_S) is not threading.current_thread()
    loop.close()


def test_each_loop_checks_its_variables_once() -> None:
    double = delayed(lambda x: 2 * x)
    with joblib_backend.config(client := PlayedClient()), Parallel(2, batch_size=1) as parallel:
        for loops in 1, 2:
            assert parallel(map(double, range(60))) == [*range(0, 120, 2)]
            assert client.checks == loops


def test_quick_items_share_calls() -> None:
    with joblib_backend.config(client := PlayedClient()):
        assert Parallel(2)(delayed(abs)(-x) for x in range(2000)) == [*range(2000)]
    assert client.sent.qsize() < 1000


@pytest.mark.parametrize(
    ("present", "most", "n_jobs", "right"),
    [
        (3, 3, -1, 3),
        (0, 8, -1, 8),
        (0, 8, -2, 7),
        (2, 0, -1, 100),
        (150, 0, -1, 150),
        (1, 1, -1, 2),
        (3, 3, 5, 5),
    ],
)
def test_n_jobs_is_the_number_of_executors_that_the_group_can_have(present, most, n_jobs, right) -> None:
    with joblib_backend.config(PlayedClient(present, most)):
        assert joblib.effective_n_jobs(n_jobs) == right
        with pytest.raises(ValueError, match="n_jobs == 0"):
            Parallel(0)([])


@pytest.mark.parametrize(
    ("n_jobs", "argument_bytes", "in_flight"), [(-1, 0, 12), (2, 0, 2), (-1, 1 << 25, 8), (-1, 1 << 30, 5)]
)
def test_n_jobs_and_the_bytes_limit_the_batches_in_flight(n_jobs, argument_bytes, in_flight) -> None:
    client = PlayedClient(holds=True, argument_bytes=argument_bytes)

    def loop():
        with joblib_backend.config(client):
            return Parallel(n_jobs, pre_dispatch="all", batch_size=1)(delayed(abs)(x) for x in range(12))

    with ThreadPoolExecutor(1) as pool:
        results = pool.submit(loop)
        for sent in [client.sent.get(timeout=WAIT_S) for _ in range(in_flight)]:
            client.run(*sent)
        for _ in range(12 - in_flight):
            client.run(*client.sent.get(timeout=WAIT_S))
        assert results.result(WAIT_S) == [*range(12)]
    assert client.most_open == in_flight


def test_the_backend_says_that_it_needs_a_client() -> None:
    parallel = Parallel(backend=joblib_backend.NAME)
    with pytest.raises(BadMessageError, match=r"client\.joblib\(\)"):
        parallel([])
