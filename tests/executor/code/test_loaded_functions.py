from __future__ import annotations

import importlib
import io
import json
import pickle
import shutil
import sys
import zipfile
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest

from ray_sched.code import sources, variables
from ray_sched.core.catalog.registry import RUN
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.errors import FunctionNotFoundError
from ray_sched.executor.code import loaded_functions
from ray_sched.executor.code.loaded_functions import Functions, LoadError
from ray_sched.executor.code.mirror import CannotShareError, Obstacle
from ray_sched.executor.code.nameless_release import LoadedNamelessRelease
from ray_sched.executor.code.program_modules import LoadedPrograms
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.kvs.lattices import LWW
from ray_sched.runtime import served
from ray_sched.serialization import unpickling
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb
from tests.executor.bench import Bench
from tests.waiting import eventually


def loaded_body(number: int) -> bytes:
    return dumps(lambda library: number)


def test_the_least_recently_called_function_without_a_pin_is_removed(bench: Bench) -> None:
    functions = Functions(bench.kvs.get, None, unpinned_limit=2)
    for name in "abcd":
        bench.register(name, lambda library: None)
    functions.pin("a")
    for name in "abcbd":
        functions.get(name)
    assert functions.names() == ["a", "b", "d"]
    functions.unpin("a")
    assert functions.names() == ["b", "d"]


@pytest.mark.slow
def test_many_functions_that_are_in_use_stay_loaded() -> None:
    reads: list[str] = []

    def read(key: str) -> LWW:
        reads.append(key)
        return LWW(1, loaded_body(0))

    functions, in_use = Functions(read, None), [f"f{number}" for number in range(500)]
    for name in 2 * in_use:
        functions.get(name)
    reads.clear()
    for name in 3 * in_use:
        functions.get(name)
    assert not reads


@pytest.mark.slow
def test_functions_that_are_called_once_do_not_pile_up() -> None:
    functions = Functions(lambda key: LWW(1, loaded_body(0)), None)
    for number in range(500):
        functions.get(f"f{number}")
    assert len(functions.names()) == loaded_functions.UNPINNED_LIMIT


def test_a_changed_function_is_loaded_by_reload(bench: Bench) -> None:
    functions = Functions(bench.kvs.get, None)
    bench.kvs.put_bytes("funcs/f", loaded_body(1))
    functions.pin("f")
    assert not functions.is_stale("f", loaded_body(1))
    assert functions.is_stale("f", loaded_body(2))
    assert not functions.is_stale("g", loaded_body(2))
    bench.kvs.put_bytes("funcs/f", loaded_body(2))
    assert functions.get("f")(None) == 1
    functions.reload("f")
    assert functions.get("f")(None) == 2


def test_a_new_body_that_does_not_load_leaves_the_old_one(bench: Bench) -> None:
    functions = Functions(bench.kvs.get, None)
    bench.kvs.put_bytes("funcs/f", loaded_body(1))
    functions.pin("f")
    bench.kvs.put_bytes("funcs/f", b"\x80 no pickle")
    with pytest.raises(LoadError, match="'f' cannot be loaded"):
        functions.reload("f")
    assert functions.get("f")(None) == 1


def test_missing_and_broken_functions_raise_errors(bench: Bench) -> None:
    functions = Functions(bench.kvs.get, None)
    with pytest.raises(FunctionNotFoundError, match="'none'"):
        functions.get("none")
    bench.register("number", 5)
    with pytest.raises(LoadError, match="expected a function, got int"):
        functions.get("number")

    class Exits:
        def __init__(self, library: object) -> None:
            raise SystemExit

    bench.register("exits", (Exits, ()))
    with pytest.raises(LoadError, match="SystemExit"):
        functions.pin("exits")
    assert functions.names() == []
    assert functions.loading_since is None


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoadedPrograms]:
    """Programs in this process, which is no executor afterwards."""
    monkeypatch.setattr(sys, "meta_path", sys.meta_path.copy())
    monkeypatch.setattr(sources, "given", None)
    monkeypatch.setattr(variables, "set_on_executor", None)
    monkeypatch.setattr(unpickling, "program_modules", None)
    programs = LoadedPrograms(tmp_path / "programs", lambda name: b"", CallSettings(owns_process=True))
    yield programs
    programs.enter(None)


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("removed", ["", "manifest.json", "its/__init__.py", "its/late.py", "its"])
def test_removed_files_of_a_program_are_unpacked_again(
    tmp_path: Path, programs: LoadedPrograms, removed: str, is_loaded: bool
) -> None:
    archive, manifest = io.BytesIO(), sources.Manifest("", {"its": "/"}, [], "")
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr(sources.MANIFEST, json.dumps(manifest._asdict()))
        files.writestr("its/__init__.py", "first = 1")
        files.writestr("its/late.py", "from its import first")
    value = cb.Value(sources=archive.getvalue())
    program = programs.of(value)
    assert program is not None
    path = program.folder / removed if removed else tmp_path
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    programs.enter(program if is_loaded else programs.of(value))
    assert importlib.import_module("its.late").first == 1


def test_programs_in_turns_keep_their_unsent_modules(tmp_path: Path, programs: LoadedPrograms) -> None:
    loaded = {}
    for name in "one", "other":
        (tmp_path / name).mkdir()
        (tmp_path / name / "unsent.py").write_text(f"turns = [{name!r}]")
        manifest = sources.Manifest("", {}, [str(tmp_path / name)], "{}.{}".format(*sys.version_info))
        value = cb.Value(sources=sources.pack(manifest, {}).archive)
        loaded[name] = programs.of(value)
    for turn in 1, 2:
        for name, program in loaded.items():
            programs.enter(program)
            turns = importlib.import_module("unsent").turns
            assert turns == [name] * turn
            turns.append(name)


