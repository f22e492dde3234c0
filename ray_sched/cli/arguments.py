"""Reads the arguments of calls that are typed in a shell."""

from __future__ import annotations

import ast
import cmath
import re
from typing import Any

import click

from ray_sched.serialization.json_bodies import is_structure, parse_json


def value_of(text: str) -> Any:
    """Return the value of JSON or of a Python literal, or else the text itself. Raises click.BadParameter."""
    try:
        return text if text in ("NaN", "Infinity", "-Infinity") else json_value_of(text)
    except ValueError as error:
        problem = error
    source = text.lstrip(" \t")
    try:
        tree = ast.parse(source, mode="eval")
        value = ast.literal_eval(tree)
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        if is_structure(text):
            raise click.BadParameter(
                f"{text:.100} is neither a Python literal nor JSON ({problem}); to pass it as a string, put "
                "it in quotes that the shell keeps"
            ) from None
        return text
    if "#" in text and "#" not in repr(value):  # "12 # 4" is a text, and no number with a comment
        return text
    for node in ast.walk(tree):
        if isinstance(node, ast.Dict) and len(ast.literal_eval(node)) < len(node.keys):
            raise click.BadParameter(f"{text:.100} has a duplicate key")
        if isinstance(node, ast.Constant) and isinstance(node.value, (float, complex)):
            _check_range(ast.get_source_segment(source, node) or "")
    return value


def json_value_of(text: str) -> Any:
    """Return the value of JSON. Raises ValueError, and click.BadParameter for a number out of range."""
    numbers: list[str] = []

    def read_float(number: str) -> float:
        numbers.append(number)
        return float(number)

    value = parse_json(text, read_float)
    for number in numbers:  # only now: a UUID may begin like a number
        _check_range(number)
    return value


def _check_range(number: str) -> None:
    """Raise click.BadParameter if a float would turn the number into infinity or zero."""
    value = complex(number)
    is_zero = not re.match(r"[^eE]*[1-9]", number)
    if cmath.isinf(value) or (value == 0 and not is_zero):
        raise click.BadParameter(
            f"{number:.100} is out of range for a float; to pass it as a string, write '\"{number:.100}\"'"
        )
