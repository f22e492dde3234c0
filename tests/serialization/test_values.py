from __future__ import annotations

import base64
import collections
import datetime
import json
import math
import pickle
import subprocess
import sys
import zlib
from pathlib import Path
from typing import IO, Any

import cloudpickle
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_sched.errors import (
    BadMessageError,
    ExecutionError,
    FunctionNotFoundError,
    NoResourcesError,
    NotPinnedError,
)
from ray_sched.serialization.values import (
    as_error,
    dumps,
    error_in,
    error_value,
    forms_of,
    from_value,
    is_same,
    loads,
    may_be_large,
    to_json_value,
    to_value,
)
from ray_sched.wire import cloudburst_pb2 as cb
from tests.blobs.files import as_argument

ARRAYS = json.loads((Path(__file__).parents[1] / "wire" / "arrays.json").read_text())
"""Messages of a Cloudburst client, and what they mean."""
SCALARS = (
    st.none() | st.booleans() | st.integers() | st.floats() | st.binary(max_size=70) | st.text(max_size=9)
)
FLAT = st.lists(SCALARS, max_size=120) | st.lists(SCALARS, max_size=120).map(tuple)


@given(SCALARS | FLAT | st.lists(FLAT, max_size=3) | st.dictionaries(st.text(), FLAT, max_size=3))
def test_plain_objects_have_the_bytes_that_cloudpickle_gives_them(obj: Any) -> None:
    if isinstance(obj, str):
        assert from_value(to_value(obj)) == obj
    else:
        assert to_value(obj).body == cloudpickle.dumps(obj, protocol=4)
    repeated = [obj, obj]  # what is there twice is written once
    assert to_value(repeated).body == cloudpickle.dumps(repeated, protocol=4)


def test_text_is_utf8_and_the_rest_is_a_pickle_of_protocol_4() -> None:
    assert to_value("héllo") == cb.Value(body="héllo".encode(), type=cb.STRING)
    assert from_value(to_value("\ud800")) == "\ud800"
    assert to_value(2) == cb.Value(body=pickle.dumps(2, protocol=4))
    assert to_value(b"raw").body == pickle.dumps(b"raw", protocol=4)


@pytest.mark.parametrize(
    "raw", [b"", b"\x80\x04garbage", b"plain", b"config\nx\ny", b"I1x\n.", b"\x80\x04K."]
)
def test_bytes_that_are_not_a_pickle_are_returned(raw: bytes) -> None:
    assert from_value(cb.Value(body=raw)) == raw


@given(st.binary(max_size=60))
def test_invalid_bytes_only_raise_bad_message_error(raw: bytes) -> None:
    try:
        loads(raw)
    except BadMessageError:
        pass


def test_a_pickle_whose_module_is_missing_says_so() -> None:
    missing = b"\x80\x04\x8c\x0eno_such_module\x8c\x01f\x93."
    with pytest.raises(BadMessageError, match="no_such_module"):
        from_value(cb.Value(body=missing))


@pytest.mark.parametrize("sent", ARRAYS, ids=[array["name"] for array in ARRAYS])
def test_arrays_of_cloudburst_clients_are_read_and_can_be_changed(sent: dict[str, Any]) -> None:
    array = from_value(cb.Value(body=bytes.fromhex(sent["hex"]), type=cb.NUMPY))
    assert (str(array.dtype), list(array.shape), array.tolist()) == (
        sent["dtype"],
        sent["shape"],
        sent["values"],
    )
    array[...] = 0


def recorded(name: str) -> cb.Value:
    """Return an array as a Cloudburst client has sent it, with pyarrow 11."""
    packed = json.loads((Path(__file__).parents[1] / "wire" / "object_arrays.json").read_text())[name]
    return cb.Value(body=zlib.decompress(base64.b64decode(packed)), type=cb.NUMPY)


