"""The options of `ray-sched sim`: one for each field of a scenario, and the values of `--vary` and
`--set`."""

from __future__ import annotations

import dataclasses
import difflib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeVar, get_type_hints

import click

from ray_sched.config import Config
from ray_sched.errors import ConfigError
from ray_sched.sim.scenario import Scenario

_F = TypeVar("_F", bound=Callable[..., Any])

Load = Callable[[dict[str, tuple[str, Any]]], Config]
"""Returns the configuration with some settings: the option and the value by the setting's dotted name."""

_FIELDS: Final = {field.name: field for field in dataclasses.fields(Scenario)}
_METAVARS: Final = {int: "N", float: "X", "trace": "FILE", "label": "NAME=VALUE"}
_SECTIONS: Final = {
    "executors": "The cluster",
    "call": "The functions and their calls",
    "references": "Keys and caches",
    "network_ms": "Times",
    "duration_s": "The simulation",
}
"""The first option of each section in the help."""


class Case(NamedTuple):
    value: str
    """The value of the option that `--vary` names."""
    scenario: Scenario
    config: Config


def scenario_options(command: _F) -> _F:
    for name, field in reversed(_FIELDS.items()):
        command = click.option(
            _flag(name),
            default=field.default,
            show_default=field.default != "",
            type=_type(name),
            metavar="|".join(field.metadata["choices"])
            or _METAVARS.get(name)
            or _METAVARS[type(field.default)],
            help=field.metadata["help"],
        )(command)
    return command


class SimulationCommand(click.Command):
    """Groups the scenario's options in the help."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        title = "Options"
        sections: dict[str, list[tuple[str, str]]] = {title: []}
        for param in self.get_params(ctx):
            title = _SECTIONS.get(param.name or "", title if param.name in _FIELDS else "Options")
            if record := param.get_help_record(ctx):
                sections.setdefault(title, []).append(record)
        for title, records in sections.items():
            with formatter.section(title):
                formatter.write_dl(records)


def _flag(name: str) -> str:
    return "--" + name.replace("_", "-")


def _type(name: str) -> click.ParamType[Any]:
    allowed, kind = _FIELDS[name].metadata, get_type_hints(Scenario)[name]
    if allowed["choices"]:
        return click.Choice(allowed["choices"])
    if kind is int:
        return click.IntRange(allowed["minimum"], allowed["maximum"])
    if kind is float:
        return click.FloatRange(allowed["minimum"], allowed["maximum"])
    return click.STRING


def cases(given: dict[str, Any], settings: tuple[str, ...], vary: str, load: Load) -> tuple[str, list[Case]]:
    """Return the name of what varies ("" for nothing), and a case for each of its values. Raises
    ConfigError.

    `given` has the scenario's fields. `settings` are `NAME=VALUE`, and `vary` is `NAME=VALUE,VALUE,...` or
    "".
    """
    fields: dict[str, tuple[str, Any]] = {}
    for setting in settings:
        name, value = _pair("--set", setting)
        if name in given:
            raise ConfigError(f"--set: {name} is a scenario option: pass it as {_flag(name)}")
        fields[name] = ("--set", value)
    if not vary:
        return "", [Case("", Scenario(**given), load(fields))]
    name, values = _pair("--vary", vary)
    name = name.removeprefix("--")
    field = name.replace("-", "_")
    if field not in given and "." not in name:
        close = difflib.get_close_matches(field, given, n=1)
        hint = f"did you mean {close[0]}?" if close else "see --help"
        raise ConfigError(f"--vary: {name} is neither a scenario option nor a setting; {hint}")
    varied = []
    for value in (text.strip() for text in values.split(",")):
        if field in given:
            case = Case(value, Scenario(**given | {field: _convert(field, value)}), load(fields))
        else:
            case = Case(value, Scenario(**given), load(fields | {name: ("--vary", value)}))
        case.scenario.check()
        varied.append(case)
    return name, varied


def each_policy(config: Config, names: Sequence[str]) -> Iterator[Config]:
    """Yield the settings for each named policy, by default for the installed ones and `policy.name`.

    The policies that a custom one is compared with do not get its options.
    """
    from ray_sched.core.scheduling.policies.loading import BUILT_IN, policy_names  # slow to import

    custom = {*(names or [config.policy.name])} - BUILT_IN.keys()
    for name in dict.fromkeys(names or [*policy_names(), config.policy.name]):
        is_misplaced = not custom and config.policy.name in BUILT_IN  # loading reports such options
        options = config.policy.options if name in custom or is_misplaced else {}
        yield config.replace(**{"policy.name": name, "policy.options": options})


def _pair(flag: str, text: str) -> tuple[str, str]:
    name, _, value = (part.strip() for part in text.partition("="))
    if not name or not value:
        raise ConfigError(f"{flag} must be NAME=VALUE, got {text!r}")
    return name, value


def _convert(name: str, value: str) -> Any:
    try:
        return _type(name).convert(value, None, None)
    except click.BadParameter as error:
        raise ConfigError(f"--vary: invalid value {value!r} for {name}: {error.message}") from None
