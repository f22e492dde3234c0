"""Writes the files of a release to the store. `scheduler/apps.py` has the Scheduler's side.

Files are stored as *pieces* that are named by their hashes (see `releases/release_files.py`).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator

from ray_sched.core.catalog.registry import EXPIRES_S
from ray_sched.core.catalog.releases import OFFER_S, UPLOADS
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.value_parts import PART_BYTES
from ray_sched.releases import release_files
from ray_sched.releases.project import Project
from ray_sched.wire.apps_pb2 import AppReleases, AppRequest, ReleaseFiles

Ask = Callable[[AppRequest], AppReleases]


class ReleaseUpload:
    """One upload of a project.

    Args:
        kvs: The client of the group's store.
        ask: Sends a request to the Scheduler until that replies, and returns the reply.
        ask_once: Sends a request once.
    """

    def __init__(self, kvs: KvsClient, ask: Ask, ask_once: Ask) -> None:
        self.sent_bytes = 0
        self._kvs = kvs
        self._ask = ask
        self._ask_once = ask_once
        self._offers: list[str] = []
        self._offered_at = 0.0
        self._sent: set[bytes] = set()
        self._frozen: dict[str, str] = {}
        """The temporary copies of the files that have changed during the upload."""

    @contextlib.contextmanager
    def of(self, project: Project) -> Iterator[str]:
        """Upload a project, and yield the id for the request that deploys it. Raises RaySchedError.

        After an error, the Scheduler removes the pieces at once. After an interrupt, it keeps them for a
        while, and the next upload does not send the large ones again.
        """
        try:
            self._upload(project)
            yield self._offers[-1]
        except RaySchedError:
            self._withdraw(self._offers)
            raise
        self._withdraw(self._offers[:-1])

    def _upload(self, project: Project) -> None:
        try:
            with tempfile.TemporaryDirectory() as folder:
                # A database may change all the time. So the next round takes it from a copy.
                while changed := self._send(release_files.describe(project, self._source_of)):
                    for path in changed:
                        self._frozen[path] = os.path.join(folder, os.urandom(16).hex())
                        with contextlib.suppress(FileNotFoundError):
                            shutil.copy(path, self._frozen[path])
        except RaySchedError:
            raise
        except OSError as error:
            raise BadMessageError(f"a file of the project cannot be read: {error}") from error

    def _source_of(self, path: str) -> str:
        return self._frozen.get(path, path)

    def _send(self, files: ReleaseFiles) -> set[str]:
        """Send the file list to the Scheduler, and upload the pieces that the store lacks.

        Returns the paths of the files that have changed since they were listed.
        """
        self._offers.append(os.urandom(16).hex())
        self._kvs.put_expiring(UPLOADS + self._offers[-1], files.SerializeToString(), EXPIRES_S)
        reply = self._offer()
        pieces = [piece for file in files.files for piece in release_files.pieces_of(files, file)]
        lacking = {
            piece.hash: piece
            for piece, is_stored in zip(pieces, reply.stored, strict=True)
            if not is_stored and piece.hash not in self._sent
        }
        changed = set()
        for batch in release_files.batches(lacking.values()):
            if time.monotonic() > self._offered_at + OFFER_S / 10:
                self._offer()
            changed |= self._write({reply.pieces + piece.hash.hex(): piece for piece in batch})
        return changed

    def _offer(self) -> AppReleases:
        self._offered_at = time.monotonic()
        return self._ask(AppRequest(action=AppRequest.OFFER, id=self._offers[-1]))

    def _write(self, pieces: dict[str, release_files.FilePiece]) -> set[str]:
        """Write pieces to their store keys. Return the files that have changed since they were hashed."""
        for key in self._kvs.existing(key for key, piece in pieces.items() if piece.size > PART_BYTES):
            del pieces[key]
        contents = {key: piece.read(self._source_of(piece.path)) for key, piece in pieces.items()}
        values = {key: self._kvs.last_write(key, content) for key, content in contents.items() if content}
        self._kvs.put_many(values, replaces=True)
        self._sent.update(pieces[key].hash for key in values)
        self.sent_bytes += sum(pieces[key].size for key in values)
        return {piece.path for key, piece in pieces.items() if key not in values}

    def _withdraw(self, offers: list[str]) -> None:
        with contextlib.suppress(RaySchedError):  # they expire
            for id in offers:
                self._ask_once(AppRequest(action=AppRequest.WITHDRAW, id=id))
