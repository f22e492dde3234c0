"""Objects in files of shared memory, by name. Nothing removes these files by itself."""

from __future__ import annotations

from typing import Any

from ray_sched.blobs import shared_files
from ray_sched.serialization.values import to_value
from ray_sched.wire import cloudburst_pb2 as cb


def write_file(obj: Any) -> str:
    """Return the name of a new file; "" if memory is full."""
    try:
        return shared_files.write_new(shared_files.parts_of(obj, by_name=False))
    except OSError:
        return ""


def nothing(name: str) -> shared_files.Content:
    """Answer for a server that has no files of its own."""
    raise FileNotFoundError(name)


def read_file(name: str) -> Any:
    return shared_files.content_of(name).load()


def as_argument(obj: Any) -> cb.Value:
    """Return a value that is in a file if it is large."""
    value = to_value(obj)
    return value if len(value.body) < shared_files.LARGE_BYTES else cb.Value(shared=write_file(obj))
