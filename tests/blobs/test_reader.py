"""The order in which a reader tries the places of a value."""

import contextlib
import errno
import os

import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.reader import Kind, NowhereError, Reader, Ref, digest_of
from ray_sched.blobs.transfers import BlobServer, Fetcher
from ray_sched.errors import LatticeMismatchError
from ray_sched.serialization.values import dumps, from_content
from tests.blobs.files import write_file

GONE = "tcp://nowhere token"


def file_with(text: str) -> bytes:
    return shared_files.joined(shared_files.parts_of(text, by_name=False))


@pytest.fixture
def origin():
    def content_of(name):
        if name != "served":
            raise FileNotFoundError(name)
        return shared_files.Content(bytearray(file_with("from the origin")))

    with contextlib.closing(BlobServer("127.0.0.1", None, content_of)) as server:
        yield server.origin


@pytest.fixture(params=["no copy", "copy", "no room"])
def reader(request, tmp_path):
    def make_copy(ref, write):
        if request.param == "no room":
            raise OSError(errno.ENOSPC, "No space left on device")
        if request.param == "no copy":
            return None
        with open(path := tmp_path / os.urandom(4).hex(), "wb") as file:
            write(file.fileno())
        return shared_files.Content(str(path))

    with contextlib.closing(Fetcher(None)) as fetcher:
        yield Reader(fetcher, tuple, make_copy)


@pytest.mark.parametrize("kind", [Kind.RESULT, Kind.ARGUMENT])
def test_a_value_comes_from_an_origin_or_else_from_the_store(reader, origin, kind):
    store = {"key": file_with("from the store")}.get
    assert reader.open(Ref(kind, "served", [GONE, origin], "key"), store).load() == "from the origin"
    assert reader.open(Ref(kind, "other", [GONE, origin], "key"), store).load() == "from the store"
    with pytest.raises(NowhereError):
        reader.open(Ref(kind, "other", [GONE, origin], "expired"), store)


def test_a_result_comes_from_its_result_key_only_while_that_has_it(reader):
    def with_a_set(key):
        raise LatticeMismatchError(key)

    own = dumps(["own"])
    ref = Ref(Kind.RESULT, "other", [GONE], result_key="out", digest=digest_of(own))
    assert from_content(reader.open(ref, {"out": own}.get)) == ["own"]
    for store in {"out": dumps(["later"])}.get, {}.get, with_a_set:
        with pytest.raises(NowhereError):
            reader.open(ref, store)


def test_a_file_of_this_machine_comes_first(reader):
    name = write_file(content := os.urandom(100_000))
    assert reader.open(Ref(Kind.ARGUMENT, name, [GONE], "key"), pytest.fail).load() == content
    shared_files.remove(name)


def test_a_variable_is_the_bare_value_of_its_key(reader):
    assert reader.open(Ref(Kind.VARIABLE, "name", key="key"), {"key": b"bytes"}.get).parts == [b"bytes"]
