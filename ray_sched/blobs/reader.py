"""Opens all large values: results, arguments, stored values, and the variables of functions.

A reader looks on its own machine, then asks the machines or the program that have the value, and then the
store. An executor leaves a copy for the next reader, also for those on other machines (`copies.py`). Without
space for that, the value is in its own memory.

The last place of a result is its call's result key. Anybody may overwrite that key, so its value counts only
if it has the result's digest.
"""

from __future__ import annotations

import contextlib
import enum
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from blake3 import blake3

from ray_sched.blobs import shared_files
from ray_sched.blobs.copies import Copy, Source
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.shared_files import Content
from ray_sched.blobs.transfers import Fetcher, RedirectError
from ray_sched.errors import LatticeMismatchError
from ray_sched.serialization.values import stored_parts
from ray_sched.wire import cloudburst_pb2 as cb

Store = Callable[[str], bytes | None]
"""Returns the value at a store key, if it exists."""


def no_store(key: str) -> None:
    """Return None. This is the `Store` of a reader that must not ask the real one."""


def digest_of(value: bytes) -> bytes:
    """Return the `BlobRef.digest` of a serialized `Value`."""
    return blake3(value).digest(16)


class Kind(enum.Enum):
    RESULT = enum.auto()
    """The result of a call, or an item of a stream."""
    ARGUMENT = enum.auto()
    VARIABLE = enum.auto()
    """A large variable of a function. The store has its raw bytes, which are the last part of its file."""
    STORED = enum.auto()
    """One version of a store key's value. Its file has the `stored_parts`, and the version as its note."""


class Ref(NamedTuple):
    """The name of a large value, and where to fetch it: from servers (`origins`), or at a store key."""

    kind: Kind
    name: str
    origins: Sequence[str] = ()
    key: str = ""
    size: int = 0
    """The size in bytes. It is known only for results and stored values."""
    result_key: str = ""
    digest: bytes = b""
    version: int = 0
    path: str = ""
    """Where a stored value is on the store's machine."""

    @classmethod
    def of_result(cls, blob: cb.BlobRef) -> Ref:
        return cls(Kind.RESULT, blob.name, blob.origins, blob.key, blob.size, blob.result_key, blob.digest)

    @classmethod
    def of_argument(cls, name: str, key: str, origin: str) -> Ref:
        """Return the reference to a file of a program. `origin` is the server of that program."""
        return cls(Kind.ARGUMENT, name, [origin] if origin and not key else (), key)


class Opened(NamedTuple):
    content: Content
    was_fetched: bool
    is_cached: bool
    """Whether this machine has the value now."""


class NowhereError(FileNotFoundError):
    """A value was found at none of its places."""


