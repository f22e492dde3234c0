"""The library that functions get as their first argument."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any, Final

from ray_sched.client.connecting import CONNECT_S, reconnect
from ray_sched.client.state import Counter, SharedDict, SharedSet, State
from ray_sched.code.namespaces import load_stored
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.core.catalog.releases import DEPLOYED
from ray_sched.errors import BadMessageError, InvalidArgumentError, KeyMissingError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.state.value_cache import ValueCache
from ray_sched.kvs.anna_client import AnnaClient, keys_in, put_as_cloudburst
from ray_sched.kvs.objects import payload_of, put_pieces
from ray_sched.runtime.needs import collecting
from ray_sched.serialization.numpy_pickles import for_numpy_1
from ray_sched.serialization.values import PROTOCOL, pieces_for_all
from ray_sched.wire.codec import check_name
from ray_sched.wire.ports import tcp

Address = tuple[str, int]
"""An executor thread: its IP and thread id."""
_NOT_GIVEN: Final[Any] = object()


class UserLibrary:
    """Gives functions access to the key-value store, and lets them send messages to each other. Thread-safe.

    `receive` moves the messages from the socket to the inbox.
    """

    _is_cloudburst = False

    def __init__(self, base: ExecutorBase, cache: ValueCache, receive: Callable[[], None]) -> None:
        self.executor_ip = base.ip
        self.executor_tid = base.tid
        self.anna_client = AnnaClient(base.kvs)
        self._layout = base.config.ports
        self._kvs = base.kvs
        self._cache = cache
        self._state = State(base.kvs, lambda: reconnect("", CONNECT_S))
        self._send = base.outbox.send
        self._inbox = base.inbox
        self._receive = receive
        self.completed: Callable[[Any], Any] = lambda result: result
        """Returns the items of a generator, or the result of a coroutine. Steps of DAGs use it."""
        self.await_setup: Callable[[Any], object] = self.completed
        """Runs the coroutine of an async `setup`."""

    def get(self, ref: str | list[str], deserialize: bool = True) -> Any:
        """Return the value at a store key, or None. For a list of store keys, return a dictionary.

        Without `deserialize`, values are the stored bytes. Raises TimedOutError or KvsError if the store does
        not answer, and BadMessageError if a value does not load.
        """
        found = self._cache.get_many(dict.fromkeys(keys_in(ref), deserialize), are_inputs=False)
        values = {
            key: None if lattice is None else self._cache.reveal(lattice, deserialize, self._is_cloudburst)
            for key, lattice in found.items()
        }
        return values if isinstance(ref, list) else values[ref]

    def put(self, key: str = _NOT_GIVEN, value: Any = _NOT_GIVEN, *, ref: str = _NOT_GIVEN) -> Any:
        """Store a value, and return True; in a function of a Cloudburst client, `{key: True}`.

        `ref` is Cloudburst's name for `key`. Raises as `get` does, what pickling the value raises, and
        LatticeMismatchError if the store key holds a counter or a set.
        """
        if value is _NOT_GIVEN or (key is _NOT_GIVEN) == (ref is _NOT_GIVEN):
            raise TypeError("put takes one store key and a value: put(key, value)")
        return self._put(check_name("a store key", ref if key is _NOT_GIVEN else key), value)

    def _put(self, key: str, value: Any) -> Any:
        with collecting() as needs:
            pieces = pieces_for_all(value)
        put_pieces(self._kvs, key, pieces, needs=needs)
        return True

    def read(self, key: str) -> Any:
        """Return the value at a store key. Raises KeyMissingError if it does not exist."""
        lattice = self._cache.get_many({key: True}, are_inputs=False)[key]
        if lattice is None:
            raise KeyMissingError(f"the key-value store has no key {key!r}")
        return self._cache.reveal(lattice, deserialize=True)

    def deployed(self, name: str) -> Any:
        """Return a callable that calls a function in its app; None if it is not deployed. DAGs use it."""
        stored = self._cache.function(FUNCTIONS + name) if self._cache.is_marked(DEPLOYED + name) else None
        return None if stored is None else load_stored(payload_of(stored))

    def counter(self, key: str) -> Counter:
        """Return a shared counter, as `Client.counter` does. `set` and `dict` are similar."""
        return Counter(self._state, key)

    def set(self, key: str) -> SharedSet:
        return SharedSet(self._state, key)

    def dict(self, key: str) -> SharedDict:
        return SharedDict(self._state, key)

    def getid(self) -> Address:
        """Return this executor's IP address and thread id."""
        return self.executor_ip, self.executor_tid

    def send(self, dest: Address, bytestr: bytes) -> None:
        """Send a message to the function that runs on another executor, without waiting.

        Raises NoResourcesError if that executor's queue is full, InvalidArgumentError if `dest` is invalid.
        """
        if not isinstance(dest, tuple | list) or len(dest) != 2:
            raise InvalidArgumentError(
                f"{dest!r} is not an executor address: expected (ip, thread id), as returned by `getid`"
            )
        ip, tid = dest
        message = pickle.dumps((self.getid(), bytestr), protocol=PROTOCOL)
        self._send(tcp(ip, self._layout.port(self._layout.user_message, int(tid))), for_numpy_1(message))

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

    def close(self) -> None:
        """Drop the messages that have arrived. The library stays usable."""
        self._receive()
        self._inbox.clear()


class CloudburstLibrary(UserLibrary):
    """The library for functions of Cloudburst clients. Sets that are put at one store key are united."""

    _is_cloudburst = True

    def __init__(self, library: UserLibrary) -> None:
        self.__dict__ = library.__dict__

    def _put(self, key: str, value: Any) -> Any:
        put_as_cloudburst(self._kvs, key, value)
        return {key: True}

    def send(self, dest: Address, bytestr: bytes) -> None:
        """Send a message. It may be a pickle with arrays, and the receiver may be a Cloudburst executor."""
        super().send(dest, for_numpy_1(bytestr) if type(bytestr) is bytes else bytestr)
