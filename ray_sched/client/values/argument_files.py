"""The files of a program's large arguments, and the server from which other machines fetch them.

Executors first ask for the hash of a `sample`, and then for that of the `whole` file: their machine may have
got the same bytes for another call.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from typing import Any, Final, Literal

from ray_sched.blobs import own_files, shared_files
from ray_sched.blobs.own_files import STORED_BYTES, Sharing
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.blobs.transfers import BlobServer
from ray_sched.client.options import Options
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.wire.authentication import ALL_USERS, Users

MAX_SAMPLES: Final = 16
_REUSING: Final = Sharing(reuses=True)
_FOR_STORE: Final = Sharing(reuses=True, for_store=True)
_BESIDE_STORE: Final = Sharing(least_bytes=STORED_BYTES)
"""The store gets the arguments in any case. A file saves the executors of this machine the download."""


class ArgumentFiles:
    def __init__(
        self, is_near: bool, ip: str, *, may_be_linked: bool = False, users: Users = ALL_USERS
    ) -> None:
        """`is_near` is True if the scheduler is on this machine. Executors connect to `ip`, if it is set."""
        self._is_near = is_near
        self._users = users
        self._ip = ip if ip and shared_folder() is not None else ""
        self.in_files = is_near or bool(self._ip)
        self.are_linked = is_near and may_be_linked
        """Whether the scheduler links the files of calls with an idempotency key."""
        self.may_travel = not is_near
        """Whether the files are likely to go to another machine."""
        self.reuses = False
        """Whether calls may have parts of their arguments in common."""
        self.origin = ""
        """Where executors on other machines find the files; empty until there is a large value."""
        self._server: BlobServer | None = None
        self._lock = threading.Lock()
        self._sources: dict[str, weakref.ref[Any] | None] = {}
        """The source objects of the latest files that executors have requested, by the hash of a sample."""

    def may_use_files(self, options: Options, is_stored: bool) -> Sharing | Literal[False]:
        """Return how a call keeps its large arguments; False if they are in its message at first.

        Files and shared values end with this program, so calls for which other programs may wait avoid them.
        """
        if options.detached:
            return False
        if is_stored or options.key is not None:
            sharing = Sharing() if options.key is None or self.are_linked else _BESIDE_STORE
            return sharing if self.in_files and self._is_near else False
        if self.in_files:
            return _REUSING if self.reuses else Sharing()
        may_wait_for_store = running_loop() is None
        return _FOR_STORE if self.reuses and may_wait_for_store else False

    def serve(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            if self._ip and self.in_files and self._server is None:
                verbs = {"sample": self._sample, "whole": lambda name: own_files.named(name).hash}
                self._server = BlobServer(
                    self._ip, None, lambda name: own_files.named(name).content(), verbs,
                    shared_files.remove_spare,  # this machine may have no executor that does it
                    users=self._users,
                )  # fmt: skip
                self.origin = self._server.origin

    def _sample(self, name: str) -> str:
        """Return the hash of a file's sample, then those of earlier files whose arrays are gone."""
        self.may_travel = True
        sample = own_files.named(name).sample
        in_calls = set(map(id, own_files.sources.copy().values()))
        earlier = [each for each in self._sources.items() if each[0] != sample][-MAX_SAMPLES:]
        self._sources = dict([*earlier, (sample, own_files.sources.get(name))])
        gone = [
            each for each, source in earlier if source and source() is None and id(source) not in in_calls
        ]
        return " ".join([sample, *gone])

    def stop_using(self) -> None:
        self.in_files, self.origin = False, ""

    def close(self) -> None:
        self.stop_using()
        if self._server is not None:
            self._server.close()