class Reader:
    """Opens large values from the nearest place. Thread-safe.

    Args:
        folders: Returns this machine's folders of results.
        make_copy: Creates a local file, calls `write` to fill it, and returns its content; None if such a
            value gets no file. It raises OSError if there is no space.
        avoid_s: Time for which a server that could not be reached is not asked again.
        offer: Serves a copy to other machines, and returns where they find it.
        locate: Returns the reference to the store's own file of a value at a store key.
    """

    def __init__(
        self,
        fetcher: Fetcher,
        folders: Callable[[], Iterable[ResultFolder]],
        make_copy: Callable[[Ref, Callable[[int], None]], Content | None] = lambda ref, write: None,
        avoid_s: float = 0.0,
        offer: Callable[[Copy], Source | None] = lambda copy: None,
        locate: Callable[[Ref], Ref] = lambda ref: ref,
    ) -> None:
        self._locate = locate
        self._offer = offer
        self._fetcher = fetcher
        self._folders = folders
        self._make_copy = make_copy
        self._avoid_s = avoid_s
        self._avoided: dict[str, float] = {}

    def open(self, ref: Ref, store: Store) -> Content:
        """Return the content of a value. Raises NowhereError, and what `store` raises."""
        return self.find_or_fetch(ref, store).content

    def find_or_fetch(self, ref: Ref, store: Store) -> Opened:
        """Return the content of a value, and where it was. Raises as `open` does."""
        if (content := self._here(ref)) is not None:
            return Opened(content, was_fetched=False, is_cached=True)
        copy: Copy | None = None

        def write(file: int) -> None:
            nonlocal copy
            if copy is not None:  # the first file had no space
                copy.end(None)
            copy = Copy()
            self._write(ref, store, file, copy)

        try:
            content = self._make_copy(ref, write)
        except (NowhereError, TimeoutError):
            raise
        except OSError:  # there is no space
            content = None
        finally:
            if copy is not None:
                copy.end(content)
        if content is not None:
            return Opened(content, was_fetched=copy is not None, is_cached=True)
        ref = self._located(ref)
        if ref.path and (content := self._here(ref)) is not None:
            return Opened(content, was_fetched=False, is_cached=True)
        return Opened(self._in_memory(ref, store), was_fetched=True, is_cached=False)

    def _located(self, ref: Ref) -> Ref:
        return self._locate(ref) if ref.key and not ref.origins else ref

    def _here(self, ref: Ref) -> Content | None:
        if ref.kind is Kind.ARGUMENT:
            with contextlib.suppress(OSError):
                return shared_files.content_of(ref.name)
        if ref.path:
            with contextlib.suppress(OSError):
                return Content(ref.path)
        for folder in self._folders() if ref.kind is Kind.RESULT else ():
            with contextlib.suppress(OSError):
                return folder.content_of(ref.name)
        return None

    def _write(self, ref: Ref, store: Store, file: int, copy: Copy) -> None:
        """Fill an open file with a value from elsewhere."""

        def write(chunk: memoryview, at: int, size: int) -> None:
            shared_files.write_at(file, chunk, at)
            copy.on_written(file, at + len(chunk), size)

        ref = self._located(ref)
        near = self._here(ref) if ref.path else None
        sources = deque(Source(origin, ref.name) for origin in ref.origins if near is None)
        own = self._offer(copy) if sources else None
        while sources:
            source = sources.popleft()
            if self._is_avoided(source.origin):
                continue
            with self._trying(source.origin):
                try:
                    self._fetcher.get(*source, write, own)
                    return
                except RedirectError as redirect:
                    sources.extendleft(reversed([*redirect.sources, source]))
            own = None  # in two trees, readers could wait for each other
            copy.on_restart()
        content = near or _stored(ref, store)
        shared_files.write_parts(file, content.parts, content.note)

    def _in_memory(self, ref: Ref, store: Store) -> Content:
        for origin in ref.origins:
            if not self._is_avoided(origin):
                with self._trying(origin):
                    return self._fetcher.read(origin, ref.name)
        return _stored(ref, store)

    def _is_avoided(self, origin: str) -> bool:
        return self._avoided.get(origin, 0.0) > time.monotonic()

    @contextlib.contextmanager
    def _trying(self, origin: str) -> Iterator[None]:
        """Suppress the errors of a server that lacks a value, or cannot be reached."""
        try:
            yield
        except FileNotFoundError:
            pass
        except (ConnectionError, TimeoutError):
            now = time.monotonic()
            avoided = {each: until for each, until in self._avoided.items() if until > now}
            self._avoided = avoided | {origin: now + self._avoid_s}


def _stored(ref: Ref, store: Store) -> Content:
    if ref.key and (stored := store(ref.key)) is not None:
        if ref.kind is Kind.STORED:
            return Content.of_parts(stored_parts(stored), ref.version)
        is_bare = ref.kind is Kind.VARIABLE
        return Content.of_parts([memoryview(stored)]) if is_bare else Content(bytearray(stored))
    if (value := at_result_key(ref, store)) is None:
        raise NowhereError(ref.name)
    return Content.of_parts([memoryview(value)])


def at_result_key(ref: Ref, store: Store) -> bytes | None:
    """Return a result as a serialized `Value`, if its result key still has it."""
    try:
        value = store(ref.result_key) if ref.result_key else None
    except LatticeMismatchError:  # the key was deleted, and is a set or a counter now
        return None
    return value if value is not None and digest_of(value) == ref.digest else None
