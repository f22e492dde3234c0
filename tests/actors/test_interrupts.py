"""Ctrl-C at each point of a call. The client goes on, and the futures that the program has get results."""

from __future__ import annotations

import concurrent.futures
import inspect
import itertools
import sys
import threading
import time
from contextlib import ExitStack, closing
from functools import partial
from unittest import mock

import pytest
import zmq

import ray_sched
from ray_sched.wire import local_channels
from tests.actors.in_process import group_with_executor
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

PACKAGE = ray_sched.__path__[0]

pytestmark = pytest.mark.filterwarnings(
    "ignore:.*kvs-path", "ignore::pytest.PytestUnraisableExceptionWarning"
)


@pytest.fixture(scope="module")
def client_with(tmp_path_factory):
    folder = tmp_path_factory.mktemp("group")
    with ExitStack() as stack:
        stack.enter_context(group_with_executor(HOST, folder))
        clients = {"local": stack.enter_context(closing(ray_sched.connect(HOST)))}
        with mock.patch.object(local_channels, "connect", return_value=None):
            clients["zeromq"] = stack.enter_context(closing(ray_sched.connect(HOST)))
            clients["zeromq"].submit(int).result(WAIT_S)
        yield clients


def interrupted(work, point):
    """Do the work, and raise KeyboardInterrupt at its nth point in our code. Return that place, or "".

    Python runs the handlers of signals when a function begins, and when a built-in one returns.
    """
    points, place = itertools.count(), ""

    def on_event(frame, event, argument):
        nonlocal place
        file = frame.f_code.co_filename
        if event in ("call", "c_return") and file.startswith(PACKAGE) and next(points) == point:
            place = f"{file}:{frame.f_lineno}, {event}"
            raise KeyboardInterrupt  # this also removes the profiler

    try:
        sys.setprofile(on_event)
        work()
    except KeyboardInterrupt:
        pass
    finally:
        sys.setprofile(None)
    return place


def one_call(function, futures):
    futures[1] = function(1)
    futures[1].result(WAIT_S)


def some_calls(function, futures):
    for number in range(6):
        futures[number] = function(number)
    futures[5].result(WAIT_S)


def one_job(function, futures):
    futures[1] = function.enqueue(1)
    futures[1].result(WAIT_S)


@pytest.mark.parametrize("channel", ["local", "zeromq"])
@pytest.mark.parametrize("work", [one_call, one_job, pytest.param(some_calls, marks=pytest.mark.nightly)])
@pytest.mark.slow
def test_a_client_goes_on_after_ctrl_c_at_any_point(client_with, work, channel):
    client = client_with[channel]
    function = client.function(lambda x: x + 1, name="one")
    work(function, {})
    for point in itertools.count():
        futures = {}
        if not (place := interrupted(partial(work, function, futures), point)):
            break
        futures[100] = function(100)
        # This wait does not receive, so the client's own thread has to.
        assert not concurrent.futures.wait(futures.values(), WAIT_S).not_done, place
        assert [each.result() for each in futures.values()] == [number + 1 for number in futures], place
    assert point > 100


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("maker", ["socket_for_results", "bind_pull"])
def test_connect_ends_after_ctrl_c_in_the_making_of_a_socket(client_with, maker):
    add_socket, ended = zmq.Context._add_socket, threading.Event()

    def interrupt(context, socket):
        if threading.current_thread() is thread and maker in [each.function for each in inspect.stack(0)]:
            raise KeyboardInterrupt
        add_socket(context, socket)

    def connect():
        with pytest.raises(KeyboardInterrupt):
            ray_sched.connect(HOST)
        ended.set()

    thread = threading.Thread(target=connect, daemon=True)
    with mock.patch.object(zmq.Context, "_add_socket", interrupt):
        thread.start()
        assert ended.wait(WAIT_S)


def test_ctrl_c_in_the_wait_at_the_end_of_a_block_cancels_the_waiting_calls(client_with, tmp_path):
    def hold(folder):
        (folder / "started").touch()
        while not (folder / "go").exists():
            time.sleep(0.01)

    client = ray_sched.connect(HOST)
    try:
        client.submit(hold, tmp_path)
        eventually((tmp_path / "started").exists, "the only executor is busy")
        waiting = client.submit((tmp_path / "ran").touch)
        assert not waiting.running()
        ctrl_c = mock.patch.object(client, "_finish", side_effect=KeyboardInterrupt)
        with ctrl_c, pytest.raises(KeyboardInterrupt), client:
            pass
        assert client.is_closed
    finally:
        (tmp_path / "go").touch()
        client.close()
    client_with["local"].submit(int).result(WAIT_S)
    assert not (tmp_path / "ran").exists()
