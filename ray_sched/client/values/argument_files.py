"""The files of a program's large arguments, and the server from which other machines fetch them.

Executors first ask for the hash of a `sample`, and then for that of the `whole` file: their machine may have
got the same bytes for another call.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import Any, Final, Literal

from ray_sched.basics.locks import new_lock
from ray_sched.blobs import own_files, shared_files
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.blobs.transfers import BlobServer
from ray_sched.client.options import Options
from ray_sched.client.values.argument_routes import STORE, CallType, Files, choose_route
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.wire.authentication import ALL_USERS, Users

MAX_SAMPLES: Final = 16
_SEPARATE: Final = own_files.Sharing()
_REUSING: Final = own_files.Sharing(reuses=True)
_FOR_STORE: Final = own_files.Sharing(reuses=True, for_store=True)
_BESIDE_STORE: Final = own_files.Sharing(least_bytes=own_files.STORED_BYTES)
"""The store takes these files, or copies of them."""


def call_type(options: Options, *, has_result_key: bool = False) -> CallType:
    if options.detached:
        return "job"
    return "idempotency key" if options.key is not None else "result key" if has_result_key else "plain"


class ArgumentFiles:
    """Decides whether a client's new calls use files, and serves these. Thread-safe."""

    def __init__(self, is_near: bool, ip: str, *, users: Users = ALL_USERS) -> None:
        """`is_near` is True if the scheduler is on this machine. Executors connect to `ip`, if it is set."""
        self._users = users
        self._ip = ip if ip and shared_folder() is not None else ""
        self.in_files = is_near or bool(self._ip)
        """Whether new calls may use files."""
        self.access: Files = "local" if is_near else "remote"
        self.may_travel = not is_near
        """Whether the files are likely to go to another machine."""
        self.reuses = False
        """Whether calls may have parts of their arguments in common."""
        self.origin = ""
        """Where executors on other machines find the files; empty until there is a large value."""
        self._server: BlobServer | None = None
        self._lock = new_lock()
        self._sources: dict[str, tuple[str, weakref.ref[Any] | None]] = {}
        """The latest files that executors have requested, with their arrays, by the hash of a sample."""

    def needs_store(self, call: CallType) -> bool:
        """Return whether a new call will avoid files, unless its arguments are too large for other routes."""
        return choose_route(call, self.access if self.in_files else "none", "now") == STORE

    def may_use_files(self, options: Options, has_result_key: bool) -> own_files.Sharing | Literal[False]:
        """Return how to pickle the large arguments of a call; False if they go into its message at first.

        This prepares the route that the call will probably take. `LargeArguments.prepare` decides.
        """
        call = call_type(options, has_result_key=has_result_key)
        # A shared value ends with this program, so calls for which other programs may wait use none.
        reuses = self.reuses and call == "plain"
        if not self.needs_store(call):
            return _REUSING if reuses else _SEPARATE
        may_wait_for_store = running_loop() is None
        may_stay_in_files = call == "idempotency key" and self.access == "local"
        if self.in_files and (may_wait_for_store or may_stay_in_files):
            return _BESIDE_STORE
        return _FOR_STORE if reuses and may_wait_for_store else False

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
        """Return the hash of a file's sampled bytes, followed by those of obsolete files.

        An earlier file is obsolete if its array was garbage-collected, and no call has it. Executors may
        overwrite their copies of it.
        """
        self.may_travel = True
        sample = own_files.named(name).sample
        earlier = [each for each in self._sources.items() if each[0] != sample][-MAX_SAMPLES:]
        self._sources = dict([*earlier, (sample, (name, own_files.sources.get(name)))])
        gone = [
            each
            for each, (file, source) in earlier
            if source and source() is None and file not in own_files.sources
        ]
        return " ".join([sample, *gone])

    def stop_using(self) -> None:
        self.in_files = False
        self.origin = ""

    def close(self) -> None:
        self.stop_using()
        if self._server is not None:
            self._server.close()
