from __future__ import annotations

import asyncio
import pickle
import types
from pathlib import Path

import cloudpickle
import pytest

from ray_sched.code.byte_code import codes_in
from ray_sched.serialization import bytecode_versions, unpickling
from ray_sched.serialization.bytecode_versions import other_python_in, python_of, runs_here


@pytest.mark.parametrize(
    ("python", "bytecode"),
    [
        ("3.10 or earlier", "7c006a005300"),  # return x.a
        ("3.11", "97007c006a00" + "0000" * 4 + "5300"),
        ("3.12", "97007c006a00" + "0000" * 9 + "5300"),
        ("3.13", "950055005200" + "0000" * 9 + "2400"),
        ("3.14", "800056005000" + "0000" * 9 + "2300"),
        ("3.11", "97007c0072077c0064017a1700007d007c00b0077c005300"),  # while x: x -= 1
        ("3.12", "97007c00ad055300"),  # return +x
        ("3.11 or 3.12", "97007c007c007a0500005300"),  # return x * x
    ],
)
def test_bytecode_names_its_python(python: str, bytecode: str) -> None:
    assert python_of(bytes.fromhex(bytecode)) == python


def test_all_code_of_this_python_runs_here() -> None:
    """If this fails on a new version of Python, add that version to `_BEGINNINGS`."""
    for file in Path(asyncio.__file__).parent.glob("*.py"):
        for code in codes_in(compile(file.read_bytes(), file, "exec")):
            assert runs_here(python_of(code.co_code)), code


@pytest.mark.parametrize("protocol", [4, 5])
def test_code_is_found_wherever_a_frame_ends(protocol: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bytecode_versions, "PYTHON", "3.99")
    code = compile("x.a", "file", "eval")
    for size in range(65_400, 65_536):
        assert other_python_in([cloudpickle.dumps(["x" * size, code], protocol)]) == python_of(code.co_code)


def test_data_that_resembles_code_loads_as_it_is() -> None:
    data = (1, 2, 3, 4, 5, 6, b"bytes", 7)
    assert unpickling.load(pickle.dumps([data, "cloudpickle CodeType"]))[0] == data
    assert unpickling.load(cloudpickle.dumps([data, lambda: 1]))[1]() == 1
    assert unpickling.load(cloudpickle.dumps([types.CodeType, lambda: 1]))[0] is types.CodeType
