"""`Client.share`: values that are uploaded once, and removed when nothing can use them any more.

A value is in the key-value store. It is removed when its `Shared` object is gone, and all calls are done that
were made while it existed. The Ingress removes the values of programs that have died. All others expire after
a day, unless their program renews them. The client leaves a value to the scheduler if a job or a schedule was
made while it existed.

All clients of a process count, because any of them can send a value. `@ray_sched.function` has its own.

A file with an argument of several calls becomes such a value if it goes to the store. Its calls hold it.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import pickle
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar
from weakref import WeakValueDictionary

from ray_sched.basics.locks import new_lock
from ray_sched.blobs.own_files import OwnFile
from ray_sched.blobs.shared_files import digest
from ray_sched.client.calls.job_calls import JobNeeds
from ray_sched.client.future import Future
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import at_exit, cancel_at_exit
from ray_sched.client.unused import when_unused
from ray_sched.core.calls.destination import NO_COPY, SHARED_VALUES
from ray_sched.core.catalog.registry import EXPIRES_S
from ray_sched.errors import KeyMissingError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW
from ray_sched.kvs.objects import put_pieces
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import shared_value_gone
from ray_sched.serialization.pickling import global_opcode, note_code

T = TypeVar("T")
RENEW_S: Final = 3600.0
CHECK_S: Final = 1.0


class Shared(Generic[T]):
    """A handle for a value that `Client.share` has uploaded. Functions receive the value instead."""

    code: frozenset[Any] = frozenset()
    """Internal: the program's functions and classes in the value. See `code/definitions.py`."""

    def __init__(self, key: str) -> None:
        self.key = key

    def __reduce__(self) -> tuple[Any, ...]:
        note_code(self.code)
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


def _value_of(key: str) -> Any:
    home = nesting.thread_home()
    if home is None or home.read is None:
        return Shared(key)
    try:
        return home.read(key)
    except KeyMissingError:
        raise shared_value_gone() from None


class SharedValues:
    """The shared values of one client. `unfinished` returns the futures of its calls."""

    def __init__(
        self,
        connection: Connection,
        kvs: KvsClient,
        program: str,
        unfinished: Callable[[], list[Future[Any]]],
        needs: JobNeeds,
    ) -> None:
        self._needs = needs
        self._connection = connection
        self._kvs = kvs
        self._program = program
        self._unfinished = unfinished
        self._numbers = itertools.count()
        self._since: dict[str, int] = {}
        """By store key: calls with this `Future.number` or a lower one were made before the value existed."""
        self._files: WeakValueDictionary[str, Shared[Any]] = WeakValueDictionary()
        """The values with the files of arguments, by the hashes of these files."""
        self._file_keys: set[str] = set()
        self._uploading = new_lock()
        self._is_closed = False
        self._pid = os.getpid()
        _of_clients[id(self)] = self

    def add(self, value: bytes | Sequence[memoryview], *, copy: bool = True) -> Shared[Any]:
        """Upload the bytes of an argument's file, or a value from `pieces_for_all`. Raises KvsError."""
        hashed = digest(value) if isinstance(value, bytes) else digest(*value)
        key = self._new_key(hashed if copy else NO_COPY + hashed)
        if isinstance(value, bytes):
            self._kvs.put_expiring(key, value, EXPIRES_S)
        else:
            put_pieces(self._kvs, key, value, EXPIRES_S)
        self._since[key] = next(Future.numbers)
        for each in _in_process():
            each._needs.add(key)
        shared: Shared[Any] = Shared(key)
        when_unused(shared, lambda: self._remove_after(key, self._users(key)))
        return shared

    def key_of(self, file: OwnFile) -> str:
        """Return the store key of a file. Upload it unless its content is there. Raises KvsError, OSError."""
        with self._uploading:
            if (shared := self._files.get(file.hash)) is None:
                key = self._new_key(file.hash)
                self._kvs.put_expiring(key, bytes(file.content().whole), EXPIRES_S)
                shared = self._files[file.hash] = Shared(key)
                self._file_keys.add(key)
                when_unused(shared, partial(self._remove_file, key))
            file.keeps.add(shared)
            return shared.key

    def forget_files(self) -> None:
        """Upload the files again for further calls, because the store may have lost them."""
        self._files = WeakValueDictionary()

    def _new_key(self, ending: str) -> str:
        number = next(self._numbers)
        if not number:
            at_exit(self.close)
            self._connection.call_later(RENEW_S, self._renew)
        return f"{SHARED_VALUES}{self._program}/{number}/{ending}"

    def _remove_file(self, key: str) -> None:
        self._file_keys.discard(key)
        if not self._is_closed:  # calls go on after their client
            self._kvs.remove_future(key)

    def keys(self) -> list[str]:
        """Return the store keys of the values that this process can send, including its parent's."""
        return [key for each in _all() for key in [*each._since]]

    def close(self) -> None:
        """Remove the values that no call can use."""
        self._is_closed = True
        with contextlib.suppress(RaySchedError):
            if not self._unfinished():
                self.forget_files()
                while self._file_keys:
                    self._kvs.remove(self._file_keys.pop())
            for key, since in self._since.copy().items():
                if since > _last_job() and not self._users(key):
                    self._kvs.remove(key)
        self._since.clear()
        cancel_at_exit(self.close)

    def _users(self, key: str) -> list[Future[Any]]:
        since = self._since.get(key, 0)
        return [future for each in _in_process() for future in each._unfinished() if future.number > since]

    def _remove_after(self, key: str, users: list[Future[Any]]) -> None:
        if left := [future for future in users if not future.has_ended()]:
            self._connection.call_later(CHECK_S, partial(self._remove_after, key, left))
        elif self._since.pop(key, -1) > _last_job():
            self._kvs.remove_future(key)

    def _renew(self) -> None:
        self._connection.call_later(RENEW_S, self._renew)
        for key in [*self._since, *self._file_keys]:
            self._kvs.put_future(key, LWW(1, b""), EXPIRES_S)  # it is older than the value, which stays


_of_clients: Final[WeakValueDictionary[int, SharedValues]] = WeakValueDictionary()


def _all() -> list[SharedValues]:
    return [each for reference in _of_clients.valuerefs() if (each := reference()) is not None]


def _in_process() -> list[SharedValues]:
    return [each for each in _all() if each._pid == os.getpid()]


def _last_job() -> int:
    """Return the highest `JobNeeds.last_job` of all clients in this process."""
    return max((each._needs.last_job for each in _in_process()), default=-1)
