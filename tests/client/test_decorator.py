"""`@ray_sched.function` without a group. tests/programs/test_jobs.py has one."""

from __future__ import annotations

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import cloudpickle
import pytest

import ray_sched
from ray_sched.client import connecting
from ray_sched.errors import BadMessageError, NotRunningError
from tests.client.conftest import FakeIngress
from tests.waiting import WAIT_S


@ray_sched.function(retries=5)
def send_mail(order: int) -> str:
    """Send a mail."""
    return f"sent {order}"


def test_a_function_of_a_module_needs_no_group() -> None:
    assert (send_mail.title, send_mail.__doc__) == (f"{__name__}.send_mail", "Send a mail.")
    assert send_mail.function(17) == "sent 17"
    assert pickle.loads(pickle.dumps(send_mail)) is send_mail
    later = pickle.loads(pickle.dumps(send_mail.options(delay_s=3)))
    assert (later.function, later._options.retries, later._options.delay_s) == (send_mail.function, 5, 3)


def test_an_inner_function_travels_with_its_code() -> None:
    @ray_sched.function(priority=2)
    def again() -> Any:
        return again

    copy = pickle.loads(cloudpickle.dumps(again))
    assert copy.function() is copy
    assert copy._options.priority == 2


def test_mistakes_show_at_the_import() -> None:
    function: Any = ray_sched.function
    with pytest.raises(TypeError, match="unknown option 'retry'"):
        function(retry=3)
    with pytest.raises(BadMessageError, match="retries must be an integer >= 0, got -1"):
        function(retries=-1)
    with pytest.raises(BadMessageError, match="is not callable"):
        function("name")
    with pytest.raises(BadMessageError, match="already a remote function"):
        function(send_mail)


def test_it_connects_as_the_latest_client_has(ingress: FakeIngress, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAY_SCHED_HOST", raising=False)
    monkeypatch.setattr(connecting, "_clients", {})
    with ThreadPoolExecutor(8) as pool:
        [own] = {*pool.map(lambda _: connecting.default_client(), range(8))}
    own.close()
    assert own is not ingress.client
    assert own._host == ingress.client._host


def test_threads_share_the_error_of_a_group_that_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts, lock = [], threading.RLock()
    all_wait = threading.Barrier(4, timeout=WAIT_S)

    class Lock:
        def __enter__(self) -> None:
            all_wait.wait()
            lock.acquire()

        def __exit__(self, *error: object) -> None:
            lock.release()

    def connect(host: str) -> None:
        attempts.append(host)
        raise NotRunningError("no group")

    for name, value in {"_clients": {}, "_connect": connect, "_lock": Lock()}.items():
        monkeypatch.setattr(connecting, name, value)
    with ThreadPoolExecutor(4) as pool:
        errors = [each.exception() for each in [pool.submit(send_mail.enqueue, 1) for _ in range(4)]]
    assert all(isinstance(error, NotRunningError) for error in errors)
    assert len(attempts) == 1


def test_the_decorator_and_its_functions_can_be_pickled() -> None:
    unnamed = ray_sched.function(lambda: 1, name="unnamed")
    for value in ray_sched.function, unnamed, unnamed.options(retries=1):
        assert type(cloudpickle.loads(cloudpickle.dumps(value))) is type(value)
