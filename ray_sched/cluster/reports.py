"""Answers the requests of a `RemoteGroup`."""

from __future__ import annotations

import dataclasses
import json
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.errors import BadMessageError, NoResourcesError

OF_INGRESS: Final = ("one_call", "unserved_kinds")
"""The reports that are methods of the Ingress."""
_ARGUMENTS: Final[dict[str, tuple[Any, ...]]] = {
    "name": (),
    "status": (),
    "why": (str,),
    "prints": (str,),
    "logs": (dict, (int, type(None))),
    "app_logs": (str, dict, (int, type(None))),
    "one_call": (str,),
    "unserved_kinds": (),
}
"""The types of each report's arguments."""


def answer(group: str, request: bytes) -> bytes:
    """Return the reply to a request. Raises BadMessageError, NoResourcesError, NotRunningError."""
    name, arguments = _parse(request)
    found = group if name == "name" else _report(Group.attach(group), name, arguments)
    return json.dumps(found, default=_as_json).encode()


def _parse(request: bytes) -> tuple[str, list[Any]]:
    try:
        name, *arguments = json.loads(request)
        if all(isinstance(each, kind) for each, kind in zip(arguments, _ARGUMENTS[name], strict=True)):
            return name, arguments
    except (ValueError, TypeError, KeyError, RecursionError):
        pass
    raise BadMessageError(f"this group does not support the report {request[:100]!r}: upgrade it")


def _report(group: Group, name: str, arguments: list[Any]) -> Any:
    if name in OF_INGRESS:
        found = group.ask(name, {names.INGRESS: tuple(arguments)})[names.INGRESS]
        if isinstance(found, dict) and set(found) == {"error"}:
            raise NoResourcesError(f"the Ingress is not responding, try again: {found['error']}")
        return found
    found = getattr(group, name)(*arguments)
    if name == "status" and "url" in found.get(names.WEB, {}):
        found[names.WEB]["url"] = found[names.WEB]["url"].partition("?")[0]
    return found


def _as_json(value: Any) -> Any:
    is_instance = dataclasses.is_dataclass(value) and not isinstance(value, type)
    return dataclasses.asdict(value) if is_instance else str(value)
