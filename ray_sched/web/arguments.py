"""Turns the body and the query of a request into the arguments of a call.

Arguments stay bytes here. Executors convert them by the function's annotations, so nothing is unpickled.
Only a request that is not plain JSON needs the function's signature.
"""

from __future__ import annotations

import asyncio
import codecs
import json
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from ray_sched.client.values.arguments import Bodies
from ray_sched.core.catalog.registry import arguments_of
from ray_sched.serialization import json_bodies
from ray_sched.serialization.json_bodies import BodyError, Place
from ray_sched.signatures.signature import first_takes_bytes, first_takes_text
from ray_sched.web import forms
from ray_sched.web.http_calls import Call, HttpCalls
from ray_sched.web.large_bodies import APART_BYTES, PIECE_BYTES, is_blank, joined
from ray_sched.web.openapi import (
    FORM,
    LATER_OPTIONS,
    MULTIPART,
    NAMED,
    OWN_PARAMETERS,
    Signature,
    own_parameters,
)
from ray_sched.web.problems import ProblemError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import LENGTH_DELIMITED, varint
from ray_sched.wire.sizes import MAX_NAME_BYTES

_CHECKERS: Final = ThreadPoolExecutor(2, "json")
"""Each thread waits for a process that checks a large body. Further large bodies wait for their turn."""


