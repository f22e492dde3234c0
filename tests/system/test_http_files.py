"""Files, forms and large bodies in a real group, and whether the OpenAPI document tells the truth."""

from __future__ import annotations

import json
import math
import os
import resource
import socket
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import httpx
import jsonschema
import numpy as np
import openapi_spec_validator
import psutil
import pydantic
import pytest
import requests
import schemathesis
from hypothesis import HealthCheck, Phase, given, settings
from schemathesis.checks import not_a_server_error
from schemathesis.errors import InvalidSchema
from schemathesis.specs.openapi import checks

from benchmarks.apps.http_bodies import SHAPES
from ray_sched import HttpError
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.web.openapi import OWN_PARAMETERS
from ray_sched.web.tokens import new_token
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S
from tests.web.random_functions import random_functions

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ADDRESS = f"http://{CONFIG.host}:{CONFIG.web.port}"
HEADERS = {"Authorization": f"Bearer {CONFIG.web.token}"}
JPEG = b"\xff\xd8\xff\xe0" + bytes(range(256))


@pytest.fixture
def http(group: Group) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=ADDRESS, headers=HEADERS, timeout=WAIT_S) as http:
        yield http


def test_a_file_arrives_in_a_form_and_as_the_body(client: Client) -> None:
    def classify(image: bytes, top_k: int = pydantic.Field(5, gt=0)) -> list[Any]:
        return [image.hex(), top_k]

    def post(query: str = "", **options: Any) -> Any:
        return requests.post(f"{ADDRESS}/functions/classify{query}", headers=headers, **options).json()

    client.function(classify, name="classify")
    headers = {"Authorization": f"Bearer {new_token(client.kvs, 'photos', ['classify'])}"}
    assert post(files={"image": JPEG}, data={"top_k": 3}) == post("?top_k=3", data=JPEG) == [JPEG.hex(), 3]
    assert post(data=JPEG) == [JPEG.hex(), 5]
    assert post("?top_k=0", data=JPEG)["detail"] == "top_k: Input should be greater than 0"
    assert post("?topk=3", data=JPEG)["detail"].startswith("unknown parameter 'topk': use image, top_k")
    headers["Idempotency-Key"] = "one photo"
    assert post(files={"image": JPEG}) == post(files={"image": JPEG}) == [JPEG.hex(), 5]
    assert post(files={"image": JPEG[1:]})["status"] == 422


@pytest.mark.nightly
def test_large_arguments_arrive_in_every_kind_of_call(http: httpx.Client, client: Client) -> None:
    def checksum(x: bytes | list[bytes]) -> int:
        return zlib.crc32(x if isinstance(x, bytes) else b"".join(x))

    function = client.function(checksum, name="checksum")

    def checked(x: bytes | list[bytes]) -> int:
        return function(x)

    client.dag(checked, name="checked")
    content = os.urandom(3 << 19).hex().encode()
    bodies: list[dict[str, Any]] = [
        {"json": [content.decode()]},
        {"files": {"x": content}},
        {"files": [("x", content[:5]), ("x", content[5:])]},
    ]
    for path in "/functions/checksum", "/dags/checked":
        for number, body in enumerate(bodies):
            key = {"Idempotency-Key": f"{path} {number}"}
            results = [http.post(path, headers=each, **body).json() for each in ({}, key, key)]
            job = http.post(f"{path}?wait=false", **body).headers["location"]
            results.append(json.loads(http.get(f"{job}/events").text.split("data: ")[-1])["result"])
            assert results == [zlib.crc32(content)] * 4, key
    client.delete_dag("checked")


def test_the_openai_client_reads_a_stream_and_its_errors(client: Client) -> None:
    import openai

    def complete(model: str, messages: list[Any], stream: bool) -> Iterator[Any]:
        for each in messages:
            yield {"choices": [{"index": 0, "delta": each}]}
        if model != "parrot":
            raise HttpError(404, "no such model")

    client.function(complete, name="chat/completions")
    messages: Any = [{"role": "user", "content": "hello"}]
    with openai.OpenAI(base_url=f"{ADDRESS}/functions", api_key=CONFIG.web.token) as api:
        ask = partial(api.chat.completions.create, stream=True)
        assert [each.choices[0].delta.content for each in ask(model="parrot", messages=messages)] == ["hello"]
        with pytest.raises(openai.NotFoundError) as refused:
            ask(model="owl", messages=[])
        assert refused.value.body["detail"] == "no such model"
        chunks = ask(model="owl", messages=messages)
        assert next(chunks).choices[0].delta.content == "hello"
        with pytest.raises(openai.APIError, match="no such model"):
            next(chunks)
    client.remove("chat/completions")


def test_a_dag_takes_forms_and_queries(http: httpx.Client, client: Client) -> None:
    times = client.function(lambda a, b: a * b)

    def scaled(x: np.ndarray, factor: int = 2) -> np.ndarray:
        return times(x, factor)

    client.dag(scaled, name="scaled")
    assert http.post("/dags/scaled", data={"x": "[1, 2]"}).json() == [2, 4]
    assert http.post("/dags/scaled?factor=3", json=[[1, 2]]).json() == [3, 6]
    assert http.post("/dags/scaled?factor=3").status_code == 422
    client.delete_dag("scaled")


