"""Large arguments and results of a program whose shared memory the executors do not have."""

import subprocess
import sys

import pytest

import ray_sched
from tests.namespaces import ELSEWHERE
from tests.programs.conftest import SCRIPTS
from tests.waiting import eventually

pytestmark = pytest.mark.slow

PROGRAM = (SCRIPTS / "large_values/one_array.py").read_text()
SERIES = (SCRIPTS / "large_values/series.py").read_text()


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
@pytest.mark.nightly
def test_an_array_travels_once_and_calls_outlive_its_file(group, tmp_path, place, transfers):
    if subprocess.run(["env", *place, "true"], check=False).returncode:
        pytest.skip("this user cannot create mount namespaces")
    command = [*place, sys.executable, "-c", PROGRAM, group, tmp_path.name]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.returncode, done.stderr) == (f"{transfers}\n", 0, "")
    with ray_sched.connect(group) as client:
        eventually(lambda: len(client.set(tmp_path.name)) == 6, "all calls have run")
