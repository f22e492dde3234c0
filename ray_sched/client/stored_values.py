"""The part of a client that reads and writes the key-value store."""

from __future__ import annotations

from typing import Any, TypeVar, cast

from ray_sched.client import shared_values
from ray_sched.client.calls.renewal import Renewals
from ray_sched.client.peers.contact import Contact
from ray_sched.client.session import OfProcess, Session, open_sessions
from ray_sched.client.shared_values import SharedValues
from ray_sched.client.state import Counter, SharedDict, SharedSet, State
from ray_sched.code.definitions import in_value, note_stored
from ray_sched.core.calls.programs import DETACHED, program_of
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import InvalidArgumentError, KeyMissingError, OtherPythonError
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.fallback_error import is_fallback_error
from ray_sched.kvs.objects import object_in, put_pieces
from ray_sched.kvs.value_files import FILE_BYTES
from ray_sched.runtime import program_warnings
from ray_sched.runtime.needs import collecting
from ray_sched.runtime.placeholders import using
from ray_sched.serialization.pickling import met_code
from ray_sched.serialization.values import from_stored_parts, pieces_for_all
from ray_sched.wire.codec import check_name

T = TypeVar("T")


class StoredValues(Session):
    _shared: SharedValues = cast(Any, OfProcess())

    def __init__(self, contact: Contact, *, timeout_s: float, shows_prints: bool) -> None:
        super().__init__(contact, timeout_s=timeout_s, shows_prints=shows_prints)
        self.state = State(contact.kvs, lambda: self)

    def _open(self, contact: Contact, renewals: Renewals | None) -> None:
        super()._open(contact, renewals)
        calls = self.calls
        self._shared = SharedValues(contact.kvs, calls.program, self.holds.hold)
        for handle in [*shared_values.handles] if renewals is not None else ():  # a fork has inherited them
            handle.hold = handle.hold, self.holds.adopt(handle.key)
        if contact.peer.takes_parts:
            calls.large_arguments.reuse_with(self._shared)

    def _after_fork(self) -> None:
        super()._after_fork()
        self.state.after_fork(lambda: self._kvs)

    def share(self, value: T, *, copy: bool = True) -> T:
        """Upload a value once, and return a handle to pass to many calls, like `ray.put`.

        Functions receive the value instead of the handle, and type checkers treat the handle as the value.
        The value is retained while the handle exists, or a call, job or name that refers to it.

        Each call receives its own copy. With `copy=False`, you promise that no call modifies the value. An
        executor then keeps the object loaded, instead of unpickling it for each call.

        Raises:
            InvalidArgumentError: The value cannot be pickled.
            KvsError: The store rejected the request.

        Example:
            ```python
            numbers = client.share(list(range(100_000)))
            assert client.submit(len, numbers).result() == 100_000
            ```
        """
        with using(met_code, code := list[Any]()), collecting() as needs:
            pieces = _pickled(value, "the shared value")
        shared = self._shared.add(pieces, needs, copy=copy)
        shared.code = in_value(code)
        return cast(T, shared)

    def get(self, key: str) -> Any:
        """Return the value of a store key. A set is returned as a list.

        Given the id or idempotency key of a call, return its result or raise its exception. See `future`.

        Raises:
            KeyMissingError: The key does not exist, or the call has no result yet.
            BadMessageError: The value cannot be deserialized.
            KvsError: The store rejected the request.
        """
        lattice = self._kvs.get_changed({check_name("a store key", key): 0}, FILE_BYTES)[key]
        if isinstance(lattice, LeftOut):
            if (content := self.calls.large_results.open_stored(key, lattice)) is not None:
                return from_stored_parts(content.parts)
            lattice = self._kvs.get(key)
        if lattice is not None and not is_fallback_error(lattice):
            return object_in(lattice)
        try:
            # A job's result may still be on its way to the store.
            is_job = program_of(key).endswith(DETACHED)
            calls = self.router.primary() if is_job else self.calls
            future = calls.futures.find(key, self._timeout_s, ended_only=True)
        except KeyMissingError:
            raise KeyMissingError(f"the key-value store has no key {key!r}") from None
        return future.result()

    def put(self, key: str, value: Any) -> None:
        """Write a value to a store key. The last write wins.

        Raises:
            InvalidArgumentError: The value cannot be pickled.
            LatticeMismatchError: The key holds a counter or a set.
            KvsError: The store rejected the request.
        """
        check_name("a store key", key)
        with using(met_code, code := list[Any]()), collecting() as needs:
            pieces = _pickled(value, f"the value for the store key {key!r}")
        put_pieces(self._kvs, key, pieces, needs=needs)
        note_stored(key, code)

    def delete(self, key: str) -> None:
        """Delete a value, counter, set or dictionary. With an external Anna, only values from `put`.

        To delete a function, use `remove`.

        Raises:
            KvsError: The store rejected the request.
        """
        if not self.state.delete(check_name("a store key", key)) and self.kvs.existing([FUNCTIONS + key]):
            program_warnings.warn(
                f"{key!r} is a function, and was not deleted: use client.remove({key!r})", stacklevel=2
            )

    def counter(self, key: str) -> Counter:
        """Return a distributed counter that programs and functions can increment concurrently.

        Example:
            ```python
            client.counter("hits").add(1)
            print(client.counter("hits").value)
            ```
        """
        return Counter(self.state, key)

    def set(self, key: str) -> SharedSet:
        """Return a distributed set that programs and functions can add to concurrently.

        Example:
            ```python
            client.set("tags").add("new")
            assert "new" in client.set("tags")
            ```
        """
        return SharedSet(self.state, key)

    def dict(self, key: str) -> SharedDict:
        """Return a distributed dictionary that programs and functions can update concurrently.

        Example:
            ```python
            client.dict("cart")["apples"] = 3
            assert client.dict("cart")["apples"] == 3
            ```
        """
        return SharedDict(self.state, key)


def _adopt(key: str) -> object:
    """Hold a value with each open client. A pickle does not say to which group its handle belongs."""
    return [each.holds.adopt(key) for each in open_sessions() if each.is_connected]


shared_values.adopt = _adopt


def _pickled(value: Any, what: str) -> list[memoryview]:
    try:
        return pieces_for_all(value)
    except OtherPythonError:
        raise
    except Exception as error:
        raise InvalidArgumentError(f"{what} cannot be pickled: {type(error).__name__}: {error}") from error
