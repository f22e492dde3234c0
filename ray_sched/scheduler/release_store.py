"""The files of releases in the key-value store.

Each release has a list of its files. The list names *pieces* (chunks of files) by their hashes, and releases
share them. A client *offers* a list, writes the pieces that the store lacks, and then deploys the list. A
piece is removed when no release and no offer has it.

Earlier versions stored each release as one ZIP archive, and their clients still send one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ray_sched.core.catalog.releases import FAILED, LISTS, UPLOADS, ReleaseTable, pieces_prefix
from ray_sched.core.slices import in_slices
from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire.apps_pb2 import ReleaseFiles
from ray_sched.wire.codec import parse

REMOVED_AT_ONCE: Final = 200


class ReleaseStore:
    """Stores and removes the files of releases. Not thread-safe.

    Methods wait for the store, and raise its errors.
    """

    def __init__(self, kvs: KvsClient, table_key: str) -> None:
        self._kvs = kvs
        self.prefix = pieces_prefix(table_key)

    def take_upload(self, request: str, key: str) -> None:
        """Copy what a client has uploaded for a request to a store key that does not expire."""
        uploaded = self._kvs.get_bytes(UPLOADS + request)
        if uploaded is None:
            raise KvsError("the key-value store does not have the release's files: deploy them again")
        if key.startswith(LISTS):
            parse(ReleaseFiles, uploaded)
        self._kvs.put_bytes(key, uploaded)

    def stored(self, table: ReleaseTable, key: str) -> bytes:
        """Return a byte for each piece of a list: 1 if a release has the piece, and otherwise 0."""
        known = {*self._pieces(each.files for each in table.all if each.state != FAILED)}
        return bytes(piece in known for piece in self._pieces([key]))

    def remove(self, keys: list[str], table: ReleaseTable) -> None:
        """Remove lists and archives, and the pieces that no list of the table has. May be repeated."""
        unused = [*{*self._pieces(keys)}.difference(self._pieces(table.files()))]
        for some in in_slices(unused, REMOVED_AT_ONCE):
            for removal in [self._kvs.remove_future(self.prefix + piece.hex()) for piece in some]:
                removal.result()
        for key in keys:
            self._kvs.remove(key)

    def _pieces(self, keys: Iterable[str]) -> Iterable[bytes]:
        for key in dict.fromkeys(keys):
            if key.startswith(LISTS):
                for file in parse(ReleaseFiles, self._kvs.get_bytes(key) or b"").files:
                    yield from file.pieces
