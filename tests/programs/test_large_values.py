"""Large arguments and results of a program whose shared memory the executors do not have."""

import subprocess
import sys

import pytest

import ray_sched
from tests.waiting import eventually

ELSEWHERE = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none /dev/shm && exec "$@"', "sh"]
PROGRAM = """
import sys, time
import numpy as np
import ray_sched
from ray_sched import file_transfers

sent, send = [], file_transfers._send
file_transfers._send = lambda *args: sent.append(args) or send(*args)
client, array = ray_sched.connect(sys.argv[1]), np.random.default_rng().random(1_000_000)
futures = [client.submit(lambda values, x: values.__iadd__(x), array, x) for x in range(6)]
assert all((future.result() == array + x).all() and future.file for x, future in enumerate(futures))
print(len(sent))


def note(values, key, x):
    time.sleep(0.3)
    ray_sched.library().set(key).add(x)


for x in range(6):  # some run when the program ends, and some wait
    client.submit(note, array + x, sys.argv[2], x)
"""


@pytest.mark.cluster
@pytest.mark.parametrize(("place", "transfers"), [([], 0), (ELSEWHERE, 1)], ids=["here", "elsewhere"])
def test_an_array_travels_once_and_calls_outlive_its_file(group, tmp_path, place, transfers):
    if subprocess.run(["env", *place, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    command = [*place, sys.executable, "-c", PROGRAM, group, tmp_path.name]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.stdout == f"{transfers}\n", done.stderr
    with ray_sched.connect(group) as client:
        eventually(lambda: len(client.set(tmp_path.name)) == 6, "all calls have run")
