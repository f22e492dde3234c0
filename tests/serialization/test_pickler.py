"""The rules of ray_sched's pickler apply to its own pickles, and to no others."""

import os
import pickle
import subprocess
import sys
from pathlib import Path, PurePosixPath

import cloudpickle

from ray_sched import pickling
from ray_sched.code.type_outlines import OutlineWriter
from ray_sched.serialization import own_modules

PRICES = 'def net(price):\n    return "with its code"\n'


def test_the_own_pickles_of_a_program_stay_as_they_are(tmp_path):
    (tmp_path / "prices.py").write_text(PRICES)
    program = Path(__file__).with_name("own_pickles.py")
    subprocess.run([sys.executable, program], env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)


class Wrapper:
    """Pickles its content with cloudpickle, as the wrappers of several libraries do."""

    def __init__(self, content):
        self.content = content

    def __reduce__(self):
        return pickle.loads, (cloudpickle.dumps(self.content),)


def test_a_pickle_within_an_argument_has_the_code_of_the_program(tmp_path, monkeypatch):
    (tmp_path / "wrapped_prices.py").write_text(PRICES)
    monkeypatch.syspath_prepend(tmp_path)
    import wrapped_prices

    try:
        assert b"with its code" in pickling.dumps(Wrapper(wrapped_prices.net), 4, by_name=True)
    finally:
        own_modules.forget([sys.modules.pop("wrapped_prices").__name__])


def test_paths_have_the_names_that_every_python_knows():
    body = pickling.dumps(PurePosixPath("a"), 4)
    assert pickle.loads(body) == PurePosixPath("a") and b"_local" not in body
    assert OutlineWriter({}).outline(Path) == ["standard", "pathlib", "Path"]
