"""The fields of forms and queries. Starlette parses them; this module sets limits, and keeps bytes exact."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from typing import Final
from urllib.parse import unquote_to_bytes

from starlette.datastructures import Headers, QueryParams, UploadFile
from starlette.formparsers import MultiPartException, MultiPartParser

from ray_sched.web import large_bodies
from ray_sched.web.problems import ProblemError

MAX_FIELDS: Final = 1000
"""The most fields of a query, and the most texts and the most files of a form."""
MAX_TEXT_BYTES: Final = 1 << 20
"""The size of all texts of a form together. Executors may parse them as JSON."""
_PIECE_BYTES: Final = 1 << 14
"""Other requests have their turn after each piece of this size."""
_BOUNDARY: Final = re.compile(r';\s*boundary=("[^"]+"|[^;\s]+)', re.IGNORECASE)

Field = tuple[str, str | bytes]
"""A name, and a text or the content of a file."""


def check_count(encoded: bytes) -> None:
    """Raise ProblemError if a query or an URL-encoded form has too many fields."""
    if encoded.count(b"&") >= MAX_FIELDS:
        raise ProblemError(400, f"a query or a form may have at most {MAX_FIELDS} fields: send JSON")


async def encoded_fields(encoded: bytes) -> list[Field]:
    """Return the fields of a query or an URL-encoded form. Raises ProblemError."""
    _check_texts(len(encoded))
    check_count(encoded)
    return _decoded(encoded) if len(encoded) <= _PIECE_BYTES else await asyncio.to_thread(_decoded, encoded)


def _decoded(encoded: bytes) -> list[Field]:
    try:
        unquote_to_bytes(encoded).decode()  # the parser would replace wrong bytes
        return [*QueryParams(encoded.decode()).multi_items()]
    except UnicodeDecodeError:
        raise ProblemError(
            400,
            "a query or a form must be UTF-8: send a file with its Content-Type, or as multipart/form-data",
        ) from None


def _check_texts(size: int) -> None:
    if size > MAX_TEXT_BYTES:
        raise ProblemError(413, f"the texts of a form may have {MAX_TEXT_BYTES} bytes: send a file, or JSON")


class _Parser(MultiPartParser):
    """Reads a body piece by piece, and refuses one that was cut off: that would lose its last field."""

    def __init__(self, body: bytes, boundary: str) -> None:
        # Latin-1 keeps all bytes. With UTF-8, the parser would silently use Latin-1 for some texts.
        headers = Headers({"content-type": f"multipart/form-data; charset=latin-1; boundary={boundary}"})
        super().__init__(
            headers, self._pieces(body), max_files=MAX_FIELDS, max_fields=MAX_FIELDS, max_part_size=len(body)
        )
        self.spool_max_size = len(body) + 1  # no file goes to the disk
        self._is_complete = False

    def on_part_data(self, data: bytes, start: int, end: int) -> None:
        super().on_part_data(data, start, end)
        _check_texts(len(self._current_part.data))  # before it is decoded, which takes one long step

    def on_end(self) -> None:
        self._is_complete = True

    async def _pieces(self, body: bytes) -> AsyncGenerator[bytes, None]:
        for start in range(0, len(body), _PIECE_BYTES):
            yield body[start : start + _PIECE_BYTES]
            if self._is_complete:
                return
            await asyncio.sleep(0)
        raise MultiPartException("it ends before its last boundary")


async def multipart_fields(body: bytes, content_type: str) -> list[Field]:
    """Return the fields and files of a `multipart/form-data` body. Raises ProblemError."""
    if (boundary := _BOUNDARY.search(content_type)) is None:
        raise ProblemError(
            400, "the form's Content-Type has no boundary: let your HTTP client set that header"
        )
    try:
        form = await _Parser(body, boundary[1]).parse()
    except (MultiPartException, ValueError) as error:
        raise ProblemError(400, f"the form cannot be read: {getattr(error, 'message', error)}") from None
    try:
        _check_texts(
            sum(len(name) + (len(each) if isinstance(each, str) else 0) for name, each in form.multi_items())
        )
        is_utf8 = "charset=iso-8859-1" not in content_type.lower()
        fields: list[Field] = []
        for raw_name, each in form.multi_items():
            name = raw_name.encode("latin-1").decode(errors="replace") if is_utf8 else raw_name
            if isinstance(each, str):
                fields.append((name, _text_or_bytes(each) if is_utf8 else each))
            elif each.filename or each.size:  # else a browser's user has chosen no file
                fields.append((name, await _content_of(each)))
        return fields
    finally:
        await form.close()


async def _content_of(file: UploadFile) -> bytes:
    pieces = []
    while piece := await file.read(large_bodies.PIECE_BYTES):
        pieces.append(piece)
        await asyncio.sleep(0)
    await file.close()
    return await large_bodies.joined(pieces)


def _text_or_bytes(latin: str) -> str | bytes:
    content = latin.encode("latin-1")
    try:
        return content.decode()
    except UnicodeDecodeError:
        return content
