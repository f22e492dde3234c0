"""The library that functions get as their first argument."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable
from typing import Any

from ray_sched.client.connecting import CONNECT_S, reconnect
from ray_sched.client.request_builders import check_name
from ray_sched.client.state import Counter, SharedDict, SharedSet, State, set_lattice
from ray_sched.errors import BadMessageError, KeyMissingError, LatticeMismatchError
from ray_sched.executor.lattice_values import revealed
from ray_sched.executor.value_cache import ValueCache
from ray_sched.kvs.client import KvsClient
from ray_sched.values import PROTOCOL, dumps
from ray_sched.wire.ports import Layout, tcp

Address = tuple[str, int]
"""An executor thread: its IP and thread id."""


class UserLibrary:
    """Gives functions access to the key-value store, and lets them send messages to each other. Thread-safe.

    Args:
        send: Sends bytes to an address without waiting.
        inbox: The messages that have arrived.
        receive: Moves the messages from the socket to the inbox.
    """

    def __init__(
        self,
        ip: str,
        tid: int,
        layout: Layout,
        kvs: KvsClient,
        cache: ValueCache,
        send: Callable[[str, bytes], None],
        inbox: deque[bytes],
        receive: Callable[[], None] = lambda: None,
    ) -> None:
        self._id = (ip, tid)
        self._layout = layout
        self._kvs = kvs
        self._cache = cache
        self._state = State(kvs, lambda: reconnect("", CONNECT_S))
        self._send = send
        self._inbox = inbox
        self._receive = receive
        self.completed: Callable[[Any], Any] = lambda result: result
        """Returns the items of a generator, and the result of a coroutine. For the functions of DAGs."""

    def get(self, ref: str | list[str], deserialize: bool = True) -> Any:
        """Return the value of a key, or None. For a list of keys, return a dictionary.

        Without `deserialize`, values are the stored bytes. Raises TimedOutError or KvsError if the store does
        not answer, and BadMessageError if a value does not load.
        """
        keys = [check_name("a key", key) for key in (ref if isinstance(ref, list) else [ref])]
        values: dict[str, Any] = {}
        for key, lattice in self._cache.get_many(dict.fromkeys(keys, deserialize)).items():
            values[key] = None if lattice is None else revealed(lattice, deserialize)
            if deserialize:
                self._cache.keep(key, lattice, values[key])
        return values if isinstance(ref, list) else values[ref]

    def put(self, key: str, value: Any) -> bool:
        """Store a value, and return True. Raises as `get` does, and what pickling the value raises."""
        self._kvs.put_bytes(check_name("a key", key), dumps(value))
        return True

    def read(self, key: str) -> Any:
        """As `get`, but raises KeyMissingError if the key does not exist."""
        value = self.get(key)
        if value is None and self._kvs.get(key) is None:
            raise KeyMissingError(f"the key-value store has no key {key!r}")
        return value

    def counter(self, key: str) -> Counter:
        """Return a shared counter, as `Client.counter` does. `set` and `dict` are similar."""
        return Counter(self._state, key)

    def set(self, key: str) -> SharedSet:
        return SharedSet(self._state, key)

    def dict(self, key: str) -> SharedDict:
        return SharedDict(self._state, key)

    def getid(self) -> Address:
        """Return this executor's IP address and thread id."""
        return self._id

    def send(self, dest: Address, bytestr: bytes) -> None:
        """Send a message to the function that runs on another executor, without waiting.

        Raises NoResourcesError if that executor's queue is full, BadMessageError if `dest` is invalid.
        """
        if not isinstance(dest, tuple | list) or len(dest) != 2:
            raise BadMessageError(
                f"{dest!r} is not the address of an executor: give (ip, thread id), as `getid` returns it"
            )
        ip, tid = dest
        message = pickle.dumps((self._id, bytestr), protocol=PROTOCOL)
        self._send(tcp(ip, self._layout.port(self._layout.user_message, int(tid))), message)

    def recv(self) -> list[tuple[Address, bytes]]:
        """Return the messages that have arrived since the last call, the oldest first, without waiting.

        Raises BadMessageError if one of them is not from a function. That message is removed.
        """
        messages: list[tuple[Address, bytes]] = []
        self._receive()
        while True:
            try:
                raw = self._inbox.popleft()
            except IndexError:
                return messages
            try:
                (ip, tid), content = pickle.loads(raw)
            except Exception as error:
                raise BadMessageError(f"{len(raw)} bytes are not a user message: {error}") from error
            messages.append(((ip, tid), content))


class OriginalLibrary(UserLibrary):
    """What functions get that original clients have registered. The sets that they put at one key unite."""

    def __init__(self, library: UserLibrary) -> None:
        vars(self).update(vars(library))

    def put(self, key: str, value: Any) -> bool:
        """As `UserLibrary.put`. Also raises LatticeMismatchError if the key holds a set, and `value` is
        none."""
        if not isinstance(value, set):
            return super().put(key, value)
        try:
            self._kvs.put(check_name("a key", key), set_lattice(value))
        except LatticeMismatchError:  # the key holds a plain value, perhaps a set of one of our clients
            held = self.get(key)
            members = held | value if isinstance(held, (set, frozenset)) else value
            self._kvs.put_many({key: set_lattice(members)}, replaces=True)
        return True
