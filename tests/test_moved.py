"""What executors send names modules as clients of 0.2 know them."""

from __future__ import annotations

import subprocess
import sys

SENDS = """
import pickle, pickletools, ray_sched
from ray_sched import pickling
from ray_sched.runtime import error_pickles, remote_errors

error = error_pickles.unpickled(error_pickles.pickled(KeyError("tea")))
sent = pickling.dumps((error, remote_errors.RemoteTraceback("text"), ray_sched.library), 4)
assert pickle.loads(sent)[0].args == ("tea",)
print(*sorted({text for _, text, _ in pickletools.genops(sent) if str(text).startswith("ray_sched")}))
"""


def test_errors_and_the_library_are_pickled_by_their_former_names() -> None:
    """In a new process, in which nothing has imported the former names."""
    done = subprocess.run([sys.executable, "-c", SENDS], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["ray_sched.client.nesting", "ray_sched.client.remote_errors"]
