"""Reads the configuration from a YAML file, environment variables and flags.

Flags win over variables, and variables over the file. The file may use the keys of Cloudburst.
Every error names the source, the setting, its value and what is allowed.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import ipaddress
import json
import logging
import math
import os
import re
import socket
import sys
from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from pathlib import Path
from typing import Any, Final, NoReturn, get_origin, get_type_hints

from ray_sched.cluster import node_labels, ray_environment
from ray_sched.cluster.launch import processes
from ray_sched.config import ALL_ADDRESSES, Config, Constants, KindConfig
from ray_sched.config.sizes import bytes_in
from ray_sched.errors import ConfigError
from ray_sched.wire.kinds import CPU, GPU
from ray_sched.wire.ports import FIRST_PLACED

log = logging.getLogger(__name__)

_MAY_INSTALL_US: Final = (
    r"(?i)ray[-_.]sched|[\s'\"](-r|-e|--requirement|--editable|\.*/)|git\+|\.(whl|zip|tar\.gz)"
)
"""In a conda environment: this package, or a file or repository that may contain it."""
_PREFIX: Final = "RAY_SCHED_"
_OTHER_VARIABLES: Final = (
    "RAY_SCHED_STATE_DIR",
    "RAY_SCHED_KEYS",
    ray_environment.ANY_RAY,
    processes.MARK,
    node_labels.OFFERED,
)
_SERVICE_LINK: Final = r"\w+_(SERVICE_(HOST|PORT\w*)=|PORT_\d+_(TCP|UDP|SCTP)\w*=|PORT=(tcp|udp|sctp)://)"
"""The start of each `NAME=VALUE` that Kubernetes sets for a Service, such as one named `ray-sched-web`."""

_CLOUDBURST_SETTINGS: Final = {
    "ip": "host",
    "mgmt_ip": "mgmt",
    "scheduler.routing_address": "kvs.host",
    "scheduler.policy": "policy.name",
}
"""Keys of Cloudburst, and the settings that they stand for."""
_CLOUDBURST_IGNORED: Final = ("executor.thread_id", "scheduler.metric_address", "benchmark")

# fmt: off
_REMOVED: Final = frozenset((
    "constants.call_log_bytes",
    "answer_timeout_s", "background_nice", "ray_timeout_s", "remembered", "policy.backoff_lone_executor",
    "scheduler.heartbeat_s", "scheduler.max_control_bytes", "scheduler.max_name_bytes",
    "scheduler.max_dag_functions", "scheduler.max_executors", "scheduler.request_timeout_s",
    "scheduler.table_timeout_s", "scheduler.result_timeout_s", "scheduler.demand_s",
    "scheduler.reservation_timeout_s", "scheduler.reservation_check_s", "scheduler.pin_grace_s",
    "scheduler.lost_call_timeout_s", "scheduler.noted_calls_bytes", "scheduler.api_threads",
    "scheduler.request_threads", "ingress.loop_timeout_s", "executor.nodes_period_s",
    "executor.status_period_s", "executor.start_timeout_s", "executor.trigger_timeout_s",
    "executor.depart_timeout_s", "executor.depart_linger_s", "executor.reload_period_s", "executor.linger_ms",
    "kvs.retries", "gossip.mgmt_timeout_s", "stats.period_s", "stats.flush_s", "stats.policy_period_s",
    "stats.metrics_period_s",
))
# fmt: on
"""Settings of former versions. They are ignored with a warning."""

POLICY_OPTIONS: Final = "policy.options"

_Given = dict[str, tuple[Any, str]]
"""Values by the name of their setting, each with its source."""


@dataclasses.dataclass(frozen=True)
class Field:
    """A setting."""

    name: str
    """The name with its section, such as `executor.count`."""
    type: Any
    default: Any
    help: str
    choices: tuple[str, ...]
    minimum: float | None
    maximum: float | None
    kind: str

    @property
    def variable(self) -> str:
        return _variable(self.name)


def load(
    file: str | Path | Mapping[str, Any] | None,
    environ: Mapping[str, str],
    flags: Mapping[str, tuple[str, Any]],
    defaults: Config | None = None,
) -> Config:
    """Return the configuration that all sources give together. Raises ConfigError.

    `flags` has the name and the value of a flag by its setting: `{"executor.count": ("--executors", 3)}`.
    A flag for `policy.options.NAME` sets one option, and keeps the others.
    """
    known = {field.name: field for field in fields()}
    given = _from_file(file, known) | _from_environment(environ, known)
    options = {}
    for name, (flag, value) in flags.items():
        if name.startswith(f"{POLICY_OPTIONS}."):
            options[name.removeprefix(f"{POLICY_OPTIONS}.")] = _json_or_text(value)
        elif name in known:
            given[name] = value, flag
        else:
            raise _no_setting(flag, name, known)
    config = (defaults or Config()).replace(
        **{name: _converted(known[name], *item) for name, item in given.items()}
    )
    _check_together(config, given)
    return config.replace(**{POLICY_OPTIONS: {**config.policy.options, **options}})


@functools.cache
def fields() -> tuple[Field, ...]:
    """Return all settings."""
    return tuple(_fields(Config, ""))


def fields_of_kind(name: str) -> Iterator[Field]:
    """Return the settings of a kind of executor."""
    yield from _fields(KindConfig, f"executor.kinds.{name}.")


def _fields(tree: type[Any], prefix: str) -> Iterator[Field]:
    types = get_type_hints(tree)
    for field in dataclasses.fields(tree):
        kind = types[field.name]
        if field.metadata:
            default = {} if field.default is dataclasses.MISSING else field.default
            yield Field(prefix + field.name, kind, default, **field.metadata)
        elif dataclasses.is_dataclass(kind) and kind is not Constants:
            yield from _fields(types[field.name], f"{prefix}{field.name}.")


def _from_file(file: str | Path | Mapping[str, Any] | None, known: Mapping[str, Field]) -> _Given:
    if file is None:
        return {}
    content, file = (dict(file), "config") if isinstance(file, Mapping) else (read_yaml(Path(file)), file)
    if content is None:
        return {}
    if not isinstance(content, dict):
        raise ConfigError(f"{file}: must contain a mapping of settings, got a {type(content).__name__}")
    sections = {name.partition(".")[0] for name in {*known, *_REMOVED} if "." in name}
    given: _Given = {}
    for key, value in _flat(content, sections):
        name = _CLOUDBURST_SETTINGS.get(key, key)
        if key in _CLOUDBURST_IGNORED:
            log.info("%s: %s is not used by ray_sched and is ignored", file, key)
        elif key in _REMOVED:
            log.warning("%s: %s is no longer a setting and is ignored", file, key)
        elif name in sections:
            raise ConfigError(f"{file}: {key} must be a section with settings, got {value!r}")
        elif name not in known:
            raise _no_setting(str(file), key, {*known, *sections, *_CLOUDBURST_SETTINGS})
        elif name in given:
            raise ConfigError(f"{file}: {key} = {value!r} sets {name} a second time; set it only once")
        else:
            is_default = value is None or (key == "mgmt_ip" and value == "NULL")
            source = f"{file} ({key})" if key != name else str(file)
            given[name] = known[name].default if is_default else value, source
    return given


def _flat(content: Mapping[Any, Any], sections: Iterable[str]) -> Iterator[tuple[str, Any]]:
    for key, value in content.items():
        if key not in sections:
            yield str(key), value
        elif isinstance(value, dict):
            yield from ((f"{key}.{name}", inner) for name, inner in value.items())
        elif value is not None:
            yield key, value


def _from_environment(environ: Mapping[str, str], known: Mapping[str, Field]) -> _Given:
    by_variable = {field.variable: field.name for field in known.values()}
    removed = {_variable(name) for name in _REMOVED}
    given: _Given = {}
    for variable, value in environ.items():
        if not variable.startswith(_PREFIX) or variable in _OTHER_VARIABLES or not value.strip():
            continue  # a variable without a value counts as not given
        if re.match(_SERVICE_LINK, f"{variable}={value}"):
            continue
        if variable in removed:
            log.warning("environment: %s is no longer a setting and is ignored", variable)
        elif variable not in by_variable:
            raise _no_setting("environment", variable, by_variable)
        else:
            given[by_variable[variable]] = value, variable
    return given


def _variable(name: str) -> str:
    return _PREFIX + name.replace(".", "_").upper()


def _no_setting(source: str, name: str, known: Iterable[str]) -> ConfigError:
    close = difflib.get_close_matches(name, list(known), n=1)
    hint = f"did you mean {close[0]}?" if close else f"expected one of: {', '.join(sorted(known))}"
    return ConfigError(f"{source}: unknown setting {name}; {hint}")


def _not_allowed(source: str, name: str, value: Any, allowed: object) -> ConfigError:
    return ConfigError(f"{source}: {name} must be {allowed}, got {value!r}")


def _converted(field: Field, value: Any, source: str) -> Any:
    try:
        if field.name == "executor.kinds":
            return {name: _kind(name, given, source) for name, given in _mapping(value).items()}
        if field.name == POLICY_OPTIONS:
            return _json_mapping(value)
        if field.type in (float | None, bool | None):
            is_unset = str(value).strip().lower() in ("none", "null")
            return None if is_unset else _checked(field, _parsed(field.type.__args__[0], value))
        if get_origin(field.type) is Mapping:
            return _mapping(value)
        if field.kind == "size":
            return bytes_in(value)
        if get_origin(field.type) is not tuple:
            return _checked(field, _parsed(field.type, value))
        items = value.split(",") if isinstance(value, str) else value
        if not isinstance(items, (list, tuple)):
            raise ValueError("a list")
        return tuple(_checked(field, text) for item in items if (text := _parsed(str, item)))
    except ConfigError:
        raise
    except ValueError as allowed:
        raise _not_allowed(source, field.name, value, allowed) from None


def _mapping(value: Any) -> dict[str, Any]:
    try:
        found = json.loads(value) if isinstance(value, str) else value
    except ValueError:
        found = None
    if not isinstance(found, dict):
        raise ValueError("a mapping")
    return found


def _json_mapping(value: Any) -> dict[str, Any]:
    """Return a mapping of plain data. All nodes get the settings, and may lack the classes of others."""
    found = _mapping(value)
    try:
        return dict(json.loads(json.dumps(found)))
    except (TypeError, ValueError):
        raise ValueError("a mapping of strings, numbers, booleans, lists and mappings") from None


def _json_or_text(text: str) -> Any:
    """Return the value of a policy's option. `False` counts as JSON, because as a string it would be true."""
    if text in ("inf", ".inf"):
        return math.inf
    try:
        return json.loads(text.lower() if text.lower() in ("true", "false") else text)
    except ValueError:
        return text


