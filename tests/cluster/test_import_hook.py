"""Processes that start with the hook import Ray without its rarely used packages, and notice nothing else."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ray_sched.cluster.launch.import_hook.sitecustomize import hook_variables
from tests.waiting import WAIT_S

PROGRAM = """
import gc, os, pickle, sys

assert "ray" in sys.modules and "urllib3" not in sys.modules and gc.isenabled()
assert sys.modules["sitecustomize"].IS_USERS
assert os.environ["PYTHONPATH"] == sys.argv[1] and not any("import_hook" in each for each in sys.path)

import requests as proxy
proxy.mark = 1
import requests
assert type(requests) is type(sys) and requests.mark == 1 and proxy.get is requests.get
assert pickle.loads(pickle.dumps(proxy)) is requests

assert "tqdm.std" not in sys.modules
import tqdm.auto as bars
assert [*bars.tqdm([1], disable=True)] == [1] and type(sys.modules["tqdm"]) is type(sys)

from ray_sched.cluster.launch.import_hook.sitecustomize import remove_proxies
remove_proxies()
import yaml
assert type(yaml) is type(sys) and sys.modules["requests"] is requests
"""


def test_a_process_has_its_own_path_and_packages_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text("IS_USERS = True")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    command = [sys.executable, "-c", PROGRAM, str(tmp_path)]
    subprocess.run(command, env=os.environ | hook_variables(), check=True, timeout=WAIT_S)


def test_a_star_import_gets_the_names_of_the_real_package() -> None:
    """Ray's own tasks on a node keep the proxies. `tqdm` has `__all__`, and `yaml` does not."""
    command = [sys.executable, "-c", "from tqdm import *; from yaml import *; print(dir())"]
    names = subprocess.check_output(command, env=os.environ | hook_variables(), timeout=WAIT_S)
    assert names == subprocess.check_output(command, timeout=WAIT_S)


FILE_LOCKS = """
import sys

assert not [name for name in sys.modules if "filelock" in name]
from ray._private.runtime_env.packaging import FileLock

with FileLock(sys.argv[1], timeout=1) as lock:
    import filelock
    assert isinstance(lock, filelock.FileLock) and lock.is_locked and lock.timeout == 1
"""


def test_ray_imports_file_locks_when_it_uses_them(tmp_path: Path) -> None:
    command = [sys.executable, "-c", FILE_LOCKS, str(tmp_path / "lock")]
    subprocess.run(command, env=os.environ | hook_variables(), check=True, timeout=WAIT_S)
