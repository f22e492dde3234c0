"""Reports what an executor sees of a project from `trees.py`: its modules, their files and their data."""

import hashlib
import importlib.resources
import importlib.util
import inspect
import multiprocessing
import os
import pkgutil
import sys
from pathlib import Path
from typing import ClassVar

import ray_sched

HERE = Path(__file__).parent


class Editable:
    files: ClassVar = {}

    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return importlib.util.spec_from_file_location(name, cls.files[name]) if name in cls.files else None


sys.meta_path.append(Editable)


def load(route, name, place):
    if route == "file":
        spec = importlib.util.spec_from_file_location(name, HERE / place / f"{name}.py")
        spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
        return module
    if route == "finder":
        Editable.files[name] = HERE / place / f"{name}.py"
    elif place:
        sys.path.append(str((HERE / place).resolve() if route == "resolved" else HERE / place))
    return importlib.import_module(name)


def version(*module):
    return load(*module).VERSION


def seen(route, name, place):
    module = load(route, name, place)
    if route == "zip":
        return {"version": module.VERSION}
    files = {module.__file__, module.__spec__.origin, module.__loader__.path, module.f.__code__.co_filename}
    folders = {*map(os.path.dirname, files), *getattr(module, "__path__", ())}
    found = {"version": module.VERSION, "folders": sorted({*map(os.path.realpath, folders)})}
    found["source"] = inspect.getsource(module.f)
    found["data"] = Path(module.__file__).with_name("data.txt").read_text()
    if package := module.__package__:
        found["resource"] = importlib.resources.files(package).joinpath("data.txt").read_text()
        found["listed"] = sorted(each.name for each in pkgutil.iter_modules(sys.modules[package].__path__))
    return found


@ray_sched.function
def look(modules, compiled, absent):
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        spawned = pool.starmap(version, modules)
    files = {
        os.path.relpath(file := Path(folder, name), HERE): hashlib.sha256(file.read_bytes()).hexdigest()
        for folder, _, names in os.walk(HERE)
        for name in names
        if Path(folder, name).is_file()
    }
    return {
        "modules": [seen(*module) for module in modules],
        "spawned": spawned,
        "compiled": [os.path.dirname(importlib.import_module(name).__file__) for name in compiled],
        "absent": [name for name in absent if importlib.util.find_spec(name)],
        "folder": (os.getcwd(), str(HERE)),
        "files": files,
    }