def _kind(name: str, given: Any, source: str) -> KindConfig:
    """Return a kind of executor. A ValueError says what is allowed."""
    if name == CPU or not re.fullmatch(r"[a-z0-9._-]{1,63}", name):
        raise ValueError(
            "a mapping of kinds whose names consist of lowercase letters, digits, dots and dashes, and are "
            f"not {CPU}"
        )
    known, prefix = {field.name: field for field in fields_of_kind(name)}, f"executor.kinds.{name}."
    values: dict[str, Any] = {"num_gpus": float(name == GPU)}
    for key, value in _mapping(given or {}).items():
        if prefix + key not in known:
            raise _no_setting(source, prefix + key, known)
        if value is not None:
            values[key] = _converted(known[prefix + key], value, source)
    kind = KindConfig(**values)
    if 0 < kind.max_count < kind.count:
        raise _not_allowed(
            source, f"{prefix}max_count", kind.max_count, f"0, or at least count ({kind.count})"
        )
    _check_runtime_env(kind.runtime_env, f"{prefix}runtime_env", source)
    return dataclasses.replace(kind, runtime_env=_typed(kind.runtime_env))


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
                raise _not_allowed(source, f"{name}.{key}", str(path), allowed)
    conda = environment.get("conda")
    packages = str(conda) if isinstance(conda, Mapping) else None
    if isinstance(conda, str) and conda.endswith((".yml", ".yaml")) and os.path.isfile(conda):
        packages = Path(conda).read_text(errors="replace")
    if packages is not None and not re.search(_MAY_INSTALL_US, packages):
        allowed = (
            "an environment with ray_sched among its pip packages (conda starts with an empty one; use "
            "`pip` instead of `conda` to keep the installed packages)"
        )
        raise _not_allowed(source, f"{name}.conda", conda, allowed)


