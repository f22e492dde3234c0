"""The tasks that `rates.py` and `io_jobs.py` give to Celery."""

from __future__ import annotations

import importlib
import os
from typing import Any

from benchmarks.jobs import http_task

_url = os.environ["REDIS_URL"]
app: Any = importlib.import_module("celery").Celery("jobs", broker=_url, backend=_url)
app.conf.update(task_acks_late=True, broker_pool_limit=32)


def _echo(x: int) -> int:
    return x


echo: Any = app.task(name="echo")(_echo)
fetch: Any = app.task(name="fetch")(http_task.fetch)
