"""How the large arguments and results of a client's calls travel: in files of shared memory, or in
messages."""

from __future__ import annotations

import contextlib
import threading

from ray_sched.blobs.file_transfers import FileServer
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.client.options import Options


class LargeValues:
    def __init__(self, is_near: bool) -> None:
        """`is_near`: the scheduler is on this machine."""
        self.in_files = self._is_near = is_near
        self.origin = ""
        """Where executors on other machines find the files; empty until there is a large value."""
        self._ip = ""
        self._server: FileServer | None = None
        self._lock = threading.Lock()

    def allow_transfers(self, ip: str) -> None:
        """Executors can connect to this address, and need no encryption."""
        if shared_folder() is not None:
            self.in_files, self._ip = True, ip

    def may_use_files(self, options: Options, is_stored: bool) -> bool:
        """Files end with this program. So calls for which others may wait avoid them."""
        is_for_others = is_stored or options.key is not None
        return self.in_files and not options.detached and (self._is_near or not is_for_others)

    def serve(self) -> None:
        with self._lock, contextlib.suppress(OSError):
            if self._ip and self.in_files and self._server is None:
                self._server = FileServer(self._ip)
                self.origin = self._server.origin

    def use_messages(self) -> None:
        self.in_files, self.origin = False, ""

    def close(self) -> None:
        self.use_messages()
        if self._server is not None:
            self._server.close()
