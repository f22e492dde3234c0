"""An afternoon in a notebook. The tests share one real Jupyter kernel."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S
from tests.programs.conftest import SCRIPTS

pytestmark = pytest.mark.nightly

PACKAGES = Path(__file__).parents[2] / "build" / "packages"
FIRST_CELL = f"""
%load_ext autoreload
import importlib, logging, os, sys, joblib, ray_sched
sys.path += os.getcwd(), {str(PACKAGES)!r}
logging.basicConfig()
client = ray_sched.connect(timeout_s={PATIENCE_S})
def on_one_executor(function):
    while True:
        pid, result = client.function(lambda: (os.getpid(), function()), affinity="one")().result()
        if vars(on_one_executor).setdefault("pid", pid) == pid:
            return result
"""


class Kernel:
    def __init__(self, connection, folder: Path) -> None:
        self._connection, self.folder = connection, folder

    def run(self, cell: str) -> str:
        """Run a cell, and return what it shows."""
        shown = []
        reply = self._connection.execute_interactive(
            cell,
            timeout=PATIENCE_S,
            output_hook=lambda message: shown.append(message["content"].get("text", "")),
        )["content"]
        assert reply["status"] == "ok", "\n".join([*shown, *reply["traceback"]])
        return "".join(shown)

    def write(self, name: str, source: str) -> None:
        file = self.folder / name
        modified = file.stat().st_mtime + 2 if file.exists() else 1e9  # the bytecode cache counts seconds
        file.write_text(source)
        os.utime(file, (modified, modified))
        self.run("importlib.invalidate_caches()")


@pytest.fixture(scope="module")
def kernel(group: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    pytest.importorskip("ipykernel")
    from jupyter_client.manager import start_new_kernel

    folder = tmp_path_factory.mktemp("notebook")
    variables = {**os.environ, "RAY_SCHED_HOST": group, "IPYTHONDIR": str(folder / ".ipython")}
    manager, connection = start_new_kernel(PATIENCE_S, cwd=folder, env=variables)
    try:
        made = Kernel(connection, folder)
        made.run(FIRST_CELL)
        yield made
    finally:
        connection.stop_channels()
        manager.shutdown_kernel()


def test_autoreload_of_a_method_that_scikit_learn_wraps(kernel: Kernel) -> None:
    source = """
from sklearn.base import BaseEstimator, TransformerMixin
class Scale(TransformerMixin, BaseEstimator):
    def fit(self, x):
        self.offset_ = {0}
        return self
    def transform(self, x):
        return x * {0}0 + self.offset_
"""
    kernel.run("%autoreload 2\ndef use(model): return model.fit(1).transform(1)")
    for version in 1, 2, 3:
        kernel.write("scaling.py", source.format(version))
        shown = kernel.run("""
from scaling import Scale
print(use(Scale()), client.submit(use, Scale()).result(), client.submit(lambda: use(Scale())).result())
""")
        assert shown.split() == [str(11 * version)] * 3


def test_a_further_parameter_without_a_reload(kernel: Kernel) -> None:
    kernel.write("prices.py", "def net(x, discount=0): return x - discount")
    kernel.run("%autoreload 0\nimport prices")
    kernel.write("prices.py", "def net(x, discount=0, tax=19): return x - discount + tax")
    assert kernel.run("print(client.submit(prices.net, 100).result())") == "100\n"


def test_warnings_do_not_depend_on_the_executors_filters(kernel: Kernel) -> None:
    source = """
import sys, threading, warnings
if "ipykernel" not in sys.modules:
    warnings.simplefilter("ignore")
lock = None
class Cart({}): pass
"""
    kernel.write("carts.py", source.format("list"))
    kernel.run("%autoreload 0\nimport carts\ncarts.lock = carts.threading.Lock()")
    kernel.write("carts.py", source.format("dict"))
    shown = kernel.run("client.submit(lambda: (str(carts.Cart()), carts.lock)).result()")
    assert f"Cart in {kernel.folder}/carts.py differs" in shown
    assert "carts:lock cannot be pickled" in shown


def test_a_function_sets_its_own_log_level_but_an_import_does_not(kernel: Kernel) -> None:
    kernel.write("noisy.py", "import logging\nlog = logging.getLogger('noisy')\nlog.setLevel('INFO')")
    shown = kernel.run("""
import noisy
noisy.log.setLevel("ERROR")
def study():
    logging.getLogger("study").setLevel("INFO")
    logging.getLogger("study.trial").info("finished")
    noisy.log.info("hidden")
client.submit(study).result()
""")
    assert shown == "INFO:study.trial:finished\n"


def test_a_joblib_loop_checks_a_large_variable_once(kernel: Kernel) -> None:
    source = """
import sys
class Table(dict):
    def __reduce__(self):
        sys.pickles = getattr(sys, "pickles", 0) + 1
        return Table, (dict(self),)
TABLE = Table.fromkeys(range(30_000))
class Reader:
    size = property(lambda self: len(TABLE))
"""
    kernel.write("words.py", source)
    kernel.run("""
import words
def loop():
    with client.joblib():
        tasks = (joblib.delayed(getattr)(words.Reader(), "size") for _ in range(60))
        assert joblib.Parallel(batch_size=1)(tasks) == [30_000] * 60
loop()
""")
    assert kernel.run("sys.pickles = 0\nloop()\nprint(sys.pickles)") == "1\n"


def test_a_global_frame_is_mapped_and_its_old_versions_are_freed(kernel: Kernel) -> None:
    shown = kernel.run("""