def test_an_executor_makes_its_removed_files_again(bench: Bench, tmp_path: Path) -> None:
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 0.1}))
    files = {*tmp_path.iterdir()}
    assert {file.suffix for file in files} >= {".journal", ".outcomes"}
    tmp_path.rename(f"{tmp_path}-removed")
    eventually(lambda: all(file.exists() for file in files))


def register_scaled(bench: Bench, run: str = "", /, **scales: int) -> None:
    """Register a function of one module several times, each time with another value of its variable."""
    archive, manifest = io.BytesIO(), sources.Manifest("", {"its_settings": "/"}, [], "")
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr(sources.MANIFEST, json.dumps(manifest._asdict()))
        files.writestr("its_settings.py", "scale = 0\ndef scaled(): return scale")
    for name, scale in scales.items():
        variable = cb.Variable(name="its_settings:scale", value=pickle.dumps(scale))
        value = cb.Value(named=b"cits_settings\nscaled\n.", variables=[variable], sources=archive.getvalue())
        if run:
            value.variables.add(name=RUN, value=run.encode())
        bench.kvs.put_bytes(f"funcs/{name}", value.SerializeToString())


MODEL = """
import sys
model, loads = None, []

def load():
    global model
    loads.append(1)
    model = sys.its_weights

def read():
    return model, len(loads)
"""


def register_model(bench: Bench, key: str) -> None:
    """Store a function of `MODEL` with its `setup`."""
    archive, manifest = io.BytesIO(), sources.Manifest("", {"its_model": "/", "its_main": "/"}, [], "")
    main = [
        "from its_model import load, read",
        "from ray_sched.client.functions import plain",
        "from ray_sched.runtime.served import with_settings",
        "def make(): return plain(with_settings(read, setup=load))",
    ]
    with zipfile.ZipFile(archive, "w") as files:
        files.writestr(sources.MANIFEST, json.dumps(manifest._asdict()))
        files.writestr("its_model.py", MODEL)
        files.writestr("its_main.py", "\n".join(main))
    value = cb.Value(named=b"cits_main\nmake\n(tR.", setup=b"cits_model\nload\n.", sources=archive.getvalue())
    value.variables.add(name="its_model:model", value=pickle.dumps(None))
    value.variables.add(name=RUN, value=b"run")
    bench.kvs.put_bytes(key, value.SerializeToString())


def loaded_release(
    bench: Bench, functions: Functions, states: list[ReleaseLoad], *, is_alone: bool = True
) -> LoadedNamelessRelease:
    release = LoadedNamelessRelease("f~1@cpu", "table", states.append)
    for name in "fg":
        register_model(bench, f"table/f~1/{name}")
    release.want(("f",), is_alone=is_alone)
    release.may_load.set()
    assert release.load(functions, nullcontext()) == (states[-1].phase is not ReleasePhase.BROKEN)
    return release


def test_a_release_runs_its_setup_once_and_keeps_what_that_has_assigned(
    bench: Bench, programs: LoadedPrograms, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "its_weights", 5, raising=False)
    functions, states = Functions(bench.kvs.get, None, programs), []
    release = loaded_release(bench, functions, states)
    assert not release.is_behind
    release.want(("f", "g"), is_alone=False)
    assert release.is_behind
    release.update(functions, nullcontext())
    assert [each.progress for each in states] == [(ReleasePhase.READY, 1), (ReleasePhase.READY, 2)]
    bench.kvs.put_bytes("funcs/f", loaded_body(1))  # a later registration
    variables.set_on_executor({"its_model:model": pickle.dumps("of an argument")})
    assert functions.get("f", 2**60)(None) == functions.get("g")(None) == (5, 1)
    assert functions.names() == []


def test_a_release_whose_setup_fails_gets_ready_when_a_call_has_set_it_up(
    bench: Bench, programs: LoadedPrograms, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(served, "SETUP_BACKOFF_S", 0)
    functions, states = Functions(bench.kvs.get, None, programs), []
    release = loaded_release(bench, functions, states)
    assert states[-1].phase is ReleasePhase.FAILED and "AttributeError" in states[-1].error
    with pytest.raises(AttributeError):
        functions.get("f")(None)
    monkeypatch.setattr(sys, "its_weights", 5, raising=False)
    assert functions.get("f")(None) == (5, 3) and release.is_behind
    release.update(functions, nullcontext())
    assert states[-1].phase is ReleasePhase.READY


def test_a_further_replica_whose_setup_fails_takes_no_calls(bench: Bench, programs: LoadedPrograms) -> None:
    loaded_release(bench, Functions(bench.kvs.get, None, programs), states := [], is_alone=False)
    assert states[-1].phase is ReleasePhase.BROKEN


def test_a_function_with_setup_is_not_imported_for_the_pin_of_a_dag(
    bench: Bench, programs: LoadedPrograms, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "its_weights", 5, raising=False)
    register_model(bench, "funcs/f")
    functions = Functions(bench.kvs.get, None, programs)
    functions.pin("f")
    assert "its_model" not in sys.modules
    assert functions.get("f")(None) == (5, 1)


def test_each_function_has_the_variables_with_which_it_was_registered(
    bench: Bench, programs: LoadedPrograms
) -> None:
    register_scaled(bench, one=1, ten=10)
    functions = Functions(bench.kvs.get, None, programs)
    assert [functions.get(name)() for name in ("one", "ten", "one", "ten", "ten")] == [1, 10, 1, 10, 10]
    running = functions.get("one")
    register_scaled(bench, hundred=100)
    programs.check_variables = mock.Mock(side_effect=[CannotShareError(Obstacle.FUNCTIONS), None])
    functions.pin("hundred")
    assert running() == 1, "another function is pinned while this one runs"
    assert functions.get("hundred")() == 100
