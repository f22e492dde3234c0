"""The pydantic type of each setting, and the messages for values that do not fit.

Import this module only where it is needed: pydantic is slow to import.
"""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import json
import os
import re
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, Final, get_origin

import pydantic
from pydantic import AfterValidator, BeforeValidator, TypeAdapter, WrapValidator

from ray_sched.config import ALL_ADDRESSES, KindConfig
from ray_sched.config.fields import Field, fields_of_kind, no_setting, not_allowed
from ray_sched.config.sizes import bytes_in
from ray_sched.errors import ConfigError
from ray_sched.serialization.json_bodies import parse_json
from ray_sched.wire.kinds import CPU, GPU

_MAY_INSTALL_US: Final = (
    r"(?i)ray[-_.]sched|[\s'\"](-r|-e|--requirement|--editable|\.*/)|git\+|\.(whl|zip|tar\.gz)"
)
"""In a conda environment: this package, or a file or repository that may contain it."""
_EXPECTED: Final = {
    "int": "an integer",
    "float": "a finite number",
    "finite": "a finite number",
    "bool": "one of true, false",
    "string": "a string",
    "tuple": "a list",
    "dict": "a mapping",
    "model": "a mapping",
}
"""What a value must be, by the first word of the type of pydantic's error."""


def validated(field: Field, value: Any, source: str) -> Any:
    """Return a value in the form in which it is used. None stands for the default. Raises ConfigError."""
    if value is None:
        return field.default
    if isinstance(value, str) and get_origin(field.type) is Mapping:
        try:
            # Only a policy's options have no declared types. Elsewhere, 1.10 may be a string.
            value = parse_json(value, parse_float=float if field.name == "policy.options" else str)
        except ValueError as error:
            raise not_allowed(source, field.name, value, f"a mapping, as JSON ({error})") from None
    try:
        found = TypeAdapter(_type_of(field)).validate_python(value)
    except pydantic.ValidationError as error:
        raise _explained(error.errors()[0], field, value, source) from None
    if field.name == "executor.kinds":
        return {name: _kind(name, given or {}, source) for name, given in found.items()}
    return found


def _explained(problem: Any, field: Field, value: Any, source: str) -> ConfigError:
    """Return one of pydantic's errors as ours, which names the innermost key with a wrong value."""
    allowed = _EXPECTED.get(problem["type"].partition("_")[0], f"valid ({problem['msg']})")
    if problem["type"] == "value_error":
        allowed = problem["ctx"]["error"]
    elif problem["type"] in ("greater_than_equal", "less_than_equal"):
        low, high = field.minimum, field.maximum
        allowed = f"at least {low:g}" if high is None else f"between {low:g} and {high:g}"
    if "[key]" in problem["loc"]:
        return not_allowed(source, f"each key in {field.name}", problem["input"], allowed)
    name = field.name
    for step in problem["loc"]:
        if isinstance(value, Mapping) and step in value:
            name, value = f"{name}.{step}", value[step]
    if value is None and problem["type"] == "string_type":
        allowed = 'a string (write "" for an empty one)'
    return not_allowed(source, name, value, allowed)


def _type_of(field: Field) -> Any:
    if get_origin(field.type) is Mapping:
        return _MAPPINGS[field.name.rpartition(".")[2]]
    if get_origin(field.type) is tuple:
        item = _single_type(field, str)
        return Annotated[tuple[item, ...], BeforeValidator(_items)]  # type: ignore[valid-type]
    return Annotated[_single_type(field, field.type), WrapValidator(functools.partial(_or_default, field))]


def _single_type(field: Field, base: Any) -> Any:
    if field.kind == "size":
        return Annotated[int, BeforeValidator(bytes_in)]
    if base in (bool, bool | None):
        return _Flag
    if base is str:
        check = functools.partial(_one_of, field.choices) if field.choices else _CHECKS[field.kind]
        return Annotated[_Text, AfterValidator(lambda text: check(text.strip()))]
    limits = pydantic.Field(ge=field.minimum, le=field.maximum)
    return Annotated[int if base is int else pydantic.FiniteFloat, limits, BeforeValidator(_number)]


def _or_default(field: Field, value: Any, validate: Callable[[Any], Any]) -> Any:
    """Allow a setting's default, which may be outside its range, as -1 for "automatic" is."""
    text = str(value).strip()
    is_default = text.lower() in ("none", "null") if field.default is None else text == str(field.default)
    return field.default if is_default else validate(value)


