"""Async jobs with the clients of a module, in a project with the guide's `stock.py`."""

import os
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import asyncpg
import httpx
import pytest

import ray_sched

client = httpx.AsyncClient(trust_env=False)
pools = []


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # the client keeps its connection

    def do_GET(self):
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture(scope="module")
def url():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@ray_sched.function
async def fetch(url):
    return (await client.get(url)).status_code


@ray_sched.function
async def query():
    return await pools[-1].fetchval("SELECT 1")


@pytest.mark.parametrize("ray_sched_settings", [{}, {"executor.count": 2}])
def test_a_client_of_a_module_serves_all_tests_and_executors(url):
    assert [job.result() for job in [fetch.enqueue(url) for _ in range(10)]] == [204] * 10


@pytest.mark.asyncio
async def test_a_pool_of_the_test_fails_with_advice():
    pools.append(await asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1))
    error = (await query.aenqueue()).exception()
    pools[-1].terminate()
    assert "create it in an async setup" in str(error.__cause__)
