"""The rules of ray_sched's pickler apply to its own pickles, and to no others."""

import importlib
import os
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath

import cloudpickle
import pytest

from ray_sched.blobs.shared_files import LARGE_BYTES, parts_of
from ray_sched.serialization import cloudpickle_internals, own_modules, pickling
from ray_sched.signatures.type_outlines import OutlineWriter
from tests.actors.in_process import group_with_executor
from tests.actors.neighbours import HOST

PRICES = 'def net(price):\n    return "with its code"\n'


@pytest.mark.heavy
def test_the_own_pickles_of_a_program_stay_as_they_are(tmp_path):
    (tmp_path / "prices.py").write_text(PRICES)
    program = Path(__file__).with_name("own_pickles.py")
    subprocess.run([sys.executable, program], env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)


@pytest.mark.heavy
def test_using_a_client_changes_no_other_library(tmp_path):
    (tmp_path / "prices.py").write_text(PRICES)
    program = Path(__file__).with_name("other_libraries.py")
    with group_with_executor(HOST, tmp_path):
        environment = os.environ | {"PYTHONPATH": f"{tmp_path}:{Path(pickling.__file__).parents[1]}"}
        subprocess.run([sys.executable, program, HOST], env=environment, check=True)


class Wrapper:
    """Pickles its content with cloudpickle, as the wrappers of several libraries do."""

    def __init__(self, content):
        self.content = content

    def __reduce__(self):
        return pickle.loads, (cloudpickle.dumps(self.content),)


@pytest.fixture
def prices(tmp_path, monkeypatch):
    (tmp_path / "wrapped_prices.py").write_text(PRICES)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("wrapped_prices")
    own_modules.add(module)
    yield module
    own_modules.forget([sys.modules.pop("wrapped_prices").__name__])


def test_a_pickle_within_an_argument_has_the_code_of_the_program(prices):
    assert b"with its code" in pickling.dumps(Wrapper(prices.net), 4, by_name=True)


def test_buffers_keep_their_places_if_only_a_pickle_by_name_works(prices):
    vars(prices)["lock"] = threading.Lock()
    exec("def locked(): return lock", vars(prices))
    first, last = (pickle.PickleBuffer(letter * LARGE_BYTES) for letter in (b"a", b"z"))
    body, *buffers = parts_of((first, prices.locked, last), by_name=False)
    loaded = pickle.loads(body, buffers=buffers)
    assert (bytes(loaded[0][:1]), loaded[1], bytes(loaded[2][:1])) == (b"a", prices.locked, b"z")


class InOtherThread:
    """Lets another thread pickle while the present one is in the middle of a dump."""

    def __init__(self, *steps):
        self.steps = steps

    def __reduce__(self):
        with ThreadPoolExecutor(1) as pool:
            self.pickles = [pool.submit(step).result() for step in self.steps]
        return int, ()


def test_dumps_in_different_threads_do_not_affect_each_other(prices, monkeypatch):
    monkeypatch.setattr(cloudpickle_internals, "_is_executor", False)  # an earlier test may have run one
    other = InOtherThread(lambda: cloudpickle.dumps(prices.net), lambda: pickling.dumps(prices.net, 4))
    assert b"with its code" in pickling.dumps([other, prices.net], 4)
    assert [b"with its code" in body for body in other.pickles] == [False, True]


def test_paths_have_the_names_that_every_python_knows():
    body = pickling.dumps(PurePosixPath("a"), 4)
    assert pickle.loads(body) == PurePosixPath("a") and b"_local" not in body
    assert OutlineWriter({}).outline(Path) == ["standard", "pathlib", "Path"]