def _items(value: Any) -> Any:
    """Split a list that is written with commas, and leave out empty items."""
    items = value.split(",") if isinstance(value, str) else value
    return [each for each in items if str(each).strip()] if isinstance(items, (list, tuple)) else items


def _number(value: Any) -> Any:
    """Read 0x10 and 1e9, which pydantic does not take for integers. It would take True for 1."""
    text = str(value).strip().lower()
    with contextlib.suppress(ValueError):
        if text.startswith("0x"):
            return int(text, 16)
        if "e" in text:
            return float(text)
    return text


def _text(value: Any) -> Any:
    """Return a number, a path or an address as a string."""
    is_other = value is None or isinstance(value, (bool, Collection))
    return value if is_other else str(value)


_Text = Annotated[str, BeforeValidator(_text)]
_Flag = Annotated[bool, BeforeValidator(lambda value: str(value).strip())]


def _plain_data(value: Any) -> Any:
    """Return a copy without classes. All nodes get the settings, and may lack the classes of others."""
    try:
        return json.loads(json.dumps(value))
    except (TypeError, ValueError, RecursionError):
        raise ValueError("a mapping of strings, numbers, booleans, lists and mappings") from None


def _as_given(model: pydantic.BaseModel) -> Any:
    return _plain_data(model.model_dump(exclude_unset=True))


class _Section(pydantic.BaseModel, extra="allow", defer_build=True):
    """A section of a `runtime_env`. Only the values that are not strings are declared."""

    pip_check: _Flag = False
    uv_check: _Flag = False
    eager_install: _Flag = True
    setup_timeout_seconds: Annotated[int, BeforeValidator(_number)] = 0


def _section(value: Any) -> Any:
    """Convert a section. `pip` and `uv` may also be a list of packages, or the name of a file."""
    return _as_given(_Section.model_validate(value)) if isinstance(value, Mapping) else value


class _RuntimeEnv(pydantic.BaseModel, extra="allow", defer_build=True):
    env_vars: dict[_Text, _Text] | None = None
    pip: Annotated[Any, AfterValidator(_section)] = None
    uv: Annotated[Any, AfterValidator(_section)] = None
    config: Annotated[Any, AfterValidator(_section)] = None


def _kind_name(name: str) -> str:
    if name == CPU or not re.fullmatch(r"[a-z0-9._-]{1,63}", name):
        raise ValueError(f"made of lowercase letters, digits, dots and dashes, and not {CPU}")
    return name


def _kind(name: str, given: Mapping[str, Any], source: str) -> KindConfig:
    """Return a kind of executor. Raises ConfigError."""
    known, prefix = {field.name: field for field in fields_of_kind(name)}, f"executor.kinds.{name}."
    values: dict[str, Any] = {"num_gpus": float(name == GPU)}
    for key, value in given.items():
        if prefix + key not in known:
            raise no_setting(source, prefix + key, known)
        if value is not None:
            values[key] = validated(known[prefix + key], value, source)
    kind = KindConfig(**values)
    if 0 < kind.max_count < kind.count:
        raise not_allowed(
            source, f"{prefix}max_count", kind.max_count, f"0, or at least count ({kind.count})"
        )
    _check_runtime_env(kind.runtime_env, f"{prefix}runtime_env", source)
    return kind


def _check_runtime_env(environment: Mapping[str, Any], name: str, source: str) -> None:
    """Raise ConfigError for a `runtime_env` in which no executor can start."""
    for key in ("working_dir", "py_modules"):
        given = environment.get(key) or []
        for path in given if isinstance(given, (list, tuple)) else [given]:
            if "://" not in str(path):
                allowed = (
                    "the URL of a zip file, such as file:///shared/code.zip or s3://bucket/code.zip (Ray "
                    "does not upload local files for an actor; your program's modules reach the executors "
                    "without this setting)"
                )
                raise not_allowed(source, f"{name}.{key}", str(path), allowed)
    conda = environment.get("conda")
    packages = str(conda) if isinstance(conda, Mapping) else None
    if isinstance(conda, str) and conda.endswith((".yml", ".yaml")) and os.path.isfile(conda):
        packages = Path(conda).read_text(errors="replace")
    if packages is not None and not re.search(_MAY_INSTALL_US, packages):
        allowed = (
            "an environment with ray_sched among its pip packages (conda starts with an empty one; use "
            "`pip` instead of `conda` to keep the installed packages)"
        )
        raise not_allowed(source, f"{name}.conda", conda, allowed)