OBJECTS: dict[str, list[Any]] = {
    "scalars": [1, "a", 2.5, True, b"x", None],
    "containers": [{"a": 1}, (1, 2), {3}, [4], [], {}, (), None],
    "arrays": [np.arange(2), np.array([True]), np.arange(3.0), None],
    "rows": [[1, "a"], [None, 2]],
    "empty": [],
    "large number": [2**70, 1.0, 2.0, None],
    "time": [datetime.datetime(2020, 1, 1, 1, 1, 1, 5), None],
    "collections": [
        collections.OrderedDict(a=1), collections.defaultdict(list, a=[1]), collections.Counter("a"),
        collections.deque([1]), int, None,
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", OBJECTS)
def test_arrays_of_objects_of_cloudburst_clients_are_read(name: str) -> None:
    array = from_value(recorded(name))
    assert array.dtype == object
    assert repr(array.tolist()) == repr(OBJECTS[name])


def test_records_and_matrices_of_cloudburst_clients_are_read_but_no_data_frames() -> None:
    assert from_value(recorded("records")).dtype == np.dtype([("a", "i4"), ("b", "f8")])
    matrix = from_value(recorded("matrix"))
    assert (type(matrix), matrix.tolist()) == (np.matrix, [[1, 2]])
    with pytest.raises(
        BadMessageError, match=r"DataFrame from a Cloudburst client cannot be deserialized: send it pickled"
    ):
        from_value(recorded("data frame"))


def test_an_array_that_cannot_be_read_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(BadMessageError, match="5 bytes are not a valid array from a Cloudburst client"):
        from_value(cb.Value(body=b"arrow", type=cb.NUMPY))
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(BadMessageError, match=r'pip install "ray-sched\[arrays\]"'):
        from_value(cb.Value(body=bytes.fromhex(ARRAYS[0]["hex"]), type=cb.NUMPY))


def test_unknown_types_and_bad_text_are_refused() -> None:
    with pytest.raises(BadMessageError, match="unknown type 9"):
        from_value(cb.Value.FromString(b"\x10\x09"))
    with pytest.raises(BadMessageError, match="not UTF-8"):
        from_value(cb.Value(body=b"\xff", type=cb.STRING))
    with pytest.raises(BadMessageError, match="not a Value"):
        loads(b"\xff\xff\xff")


def test_the_error_value_is_the_legacy_one() -> None:
    assert error_value("boom", cb.EXECUTION_ERROR) == ("ERROR: boom", bytes.fromhex("1803"))


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (cb.EXECUTION_ERROR, ExecutionError),
        (cb.FUNC_NOT_FOUND, FunctionNotFoundError),
        (cb.NOT_PINNED, NotPinnedError),
        (cb.NO_RESOURCES, NoResourcesError),
    ],
)
def test_an_error_value_is_read_as_its_exception(code: cb.CloudburstError, kind: type[Exception]) -> None:
    error = as_error(loads(dumps(error_value("division by zero", code))))
    assert type(error) is kind
    assert str(error) == "division by zero"


@pytest.mark.parametrize(
    "obj",
    [
        None,
        "ERROR: text",
        ("ERROR: text", "not bytes"),
        ("ERROR: text", b""),
        ("ERROR: text", b"\xff\xff"),
        ("fine", bytes.fromhex("1803")),
        ("ERROR: text", bytes.fromhex("1803"), 1),
        ["ERROR: text", bytes.fromhex("1803")],
        ("ERROR: text", cb.GenericResponse(success=True, error=cb.EXECUTION_ERROR).SerializeToString()),
    ],
)
def test_other_objects_are_not_errors(obj: Any) -> None:
    assert as_error(obj) is None


def test_text_with_unknown_escapes_is_no_error() -> None:
    assert error_in(cb.Value(body=rb"S'ERROR \e'" + b"\n.")) is None


class Picture:
    def _repr_png_(self) -> bytes:
        return b"PNG"


class Figure:
    def savefig(self, file: IO[bytes], format: str) -> None:
        file.write(format.upper().encode())


@pytest.mark.parametrize("image", [b"PNG", Picture(), Figure()])
def test_images_and_figures_become_png(image: Any) -> None:
    assert to_json_value(image) == cb.Value(body=b"PNG", type=cb.BYTES)


def test_numbers_that_json_does_not_have_become_null() -> None:
    obj = {"NaN": [math.nan, 1.5], "b": (math.inf, -math.inf)}
    assert json.loads(to_json_value(obj).body) == {"NaN": [None, 1.5], "b": [None, None]}