def test_every_route_gives_the_same_json(http: httpx.Client, client: Client) -> None:
    def odd() -> Any:
        return {"text": "é\ud800", "numbers": np.array([math.nan, 1e100]), 1: {3, 2}}

    def items() -> Iterator[Any]:
        yield from (odd(), JPEG)

    def results(name: str) -> list[Any]:
        job = http.post(f"/functions/{name}?wait=false").headers["location"]
        last = http.get(f"{job}/events").text.split("data: ")[-1]
        states = json.loads(last), http.get(job).json(), http.delete(job).json()
        keyed = http.post(f"/functions/{name}", headers={"Idempotency-Key": f"same {name}"}).json()
        return [keyed, *(each["result"] for each in states)]

    client.function(odd, name="odd")
    client.function(items, name="items")
    result = http.post("/functions/odd").json()
    assert results("odd") == [result] * 4 and result["text"] == "é\ud800"
    lines = http.post("/functions/items", headers={"Accept": "application/x-ndjson"}).text.splitlines()
    events = http.post("/functions/items").text.split("data: ")[1:]
    streamed = [*map(json.loads, lines)]
    assert results("items") == [streamed] * 4 and [*map(json.loads, events)] == streamed
    assert streamed[0] == result and streamed[1].startswith("data:image/jpeg;base64,")


@pytest.mark.nightly
def test_no_response_contradicts_the_document(http: httpx.Client, client: Client) -> None:
    functions = random_functions(int(os.environ.get("SEED", "0")), 15)
    for name, function in functions.items():
        client.function(function, name=name)
    document = http.get("/openapi.json").json()
    document["paths"] = {f"/functions/{name}": document["paths"][f"/functions/{name}"] for name in functions}
    openapi_spec_validator.validate(document)
    for path in document["paths"].values():  # options would delay the calls
        path["post"]["parameters"] = [
            each for each in path["post"]["parameters"] if each["name"] not in OWN_PARAMETERS
        ]
    wanted = [not_a_server_error, checks.status_code_conformance, checks.content_type_conformance]
    answered = set()
    for found in schemathesis.openapi.from_dict(document).get_all_operations():

        @settings(
            max_examples=8, deadline=None, database=None, derandomize=True, phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )  # fmt: skip
        @given(case=found.ok().as_strategy())
        def check(case: schemathesis.Case) -> None:
            response = case.call_and_validate(ADDRESS, headers=HEADERS, checks=wanted)
            if response.status_code == 200:
                answered.add(case.path)
            try:
                case.validate_response(response, checks=[checks.response_schema_conformance])
            except InvalidSchema:  # version 4.32 rewrites the schema of a tuple into a form that it rejects
                content = document["paths"][case.path]["post"]["responses"]["200"]["content"]
                if response.headers["content-type"] == ["application/json"]:
                    schema = {"components": document["components"], **content["application/json"]["schema"]}
                    jsonschema.validate(response.json(), schema, format_checker=jsonschema.FormatChecker())

        check()
    for name in functions:
        client.remove(name)
    assert len(answered) > len(functions) / 2


@pytest.mark.nightly
def test_large_bodies_take_little_memory_and_hold_up_nobody(
    http: httpx.Client, client: Client, group: Group
) -> None:
    """`python -m benchmarks.apps.http_bodies` does this at the default limit, and measures the times."""

    def post(content: Any, content_type: str) -> int:
        with httpx.Client(base_url=ADDRESS, headers=HEADERS, timeout=WAIT_S) as other:
            return other.post(
                "/functions/size", content=content, headers={"Content-Type": content_type}
            ).status_code

    client.function(lambda x: len(x), name="size")  # noqa: PLW0108
    assert post(b'["' + b"x" * 3_000_000 + b'"]', "application/json") == 200  # this starts the threads
    web, size = psutil.Process(group.status()[names.WEB]["pid"]), 16 << 20
    before = web.rlimit(resource.RLIMIT_DATA)
    web.rlimit(resource.RLIMIT_DATA, (web.memory_info().data + 10 * size + (128 << 20), before[1]))
    try:
        with ThreadPoolExecutor(1) as pool:
            for name, shape in SHAPES.items():
                large, answered = pool.submit(post, shape.body(size), shape.content_type), 0
                while not large.done():
                    answered += http.post("/functions/size", json=["four"]).json() == 4
                assert (large.result(), answered > 0) == (shape.status, True), name
            piece = bytes(CONFIG.scheduler.max_message_bytes // 256)
            with socket.create_connection((CONFIG.host, CONFIG.web.port), WAIT_S) as connection:
                head = f"Host: {CONFIG.host}\r\nAuthorization: {HEADERS['Authorization']}\r\n"
                length = f"Content-Length: {10 * CONFIG.scheduler.max_message_bytes}\r\n\r\n"
                connection.sendall(f"POST /functions/size HTTP/1.1\r\n{head}{length}".encode() + piece)
                assert connection.recv(12) == b"HTTP/1.1 413"
    finally:
        web.rlimit(resource.RLIMIT_DATA, before)
