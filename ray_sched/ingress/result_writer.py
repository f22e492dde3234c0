"""Writes results to the key-value store, and repeats a write until the store takes or refuses it."""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.effects import Write
from ray_sched.core.slices import in_slices
from ray_sched.errors import KvsError, RaySchedError, may_pass
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import BELOW_RESULTS, fallback_error
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal, parse_lattice
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.observe.logs import RateLimitedWarnings

log = logging.getLogger(__name__)

MAX_REQUESTS: Final = 8
MAX_KEYS: Final = 500
"""The most store keys in one request."""

_Entry = tuple[Write, Lattice, bool]
"""A write, its lattice, and whether the lattice replaces the stored value."""


class ResultWriter:
    """Writes results to the store. Use it only in the loop's thread.

    `in_loop` runs a function in that thread. `on_written` is called for each write that has a call, with the
    reason if the write was refused, and the time.
    """

    def __init__(
        self,
        config: Config,
        in_loop: Callable[[Callable[[float], None]], None],
        on_written: Callable[[Write, str, float], None],
    ) -> None:
        self.kvs = KvsClient.of_group(config)
        self._ttl_s = config.kvs.result_ttl_s
        self._in_loop = in_loop
        self._on_written = on_written
        self._unsent: deque[_Entry] = deque()
        self._alone: deque[_Entry] = deque()
        """The writes of requests that the store has refused. Each is resent alone, to find the cause."""
        self._failed: list[_Entry] = []
        self._requests: set[concurrent.futures.Future[None]] = set()
        self._holds = concurrent.futures.ThreadPoolExecutor(1, "holds")
        self._latest_holds: concurrent.futures.Future[None] | None = None
        self._warnings = RateLimitedWarnings(log)

    def write(self, writes: Iterable[Write], fallbacks: Iterable[tuple[Destination, bytes]]) -> None:
        for write in writes:
            try:
                self._unsent.append((write, self._lattice(write), not write.yields))
            except RaySchedError as error:
                self._in_loop(partial(self._end, write, str(error)))
        for to, value in fallbacks:
            self._unsent.append((Write(to.key, 0, b"", True), fallback_error(to, value), False))
        self._send()

    def remove(self, key: str) -> None:
        with contextlib.suppress(KvsError):  # the value then expires instead
            self.kvs.remove_future(key)

    def remove_all(self, keys: Sequence[str], then: Callable[[float], None]) -> None:
        """Remove store keys as far as possible, and then call a function in the loop."""

        def remove() -> None:
            with contextlib.suppress(RaySchedError):
                for key in keys:
                    self.kvs.remove(key)
            self._in_loop(then)

        threading.Thread(target=remove, name="remove-results", daemon=True).start()

    def write_holds(
        self, needs: dict[str, Collection[str]], ttl_s: int, dropped: Sequence[str],
        then: Callable[[bool, float], None],
    ) -> None:  # fmt: skip
        """See `HoldWriter`."""

        def write() -> None:
            self.kvs.hold(needs, ttl_s)
            for keys in in_slices(dropped, MAX_KEYS):
                self.kvs.remove(*keys)

        self._latest_holds = written = self._holds.submit(write)
        written.add_done_callback(lambda _: self._in_loop(partial(then, written.exception() is None)))

    def retry(self) -> None:
        """Repeat the writes that the store has not answered."""
        self._unsent.extendleft(reversed(self._failed))
        self._failed.clear()
        self._send()

    def finish(self, timeout_s: float) -> None:
        """Send all writes, and wait for them for this time."""
        self._send(len(self._unsent) + len(self._alone) + MAX_REQUESTS)
        concurrent.futures.wait([*self._requests, *filter(None, [self._latest_holds])], timeout_s)

    def close(self, timeout_s: float) -> None:
        self.finish(timeout_s)
        self.kvs.close()
        self._holds.shutdown(wait=False)

    def _lattice(self, write: Write) -> Lattice:
        if write.yields:
            return LWW(BELOW_RESULTS, write.content)
        if write.lattice_type:
            return parse_lattice(write.lattice_type, write.content)
        if write.writer:
            return MultiCausal({write.writer: 1}, {}, frozenset((write.content,)))
        return self.kvs.last_write(write.key, write.content)

    def _send(self, most: int = MAX_REQUESTS) -> None:
        while len(self._requests) < most and (self._alone or self._unsent):
            entries = [self._alone.popleft()] if self._alone else self._take_alike()
            write, _, replaces = entries[0]
            try:
                request = self.kvs.put_many_future(
                    {write.key: lattice for write, lattice, _ in entries},
                    write.ttl_s(self._ttl_s),
                    replaces=replaces,
                )
            except KvsError as error:  # for example, a store key is too long
                self._in_loop(partial(self._on_answer, None, entries, error))
                continue
            self._requests.add(request)
            request.add_done_callback(partial(self._on_done, entries))

    def _take_alike(self) -> list[_Entry]:
        """Take the next writes that one request can have."""
        unsent = self._unsent
        first = unsent.popleft()
        entries, size = {first[0].key: first}, len(first[0].content)
        while unsent and len(entries) < MAX_KEYS:
            write, _, replaces = unsent[0]
            size += len(write.content)
            if (
                size > PART_BYTES
                or write.key in entries
                or (write.ttl_s(self._ttl_s), replaces) != (first[0].ttl_s(self._ttl_s), first[2])
            ):
                break
            entries[write.key] = unsent.popleft()
        return [*entries.values()]

    def _on_done(self, entries: list[_Entry], request: concurrent.futures.Future[None]) -> None:
        self._in_loop(partial(self._on_answer, request, entries, request.exception()))

    def _on_answer(
        self,
        request: concurrent.futures.Future[None] | None,
        entries: list[_Entry],
        error: BaseException | None,
        now: float,
    ) -> None:
        self._requests.discard(request)  # type: ignore[arg-type]
        if request is not None and may_pass(error):
            self._failed += entries
        elif error is not None and len(entries) > 1:
            self._alone += entries
        else:
            for write, _, _ in entries:
                self._end(write, "" if error is None else str(error) or type(error).__name__, now)
        self._send()

    def _end(self, write: Write, error: str, now: float) -> None:
        if error:
            self._warnings.add("A result cannot be stored", error)
        if write.call is not None:
            self._on_written(write, error, now)
