"""The OpenAPI description of the HTTP API, with the registered functions and their signatures."""

from __future__ import annotations

import functools
import html
import json
import logging
import re
import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final
from urllib.parse import quote

from ray_sched.client.calls.option_values import MAX_HTTP_NAME
from ray_sched.client.options import Where, options_in
from ray_sched.core.catalog.registry import GENERATED_MARK, arguments_of
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.objects import payload_of
from ray_sched.serialization.values import ANY_BYTES, MEDIA_TYPES_OF_BYTES
from ray_sched.signatures.signature import (
    ANYTHING,
    BYTES,
    ITEMS,
    JSON,
    SIGNATURES,
    first_takes_bytes,
    is_bytes,
    with_schemas,
)
from ray_sched.web.event_streams import EVENTS, LINES
from ray_sched.web.problems import MEDIA_TYPE
from ray_sched.web.schemas import Cleaner, with_references

log = logging.getLogger(__name__)

Signature = dict[str, Any]
"""See `ray_sched.signatures.signature`."""

_AGE_S: Final = 5.0
"""Time after which signatures are read again."""

FORM: Final = "application/x-www-form-urlencoded"
MULTIPART: Final = "multipart/form-data"
NAMED: Final = ("POSITIONAL_OR_KEYWORD", "KEYWORD_ONLY")
"""The kinds of parameters that a request can name."""
_JSON: Final = "application/json"
_BINARY: Final = {"type": "string", "format": "binary"}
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
        "attempts": {"type": "integer", "description": "The number of attempts that have started"},
        "next_attempt_at": {
            "type": "number",
            "description": "When its delay or backoff ends, in Unix seconds",
        },
        "result": {"description": "The result as JSON; bytes are a `data:` URL"},
        "error": {"type": "string"},
        "status": {"type": "integer", "description": "The status of an HttpError"},
        "traceback": {"type": "string"},
    },
    "required": ["id", "state"],
}
_HEALTH: Final = {
    "type": "object",
    "properties": {"takes_calls": {"type": "boolean"}, "reason": {"type": "string"}},
    "required": ["takes_calls"],
}
_STARTED: Final = {"type": "object", "properties": {"id": {"type": "string"}}, "required": ["id"]}
MAX_KEY: Final = MAX_HTTP_NAME
"""The most characters of an `Idempotency-Key`, and of the names of limits and locks."""
CALL_OPTIONS: Final = {
    name: option.values.schema() | {"description": option.meaning.partition(". ")[0].removesuffix(".")}
    for name, option in options_in(Where.HTTP).items()
}
"""The schemas of the parameters that are options of a call, by their names in `Options`."""
OWN_PARAMETERS: Final = ("wait", "timeout_s", *CALL_OPTIONS, "token")
"""The names in a query that are no arguments."""
LATER_OPTIONS: Final = ("affinity", "num_cpus", "memory")
"""These names are arguments if the function takes them, as they were before the options existed."""
_OPTIONS: Final = (
    {
        "name": "wait",
        "in": "query",
        "description": "`false`: enqueue a job, and respond with its id once it is persisted",
        "schema": {"type": "boolean", "default": True},
    },
    {
        "name": "timeout_s",
        "in": "query",
        "description": "The timeout for the result, in seconds",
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
        known = self._known  # another thread may replace it during the read
        wanted = list(names)
        if missing := [name for name in wanted if name not in known]:
            try:
                stored = self._kvs.get_many([SIGNATURES + name for name in missing])
            except RaySchedError as error:
                log.warning("signatures cannot be read: %s", error)
                stored = {}
            for name in missing:
                lattice = stored.get(SIGNATURES + name)
                known[name] = signature_in(None if lattice is None else payload_of(lattice))
        return {name: known[name] for name in wanted}


def signature_in(body: bytes | None) -> Signature:
    """Return a signature, or {} if it is not as a native client writes it."""
    try:
        found = json.loads(body or b"")
        for parameter in found["parameters"]:
            if not (isinstance(parameter["name"], str) and isinstance(parameter["schema"], dict)):
                return {}
            if not (isinstance(parameter["kind"], str) and isinstance(parameter["required"], bool)):
                return {}
        is_whole = isinstance(found["text"], str) and isinstance(found["doc"], str)
        is_whole &= isinstance(found["result"], dict) and isinstance(found.get("definitions", {}), dict)
        is_whole &= all(isinstance(found.get(name, []), list) for name in ("sends", "decorators_parameters"))
        return found if is_whole else {}
    except (ValueError, KeyError, TypeError, RecursionError):
        return {}


def describe(functions: Mapping[str, Signature], dags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the OpenAPI document."""
    schemas: dict[str, Any] = {}
    functions = {name: _sharing(schemas, name, _cleaned(signature)) for name, signature in functions.items()}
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
    force = {
        "name": "force",
        "in": "query",
        "description": "If false, a running call continues, and the status is 409",
        "schema": {"type": "boolean", "default": True},
    }
    paths["/calls/{id}"] = {
        "parameters": [id_parameter],
        "get": _operation(
            "Get the state of a call, and its result", "calls", {"200": _json("The call", _STATE)}
        ),
        "delete": _operation("Cancel a call, even a running one", "calls", {"200": _json("The call", _STATE)})
        | {"parameters": [force]},
    }
    events = {"description": "One event for each change of state", "content": {EVENTS: {}}}
    last_seen = {"description": "The header `Last-Event-ID` names the last event"}
    paths["/calls/{id}/events"] = {
        "parameters": [id_parameter],
        "get": _operation("Follow a call until it finishes", "calls", {"200": events, "204": last_seen}),
    }
    paths["/calls/{id}/retry"] = {
        "parameters": [id_parameter],
        "post": _operation("Retry a failed job", "calls", {"202": _json("The job is requeued", _STARTED)}),
    }
    paths["/calls/{id}/run-now"] = {
        "parameters": [id_parameter],
        "post": _operation("End a job's delay or backoff", "calls", {"202": _json("It is due", _STARTED)}),
    }
    health = {
        "200": _json("Healthy: calls are accepted", _HEALTH),
        "503": _json("Unhealthy: calls are not accepted", _HEALTH),
    }
    health["503"]["content"][MEDIA_TYPE] = {"schema": _PROBLEM}
    app = {"name": "app", "in": "query", "description": "Check this app, too", "schema": {"type": "string"}}
    paths["/healthz"] = {
        "get": _operation("Check the group", "group", health) | {"security": [], "parameters": [app]}
    }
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


def _cleaned(signature: Signature) -> Signature:
    """Return a signature with valid schemas; {} if it has none. The caller must not change it."""
    return _cleaned_text(json.dumps(signature)) if signature else {}


@functools.lru_cache(maxsize=2000)
def _cleaned_text(text: str) -> Signature:
    try:
        signature = with_schemas(json.loads(text))
        cleaner = Cleaner(signature.get("definitions", {}))
        return _with_changed_schemas(signature, cleaner.clean) | {"definitions": cleaner.definitions}
    except Exception as error:  # any client can write any signature
        log.warning("a signature is left out of the OpenAPI document: %.200r in %.200s", error, text)
        return {}


def _with_changed_schemas(signature: Signature, change: Callable[[Any], Any]) -> Signature:
    parameters = [each | {"schema": change(each["schema"])} for each in signature["parameters"]]
    return signature | {"parameters": parameters, "result": change(signature["result"])}


def _sharing(schemas: dict[str, Any], function: str, signature: Signature) -> Signature:
    """Return a signature that refers to the schemas of the document, and add its definitions to these.

    If another function has another class of the same name, all classes of this one get a prefix.
    """
    prefix, number = "", 0
    while signature:
        moved = functools.partial(with_references, start=_SCHEMAS + prefix)
        own = {prefix + name: moved(each) for name, each in signature["definitions"].items()}
        if prefix:  # generators name their classes by the titles
            own = {name: each | {"title": name} for name, each in own.items()}
        if all(schemas.get(name, each) == each for name, each in own.items()):
            schemas.update(own)
            return _with_changed_schemas(signature, moved)
        prefix = f"{re.sub('[^A-Za-z0-9]', '_', function)}{number or ''}_"
        number += 1
    return signature


def _function(name: str, signature: Signature) -> dict[str, Any]:
    answers = {"200": _result(signature), "202": _json("The call has started", _STARTED)}
    summary = f"{name}{signature['text']}" if signature else name
    operation = _operation(summary, "functions", answers, signature.get("doc", ""))
    body = {"content": _bodies(signature), "required": bool(signature)}
    own = own_parameters(signature)
    options = [each for each in _OPTIONS if each["in"] != "query" or each["name"] in own]
    return operation | {"parameters": [*options, *_in_query(signature)], "requestBody": body}


def own_parameters(signature: Signature) -> tuple[str, ...]:
    """Return the query parameters that the HTTP API reads itself, and does not pass to this function."""
    parameters = signature.get("parameters", ())
    takes_all = any(each["kind"] == "VAR_KEYWORD" for each in parameters)
    named = {each["name"] for each in parameters if each["kind"] in NAMED}
    arguments = {name for name in LATER_OPTIONS if takes_all or name in named}
    return tuple(name for name in OWN_PARAMETERS if name not in arguments)


def _result(signature: Signature) -> dict[str, Any]:
    """Return the description of a result, with each media type that it may have."""
    schema, sends = signature.get("result", {}), signature.get("sends", [ANYTHING])
    content: dict[str, Any] = {}
    if ITEMS in sends:
        content |= {EVENTS: {}, LINES: {}}
    if JSON in sends or ITEMS in sends or ANYTHING in sends:
        content[_JSON] = {"schema": schema}
    if BYTES in sends:
        content |= {each: {"schema": _BINARY} for each in MEDIA_TYPES_OF_BYTES}
    is_open = any(way in ({}, True) for way in [schema, *schema.get("anyOf", ())])
    if ANYTHING in sends or (JSON in sends and is_open) or not content:
        content["*/*"] = {}
    as_list = ". A generator's items are one JSON array if the call has an idempotency key or a delay"
    return {"description": "The result" + (as_list if ITEMS in sends else ""), "content": content}


def _required(signature: Signature, kind: str) -> list[dict[str, Any]]:
    return [each for each in signature.get("parameters", ()) if each["kind"] == kind and each["required"]]


def _bodies(signature: Signature) -> dict[str, Any]:
    """Return the schema of each media type that can have a function's arguments."""
    if not signature:
        return {_JSON: {"schema": {"type": ["array", "object"]}}}
    if _required(signature, "POSITIONAL_ONLY"):
        schemas = {_JSON: _by_position(signature)}
    else:
        by_name = _by_name(signature)
        has_names = _required(signature, "KEYWORD_ONLY")
        schemas = {_JSON: by_name if has_names else {"anyOf": [_by_position(signature), by_name]}}
        schemas |= _forms(by_name)
    if first_takes_bytes(signature):
        schemas[ANY_BYTES] = _BINARY
    return {kind: {"schema": schema} for kind, schema in schemas.items()}


def _forms(by_name: dict[str, Any]) -> dict[str, Any]:
    """Return the schemas of the forms with these fields."""
    if not (fields := by_name["properties"].values()):
        return {}
    # In a URL-encoded form, clients would send the members of an object as fields of their own.
    return {MULTIPART: by_name, FORM: by_name} if all(map(_is_text, fields)) else {MULTIPART: by_name}


def _is_text(schema: dict[str, Any]) -> bool:
    """Return whether each value of a schema is one text in a form, and no file."""
    if ways := schema.get("anyOf"):
        return all(isinstance(way, dict) and _is_text(way) for way in ways)
    return schema.get("type") in ("string", "integer", "number", "boolean", "null") and not is_bytes(schema)


def _by_name(signature: Signature) -> dict[str, Any]:
    named = {each["name"]: each for each in signature["parameters"] if each["kind"] in NAMED}
    return {
        "type": "object",
        "properties": {name: each["schema"] for name, each in named.items()},
        "required": [name for name, each in named.items() if each["required"]],
        "additionalProperties": any(each["kind"] == "VAR_KEYWORD" for each in signature["parameters"]),
    }


def _in_query(signature: Signature) -> list[dict[str, Any]]:
    """Describe the arguments that need a query parameter, because some body format cannot hold them."""
    needed = _required(signature, "KEYWORD_ONLY") if _required(signature, "POSITIONAL_ONLY") else []
    beside_bytes = signature["parameters"][1:] if first_takes_bytes(signature) else []
    found = {
        each["name"]: {
            "name": each["name"],
            "in": "query",
            "schema": each["schema"],
            "required": each in needed,
        }
        for each in (*beside_bytes, *needed)
        if each["kind"] in NAMED and each["name"] not in own_parameters(signature)
    }
    return [*found.values()]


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
    answers = {"200": _result({}), "202": _json("The call has started", _STARTED)}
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
    problem = {"description": "An error", "content": {MEDIA_TYPE: {"schema": _PROBLEM}}}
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


def example_of(schema: Any, schemas: Mapping[str, Any]) -> Any:
    """Return a small value with the shape that a schema asks for. `schemas` are those of the document."""
    if isinstance(schema, bool):
        return None
    if "$ref" in schema:
        name = schema["$ref"].removeprefix(_SCHEMAS)
        return example_of(schemas.get(name, {"type": "null"}), {**schemas, name: {"type": "null"}})
    if ways := schema.get("anyOf") or schema.get("oneOf"):
        return example_of(ways[0], schemas)
    if "const" in schema or schema.get("enum"):
        return schema["const"] if "const" in schema else schema["enum"][0]
    kind = schema.get("type", "integer")
    if isinstance(kind, list):
        kind = kind[0]
    if kind == "object":
        properties = schema.get("properties", {})
        return {name: example_of(properties.get(name, {}), schemas) for name in schema.get("required", ())}
    if kind == "array":
        count = min(schema.get("minItems", 0), _MAX_EXAMPLE_ITEMS)
        items = [*schema.get("prefixItems", ()), *[schema.get("items") or {}] * count]
        return [example_of(item, schemas) for item in items[:count]]
    return _FORMATS.get(schema.get("format", "")) or _EXAMPLES.get(kind, 1)
