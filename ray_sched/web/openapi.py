"""The OpenAPI description of the HTTP API, with the registered functions and their signatures."""

from __future__ import annotations

import html
import json
import logging
import re
import shlex
import time
from collections.abc import Iterable, Mapping
from typing import Any, Final
from urllib.parse import quote

from ray_sched.client.calls.option_values import MAX_HTTP_NAME
from ray_sched.client.options import Where, options_in
from ray_sched.code.signatures import SIGNATURES, with_schemas
from ray_sched.core.catalog.registry import GENERATED_MARK, arguments_of
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of

log = logging.getLogger(__name__)

Signature = dict[str, Any]
"""See `ray_sched.code.signatures`."""

_AGE_S: Final = 5.0
"""Time after which signatures are read again."""

_SCHEMAS: Final = "#/components/schemas/"
_PROBLEM: Final = {
    "type": "object",
    "properties": {
        "type": {"type": "string"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string"},
    },
    "required": ["type", "title", "status", "detail"],
}
_STATE: Final = {
    "type": "object",
    "properties": {
        "id": {"type": "string"},
        "state": {"enum": ["waiting", "running", "done", "failed", "cancelled", "handed over"]},
        "progress": {
            "type": "object",
            "properties": {
                "done": {"type": "number"},
                "total": {"type": ["number", "null"]},
                "text": {"type": "string"},
            },
        },
        "attempts": {"type": "integer", "description": "How many attempts have begun"},
        "next_attempt_at": {"type": "number", "description": "When its pause ends, in Unix seconds"},
        "result": {"description": "The result as JSON; bytes are a `data:` URL"},
        "error": {"type": "string"},
        "status": {"type": "integer", "description": "That of an HttpError"},
        "traceback": {"type": "string"},
    },
    "required": ["id", "state"],
}
_STARTED: Final = {"type": "object", "properties": {"id": {"type": "string"}}, "required": ["id"]}
MAX_KEY: Final = MAX_HTTP_NAME
"""The most characters of an `Idempotency-Key`, and of the names of limits and locks."""
CALL_OPTIONS: Final = {
    name: option.values.schema() | {"description": option.meaning.partition(". ")[0].removesuffix(".")}
    for name, option in options_in(Where.HTTP).items()
}
"""The schemas of the parameters that are options of a call, by their names in `Options`."""
_OPTIONS: Final = (
    {
        "name": "wait",
        "in": "query",
        "description": "`false`: make a job, and answer with its id when it is on disk",
        "schema": {"type": "boolean", "default": True},
    },
    {
        "name": "timeout_s",
        "in": "query",
        "description": "Seconds to wait for the result",
        "schema": {"type": "number", "minimum": 0.001, "maximum": 1e6},
    },
    *({"name": name, "in": "query", "schema": schema} for name, schema in CALL_OPTIONS.items()),
    {
        "name": "Idempotency-Key",
        "in": "header",
        "description": "Requests with the same idempotency key and arguments share one result, "
        "by default for an hour",
        "schema": {"type": "string", "minLength": 1, "maxLength": MAX_KEY},
    },
)


class Signatures:
    """Reads signatures from the key-value store, and remembers them for some seconds."""

    def __init__(self, kvs: KvsClient) -> None:
        self._kvs = kvs
        self._known: dict[str, Signature] = {}
        self._read_at = 0.0

    def of(self, names: Iterable[str]) -> dict[str, Signature]:
        """Return the signatures of functions by name; {} for those that have none."""
        now = time.monotonic()
        if now - self._read_at > _AGE_S:
            self._known, self._read_at = {}, now
        wanted = list(names)
        if missing := [name for name in wanted if name not in self._known]:
            try:
                stored = self._kvs.get_many([SIGNATURES + name for name in missing])
            except RaySchedError as error:
                log.warning("signatures cannot be read: %s", error)
                stored = {}
            for name in missing:
                lattice = stored.get(SIGNATURES + name)
                self._known[name] = {} if lattice is None else _parsed(payload_of(lattice))
        return {name: self._known[name] for name in wanted}


def _parsed(body: bytes) -> Signature:
    """Return a signature, or {} if it is not as our client writes it."""
    try:
        found = json.loads(body)
        for parameter in found["parameters"]:
            if not (isinstance(parameter["name"], str) and isinstance(parameter["schema"], dict)):
                return {}
            _ = parameter["kind"], parameter["required"]
        is_whole = isinstance(found["text"], str) and isinstance(found["doc"], str)
        is_whole &= isinstance(found["result"], dict) and isinstance(found.get("definitions", {}), dict)
        return found if is_whole else {}
    except (ValueError, KeyError, TypeError, RecursionError):
        return {}


def describe(functions: Mapping[str, Signature], dags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the OpenAPI document."""
    schemas: dict[str, Any] = {}
    functions = {name: _sharing(schemas, name, signature) for name, signature in functions.items()}
    paths: dict[str, Any] = {
        f"/functions/{quote(name, safe='')}": {"post": _function(name, signature)}
        for name, signature in functions.items()
        if GENERATED_MARK not in name
    }
    for name, dag in dags.items():
        if GENERATED_MARK not in name:
            paths[f"/dags/{quote(name, safe='')}"] = {"post": _dag(name, dag, functions)}
    id_parameter = {
        "name": "id",
        "in": "path",
        "required": True,
        "schema": {"type": "string", "minLength": 1},
    }
    paths["/calls/{id}"] = {
        "parameters": [id_parameter],
        "get": _operation(
            "Get the state of a call, and its result", "calls", {"200": _json("The call", _STATE)}
        ),
        "delete": _operation(
            "Cancel a call, also one that runs", "calls", {"200": _json("The call", _STATE)}
        ),
    }
    events = {"description": "One event for each change of state", "content": {"text/event-stream": {}}}
    paths["/calls/{id}/events"] = {
        "parameters": [id_parameter],
        "get": _operation("Follow a call until its end", "calls", {"200": events}),
    }
    paths["/calls/{id}/retry"] = {
        "parameters": [id_parameter],
        "post": _operation("Run a failed job again", "calls", {"202": _json("The job waits", _STARTED)}),
    }
    health = {"200": {"description": "The group takes calls"}, "503": {"description": "It takes none"}}
    paths["/healthz"] = {"get": _operation("Check the group", "group", health) | {"security": []}}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "ray_sched",
            "version": "1",
            "description": "Functions and DAGs of a scheduler group.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{"token": []}],
    }


def _sharing(schemas: dict[str, Any], function: str, signature: Signature) -> Signature:
    """Return a signature with its schemas, and add its definitions to those of the document.

    If another function has another class of the same name, all classes of this one get a prefix.
    """
    signature = with_schemas(signature)
    prefix, number = "", 0
    while True:
        text = json.dumps(signature).replace('"$ref": "#/$defs/', f'"$ref": "{_SCHEMAS}{prefix}')
        shared: Signature = json.loads(text)
        own = {prefix + name: each for name, each in shared.get("definitions", {}).items()}
        if prefix:  # generators name their classes by the titles
            own = {name: each | {"title": name} for name, each in own.items() if isinstance(each, dict)}
        if all(schemas.get(name, each) == each for name, each in own.items()):
            schemas.update(own)
            return shared
        prefix = f"{re.sub('[^A-Za-z0-9]', '_', function)}{number or ''}_"
        number += 1


def _function(name: str, signature: Signature) -> dict[str, Any]:
    result = signature.get("result", {})
    answers = {"200": _json("The result", result), "202": _json("The call has started", _STARTED)}
    summary = f"{name}{signature['text']}" if signature else name
    operation = _operation(summary, "functions", answers, signature.get("doc", ""))
    body = {"content": {"application/json": {"schema": _arguments(signature)}}, "required": bool(signature)}
    return operation | {"parameters": _OPTIONS, "requestBody": body}


def _arguments(signature: Signature) -> dict[str, Any]:
    """Return the schema of a function's arguments: an array, or an object with their names."""
    if not signature:
        return {"type": ["array", "object"]}
    parameters = signature["parameters"]
    ways = []
    if not any(parameter["kind"] == "KEYWORD_ONLY" and parameter["required"] for parameter in parameters):
        ways.append(_by_position(signature))
    if not any(parameter["kind"] == "POSITIONAL_ONLY" and parameter["required"] for parameter in parameters):
        named = [each for each in parameters if each["kind"] in ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")]
        ways.append(
            {
                "type": "object",
                "properties": {parameter["name"]: parameter["schema"] for parameter in named},
                "required": [parameter["name"] for parameter in named if parameter["required"]],
                "additionalProperties": any(parameter["kind"] == "VAR_KEYWORD" for parameter in parameters),
            }
        )
    return ways[0] if len(ways) == 1 else {"anyOf": ways}


def _by_position(signature: Signature, results: int = 0) -> dict[str, Any]:
    """Return the schema of an array of arguments. The last ones are `results` of other functions."""
    if not signature:
        return {"type": "array"}
    kinds = [parameter["kind"] for parameter in signature["parameters"]]
    parameters = [each for each in signature["parameters"] if each["kind"].startswith("POSITIONAL")]
    least = max(0, sum(parameter["required"] for parameter in parameters) - results)
    most = max(0, len(parameters) - results)
    array: dict[str, Any] = {"type": "array", "minItems": least}
    if most:
        array["prefixItems"] = [parameter["schema"] for parameter in parameters[:most]]
    return array if "VAR_POSITIONAL" in kinds else {**array, "maxItems": most}


def _dag(name: str, dag: Mapping[str, Any], signatures: Mapping[str, Signature]) -> dict[str, Any]:
    answers = {"200": _json("The result", {}), "202": _json("The call has started", _STARTED)}
    given = {
        function: _by_position(
            signatures.get(function, {}), sum(sink == function for _, sink in dag["connections"])
        )
        for function in dag["functions"]
    }
    arguments = {
        "type": "object",
        "properties": given,
        "required": [function for function, schema in given.items() if schema.get("minItems")],
        "additionalProperties": False,
    }
    schema = {"anyOf": [given[source], arguments]} if (source := arguments_of(name)) in given else arguments
    body = {"content": {"application/json": {"schema": schema}}, "required": bool(arguments["required"])}
    return _operation(name, "dags", answers) | {"parameters": _OPTIONS, "requestBody": body}


def _json(description: str, schema: Any) -> dict[str, Any]:
    return {"description": description, "content": {"application/json": {"schema": schema}}}


def _operation(summary: str, tag: str, answers: dict[str, Any], description: str = "") -> dict[str, Any]:
    problem = {"description": "An error", "content": {"application/problem+json": {"schema": _PROBLEM}}}
    return {
        "summary": summary,
        "tags": [tag],
        "responses": {**answers, "default": problem},
    } | ({"description": description} if description else {})


_PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<title>HTTP API &ndash; ray_sched</title>
<link rel="icon" href="static/icon.svg">
<link rel="stylesheet" href="static/page.css">
<main>
<h1>HTTP API</h1>
<p><a href="./">Overview</a> · <a href="openapi.json">OpenAPI document</a></p>
"""
_EXAMPLES: Final = {"number": 1.5, "string": "text", "boolean": True, "null": None}
_MAX_EXAMPLE_ITEMS: Final = 100
_FORMATS: Final = {
    "date": "2030-01-31",
    "date-time": "2030-01-31T12:00:00Z",
    "time": "12:00:00",
    "duration": "PT5M",
    "uuid": "00000000-0000-4000-8000-000000000000",
}


def as_page(document: Mapping[str, Any], address: str) -> str:
    """Return the document as a static HTML page."""
    parts = [_PAGE]
    for path, methods in document["paths"].items():
        for method in sorted(methods.keys() - {"parameters"}, reverse=True):
            operation, options = methods[method], "" if method == "get" else f" -X {method.upper()}"
            if "requestBody" in operation:
                schema = operation["requestBody"]["content"]["application/json"]["schema"]
                given = example_of(schema, document["components"]["schemas"])
                options = f" -d {shlex.quote(json.dumps(given))}"
            command = f'curl -H "Authorization: Bearer $TOKEN"{options} {address}{path}'
            parts.append(
                f'<section class="card">\n<h2>{html.escape(operation["summary"])}</h2>\n'
                f"<p>{html.escape(operation.get('description', ''))}</p>\n<pre>{html.escape(command)}</pre>\n"
                "</section>\n"
            )
    return "".join(parts)


def example_of(schema: Mapping[str, Any], schemas: Mapping[str, Any]) -> Any:
    """Return a small value with the shape that a schema asks for. `schemas` are those of the document."""
    if "$ref" in schema:
        name = schema["$ref"].removeprefix(_SCHEMAS)
        return example_of(schemas.get(name, {"type": "null"}), {**schemas, name: {"type": "null"}})
    if ways := schema.get("anyOf") or schema.get("oneOf"):
        return example_of(ways[0], schemas)
    if "const" in schema or schema.get("enum"):
        return schema["const"] if "const" in schema else schema["enum"][0]
    kind = schema.get("type", "integer")
    if kind == "object":
        properties = schema.get("properties", {})
        return {name: example_of(properties.get(name, {}), schemas) for name in schema.get("required", ())}
    if kind == "array" or isinstance(kind, list):
        count = min(schema.get("minItems", 0), _MAX_EXAMPLE_ITEMS)
        items = [*schema.get("prefixItems", ()), *[schema.get("items") or {}] * count]
        return [example_of(item, schemas) for item in items[:count]]
    return _FORMATS.get(schema.get("format", "")) or _EXAMPLES.get(kind, 1)
