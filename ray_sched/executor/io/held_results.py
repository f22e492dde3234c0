"""Results of short calls that wait for those of the next calls, to share a message with them.

They are in a file, too: if the next function ends the process, the next process sends them. That includes the
latest ones that were sent, because they may still have been in ZeroMQ's buffers.
"""

from __future__ import annotations

import marshal
from pathlib import Path
from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.journal.record_file import RecordFile, read
from ray_sched.wire.codec import BATCH_BYTES

SUFFIX: Final = ".results"
FILE_BYTES: Final = 1 << 20
MAX_REPEATED: Final = 500
Held = tuple[Destination, bytes, int]
"""Where a result goes, the result, and the call's number in the journal."""


class HeldResults:
    def __init__(self, path: Path) -> None:
        self._file = RecordFile(path, FILE_BYTES)
        records = [record for _, _, record in read(self._file.content())][-MAX_REPEATED:]
        self.previous: dict[str, tuple[str, bytes]] = {id: (caller, value) for id, caller, value in records}
        """The callers and the results of the previous process's latest calls, by id."""
        self._file.clear()
        self._bytes = self._count = 0
        self.by_caller: dict[str, list[Held]] = {}

    def add(self, to: Destination, value: bytes, entry: int) -> bool:
        """Return False if there is no room for it."""
        if self._bytes + len(value) > BATCH_BYTES or self._count >= MAX_REPEATED:
            return False
        if self._file.append(marshal.dumps((to.call_id, to.reply_to, value))) is None:
            if not self.by_caller:
                self._file.clear()
            return False
        self._bytes += len(value)
        self._count += 1
        self.by_caller.setdefault(to.reply_to, []).append((to, value, entry))
        return True

    def clear(self) -> None:
        self.by_caller.clear()
        self._bytes = self._count = 0

    def close(self) -> None:
        self._file.close()
        if not self.by_caller:
            self._file.path.unlink(missing_ok=True)
