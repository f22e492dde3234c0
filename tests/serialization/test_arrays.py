"""Memmaps in arguments."""

from __future__ import annotations

import pickle
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.errors import BadMessageError
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import arrays, pickling


def as_argument(obj: Any, protocol: int = 5) -> bytes:
    with using(arrays.in_arguments, True):
        return pickling.dumps(obj, protocol)


def table(path: Any, mode: Any = "w+") -> np.memmap:
    return np.memmap(path, "i4", mode, offset=5000, shape=(300, 200))


@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize(
    "view",
    [lambda a: a, np.asarray, np.transpose, lambda a: a[7], lambda a: a[::-3, 5:9], lambda a: a[3, 4, ...]],
)
def test_writes_to_any_view_arrive_in_the_file(tmp_path: Path, view: Any, protocol: int) -> None:
    sent, right = table(tmp_path / "a"), np.zeros((300, 200), "i4")
    body = as_argument(view(sent), protocol)
    got = pickle.loads(body)
    got[...] = view(right)[...] = np.arange(1, got.size + 1).reshape(got.shape)
    assert np.array_equal(sent, right) and type(got) is type(view(sent)) and len(body) < 1000


def test_a_memmap_keeps_its_name_and_can_be_passed_on(tmp_path: Path) -> None:
    sent = table(tmp_path / "a")
    got = pickle.loads(as_argument(pickle.loads(as_argument(sent))[2:]))
    got[0] = 1
    got.flush()
    assert Path(got.filename) == tmp_path / "a" and sent[2].all()


@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize("mode", ["r", "c"])
def test_other_modes_do_not_write_to_the_file(tmp_path: Path, mode: str, protocol: int) -> None:
    table(tmp_path / "a")[:] = 1
    sent = table(tmp_path / "a", mode)
    if mode == "c":
        sent[0] = 2
    for view in (sent, sent.T, sent[:, 1:], sent[0], sent + 1):
        got = pickle.loads(as_argument(view, protocol))
        assert np.array_equal(got, view) and type(got) is type(view)
        got[:] = 3
    assert (table(tmp_path / "a", "r") == 1).all()


def test_in_a_result_a_memmap_is_its_values(tmp_path: Path) -> None:
    sent = table(tmp_path / "a")
    pickle.loads(pickling.dumps(sent, 5))[:] = 1
    assert not sent.any()


def test_another_file_with_the_same_path_is_refused(tmp_path: Path) -> None:
    body = as_argument(sent := table(tmp_path / "a"))
    (tmp_path / "a").unlink()
    table(tmp_path / "a")
    for each in (body, as_argument(sent)):
        with pytest.raises(BadMessageError, match="cannot access the file"):
            pickle.loads(each)


def test_another_machine_refuses_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    body = as_argument(table(tmp_path / "a"))
    monkeypatch.setattr(arrays, "_kernel", lambda: "other")
    with pytest.raises(BadMessageError, match='open it with mode="r"'):
        pickle.loads(body)


def test_a_file_without_a_path_is_refused_only_if_it_is_writable(tmp_path: Path) -> None:
    with tempfile.TemporaryFile(dir=tmp_path) as file:
        with pytest.raises(BadMessageError, match="was removed"):
            as_argument(table(file))
        assert not pickle.loads(as_argument(table(file, "r"))).any()


@pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")  # of `matrix`
@pytest.mark.parametrize("view", [np.asmatrix, np.ma.array, lambda a: a.view(np.recarray)])
def test_writes_to_the_other_classes_of_numpy_arrive_in_the_file(tmp_path: Path, view: Any) -> None:
    sent = table(tmp_path / "a")
    got = pickle.loads(as_argument(view(sent)))
    got[3, 4] = 1
    assert type(got) is type(view(sent)) and sent[3, 4] == sent.sum() == 1


def test_a_masked_memmap_keeps_its_mask(tmp_path: Path) -> None:
    sent = np.ma.array(table(tmp_path / "a"), mask=np.eye(300, 200), fill_value=7, hard_mask=True)
    got = pickle.loads(as_argument(sent))
    assert got.hardmask and np.array_equal(got.filled(), 7 * np.eye(300, 200))


@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize("dtype", [">i4", "<i4", [("a", ">i2"), ("b", "<f4")]])
def test_an_array_keeps_its_byte_order(dtype, protocol):
    whole = np.arange(12).reshape(3, 4).astype(dtype)
    for array in (whole, whole[:, ::2], whole[0, 0, ...]):
        loaded = pickle.loads(pickling.dumps(array, protocol))
        assert loaded.dtype == array.dtype and loaded.tolist() == array.tolist()
