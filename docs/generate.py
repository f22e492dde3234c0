"""Write the generated parts of the reference pages.

python docs/generate.py FOLDER
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import click

import ray_sched
from ray_sched.cli.main import main as command_line
from ray_sched.client.options import DECLARED, Where, options_in
from ray_sched.cluster.launch import config_loading
from ray_sched.observe.metrics import METRICS


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *([cell.replace("|", "\\|") for cell in row] for row in rows)]
    return "\n".join(f"| {' | '.join(' '.join(cell.split()) for cell in line)} |" for line in lines)


def settings() -> Iterator[str]:
    """A table for each section."""
    rows: dict[str, list[list[str]]] = {}
    for field in (*config_loading.fields(), *config_loading.fields_of_kind("NAME")):
        section = field.name.rpartition(".")[0]
        choices = ", ".join(f"`{choice}`" for choice in field.choices if f"`{choice}`" not in field.help)
        meaning = f"{field.help} One of {choices}." if choices else field.help
        rows.setdefault(section, []).append([f"`{field.name}`", default(field), meaning])
    for section, found in rows.items():
        yield f"## {section or 'General'}"
        yield table(["setting", "default", "meaning"], found)


def default(field: config_loading.Field) -> str:
    """A default as people read it, with its unit: `120 s`, `256 MiB`."""
    value = field.default
    if field.name.endswith("_bytes"):
        return f"{value / 2**30:g} GiB" if value >= 2**30 else f"{value / 2**20:g} MiB"
    if isinstance(value, int | float):
        return f"{value:,}".removesuffix(".0") + (" s" if field.name.endswith("_s") else "")
    return f"`{value}`" if value else "empty"


def commands(command: click.Command, path: str = "ray-sched") -> Iterator[str]:
    """A section for a command, and for each of those below it."""
    context = click.Context(command, info_name=path)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from commands(command.commands[name], f"{path} {name}")
        return
    yield f"## {path}"
    yield f"```text\n{' '.join([path, *command.collect_usage_pieces(context)])}\n```"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        # Click leaves paragraphs that begin with \b as they are.
        yield f"```bash\n{paragraph[1:].strip()}\n```" if paragraph.startswith("\b") else paragraph
    options = [param.get_help_record(context) for param in command.params if isinstance(param, click.Option)]
    yield table(["option", "meaning"], ([f"`{option[0]}`", option[1]] for option in options if option))


def metrics() -> Iterator[str]:
    yield table(
        ["metric", "kind", "labels", "meaning"],
        (
            [
                f"`{each.prometheus_name}`",
                each.kind,
                ", ".join(f"`{label}`" for label in each.labels),
                each.help,
            ]
            for each in METRICS
        ),
    )


def options() -> Iterator[str]:
    places = {Where.HTTP: "[HTTP](http.md#retries-and-keys)", Where.DASK: "[Dask](dask.md#options)"}
    rows = (
        [f"`{name}`", option.meaning, ", ".join(places[each] for each in places if each in option.places)]
        for name, option in DECLARED.items()
    )
    yield table(["option", "meaning", "also in"], rows)


def options_by_name() -> Iterator[str]:
    *others, last = (f"`{name}`" for name in options_in(Where.BY_NAME))
    yield f"A function from `@ray_sched.function` has the {', '.join(others)} and {last} of its decorator."


def errors() -> Iterator[str]:
    """All public errors, with what else they are."""
    found = [error for name, error in sorted(vars(ray_sched.errors).items()) if name.endswith("Error")]
    yield table(
        ["error", "is also a", "meaning"],
        (
            [
                f"`{error.__name__}`",
                ", ".join(f"`{base.__name__}`" for base in error.__bases__ if base is not Exception),
                inspect.getdoc(error) or "",
            ]
            for error in found
        ),
    )


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    for name, parts in {
        "settings": settings(),
        "commands": commands(command_line),
        "metrics": metrics(),
        "errors": errors(),
        "call-options": options(),
        "options-by-name": options_by_name(),
    }.items():
        (folder / f"{name}.md").write_text("\n\n".join(parts) + "\n")
