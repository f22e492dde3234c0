"""The list of a release's files, and what it says about the folders of a machine.

A file's content is a row of *pieces*, each named by its hash. So the store has equal content once, and no
process needs more than a few pieces in memory.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import stat
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from blake3 import blake3

from ray_sched.code import sources
from ray_sched.releases.project import CODE_SUFFIXES, Project
from ray_sched.wire.apps_pb2 import FolderIdentity, ReleaseFile, ReleaseFiles
from ray_sched.wire.versions import PYTHON

PIECE_BYTES: Final = 1 << 22
"""The size of all pieces but a file's last one. Stored releases depend on it."""
BATCH_PIECES: Final = 250
"""The most pieces in one request to the store."""


class FilePiece(NamedTuple):
    hash: bytes
    path: str
    """The absolute path of its file, on the machine that has made the release."""
    offset: int
    size: int

    def read(self, file: str) -> bytes | None:
        """Return the piece from a file; None if the file is missing or has other content there."""
        try:
            with opened(file) as descriptor:
                content = os.pread(descriptor, self.size, self.offset)
        except OSError:
            return None
        return content if self.is_hash_of(content) else None

    def is_hash_of(self, content: bytes) -> bool:
        return blake3(content).digest() == self.hash


@contextlib.contextmanager
def opened(file: str) -> Iterator[int]:
    """Open a file for reading. This does not wait if the file has become a FIFO."""
    descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def describe(project: Project, source_of: Callable[[str], str] = str) -> ReleaseFiles:
    """Read the files of a project, and return their list. Raises OSError.

    `source_of` returns the path from which a file is read. A file that no longer exists is left out.
    """

    def relative(paths: Iterable[str]) -> list[bytes]:
        return [os.fsencode(project.relative(path)) for path in paths]

    files = ReleaseFiles(
        folder=os.fsencode(project.folder),
        identity=_identity_of(project),
        roots=relative(project.roots),
        folders=relative(sorted(project.folders)),
        environments=relative(project.environments),
        path=relative(project.path),
        package_path=[os.fsencode(entry) for entry in sources.own_path() if entry not in project.path],
        python=PYTHON,
    )
    for path in sorted(project.files):
        file = ReleaseFile(path=relative([path])[0], is_ignored=path in project.ignored_code)
        with contextlib.suppress(FileNotFoundError), opened(source_of(path)) as descriptor:
            file.is_executable = bool(os.fstat(descriptor).st_mode & stat.S_IXUSR)
            while file.size % PIECE_BYTES == 0 and (content := os.pread(descriptor, PIECE_BYTES, file.size)):
                file.pieces.append(blake3(content).digest())
                file.size += len(content)
            files.files.append(file)
    for path, target in sorted(project.links.items()):
        files.links.add(path=relative([path])[0], target=relative([target])[0])
    return files


def absolute(files: ReleaseFiles, path: bytes = b"") -> str:
    """Return a path of the list as it was on the machine that has made the release."""
    return os.path.normpath(os.fsdecode(os.path.join(b"/", files.folder, path)))


def pieces_of(files: ReleaseFiles, file: ReleaseFile) -> Iterator[FilePiece]:
    path = absolute(files, file.path)
    for number, hash in enumerate(file.pieces):
        offset = number * PIECE_BYTES
        yield FilePiece(hash, path, offset, min(PIECE_BYTES, file.size - offset))


def batches(pieces: Iterable[FilePiece]) -> Iterator[list[FilePiece]]:
    """Yield as many pieces at a time as suit one request to the store."""
    batch: list[FilePiece] = []
    size = 0
    for piece in pieces:
        batch.append(piece)
        size += piece.size
        if size >= PIECE_BYTES or len(batch) >= BATCH_PIECES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


# --- the project's folder on this machine ---


def is_unchanged(files: ReleaseFiles, file: ReleaseFile) -> bool:
    """Return whether this machine has a file of the release at its path, with the same content."""
    path = absolute(files, file.path)
    if not os.path.isfile(path) or os.path.getsize(path) != file.size:
        return False
    return all(piece.read(path) is not None for piece in pieces_of(files, file))


def has_folder(files: ReleaseFiles) -> bool:
    """Return whether this machine has the project's folder, and not just one with the same name.

    That is the folder from which the release was made, perhaps through a mount, or an equal checkout.
    """
    if not os.path.isdir(absolute(files)):
        return False
    return _is_original(files) or all(each.is_ignored or is_unchanged(files, each) for each in files.files)


def changed_data(files: ReleaseFiles, later: ReleaseFiles) -> dict[str, str]:
    """Return how this machine's files differ from those of a release, by relative path. Code does not count.

    A file is "new" if a `later` release has it.
    """
    changes = {}
    for file in files.files:
        if not os.fsdecode(file.path).endswith(CODE_SUFFIXES) and not is_unchanged(files, file):
            changes[file.path] = "changed" if os.path.exists(absolute(files, file.path)) else "deleted"
    for path in {each.path for each in later.files} - {each.path for each in files.files}:
        if not os.fsdecode(path).endswith(CODE_SUFFIXES) and os.path.exists(absolute(files, path)):
            changes[path] = "new"
    return {os.fsdecode(path): changes[path] for path in sorted(changes)}


def _identity_of(project: Project) -> FolderIdentity:
    changed_ns = {}
    for path in project.files:
        with contextlib.suppress(OSError):
            changed_ns[path] = os.stat(path).st_ctime_ns
    # Each clone of a machine writes its own logs and databases, so only code shows which one is older.
    code = [path for path in changed_ns if path.endswith(CODE_SUFFIXES)]
    newest = max(code, key=changed_ns.__getitem__, default=project.folder)
    return FolderIdentity(
        inode=os.stat(project.folder).st_ino,
        born_ns=_born_ns(project.folder),
        host=socket.gethostname(),
        newest=os.fsencode(project.relative(newest)),
        newest_changed_ns=changed_ns.get(newest, 0),
    )


def _is_original(files: ReleaseFiles) -> bool:
    folder, identity = absolute(files), files.identity
    born_ns = _born_ns(folder)
    if os.stat(folder).st_ino != identity.inode or (born_ns and identity.born_ns not in (0, born_ns)):
        return False
    if identity.host == socket.gethostname():
        return True
    # A clone of the machine's disk has the same inodes. But it lacks the changes since it was made.
    witness = absolute(files, identity.newest)
    while not os.path.exists(witness):
        witness = os.path.dirname(witness)
    return os.stat(witness).st_ctime_ns >= identity.newest_changed_ns


def _born_ns(path: str) -> int:
    """Return when a folder was made; 0 if that is unknown. A new folder may get the inode of a removed one.

    Python's `stat` lacks this time on Linux. See statx(2) for the numbers.
    """
    current_folder, birth_time, birth_time_offset = -100, 0x800, 80
    statx, result = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(256)
    if statx is None or statx(current_folder, os.fsencode(path), 0, birth_time, result) != 0:
        return 0
    [known] = struct.unpack_from("I", result)
    seconds, nanoseconds = struct.unpack_from("qI", result, birth_time_offset)
    return int(seconds * 10**9 + nanoseconds) if known & birth_time else 0