def _typed(value: Any, key: str = "") -> Any:
    """Convert the few values of a `runtime_env` that are not texts: `read_yaml` returns only texts."""
    if isinstance(value, dict):
        return {name: str(item) if key == "env_vars" else _typed(item, name) for name, item in value.items()}
    if key in ("pip_check", "uv_check", "eager_install"):
        return _one_of(("true", "false"), str(value)) == "true"
    return _parsed(int, value) if key == "setup_timeout_seconds" else value


def _parsed(kind: type[Any], value: Any) -> Any:
    """Convert a value to str, bool, int or float. A ValueError says what is allowed."""
    if kind is bool:
        return _one_of(("true", "false", "1", "0"), str(value).strip()) in ("true", "1")
    if kind is str:
        if isinstance(value, (dict, list, bool)):
            raise ValueError("a string")
        return str(value).strip()
    text = str(value).strip().lower()
    try:
        number = Decimal(int(text, 16) if text.startswith("0x") else text)
        if abs(number) <= sys.float_info.max and (kind is float or number == number.to_integral_value()):
            return kind(number)
    except (ValueError, ArithmeticError):
        pass
    raise ValueError("an integer" if kind is int else "a finite number")


def _checked(field: Field, value: Any) -> Any:
    """Return the value in the form in which it is used. A ValueError says what is allowed."""
    if value == field.default:
        return value
    if field.choices:
        value = _one_of(field.choices, value)
    low, high = field.minimum, field.maximum
    if (low is not None and value < low) or (high is not None and value > high):
        raise ValueError(f"between {low:g} and {high:g}" if high is not None else f"at least {low:g}")
    match field.kind:
        case "address":
            return _address(value)
        case "listen address":
            return value if value == ALL_ADDRESSES else _address(value)
        case "file" | "folder":
            # Actors have other working directories.
            path = Path(os.path.abspath(os.path.expanduser(value)))
            if field.kind == "file" and (path.is_dir() or not path.parent.is_dir()):
                raise ValueError("a file in an existing folder")
            return str(path)
        case "policy":
            return _policy_name(value)
        case "name":
            if not all(c.isalnum() or c in "._-" for c in value):
                raise ValueError("made of letters, digits, dots, dashes and underscores")
        case "user":
            return _user_id(value)
        case "origin":
            return _origin(value)
        case "ray address":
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


