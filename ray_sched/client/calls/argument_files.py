"""The files of a program's large arguments, and the server from which other machines fetch them.

Executors first ask for the hash of a `sample`, and then for that of the `whole` file: their machine may have
got the same bytes for another call.
"""

from __future__ import annotations

import contextlib
import threading
import weakref
from typing import Any, Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.blobs.transfers import BlobServer
from ray_sched.client.options import Options

MAX_SAMPLES: Final = 16


class ArgumentFiles:
    def __init__(self, is_near: bool, ip: str) -> None:
        """`is_near` is True if the scheduler is on this machine. Executors connect to `ip`, if it is set."""
        self._is_near = is_near
        self._ip = ip if ip and shared_folder() is not None else ""
        self.in_files = is_near or bool(self._ip)
        self.origin = ""
        """Where executors on other machines find the files; empty until there is a large value."""
        self._server: BlobServer | None = None
        self._lock = threading.Lock()
        self._sources: dict[str, weakref.ref[Any] | None] = {}
        """The source objects of the latest files that executors have requested, by the hash of a sample."""

    def may_use_files(self, options: Options, is_stored: bool) -> bool:
        """Return whether a call's large arguments may be in files.

        Files end with this program, so calls for which other programs may wait avoid them.
        """
        is_for_others = is_stored or options.key is not None
        return self.in_files and not options.detached and (self._is_near or not is_for_others)

    def serve(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            if self._ip and self.in_files and self._server is None:
                verbs = {"sample": self._sample, "whole": lambda name: shared_files.hash_of(_own(name))}
                self._server = BlobServer(
                    self._ip, None, lambda name: shared_files.content_of(_own(name)), verbs,
                    shared_files.remove_spare,  # this machine may have no executor that does it
                )  # fmt: skip
                self.origin = self._server.origin

    def _sample(self, name: str) -> str:
        """Return the hash of a file's sample, then those of earlier files whose arrays are gone."""
        sample = shared_files.sample_of(_own(name))
        in_calls = set(map(id, shared_files.sources.copy().values()))
        earlier = [each for each in self._sources.items() if each[0] != sample][-MAX_SAMPLES:]
        self._sources = dict([*earlier, (sample, shared_files.sources.get(name))])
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


def _own(name: str) -> str:
    if not shared_files.is_own(name):
        raise FileNotFoundError(name)
    return name
