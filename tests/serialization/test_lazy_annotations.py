"""From Python 3.14 on, annotations without quotes may name what only type checkers import."""

import json
import pickle
import sys

import pytest

from ray_sched.client.functions import plain
from ray_sched.code.bindings import Place
from ray_sched.code.changed_code import checksum_of
from ray_sched.runtime.around import with_around
from ray_sched.serialization import pickling, unpickling
from ray_sched.signatures.signature import signature_of

SOURCE = """
import contextlib

def helper(x: Unknown, factor: Unknown = 2): return x * factor
def double(x: Unknown, *, plus: int = 0) -> Unknown: return helper(x) + plus
def around(unused: Unknown = 0): return contextlib.nullcontext()
"""


@pytest.mark.skipif(sys.version_info < (3, 14), reason="such annotations are errors there")
def test_such_a_function_has_a_pickle_and_a_signature() -> None:
    script = {"__name__": "__main__"}
    exec(SOURCE, script)
    function = plain(with_around(script["double"], script["around"]))
    assert pickle.loads(pickling.dumps(function, 5))(None, 3, plus=1) == 7
    assert json.loads(signature_of(function))["text"] == "(x: 'Unknown', *, plus: int = 0) -> 'Unknown'"
    with pytest.raises(NameError):  # the program's own function is unchanged
        _ = script["double"].__annotations__


@pytest.mark.skipif(sys.version_info < (3, 14), reason="classes have their annotations as an attribute there")
def test_a_class_keeps_its_annotations(monkeypatch: pytest.MonkeyPatch) -> None:
    script = {"__name__": "__main__"}
    exec("class Known: x: int\nclass Other: x: Unknown", script)
    pickled = pickling.dumps([script["Known"], script["Other"]], 5)
    monkeypatch.setattr(unpickling, "program_modules", frozenset())
    with unpickling.loading(unpickling.Version()):
        known, other = unpickling.load(pickled)
    assert known is not script["Known"]
    assert (known.__annotations__, other.__annotations__) == ({"x": int}, {"x": "Unknown"})


@pytest.mark.parametrize("start", ["", "from __future__ import annotations\n"])
def test_the_checksum_of_a_class_has_its_annotations_and_adds_no_attribute(start: str) -> None:
    checksums = []
    for body in "pass", "x: int", "x: str", "x: int":
        script = {"__name__": "__main__"}
        exec(f"{start}class Point: {body}", script)
        before = [*vars(script["Point"])]
        checksums.append(checksum_of(script["Point"], Place("__main__", "Point", ""), lambda *_: False))
        assert [*vars(script["Point"])] == before
    assert len({*checksums}) == 3 and checksums[1] == checksums[3]
