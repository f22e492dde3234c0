"""Jobs that wait for I/O, and jobs that are enqueued from async code, on one executor."""

import asyncio
import contextlib
import functools
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import pytest

import ray_sched
import ray_sched.local
from tests.waiting import WAIT_S, eventually


@pytest.fixture(scope="module")
def client():
    with ray_sched.local.start({}, ray_local_mode=False) as group, ray_sched.connect(group.host) as client:
        yield client


@contextlib.contextmanager
def replying_to(count):
    """Yield the URL of a server that replies when so many requests are pending."""
    barrier = threading.Barrier(count, timeout=WAIT_S)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            barrier.wait()
            self.send_response_only(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(count)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def fetch(url):
    with urlopen(url):
        return threading.get_ident()


def test_200_jobs_wait_for_their_replies_in_50_threads(client):
    remote = client.function(fetch, threads=50)
    with replying_to(50) as url:
        jobs = [remote.enqueue(url) for _ in range(200)]
        assert len({job.result(WAIT_S) for job in jobs}) == 50


def test_the_items_of_a_map_overlap(client):
    with replying_to(5) as url:
        assert len({*client.map(client.function(fetch, threads=5), [url] * 40, chunksize=8)}) == 5


def test_nested_calls_of_a_full_executor_finish(client):
    inner = client.function(abs, threads=2)

    @client.function(threads=2)
    def outer(x):
        polled = inner(-x)
        while not polled.done():
            time.sleep(0.01)
        return inner(-x).result()

    assert [*client.map(outer, range(4))] == [*range(4)]


def test_a_limit_bounds_the_threads(client):
    client.limit("two", concurrency=2)
    with replying_to(2) as url:
        assert len({*client.map(client.function(fetch, threads=50, limit="two"), [url] * 10)}) == 2


def test_a_generator_streams_from_its_thread_and_is_closed_there(client, tmp_path):
    @client.function(threads=2)
    def count():
        try:
            yield from range(10**6)
        except GeneratorExit:
            (tmp_path / "closed").touch()

    with count.stream() as first, count.stream() as second, count.stream() as third:
        assert [next(each) for each in (first, second, third)] == [0, 0, 0]
    eventually((tmp_path / "closed").exists)


@pytest.mark.parametrize(
    ("function", "options", "error"),
    [
        (abs, {"threads": 0}, "an integer from 1 to 1000, got 0"),
        (asyncio.sleep, {"threads": 2}, "async functions overlap without"),
        (fetch, {"threads": 2, "batch_size": 2}, "mutually exclusive"),
    ],
)
def test_threads_without_an_effect_are_refused(client, function, options, error):
    for decorator in client.function, ray_sched.function:
        with pytest.raises(ray_sched.InvalidArgumentError, match=error):
            decorator(function, **options)


def test_an_async_job_enqueues_each_child_once(client):
    child = client.function(abs, name="child")

    @client.function(retries=3, retry_delay_s=0)
    async def parent():
        return await child.enqueue(-1), await (await child.aenqueue(child(-2)))

    assert parent.enqueue().result(WAIT_S) == (1, 2)
    assert len(client.jobs(function=child)) == 2


def test_an_enqueue_that_could_block_the_loop_for_a_call_creates_nothing(client):
    child = client.function(abs, name="orphan")

    @client.function
    async def parent():
        with pytest.raises(ray_sched.RaySchedError, match="aenqueue"):
            child.enqueue(child(-1))
        return child.enqueue(-2).id

    assert [parent().result(WAIT_S)] == [job.id for job in client.jobs(function=child)]


def test_the_loop_runs_during_aenqueue(client):
    loop_ran = threading.Event()

    class Slow:
        def __reduce__(self):
            assert loop_ran.wait(WAIT_S)
            return int, (-3,)

    async def enqueue(remote):
        loop_ran.clear()
        asyncio.get_running_loop().call_soon(loop_ran.set)
        return await (await remote.aenqueue(Slow()))

    function = client.function(abs)
    for remote in function, client.dag(lambda x: function(function(x))):
        assert asyncio.run(enqueue(remote)) == 3


def add(a, b):
    return a + b


@pytest.mark.parametrize("options", [{}, {"around": contextlib.nullcontext}, {"batch_size": 2}], ids=str)
def test_wrong_arguments_make_no_job(client, options):
    for remote in client.function(add, **options), ray_sched.function(add, **options):
        with pytest.raises(TypeError, match=r"add\(\) missing a required argument: 'b'"):
            remote.enqueue(1)
        assert not client.jobs(function=remote)


def test_arguments_may_come_from_a_decorator_or_a_tuple(client):
    @functools.wraps(add, assigned=())
    def with_one(*args):
        return add(1, *args)

    assert client.function(with_one).enqueue(2).result(WAIT_S) == 3
    assert client.register(lambda library, a, b: a + b, "spread").enqueue((1, 2)).result(WAIT_S) == 3
