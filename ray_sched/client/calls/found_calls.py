"""Finds calls by their ids or keys, also those of other programs.

The results of long calls, and of calls with the option `key` or `detached`, are in the key-value store. If
there is none yet, the scheduler says whether the call still waits or runs.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection
from typing import Any, Final

from ray_sched.client.future import Future
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.core.calls.programs import first_id
from ray_sched.errors import KeyMissingError, NotRunningError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.wire import shared_pb2
from ray_sched.wire.answer_forms import stored_key
from ray_sched.wire.codec import WANTS_REASON, parse
from ray_sched.wire.ports import LIST

log = logging.getLogger(__name__)

PERIOD_S: Final = 0.5
"""How often the store is searched for the results of unfinished calls."""
CHECK_S: Final = 5.0
"""How often the scheduler is asked which of them still wait or run."""


class FoundCalls:
    """Thread-safe. `cancel` is `Calls.cancel`."""

    def __init__(
        self, connection: Connection, kvs: KvsClient, cancel: Callable[[str, bool, float], bool]
    ) -> None:
        self._connection = connection
        self._kvs = kvs
        self._cancel = cancel
        self._lock = threading.Lock()
        self._unfinished: dict[str, list[Future[Any]]] = {}
        """The futures of calls without a result, by their ids or keys. A thread runs while there are any."""
        self._closed = threading.Event()

    def future(self, name: str, timeout_s: float) -> Future[Any]:
        """Return the future of a call by its id or key. Raises KeyMissingError, TimedOutError, KvsError."""
        future = self._future(name, timeout_s)
        results = self._results([name], timeout_s)
        if name not in results:
            raise _missing(name)
        if (result := results[name]) is not None:
            future.set_result(result)  # type: ignore[arg-type]  # see `Future`
            return future
        with self._lock:
            if not self._unfinished:
                threading.Thread(target=self._wait_for_results, name="found-calls", daemon=True).start()
            self._unfinished.setdefault(name, []).append(future)
        return future

    def ended(self, name: str) -> Future[Any] | None:
        """Return the future of a call if its result is stored. Raises KvsError, TimedOutError."""
        result = self._stored([name])[0].get(name)
        if result is None:
            return None
        future = self._future(name, 0.0)
        future.set_result(result)  # type: ignore[arg-type]  # see `Future`
        return future

    def close(self) -> None:
        """End all futures without a result with NotRunningError."""
        self._closed.set()
        with self._lock:
            unfinished, self._unfinished = self._unfinished, {}
        for futures in unfinished.values():
            for future in futures:
                future.set_exception(NotRunningError("the client was closed before the result came"))

    def _future(self, name: str, timeout_s: float) -> Future[Any]:
        def cancel(future: Future[Any], force: bool) -> bool:
            return self._cancel(name, force, timeout_s)

        return Future(f"call {name!r}", name, None, self._connection.host, cancel=cancel)

    def _results(self, names: Collection[str], timeout_s: float) -> dict[str, Lattice | None]:
        """Return the results of calls by their ids or keys: None if a call still waits or runs. Unknown calls
        are left out."""
        stored, links = self._stored(names)
        missing = {links.get(name, name): name for name in names if name not in stored}
        if not missing:
            return {**stored}
        request = [(RESULTS + "\0".join(missing)).encode(), WANTS_REASON]
        raw, *_ = self._connection.request(LIST, request, "find calls", timeout_s, attempts=READ_ATTEMPTS)
        unfinished = {
            missing[name]: None for name in parse(shared_pb2.StringSet, raw).keys if name in missing
        }
        ended = missing.values() - unfinished.keys()  # perhaps meanwhile
        return {**stored, **unfinished, **(self._stored(ended)[0] if ended else {})}

    def _stored(self, names: Collection[str]) -> tuple[dict[str, Lattice], dict[str, str]]:
        """Return the stored results of calls by their ids or keys, and the keys where others will be."""
        places = {name: _places(name) for name in names}
        found = self._kvs.get_many({place: None for each in places.values() for place in each})
        links = {place: link for place, lattice in found.items() if (link := _link_in(lattice))}
        found.update(self._kvs.get_many({*links.values()}))
        results, awaited = {}, {}
        for name, each in places.items():
            for place in each:
                lattice = found[links.get(place, place)]
                if lattice is not None:
                    results[name] = lattice
                    break
                if place in links:
                    awaited[name] = links[place]
        return results, awaited

    def _wait_for_results(self) -> None:
        next_check = time.monotonic() + CHECK_S
        while not self._closed.wait(PERIOD_S):
            names, now = [*self._unfinished], time.monotonic()
            try:
                if now >= next_check:
                    next_check = now + CHECK_S
                    results = self._results(names, CHECK_S)
                    unknown = [name for name in names if name not in results]
                else:
                    results, unknown = {**self._stored(names)[0]}, []
            except RaySchedError as error:  # the store or the scheduler may be restarting
                log.debug("calls=%d are searched again: %s", len(names), error)
                continue
            with self._lock:
                ended = {name: result for name, result in results.items() if result is not None}
                futures = {name: self._unfinished.pop(name, []) for name in (*ended, *unknown)}
                is_last = not self._unfinished
            for name, each in futures.items():
                for future in each:
                    if future.cancelled():
                        continue
                    if name in ended:
                        future.set_result(ended[name])
                    else:
                        future.set_exception(_missing(name))
            if is_last:
                return


def _places(name: str) -> list[str]:
    """Return the keys at which the result of a call may be."""
    id = first_id(name)
    return [RESULTS + id, RESULTS + name, ONCE + id, name]


def _link_in(lattice: Lattice | None) -> str:
    """Return the key to which a stored value leads; "" if it is a result."""
    return stored_key(lattice.value) if isinstance(lattice, LWW) else ""


def _missing(name: str) -> KeyMissingError:
    return KeyMissingError(
        f"no call {name!r} waits or runs, and no result of it is kept. Results are kept if the function ran "
        "for a second or longer, or if the call has the option `key` or `detached`"
    )