def _folder(value: str) -> str:
    return os.path.abspath(os.path.expanduser(value))  # actors have other working directories


def _file(value: str) -> str:
    path = _folder(value)
    if os.path.isdir(path) or not os.path.isdir(os.path.dirname(path)):
        raise ValueError("a file in an existing folder")
    return path


def _name(value: str) -> str:
    if not all(c.isalnum() or c in "._-" for c in value):
        raise ValueError("made of letters, digits, dots, dashes and underscores")
    return value


def _ray_address(value: str) -> str:
    host, _, port = value.rpartition(":")
    if value != "auto" and not (host and "/" not in host and port.isdigit()):
        raise ValueError("HOST:PORT of the cluster's head node, or auto")
    return value


def _policy_name(value: str) -> str:
    """Check a policy's name without importing it: only the group's host needs the module."""
    module, _, cls = value.partition(":")
    if all(part.isidentifier() for part in f"{module}.{cls}".split(".")) and not module.endswith(".py"):
        return value
    from ray_sched.core.scheduling.policies.loading import policy_names

    try:
        return _one_of(policy_names(), value)
    except ValueError as names:
        raise ValueError(f"{names}, or module:Class (mine:MyPolicy for a class in mine.py)") from None


def _user_id(value: str) -> str:
    import pwd  # Windows has none

    try:
        return value if value.isdecimal() else str(pwd.getpwnam(value).pw_uid)
    except KeyError:
        raise ValueError(f"names or ids of users of this machine (there is no user {value!r})") from None


def _origin(value: str) -> str:
    """Return an origin as browsers write it in their requests."""
    origin = value.lower().removesuffix("/")
    if origin != "*" and not re.fullmatch(
        r"[a-z][a-z0-9+.-]*://([\w.-]+|\[[0-9a-f:]+\])(:\d+)?", origin, re.ASCII
    ):
        raise ValueError(
            "origins without a path, such as https://shop.example or http://localhost:3000, or *"
        )
    return origin.removesuffix({"http": ":80", "https": ":443"}.get(origin.partition(":")[0], ""))


def _one_of(names: Iterable[str], value: str) -> str:
    """Return the name that was meant, in upper or lower case."""
    for name in names:
        if name.casefold() == value.casefold():
            return name
    raise ValueError(f"one of {', '.join(names)}")


def _address(value: str) -> str:
    """Return the IPv4 address of a host."""
    if value == "localhost":
        return "127.0.0.1"
    try:
        ip = ipaddress.ip_address(value)
    except ValueError:
        try:
            ip = ipaddress.ip_address(socket.gethostbyname(value))
        except (OSError, UnicodeError):
            raise ValueError("an IPv4 address, or a name that resolves to one") from None
    if ip.version != 4 or ip.is_unspecified or ip.is_multicast:
        raise ValueError("an IPv4 address that others can connect to")
    return str(ip)


def _host(value: str) -> str:
    """Return an address, or a name that resolves to one. The addresses of a load balancer change."""
    address = _address(value)
    return value if value != "localhost" and re.search("[A-Za-z]", value) else address


_CHECKS: Final[dict[str, Callable[[str], str]]] = {
    "": str,
    "address": _address,
    "host": _host,
    "file": _file,
    "folder": _folder,
    "listen address": lambda value: value if value == ALL_ADDRESSES else _address(value),
    "name": _name,
    "origin": _origin,
    "policy": _policy_name,
    "ray address": _ray_address,
    "user": _user_id,
}
"""The function that normalizes each `Field.kind` of string. Its ValueError says what is allowed."""
_MAPPINGS: Final[dict[str, Any]] = {
    "kinds": dict[Annotated[_Text, AfterValidator(_kind_name)], dict[_Text, Any] | None],
    "labels": dict[_Text, _Text],
    "options": Annotated[dict[_Text, Any], AfterValidator(_plain_data)],
    "runtime_env": Annotated[_RuntimeEnv, AfterValidator(_as_given)],
}
"""The types of the settings that are mappings."""
