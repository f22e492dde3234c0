"""The `TaskResult` of a job."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S

SCRIPT = """
import django
from django.conf import settings

BACKEND = {"BACKEND": "ray_sched.django.Backend", "QUEUES": ["default", "post"]}
settings.configure(TASKS={"default": BACKEND})
django.setup()
from ray_sched.django.framework import base
from ray_sched.django.results import Note

@base.task
def send(): ...

for backend in "default", "removed":
    note = Note({"priority": 3, "queue_name": "mail", "backend": backend, "run_after": None}, [], {}, None)
    task = note.result(send, "id", "RUNNING").task
    assert (task.queue_name, task.priority, task.get_backend().alias) == ("mail", 3, "default")
assert (send.queue_name, send.priority) == ("default", 0)
"""


@pytest.mark.slow
def test_a_task_outlives_its_queue_and_its_backend(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, check=True, timeout=PATIENCE_S)
