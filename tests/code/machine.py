"""An executor process, and programs with modules that call it."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from tests.code import executor_process
from tests.waiting import WAIT_S

FRAMEWORK = """
class LazySettings:
    secret = None
    def __getattr__(self, name):
        raise RuntimeError("the settings are not configured")
settings = LazySettings()
class Parameter:
    def __hash__(self): return 1
class Slotted:
    __slots__ = ()
    def __hash__(self): return id(self)
"""
MODULES = {
    "settings.py": (Path(__file__).with_name("scripts") / "settings.py").read_text(),
    "steps.py": """
import settings
from settings import names
def inner(x): return x + settings.offset
def outer(x): return inner(x * settings.scale)
def shares(): return names, names is settings.names
def late():
    from settings import scale
    import settings as other
    return scale, other.offset
""",
    "holders.py": "first = [[]]\nsecond, third = [*first], [*first]",
    "closures.py": """
import functools
shared = []
def closure(held): return lambda: held
def local_class(given):
    class Local:
        held = given
        def __call__(self): return self.held
    return Local
in_cell, in_default, in_cached = closure(shared), lambda held=shared: held, functools.cache(closure(shared))
in_class = local_class(shared)()
""",
    "lazy.py": """
import functools, threading
size = 1
def read(): return size
class Loader:
    def __init__(self): self.lock, self.parts = threading.Lock(), ([],)
    def __call__(self):
        self.parts[0].append(size)
        return self.parts[0][0]
class Memoized:
    def __init__(self, function): functools.update_wrapper(self, function)
    def __call__(self): return vars(self).setdefault("result", self.__wrapped__())
@Memoized
def decorated(): return size
class Service:
    def __init__(self): self.get = functools.cache(read)
loader, table, service, local = Loader(), {"read": functools.cache(read)}, Service(), threading.local()
locks = {"first": threading.Lock()}
""",
    "more_locks.py": "import lazy\nlazy.locks['second'] = lazy.locks['first']",
    "formats.py": "names, level = [], 1\ndef read(): return names, level",
    "with_csv.py": "import formats\nformats.names.append('csv')\nformats.level = 5\ndef run(): pass",
    "with_xml.py": "import formats\nformats.names.append('xml')\nformats.level = 6\ndef run(): pass",
    "loading.py": "import functools\n@functools.cache\ndef load(): return open('data.txt').read()",
    "views.py": "from framework.conf import settings\ndef secret(): return settings.secret",
}
START = """
import functools, importlib, settings, steps
from executor_process import call, sent
def same(function, *args):
    there, here = call(function, *args), function(*args)
    assert there == here, (function, there, here)
def apply(function, *args): return function(*args)
"""


class Machine:
    """An executor, and the programs that use it."""

    def __init__(self, folder: Path) -> None:
        self.folder, packages = folder / "program", folder / "site-packages"
        (packages / "framework").mkdir(parents=True)
        (packages / "framework/__init__.py").write_text("")
        (packages / "framework/conf.py").write_text(FRAMEWORK)
        shutil.copy(executor_process.__file__, packages)
        for script in "random_edits.py", "edited_definitions.py", "decorators.py":
            shutil.copy(Path(__file__).with_name("scripts") / script, packages)
        shutil.copytree(Path(__file__).with_name("scripts") / "templates", packages / "templates")
        self.folder.mkdir()
        for name, source in MODULES.items():
            (self.folder / name).write_text(source)
        self._environment = {"PYTHONPATH": str(packages), "IPYTHONDIR": str(folder / "ipython")}
        self._errors = folder / "errors.txt"
        with self._errors.open("w") as errors:
            self.executor = executor_process.start(
                errors, env=self._environment | {"PYTHONWARNINGS": "ignore"}
            )

    def run(self, source: str, timeout_s: float = 10 * WAIT_S) -> str:
        """Run a program, and return the warnings of the executor."""
        assert self.executor.stdin and self.executor.stdout
        pipes = self.executor.stdin.fileno(), self.executor.stdout.fileno()
        before = len(self._errors.read_text())
        done = subprocess.run(
            [sys.executable, "-c", source, *map(str, pipes)],
            cwd=self.folder,
            env=self._environment,
            pass_fds=pipes,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        print(done.stdout)
        assert done.returncode == 0, done.stderr
        return self._errors.read_text()[before:]