@pytest.mark.heavy
def test_bytes_do_not_depend_on_the_hash_seed() -> None:
    code = (
        "from ray_sched.serialization.values import dumps; print(dumps({'a': (1, 'x'), 'b': [None]}).hex())"
    )
    seeds = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={"PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            timeout=60,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert seeds[0] == seeds[1] != ""


def written_by_cloudburst(obj: Any, protocol: int) -> bytes:
    if isinstance(obj, str):
        return cb.Value(body=obj.encode(), type=cb.STRING).SerializeToString()
    body = obj if isinstance(obj, bytes) else cloudpickle.dumps(obj, protocol=protocol)
    return cb.Value(body=body).SerializeToString()


EQUAL_IN_PYTHON = [0, False, 0.0, None, "0", b"0", (0, None), [0, None], {"a": 0}, {1, 2}, math.nan]


@pytest.mark.parametrize("protocol", [4, 5])  # of Cloudburst programs before Python 3.8, and since then
def test_objects_are_compared_whatever_wrote_them(protocol: int) -> None:
    for number, obj in enumerate(EQUAL_IN_PYTHON):
        raw = written_by_cloudburst(obj, protocol)
        assert raw in forms_of(obj)
        assert [is_same(other, raw) for other in EQUAL_IN_PYTHON].index(True) == number
        assert sum(is_same(other, raw) for other in EQUAL_IN_PYTHON) == 1


def test_arrays_and_what_cannot_be_read_here_are_compared_too() -> None:
    array = np.arange(3)
    assert is_same(array.copy(), written_by_cloudburst(array, 5))
    assert is_same([array.copy()], written_by_cloudburst([array], 5))
    assert not is_same(array + 1, written_by_cloudburst(array, 5))
    assert not is_same(
        None, cb.Value(body=b"\x80\x04\x8c\x0eno_such_module\x8c\x01f\x93.").SerializeToString()
    )


class Unloadable:
    def __init__(self, body: bytes, size: int) -> None:
        self._reduced = pickle.loads, (body,), bytes(size)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize(("body", "error"), [(b"", EOFError), (b"?", pickle.UnpicklingError)])
def test_an_error_while_unpickling_is_not_taken_for_raw_bytes(body: bytes, error: type, size: int) -> None:
    with pytest.raises(BadMessageError, match=error.__name__) as raised:
        from_value(as_argument(Unloadable(body, size)))
    assert type(raised.value.__cause__) is error


@pytest.mark.parametrize("sizes", [[10], [100_000], [10, 100_000]])
def test_a_read_only_array_arrives_writable_whatever_its_size(sizes: list[int]) -> None:
    arrays = [np.frombuffer(bytes(size), "u1").reshape(2, -1).T for size in sizes]
    first, again = from_value(as_argument((arrays, arrays[0])))
    assert again is first[0]
    for array, sent in zip(first, arrays, strict=True):
        array.fill(1)
        assert array.flags.f_contiguous and array.all() and not sent.any()


def test_times_keep_their_unit_in_json() -> None:
    times = np.array(["2020-01-02"], dtype="datetime64[ns]")
    assert to_json_value(times).body == b'["2020-01-02T00:00:00.000000000"]'
    assert to_json_value(np.timedelta64(5, "ns")).body == b'"5 nanoseconds"'


def test_missing_times_are_null_in_json() -> None:
    times = np.array([["2020-01-02", "NaT"]], dtype="datetime64[D]")
    assert to_json_value([times, np.timedelta64("NaT", "s")]).body == b'[[["2020-01-02", null]], null]'


@pytest.mark.heavy
def test_pandas_missing_values_are_null_and_no_column_is_lost() -> None:
    program = """
import sys
sys.path.append(sys.argv[1])
import pandas as pd
from ray_sched.serialization.values import json_of
print(json_of([pd.NA, pd.NaT]))
json_of(pd.DataFrame({0: [1], "0": [2]}))
"""
    packages = Path(__file__).parents[2] / "build" / "packages"
    ended = subprocess.run(
        [sys.executable, "-c", program, packages], capture_output=True, text=True, check=False
    )
    assert ended.stdout == "[null, null]\n" and "duplicate column names" in ended.stderr


def test_only_small_flat_dictionaries_skip_cloudpickle_and_shared_memory() -> None:
    flat = {0: 1.5, "text": "text", b"none": None}
    body = to_value(flat).body
    assert body == cloudpickle.dumps(flat, protocol=body[1]) and not may_be_large(flat)
    assert all(map(may_be_large, [{0: bytes(10**5)}, {"x" * 10**5: 0}, {0: np.zeros(10**5)}]))
    assert loads(dumps({0: lambda: 1}))[0]() == 1
    assert [key() for key in loads(dumps({lambda: 1: 0}))] == [1]