class CallReader:
    """Reads the arguments of one request."""

    own_parameters: tuple[str, ...] = OWN_PARAMETERS
    """The names in the query that `call` has not taken as arguments."""

    def __init__(self, name: str, is_dag: bool, calls: HttpCalls) -> None:
        self._call = (cb.DagCall if is_dag else cb.FunctionCall)(name=name)
        self._is_dag = is_dag
        self._function = arguments_of(name) if is_dag else name
        self._calls = calls
        self._bodies: list[tuple[cb.Value, memoryview]] = []

    async def call(self, body: bytes, content_type: str, query: bytes) -> tuple[Call, Bodies]:
        """Return the call, and its large arguments. Raises ProblemError, KvsError and TimedOutError."""
        in_query = await self._query_fields(query) if query else []
        await self._read_body(body, content_type)
        if in_query:
            await self._add_fields(in_query)
        if sum(len(each) for _, each in self._bodies) > json_bodies.SMALL_BYTES:
            return self._call, self._bodies
        for value, content in self._bodies:
            value.body = bytes(content)
        return self._call, ()

    async def _signature(self) -> Signature:
        return {} if len(self._function) > MAX_NAME_BYTES else await self._calls.signature_of(self._function)

    def _arguments(self, function: str = "") -> cb.Arguments:
        if isinstance(self._call, cb.FunctionCall):
            return self._call.arguments
        return self._call.function_args[function or self._function]

    async def _query_fields(self, query: bytes) -> list[forms.Field]:
        fields = await forms.encoded_fields(query)
        if any(name in LATER_OPTIONS for name, _ in fields):
            self.own_parameters = own_parameters(await self._signature())
        fields = [each for each in fields if each[0] not in self.own_parameters]
        signature = await self._signature() if fields else {}
        for name, _ in fields:
            if not _takes_keyword(signature, name):
                allowed = ", ".join(dict.fromkeys([*_keywords_of(signature), *OWN_PARAMETERS[:-1]]))
                raise ProblemError(400, f"unknown parameter {name[:100]!r}: use {allowed}")
        return fields

    async def _read_body(self, body: bytes, content_type: str) -> None:
        kind = content_type.partition(";")[0].strip().lower()
        if kind == "application/json" or kind.endswith("+json"):
            await self._add_json(body)
        elif kind in ("", FORM):
            await self._read_unlabelled(body, kind)
        elif kind == MULTIPART:
            await self._add_form(await forms.multipart_fields(body, content_type))
        elif kind.startswith("multipart/"):
            raise ProblemError(415, f"send the form as {MULTIPART}, or send the file itself as the body")
        elif self._is_dag and not first_takes_bytes(await self._signature()):
            await self._add_json(body)
        elif kind == "text/plain" and not self._is_dag:
            await self._read_text(body, content_type)
        else:
            self._add_bytes(body)

    async def _read_text(self, body: bytes, content_type: str) -> None:
        """Read a text that may be the arguments as JSON: `fetch` labels every string as `text/plain`."""
        signature = await self._signature()
        if first_takes_text(signature) and not first_takes_bytes(signature):
            body = await asyncio.to_thread(forms.as_utf8, body, content_type)
        if _begins_as_json(body):
            try:
                as_json, places = await self._places_in(body)
            except ProblemError as problem:
                if problem.status >= 500:  # the body has not been checked
                    raise
            else:
                if _are_arguments(as_json, places, signature):
                    self._add_places(as_json, places)
                    return
        self._add_bytes(body)

    async def _read_unlabelled(self, body: bytes, kind: str) -> None:
        """Read a body without a type, or with that of a form: curl gives that type to every body."""
        try:
            await self._add_json(body)
            return
        except ProblemError as problem:
            # A file may be a single JSON value, such as a number.
            if problem.status != 400 and _begins_as_json(body):
                raise
            refusal = problem
        signature = await self._signature()
        is_form = kind == FORM and b"=" in body[:MAX_NAME_BYTES] and not _begins_as_json(body)
        if is_form and first_takes_bytes(signature):
            is_form = any(forms.has_field(body, each["name"]) for each in signature["parameters"])
        if is_form:
            await self._add_form(await forms.encoded_fields(body))
        elif first_takes_bytes(signature):
            self._add_bytes(body)
        else:
            raise refusal

    def _add_bytes(self, body: bytes) -> None:
        self._set_body(self._arguments().values.add(type=cb.BYTES), memoryview(body))

    async def _add_json(self, body: bytes) -> None:
        if not await is_blank(body):
            self._add_places(*await self._places_in(body))

    async def _places_in(self, body: bytes) -> tuple[bytes, list[Place]]:
        """Return a JSON body as UTF-8, and the places of its arguments there. Raises ProblemError."""
        try:
            if (encoding := json.detect_encoding(body)) != "utf-8":
                body = await _as_utf8(body, encoding)
            if json_bodies.are_small([body]):
                return body, json_bodies.places_in(body, self._is_dag)
            loop = asyncio.get_running_loop()
            return body, await loop.run_in_executor(_CHECKERS, _places_from_process, body, self._is_dag)
        except BodyError as error:
            raise ProblemError(error.status, error.detail) from None

    def _add_places(self, body: bytes, places: list[Place]) -> None:
        try:
            for function, name, start, end in places:
                arguments = self._arguments(function)
                if name is not None:
                    arguments.keywords.append(name)
                if end:
                    self._set_body(
                        arguments.values.add(type=cb.JSON, whole=True), memoryview(body)[start:end]
                    )
        except UnicodeEncodeError:
            raise ProblemError(422, "the name of an argument or a function is not valid Unicode") from None

    async def _add_form(self, fields: list[forms.Field]) -> None:
        """Add the fields that are parameters. Forms have others, such as a CSRF token and their button."""
        if signature := await self._signature():
            fields = [each for each in fields if _takes_keyword(signature, each[0])]
        await self._add_fields(fields)

    async def _add_fields(self, fields: Iterable[forms.Field]) -> None:
        by_name: dict[str, list[str | bytes]] = {}
        for name, content in fields:
            by_name.setdefault(name, []).append(content)
        if not by_name:
            return
        arguments = self._arguments()
        if twice := by_name.keys() & set(arguments.keywords):
            raise ProblemError(
                422, f"{min(twice)[:100]!r} is in both the query and the body: pass it only once"
            )
        for name, contents in by_name.items():
            arguments.keywords.append(name)
            if len(contents) == 1 and isinstance(contents[0], bytes):
                self._set_body(arguments.values.add(type=cb.BYTES), memoryview(contents[0]))
            else:
                body = await joined([piece for each in contents for piece in _serialized_field(each)])
                self._set_body(arguments.values.add(type=cb.FORM), memoryview(body))

    def _set_body(self, value: cb.Value, body: memoryview) -> None:
        if len(body) < APART_BYTES:
            value.body = bytes(body)
        else:
            self._bodies.append((value, body))