def _check_together(config: Config, given: _Given) -> None:
    """Refuse values that are allowed alone, but not with the others."""

    def refuse(name: str, value: Any, allowed: str) -> NoReturn:
        raise _not_allowed(given.get(name, (None, "default"))[1], name, value, allowed)

    executor, kvs, hosted = config.executor, config.kvs, config.executors_on_host
    if hosted >= FIRST_PLACED:
        refuse("executor.count", executor.count, f"less than {FIRST_PLACED}")
    if executor.gpu_count > hosted:
        refuse("executor.gpu_count", executor.gpu_count, f"at most executor.count ({hosted})")
    if executor.max_count and executor.max_count < max(hosted, executor.min_count):
        allowed = f"0, or at least executor.count and executor.min_count ({max(hosted, executor.min_count)})"
        refuse("executor.max_count", executor.max_count, allowed)
    if kvs.temporary and kvs.path:
        refuse("kvs.path", kvs.path, "empty with kvs.temporary")
    if config.security.curve and kvs.host != "embedded":
        refuse(
            "security.curve",
            config.security.curve,
            "empty with an external Anna, which does not support access keys",
        )
    if (config.security.private or config.security.users) and not config.host.startswith("127."):
        allowed = (
            "a loopback address such as 127.0.0.1 in a private group (for other machines, use security.curve)"
        )
        refuse("host", config.host, allowed)


def read_yaml(file: Path) -> Any:
    """Return the content of a file: mappings, lists, texts and None.

    Scalars stay texts, because YAML would read 0123 as 83, 1.10 as 1.1, 10:20 as 620, and no as False. Only
    the options of a policy have no declared types, so their unquoted scalars are read as JSON if possible.

    Raises ConfigError if it cannot be read, and for a key that is there twice.
    """
    import yaml

    try:
        node = yaml.compose(file.read_bytes(), yaml.SafeLoader)  # UTF-8, or UTF-16 with a byte order mark
        return None if node is None else _content(node, file)
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read as a YAML file: {error.strerror}") from None
    except (yaml.reader.ReaderError, UnicodeError):
        raise ConfigError(
            f"{file}: cannot be read as text: save it as UTF-8, without control characters"
        ) from None
    except yaml.MarkedYAMLError as error:
        where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise ConfigError(f"{file}: cannot be read as a YAML file: {where}{error.problem}") from None


def _content(node: Any, file: Path, prefix: str = "") -> Any:
    import yaml

    if isinstance(node, yaml.ScalarNode):
        if node.tag == "tag:yaml.org,2002:null":
            return None
        is_typed = prefix.startswith(f"{POLICY_OPTIONS}.") and not node.style
        return _json_or_text(node.value) if is_typed else node.value
    if isinstance(node, yaml.SequenceNode):
        return [_content(item, file, prefix) for item in node.value]
    lines: dict[str, int] = {}
    for key, _ in node.value:
        name, line = str(_content(key, file)), key.start_mark.line + 1
        if name in lines:
            raise ConfigError(f"{file}: duplicate key {name} in lines {lines[name]} and {line}")
        lines[name] = line
    yaml.constructor.SafeConstructor().flatten_mapping(node)  # for `<<`, which inserts another mapping
    return {
        str(_content(key, file)): _content(value, file, f"{prefix}{key.value}.") for key, value in node.value
    }
