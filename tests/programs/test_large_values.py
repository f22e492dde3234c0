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
from ray_sched.blobs.transfers import BlobServer
from ray_sched.client.calls.shutdown import ClientShutdown


def checked_leave(self, leave=ClientShutdown.leave, **options):
    if sent:  # without this thread of pyzmq, the memory of a transfer is freed while it is sent
        assert sys.modules["zmq.utils.garbage"].gc.is_alive()
    leave(self, **options)


ClientShutdown.leave = checked_leave
sent, serve = [], BlobServer._serve
BlobServer._serve = lambda *args: (b" get " in args[2] and sent.append(args)) or serve(*args)
client, array = ray_sched.connect(sys.argv[1]), np.random.default_rng().random(1_000_000)
futures = [client.submit(lambda values, x: values.__iadd__(x), array, x) for x in range(6)]
assert all((future.result() == array + x).all() and future.large for x, future in enumerate(futures))
print(len(sent))


def note(values, key, x):
    time.sleep(0.3)
    ray_sched.library().set(key).add(x)


for x in range(6):  # some run when the program ends, and some wait
    client.submit(note, array + x, sys.argv[2], x)
"""

SERIES = """
import glob, sys
import numpy as np
import ray_sched
from ray_sched.blobs.transfers import BlobServer

sent, serve = [], BlobServer._serve
BlobServer._serve = lambda *args: (b" get " in args[2] and sent.append(args)) or serve(*args)
client, random = ray_sched.connect(sys.argv[1]), np.random.default_rng().random
total = client.function(lambda values: values.sum())
files = client.function(lambda: {*glob.glob("/dev/shm/*/cache-*-" + host + "/*constants*")})
host, kept = sys.argv[1], random(200_000)
before = files().result()
for value in (1, 2, 1, 2):  # their samples are the same
    kept[1] = value
    assert total(kept).result() == kept.sum()
print(len(sent))
for size in (300_000, 100_000, 400_000, 200_000, 100_000, 300_000):
    new = random(size)
    assert total(new).result() == new.sum() and total(kept[:-2]).result() == kept[:-2].sum()
print(len(sent), len(files().result() - before))
"""


@pytest.mark.cluster
def test_arrays_that_a_program_no_longer_has_give_their_memory_to_new_ones(group, tmp_path):
    if subprocess.run(["env", *ELSEWHERE, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    command = [*ELSEWHERE, sys.executable, "-c", SERIES, group]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    transfers, files = done.stdout.split()[:2], done.stdout.split()[2:]
    assert transfers == ["2", "9"], done.stderr
    assert 0 < int(files[0]) < 9  # 4, unless executors still had arrays when the next ones came


@pytest.mark.cluster
@pytest.mark.parametrize(("place", "transfers"), [([], 0), (ELSEWHERE, 1)], ids=["here", "elsewhere"])
def test_an_array_travels_once_and_calls_outlive_its_file(group, tmp_path, place, transfers):
    if subprocess.run(["env", *place, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    command = [*place, sys.executable, "-c", PROGRAM, group, tmp_path.name]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode, done.stderr) == (f"{transfers}\n", 0, "")
    with ray_sched.connect(group) as client:
        eventually(lambda: len(client.set(tmp_path.name)) == 6, "all calls have run")