def _keywords_of(signature: Signature) -> list[str]:
    named = [each["name"] for each in signature.get("parameters", []) if each["kind"] in NAMED]
    return [*named, *map(str, signature.get("decorators_parameters", []))]


def _takes_keyword(signature: Signature, name: str) -> bool:
    takes_any = any(each["kind"] == "VAR_KEYWORD" for each in signature.get("parameters", []))
    return takes_any or name in _keywords_of(signature)


def _are_arguments(body: bytes, places: list[Place], signature: Signature) -> bool:
    """Return whether the members of a JSON object or array fit a function's parameters."""
    if not signature:
        return False
    parameters = signature["parameters"]
    if not places:
        return not any(each["required"] for each in parameters)
    names = [name for _, name, _, _ in places if name is not None]
    if names:
        # `**kwargs` takes the keys of every document. So one of them has to name a parameter.
        keywords = _keywords_of(signature)
        names_one = not keywords or any(name in keywords for name in names)
        return names_one and all(_takes_keyword(signature, name) for name in names)
    _, _, start, _ = places[0]
    if first_takes_bytes(signature) or (first_takes_text(signature) and not body.startswith(b'"', start)):
        return False
    kinds = [each["kind"] for each in parameters]
    return "VAR_POSITIONAL" in kinds or len(places) <= sum(kind.startswith("POSITIONAL") for kind in kinds)


def _serialized_field(content: str | bytes) -> tuple[bytes, bytes]:
    """Return the two pieces of serialized `Arguments` with one value. protobuf would copy a file twice."""
    kind, body = (cb.STRING, content.encode()) if isinstance(content, str) else (cb.BYTES, content)
    head = cb.Value(type=kind).SerializeToString() + _field_head(cb.Value.BODY_FIELD_NUMBER, len(body))
    return _field_head(cb.Arguments.VALUES_FIELD_NUMBER, len(head) + len(body)) + head, body


def _field_head(number: int, size: int) -> bytes:
    return varint(number << 3 | LENGTH_DELIMITED) + varint(size)


def _begins_as_json(body: bytes) -> bool:
    return body[:MAX_NAME_BYTES].lstrip(b" \t\r\n\0\xef\xbb\xbf\xfe\xff").startswith((b"[", b"{"))


async def _as_utf8(body: bytes, encoding: str) -> bytes:
    """Return UTF-16, UTF-32, or UTF-8 with a byte order mark as plain UTF-8. Raises BodyError."""
    decoder, pieces = codecs.getincrementaldecoder(encoding)("surrogatepass"), []
    for start in range(0, len(body), PIECE_BYTES):
        try:
            text = decoder.decode(body[start : start + PIECE_BYTES], start + PIECE_BYTES >= len(body))
        except UnicodeError as error:
            raise BodyError(400, f"the body cannot be read as JSON: {error}") from None
        pieces.append(text.encode("utf-8", "surrogatepass"))
        await asyncio.sleep(0)
    return await joined(pieces)


def _places_from_process(body: bytes, is_for_dag: bool) -> list[Place]:
    """Let another process do what `places_in` does. Raises BodyError."""
    command = [sys.executable, "-I", "-S", json_bodies.__file__, str(len(body)), str(is_for_dag)]
    answer: dict[str, Any] = {
        "status": 503,
        "detail": "the server could not validate the body, possibly because it ran out of memory: try again",
    }
    # `communicate` would write in small pieces, and wait for the interpreter's lock after each.
    with (
        suppress(OSError, ValueError),
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process,
    ):
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(body)
        process.stdin.close()
        answer = json.loads(process.stdout.read())
    if "places" not in answer:
        raise BodyError(**answer)
    return [tuple(place) for place in answer["places"]]
