"""Reads the configuration from a YAML file, environment variables and flags.

Flags win over variables, and variables over the file. The file may use the keys of Cloudburst.
Every error names the source, the setting, its value and what is allowed.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from ray_sched.cluster import node_labels
from ray_sched.config import Config
from ray_sched.config.fields import VARIABLE_PREFIX, Field, fields, no_setting, not_allowed
from ray_sched.errors import ConfigError
from ray_sched.ray_access import processes, ray_environment
from ray_sched.serialization.json_bodies import is_structure, parse_json
from ray_sched.wire.ports import FIRST_PLACED

log = logging.getLogger(__name__)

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

POLICY_OPTIONS: Final = "policy.options"

_Given = dict[str, tuple[Any, str]]
"""Values by the name of their setting, each with its source."""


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
            options[name.removeprefix(f"{POLICY_OPTIONS}.")] = _json_or_text(value, flag)
        elif name in known:
            given[name] = value, flag
        else:
            raise no_setting(flag, name, known)
    config = (defaults or Config()).replace(
        **{name: _validated(known[name], *item) for name, item in given.items()}
    )
    _check_together(config, given)
    return config.replace(**{POLICY_OPTIONS: {**config.policy.options, **options}})


def read_settings(file: Path) -> dict[str, Any]:
    """Return the content of a file of settings, as `load` takes it. Raises ConfigError."""
    from ray_sched.config.yaml_files import Unquoted, read_yaml

    def typed(value: Any, path: str) -> Any:
        """Read the unquoted options of a policy as JSON, because they have no declared types."""
        if isinstance(value, dict):
            return {str(key): typed(each, f"{path}{key}.") for key, each in value.items()}
        if isinstance(value, list):
            return [typed(each, path) for each in value]
        if not isinstance(value, Unquoted):
            return value
        return _json_or_text(str(value), str(file)) if path.startswith(f"{POLICY_OPTIONS}.") else str(value)

    content = typed(read_yaml(file), "")
    if not isinstance(content, dict | None):
        raise ConfigError(f"{file}: must contain a mapping of settings, got a {type(content).__name__}")
    return content or {}


def _validated(field: Field, value: Any, source: str) -> Any:
    from ray_sched.cluster.launch.setting_types import validated  # the defaults need no pydantic

    return validated(field, value, source)


def _json_or_text(text: str, source: str) -> Any:
    """Return the value of a policy's option. `False` counts as JSON, because as a string it would be true."""
    if text in ("inf", ".inf"):
        return math.inf
    try:
        return parse_json(text.lower() if text.lower() in ("true", "false") else text)
    except ValueError as error:
        if is_structure(text):
            raise not_allowed(source, POLICY_OPTIONS, text, f"JSON ({error})") from None
        return text


def _from_file(file: str | Path | Mapping[str, Any] | None, known: Mapping[str, Field]) -> _Given:
    if file is None:
        return {}
    content, file = (file, "config") if isinstance(file, Mapping) else (read_settings(Path(file)), file)
    sections = {name.partition(".")[0] for name in known if "." in name}
    given: _Given = {}
    for key, value in _flat(content, sections):
        name = _CLOUDBURST_SETTINGS.get(key, key)
        if key in _CLOUDBURST_IGNORED:
            log.info("%s: %s is not used by ray_sched and is ignored", file, key)
        elif name in sections:
            raise ConfigError(f"{file}: {key} must be a section with settings, got {value!r}")
        elif name not in known:
            raise no_setting(str(file), key, {*known, *sections, *_CLOUDBURST_SETTINGS})
        elif name in given:
            raise ConfigError(f"{file}: {key} = {value!r} sets {name} a second time; set it only once")
        else:
            source = f"{file} ({key})" if key != name else str(file)
            given[name] = None if key == "mgmt_ip" and value == "NULL" else value, source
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
    given: _Given = {}
    for variable, value in environ.items():
        if not variable.startswith(VARIABLE_PREFIX) or variable in _OTHER_VARIABLES or not value.strip():
            continue  # a variable without a value counts as not given
        if re.match(_SERVICE_LINK, f"{variable}={value}"):
            continue
        if variable not in by_variable:
            raise no_setting("environment", variable, by_variable)
        given[by_variable[variable]] = value, variable
    return given


def _check_together(config: Config, given: _Given) -> None:
    """Refuse values that are allowed alone, but not with the others."""

    def refuse(name: str, value: Any, allowed: str) -> NoReturn:
        raise not_allowed(given.get(name, (None, "default"))[1], name, value, allowed)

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
