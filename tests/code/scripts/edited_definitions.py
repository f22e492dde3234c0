"""A file with definitions that frameworks make is written while the program runs, so it is not trusted."""

import importlib
import warnings
from pathlib import Path

from executor_process import call, warned

SOURCE = (Path(__file__).parent / "templates/frameworks.py").read_text()


def load(name):
    Path(f"{name}.py").write_text(SOURCE)
    importlib.invalidate_caches()
    return importlib.import_module(name)


def unchanged():
    warnings.simplefilter("error", UserWarning)
    module = load("unchanged")
    assert module.everything() == call(module.everything) and not warned, warned


def changed():
    for number in range(101, 114):
        module = load(f"changed{number}")
        Path(module.__file__).write_text(SOURCE.replace(str(number), "0"))
        assert call(module.everything) == module.everything() or module.__file__ in "".join(warned), number
