"""The interfaces of `interfaces.py`. Each class has a method for each operation that its interface offers.

| method | what it does |
| --- | --- |
| `calls(name, values)` | calls a function with each value, one call at a time, and returns the results |
| `burst(name, values)` | the same, but with many calls in flight |
| `mapped(name, values)` | the same, as a map |
| `dag_calls(name, first, values)` | calls a DAG with each value for its first function |
| `failures(name, count)` | makes calls that fail, and returns how many did |
| `stream(name, value)` | returns the items of a generator |
| `jobs(name, values)` | enqueues jobs one at a time, and then returns their results |
| `listed(name)` | returns the jobs of a function |
| `stored(values)` | stores each value, and reads it again |
| `shared(name, value, count)` | uploads a value once, and passes it to several calls |
| `updated(count)` | adds to a new counter, set and dictionary, and returns their sizes |
| `register(count)` | registers functions |
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from http.client import HTTPConnection
from itertools import chain
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import ray

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cloudburst import CloudburstConnection

Values = Sequence[Any]
CONNECTIONS: Final = 16


def _count_errors(calls: Sequence[Callable[[], object]]) -> int:
    count = 0
    for call in calls:
        try:
            call()
        except ZeroDivisionError:
            count += 1
    return count


class Native:
    def __init__(self, client: Client) -> None:
        self._client = client
        self._function = cache(client.function)

    def calls(self, name: str, values: Values) -> Values:
        return [self._function(name)(each).result() for each in values]

    def burst(self, name: str, values: Values) -> Values:
        return [future.result() for future in [*map(self._function(name), values)]]

    def mapped(self, name: str, values: Values) -> Values:
        return [*self._client.map(self._function(name), values)]

    def dag_calls(self, name: str, first: str, values: Values) -> Values:
        return [self._client.call_dag(name, {first: [each]}).result() for each in values]

    def failures(self, name: str, count: int) -> int:
        return _count_errors([partial(self.calls, name, [0])] * count)

    def stream(self, name: str, value: Any) -> Values:
        return [*self._function(name).stream(value)]

    def jobs(self, name: str, values: Values) -> Values:
        return [job.result() for job in [*map(self._function(name).enqueue, values)]]

    def listed(self, name: str) -> Values:
        return self._client.jobs(function=name)

    def stored(self, values: Values) -> Values:
        def put_and_get(value: Any) -> Any:
            self._client.put("value", value)
            return self._client.get("value")

        return [*map(put_and_get, values)]

    def shared(self, name: str, value: Any, count: int) -> Values:
        return self.calls(name, [self._client.share(value)] * count)

    def updated(self, count: int) -> tuple[int, int, int]:
        client = self._client
        counter, members, entries = client.counter("counter"), client.set("set"), client.dict("dict")
        for number in range(count):
            counter.add(1)
            members.add(number)
            entries[number] = number
        sizes = counter.value, len(members), len(entries)
        for each in counter, members, entries:
            client.delete(each.key)
        return sizes

    def register(self, count: int) -> None:
        for number in range(count):
            self._client.function(lambda: None, name=f"native_{number}")


class Async:
    def __init__(self, client: Client, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._client = client
        self._function = cache(client.function)
        self._run = run

    def _in_turn(self, start: Callable[[Any], Any], values: Values) -> Any:
        async def await_each() -> Values:
            return [await start(each) for each in values]

        return self._run(await_each())

    def calls(self, name: str, values: Values) -> Any:
        return self._in_turn(self._function(name), values)

    def burst(self, name: str, values: Values) -> Any:
        async def gather() -> Any:
            return await asyncio.gather(*map(self._function(name), values))

        return self._run(gather())

    def dag_calls(self, name: str, first: str, values: Values) -> Any:
        return self._in_turn(lambda value: self._client.call_dag(name, {first: [value]}), values)

    def failures(self, name: str, count: int) -> int:
        return _count_errors([partial(self.calls, name, [0])] * count)

    def stream(self, name: str, value: Any) -> Any:
        async def collect() -> Values:
            return [item async for item in self._function(name).stream(value)]

        return self._run(collect())

    def jobs(self, name: str, values: Values) -> Any:
        return self._in_turn(lambda job: job, self._in_turn(self._function(name).aenqueue, values))


class Handle:
    def __init__(self, host: str) -> None:
        self._scheduler = ray_sched.get_scheduler(host)

    def calls(self, name: str, values: Values) -> Values:
        return [ray.get(self._scheduler.call.remote(name, each)) for each in values]

    def burst(self, name: str, values: Values) -> Any:
        return ray.get([self._scheduler.call.remote(name, each) for each in values])

    def dag_calls(self, name: str, first: str, values: Values) -> Values:
        return [ray.get(self._scheduler.call_dag.remote(name, {first: [each]})) for each in values]

    def failures(self, name: str, count: int) -> int:
        return _count_errors([partial(self.calls, name, [0])] * count)

    def jobs(self, name: str, values: Values) -> Any:
        ids = [ray.get(self._scheduler.enqueue.remote(name, each)) for each in values]
        return ray.get([*map(self._scheduler.future.remote, ids)])

    def listed(self, name: str) -> Any:
        return ray.get(self._scheduler.jobs.remote(function=name))

    def stored(self, values: Values) -> Values:
        def put_and_get(value: Any) -> Any:
            ray.get(self._scheduler.put.remote("value", value))
            return ray.get(self._scheduler.get.remote("value"))

        return [*map(put_and_get, values)]

    def shared(self, name: str, value: Any, count: int) -> Values:
        return self.calls(name, [ray.put(value)] * count)

    def register(self, count: int) -> None:
        for number in range(count):
            ray.get(self._scheduler.register.remote(lambda library: None, f"handle_{number}"))


class RayActor:
    """The baseline: a plain actor with the same functions. This program must be connected to Ray."""

    def __init__(self, functions: dict[str, Callable[[Any], Any]]) -> None:
        class Actor:
            def call(self, name: str, value: Any) -> Any:
                return functions[name](value)

        self._actor: Any = ray.remote(num_cpus=0)(Actor).remote()

    def calls(self, name: str, values: Values) -> Values:
        return [ray.get(self._actor.call.remote(name, each)) for each in values]

    def burst(self, name: str, values: Values) -> Any:
        return ray.get([self._actor.call.remote(name, each) for each in values])

    def failures(self, name: str, count: int) -> int:
        return _count_errors([partial(self.calls, name, [0])] * count)

    def shared(self, name: str, value: Any, count: int) -> Values:
        return self.calls(name, [ray.put(value)] * count)


class Cloudburst:
    def __init__(self, connection: CloudburstConnection) -> None:
        self._connection = connection
        self._function: Any = cache(connection.get_function)

    def calls(self, name: str, values: Values) -> Values:
        return [self._function(name)(each).get() for each in values]

    def burst(self, name: str, values: Values) -> Values:
        return [future.get() for future in [*map(self._function(name), values)]]

    def dag_calls(self, name: str, first: str, values: Values) -> Values:
        return [self._connection.call_dag(name, {first: [each]}).get() for each in values]

    def failures(self, name: str, count: int) -> int:
        return sum(text.startswith("ERROR") for text, _ in self.calls(name, [0] * count))

    def stored(self, values: Values) -> Values:
        def put_and_get(number: int, value: Any) -> Any:
            self._connection.put_object(f"object_{number}", value)
            return self._connection.get_object(f"object_{number}")

        return [put_and_get(*each) for each in enumerate(values)]

    def shared(self, name: str, value: Any, count: int) -> Values:
        self._connection.put_object("shared", value)
        return self.calls(name, [ray_sched.CloudburstReference("shared")] * count)

    def register(self, count: int) -> None:
        for number in range(count):
            self._connection.register(lambda library: None, f"cloudburst_{number}")


class Http:
    """The CPU time includes that of `http.client`."""

    def __init__(self, address: str) -> None:
        url = urlsplit(address)
        self._headers = {"Authorization": f"Bearer {url.query.removeprefix('token=')}"}
        self._connections = [HTTPConnection(url.netloc) for _ in range(CONNECTIONS)]

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    def _request(self, path: str, given: Any = None, number: int = 0) -> Any:
        """Send a GET, or a POST with bytes or JSON. Return the response's bytes, or its parsed JSON."""
        kind = "application/octet-stream" if isinstance(given, bytes) else "application/json"
        body = given if given is None or isinstance(given, bytes) else json.dumps(given).encode()
        connection = self._connections[number]
        headers = {**self._headers, "Content-Type": kind, "Accept": "application/x-ndjson"}
        connection.request("GET" if given is None else "POST", path, body, headers)
        response = connection.getresponse()
        kind, body = response.headers.get_content_type(), response.read()
        if kind.endswith("ndjson"):
            return [*map(json.loads, body.splitlines())]
        return json.loads(body) if kind.endswith("json") else body

    def calls(self, name: str, values: Values, number: int = 0) -> Values:
        bodies = (each if isinstance(each, bytes) else [each] for each in values)
        return [self._request(f"/functions/{name}", each, number) for each in bodies]

    def burst(self, name: str, values: Values) -> Values:
        size = -(-len(values) // CONNECTIONS)
        parts = [values[start : start + size] for start in range(0, len(values), size)]
        with ThreadPoolExecutor(CONNECTIONS) as threads:
            return [*chain(*threads.map(partial(self.calls, name), parts, range(CONNECTIONS)))]

    def dag_calls(self, name: str, first: str, values: Values) -> Values:
        return [self._request(f"/dags/{name}", {first: [each]}) for each in values]

    def failures(self, name: str, count: int) -> int:
        return sum("ZeroDivisionError" in each["detail"] for each in self.calls(name, [0] * count))

    def stream(self, name: str, value: Any) -> Any:
        return self.calls(name, [value])[0]

    def jobs(self, name: str, values: Values) -> Values:
        def result_of(id: str) -> Any:
            while (call := self._request(f"/calls/{id}"))["state"] in ("waiting", "running"):
                continue
            return call["result"]

        return [*map(result_of, [each["id"] for each in self.calls(f"{name}?wait=false", values)])]

    def listed(self, name: str) -> Any:
        return self._request(f"/api/jobs?function={name}&limit=1000")["jobs"]


class CommandLine:
    def __init__(self, host: str) -> None:
        self._host = host

    def _run(self, *words: str) -> list[str]:
        command = [str(Path(sys.executable).with_name("ray-sched")), *words, "--host", self._host]
        return subprocess.check_output(command, text=True).splitlines()

    def calls(self, name: str, values: Values) -> Values:
        printed = ("".join(self._run("call", name, json.dumps(each))) for each in values)
        # The command prints a repr, for which `ast.literal_eval` would take longer than the call.
        return [json.loads(text.replace("'", '"')) for text in printed]

    def listed(self, name: str) -> Values:
        return self._run("jobs", "--function", name, "--json")
