"""Reads the arguments of calls that are typed in a shell."""

from __future__ import annotations

import ast
from typing import Any

import click

from ray_sched.serialization.json_bodies import is_structure, parse_json


def value_of(text: str) -> Any:
    """Return the value of JSON or of a Python literal, or else the text itself. Raises click.BadParameter."""
    try:
        return text if text in ("NaN", "Infinity", "-Infinity") else parse_json(text)
    except ValueError as error:
        problem = error
    try:
        tree = ast.parse(text.lstrip(" \t"), mode="eval")
        value = ast.literal_eval(tree)
    except (ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
        if is_structure(text):
            raise click.BadParameter(
                f"{text:.100} is neither a Python literal nor JSON ({problem}); to pass it as a string, put "
                "it in quotes that the shell keeps"
            ) from None
        return text
    for node in ast.walk(tree):
        if isinstance(node, ast.Dict) and len(ast.literal_eval(node)) < len(node.keys):
            raise click.BadParameter(f"{text:.100} has a duplicate key")
    # "12 # 4" is a text, and no number with a comment.
    return text if "#" in text and "#" not in repr(value) else value
