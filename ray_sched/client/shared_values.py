"""`Client.share`: values that are uploaded once, and live as long as they have a holder (`holds.py`).

A file with an argument of several calls becomes such a value if it goes to the store.
"""

from __future__ import annotations

import itertools
import pickle
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar
from weakref import WeakSet, WeakValueDictionary

from ray_sched.basics.locks import new_lock
from ray_sched.blobs.own_files import OwnFile
from ray_sched.blobs.shared_files import digest
from ray_sched.core.calls.destination import NO_COPY, SHARED_VALUES
from ray_sched.errors import KeyMissingError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import put_pieces
from ray_sched.runtime import needs, nesting
from ray_sched.runtime.needs import Hold, Upload
from ray_sched.runtime.remote_errors import shared_value_gone
from ray_sched.serialization.pickling import global_opcode, note_code

T = TypeVar("T")


class Shared(Generic[T]):
    """A handle for a value that `Client.share` has uploaded. Functions receive the value instead."""

    code: frozenset[Any] = frozenset()
    """Internal: the program's functions and classes in the value. See `code/definitions.py`."""

    def __init__(self, key: str, hold: object = None) -> None:
        self.key = key
        self.hold = hold
        """Keeps the value in the store."""
        handles.add(self)

    def __reduce__(self) -> tuple[Any, ...]:
        note_code(self.code)
        needs.note(self.key, self.hold)
        return _value_of, (self.key,)

    def opcodes(self) -> bytes:
        """Internal: return the part of a pickle that pushes the value, and leaves the memo as it is.

        The scheduler does not look for keys in this form, so the value has no effect on placement.
        """
        function = global_opcode(__name__, _value_of.__name__)
        key = pickle.SHORT_BINUNICODE + bytes([len(self.key)]) + self.key.encode()
        return function + key + pickle.TUPLE1 + pickle.REDUCE

    def __deepcopy__(self, memo: Any = None) -> Shared[T]:
        return self

    __copy__ = __deepcopy__


handles: Final = WeakSet[Shared[Any]]()
"""All handles of this process."""
adopt: Callable[[str], object] = lambda key: None  # noqa: E731
"""Returns what holds a value for a handle that was unpickled. `stored_values.py` provides this function."""


def _value_of(key: str) -> Any:
    home = nesting.thread_home()
    if home is None or home.read is None:
        return Shared(key, adopt(key))
    try:
        return home.read(key)
    except KeyMissingError:
        raise shared_value_gone() from None


class SharedValues:
    """Uploads the shared values of one client. `hold` is `ClientHolds.hold`."""

    def __init__(self, kvs: KvsClient, program: str, hold: Callable[[str, Upload], Hold]) -> None:
        self._kvs = kvs
        self._program = program
        self._hold = hold
        self._numbers = itertools.count()
        self._files = WeakValueDictionary[str, Hold]()
        """The values with the files of arguments, by the hashes of these files."""
        self._uploading = new_lock()

    def add(self, pieces: Sequence[memoryview], needs: Iterable[str], *, copy: bool) -> Shared[Any]:
        """Upload a value from `pieces_for_all`. Raises KvsError."""
        key = self._new_key(digest(*pieces) if copy else NO_COPY + digest(*pieces))
        return Shared(key, self._hold(key, partial(put_pieces, self._kvs, key, pieces, needs=needs)))

    def add_file(self, content: bytes, hashed: str = "") -> Hold:
        """Upload the bytes of an argument's file. Raises KvsError."""
        key = self._new_key(hashed or digest(content))
        return self._hold(key, partial(self._kvs.put_expiring, key, content))

    def key_of(self, file: OwnFile) -> str:
        """Return the store key of a file. Upload it unless its content is there. Raises KvsError, OSError."""
        with self._uploading:
            if (hold := self._files.get(file.hash)) is None:
                hold = self._files[file.hash] = self.add_file(bytes(file.content().whole), file.hash)
            file.keeps.add(hold)
            return hold.key

    def forget_files(self) -> None:
        """Upload the files again for further calls, because the store may have lost them."""
        self._files = WeakValueDictionary()

    def _new_key(self, ending: str) -> str:
        return f"{SHARED_VALUES}{self._program}/{next(self._numbers)}/{ending}"
