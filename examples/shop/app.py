"""A shop whose web workers leave the slow work to jobs.

ray-sched up --kvs-path shop.db --detach
python tasks.py
gunicorn --workers 2 --preload app:app
curl -X POST localhost:8000/orders/17/apples
ray-sched jobs
"""

import json
from collections.abc import Callable
from typing import Any

import tasks

import ray_sched


def app(request: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    status, content = answer(request["REQUEST_METHOD"], request["PATH_INFO"].strip("/").split("/"))
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(content).encode()]


def answer(method: str, path: list[str]) -> tuple[str, dict[str, str]]:
    if method != "POST" or len(path) != 3 or path[0] != "orders":
        return "404 Not Found", {"error": "use POST /orders/ORDER/ARTICLE"}
    _, order, article = path
    try:
        # With the key, a customer who clicks twice pays once.
        job = tasks.charge.options(key=f"order-{order}").enqueue(order, article)
    except ray_sched.RaySchedError as error:  # the group is down, or its disk is full
        return "503 Service Unavailable", {"error": str(error)}
    return "202 Accepted", {"job": job.id}
