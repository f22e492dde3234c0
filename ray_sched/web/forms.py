"""The fields of forms and queries.

python-multipart splits a body into parts. This module sets the limits and decodes the texts, because
Starlette's reader replaces bytes that it cannot decode, in a way that depends on its version.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl

from python_multipart import MultipartParser
from python_multipart.multipart import parse_options_header

from ray_sched.web import large_bodies
from ray_sched.web.problems import ProblemError

MAX_FIELDS: Final = 1000
"""The most fields of a query, and the most texts and the most files of a form."""
MAX_TEXT_BYTES: Final = 1 << 20
"""The size of all texts of a form together. Executors may parse them as JSON."""
_PIECE_BYTES: Final = 1 << 14
"""Other requests have their turn after each piece of this size."""
_CHARSET: Final = re.compile(
    rb"utf-?(8|16|32)(-?[bl]e)?|(iso|windows|cp|latin|euc|gb|big5|koi8|shift)[\w-]*", re.IGNORECASE
)
"""The allowed character sets. Python has other codecs, too, and some take quadratic time."""
_DEFAULT_LABEL: Final = b"iso-8859-1"
"""HTTP libraries give this label to parts whose character set they do not know."""
_ENCODED_FORM: Final = re.compile(rb"[\w%+*.~=&-]+")

Field = tuple[str, str | bytes]
"""A name, and a text or the content of a file."""


def check_count(encoded: bytes) -> None:
    """Raise ProblemError if a query or an URL-encoded form has too many fields."""
    if encoded.count(b"&") >= MAX_FIELDS:
        raise ProblemError(400, f"a query or a form may have at most {MAX_FIELDS} fields: send JSON")


def has_field(body: bytes, name: str) -> bool:
    """Return whether a body of an unknown type is an URL-encoded form with this field."""
    start = f"{name}=".encode()
    if body.startswith(start):
        return True
    return len(body) <= MAX_TEXT_BYTES and b"&" + start in body and bool(_ENCODED_FORM.fullmatch(body))


async def encoded_fields(encoded: bytes) -> list[Field]:
    """Return the fields of a query or an URL-encoded form. Raises ProblemError."""
    _check_texts(len(encoded))
    check_count(encoded)
    return _decoded(encoded) if len(encoded) <= _PIECE_BYTES else await asyncio.to_thread(_decoded, encoded)


def _decoded(encoded: bytes) -> list[Field]:
    try:
        return [*parse_qsl(encoded.decode(), keep_blank_values=True, errors="strict")]
    except UnicodeDecodeError:
        raise ProblemError(
            400,
            "a query or a form must be UTF-8: send a file with its Content-Type, or as multipart/form-data",
        ) from None


def _check_texts(size: int) -> None:
    if size > MAX_TEXT_BYTES:
        raise ProblemError(
            413, f"the text fields of a form may have at most {MAX_TEXT_BYTES} bytes: send a file, or JSON"
        )


@dataclass
class _Part:
    """A text or a file of a multipart form, before it is decoded."""

    name: bytes
    filename: bytes | None
    """None for a text."""
    charset: bytes
    pieces: list[bytes] = field(default_factory=list)


class _PartReader:
    """Collects the parts that the parser reports. Its methods raise ProblemError and ValueError."""

    def __init__(self, boundary: bytes) -> None:
        self._parts: list[_Part] = []
        self._headers: dict[bytes, bytes] = {}
        self._header_name = bytearray()
        self._header_value = bytearray()
        self._files = 0
        self._text_bytes = 0
        self._is_complete = False
        self._parser = MultipartParser(
            boundary,
            {
                "on_header_field": lambda data, start, end: self._header_name.extend(data[start:end]),
                "on_header_value": lambda data, start, end: self._header_value.extend(data[start:end]),
                "on_header_end": self._end_header,
                "on_headers_finished": self._begin_content,
                "on_part_data": self._add_content,
                "on_end": self._end,
            },
        )

    async def read(self, body: bytes) -> list[_Part]:
        for start in range(0, len(body), _PIECE_BYTES):
            self._parser.write(body[start : start + _PIECE_BYTES])
            if self._is_complete:
                return self._parts
            await asyncio.sleep(0)
        raise ValueError("it ends before its last boundary")  # its last field would be cut off

    def _end_header(self) -> None:
        self._headers[bytes(self._header_name).lower()] = bytes(self._header_value)
        self._header_name.clear()
        self._header_value.clear()

    def _begin_content(self) -> None:
        _, disposition = parse_options_header(self._headers.get(b"content-disposition"))
        if b"name" not in disposition:
            raise ValueError("a part has no name in its Content-Disposition")
        _, options = parse_options_header(self._headers.get(b"content-type"))
        self._headers.clear()
        part = _Part(disposition[b"name"], disposition.get(b"filename"), options.get(b"charset", b""))
        self._parts.append(part)
        self._files += part.filename is not None
        if max(self._files, len(self._parts) - self._files) > MAX_FIELDS:
            raise ValueError(f"it may have at most {MAX_FIELDS} text fields and {MAX_FIELDS} files")
        self._count_text(len(part.name))

    def _add_content(self, data: bytes, start: int, end: int) -> None:
        part = self._parts[-1]
        part.pieces.append(data[start:end])
        if part.filename is None:
            self._count_text(end - start)

    def _count_text(self, size: int) -> None:
        self._text_bytes += size
        _check_texts(self._text_bytes)

    def _end(self) -> None:
        self._is_complete = True


async def multipart_fields(body: bytes, content_type: str) -> list[Field]:
    """Return the fields and files of a `multipart/form-data` body. Raises ProblemError."""
    _, options = parse_options_header(content_type)
    if not options.get(b"boundary"):
        raise ProblemError(
            400, "the form's Content-Type has no boundary: let your HTTP client set that header"
        )
    try:
        parts = await _PartReader(options[b"boundary"]).read(body)
    except ValueError as error:
        raise ProblemError(400, f"the form cannot be read: {error}") from None
    # Browsers write the character set of a form into the field `_charset_`, if it has one.
    declared = [part.pieces[0] for part in parts if part.name == b"_charset_" and part.pieces]
    charset = declared[0] if declared else options.get(b"charset", b"")
    fields: list[Field] = []
    for part in parts:
        name = _text_in(part.name, b"utf-8", charset) or part.name.decode(errors="replace")
        content = await large_bodies.joined(part.pieces)
        part.pieces.clear()
        if part.filename is None:
            text = _labelled_text(content, part.charset, charset)
            fields.append((name, content if text is None else text))
        elif part.filename or content:  # else a browser's user has chosen no file
            fields.append((name, content))
    return fields


def as_utf8(body: bytes, content_type: str) -> bytes:
    """Return a text body in UTF-8, if it has the character set that its type names; else unchanged."""
    charset = parse_options_header(content_type)[1].get(b"charset", b"utf-8")
    text = None if charset.lower() == b"utf-8" else _labelled_text(body, charset, b"")
    return body if text is None else text.encode()


def _labelled_text(content: bytes, label: bytes, default: bytes) -> str | None:
    trusted = b"" if label.lower() == _DEFAULT_LABEL else label
    return _text_in(content, trusted, default, b"utf-8", label)


def _text_in(content: bytes, *charsets: bytes) -> str | None:
    """Decode with the first character set that fits. Return None if none does."""
    for charset in filter(_CHARSET.fullmatch, charsets):
        with suppress(LookupError, UnicodeError):
            return content.decode(charset.decode())
    return None