import gc, numpy, pandas
from ray_sched.serialization.arrays import mapping_of
frame = pandas.DataFrame(numpy.zeros((3_000_000, 4)))
def read():
    frames = [each for each in gc.get_objects() if type(each) is pandas.DataFrame and len(each) == len(frame)]
    return frame.iat[0, 0], mapping_of(frame.values) is not None, len(frames) <= 2
def first(): return first and frame.iat[0, 0]  # a reference cycle
for frame.iat[0, 0] in range(4):
    assert on_one_executor(lambda: (first(), *read())[1:]) == (frame.iat[0, 0], True, True)
with client.joblib():
    assert joblib.Parallel()(joblib.delayed(first)() for _ in range(12)) == [3] * 12
assert [client.submit(first).result() for _ in range(12)] == [3] * 12
del frame
""")
    assert shown.count("the variable 'frame', which is large") == 1


def test_old_versions_of_a_module_are_freed(kernel: Kernel) -> None:
    source = """
import gc
class Version: number = {}
def loaded():
    return [each.number for each in gc.get_objects() if type(each) is type and repr(each) == repr(Version)]
"""
    for version in range(4):
        kernel.write("versions.py", source.format(version))
        shown = kernel.run(
            "import versions\nprint(sorted(on_one_executor(importlib.reload(versions).loaded)))"
        )
    assert shown in ("[3]\n", "[2, 3]\n")


def test_another_import_leaves_the_loaded_modules(kernel: Kernel) -> None:
    kernel.write("model.py", "import functools, os\n@functools.cache\ndef load(): return os.urandom(8)")
    kernel.write("plots.py", "import model\ndef load(): return model.load()")
    kernel.run("import model\nloaded = on_one_executor(model.load)")
    kernel.run("import plots\nassert on_one_executor(plots.load) == on_one_executor(model.load) == loaded")


def test_relative_paths_follow_cd(kernel: Kernel) -> None:
    (kernel.folder / "other").mkdir()
    kernel.write("data.txt", "old")
    kernel.write("other/data.txt", "new")
    kernel.run("def read(path):\n    with open(path) as file: return file.read()")
    for folder, content in (".", "old"), ("other", "new"), ("..", "old"):
        assert kernel.run(f"%cd -q {folder}\nprint(client.submit(read, 'data.txt').result())").split() == [
            content
        ]


def test_a_map_shows_its_bar(kernel: Kernel) -> None:
    shown = kernel.run("sum(client.map(abs, range(3000), progress=True))")
    assert re.search(r"\rcalls +\[#+\] +3000/3000 *\n$", shown) and "\033" not in shown


def test_the_queue_of_a_manager_gets_advice(kernel: Kernel) -> None:
    shown = kernel.run("""
import multiprocessing
with multiprocessing.Manager() as manager:
    queue = manager.Queue()
    for future in client.submit(repr, queue), client.submit(lambda: queue.put(1)):
        print(future.exception())
""")
    assert len(re.findall(r"multiprocessing\.Manager .* use client\.counter", shown)) == 2


def test_a_cell_that_runs_again_names_its_earlier_group(kernel: Kernel, group: str) -> None:
    # Each `start` gets the shared group, in place of the processes of a new one.
    kernel.run(f"""
from unittest import mock
from ray_sched.cluster.launch import own_group
class SharedGroup:
    host, runs = {group!r}, True
    def __init__(self, *args, **options): pass
    def wait_for(self, name): pass
    def is_running(self): return self.runs
    def stop(self): self.runs = False
def start():
    with mock.patch.object(own_group, "_Group", SharedGroup):
        return ray_sched.start(dict(host={group!r}))
""")
    advice = f"ray-sched down --host {group}"
    assert kernel.run("several = [start(), start()]") == kernel.run("one = start()") == ""
    kernel.run("one.close()")
    assert kernel.run("one = start()") == ""
    kernel.run("assert one.submit(abs, -1).result() == sum(one.map(abs, [1])) == 1")
    assert advice in kernel.run("one = start()")
    assert kernel.run("other = start()") == ""  # a program may want several groups


@pytest.mark.parametrize("script", ["like_a_module.py", "whole_code.py", "rebuilt.py"])
def test_cells_work_like_a_module(kernel: Kernel, script: str) -> None:
    for name in "tuning.py", "plugins.py":
        if not (kernel.folder / name).exists():
            kernel.write(name, (SCRIPTS / name).read_text())
    for cell in (SCRIPTS / script).read_text().split("# %% ")[1:]:
        kernel.run(f"# {cell}")


def test_a_model_stays_until_a_cell_edits_or_resets_it(kernel: Kernel) -> None:
    define = """
_model = None
def model():
    global _model
    _model = _model or (NAME, os.urandom(8))
    return _model
"""
    show = "print(*on_one_executor(functools.partial(lambda threshold: model(), {})))"
    kernel.run("import functools\nversion = 1\n" + define.replace("NAME", "'old'"))
    assert (first := kernel.run(show.format(1))) == kernel.run(show.format(2))
    kernel.run(define.replace("NAME", "version"))
    assert (second := kernel.run(show.format(1))) == kernel.run(show.format(2))
    kernel.run("version, _model = 2, None")
    assert (third := kernel.run(show.format(1))) == kernel.run(show.format(2))
    assert [each.split()[0] for each in (first, second, third)] == ["old", "1", "2"]
