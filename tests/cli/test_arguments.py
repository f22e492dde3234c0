"""Arguments that are typed in a shell."""

from __future__ import annotations

from typing import Any

import pytest
from click.testing import CliRunner

from ray_sched.cli.arguments import value_of
from ray_sched.cli.main import main


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("12", 12),
        ("[1, 'a']", [1, "a"]),
        ("None", None),
        ("text", "text"),
        ("0123", "0123"),
        ("12 #4 Main Street", "12 #4 Main Street"),
        ("'#'", "#"),
        ('{"dry": true, "to": [null, "a\\/b"]}', {"dry": True, "to": [None, "a/b"]}),
        ("{'dry': True}", {"dry": True}),
        ("false", False),
        ('"false"', "false"),
        ("Infinity", "Infinity"),
        ("'123e4567'", "123e4567"),
        ("123e4567-e89b-12d3", "123e4567-e89b-12d3"),
        ("1e999 #4", "1e999 #4"),
        ("(1e308, 0e-999, 0.0)", (1e308, 0.0, 0.0)),
        ("[draft] {name}", "[draft] {name}"),
        ("{[1]: 2}", "{[1]: 2}"),
    ],
)
def test_json_and_python_literals_are_values_and_all_else_is_text(typed: str, expected: Any) -> None:
    assert value_of(typed) == expected


@pytest.mark.parametrize(
    ("command", "words"),
    [
        (["call", "f", '{"a": 1, "a": 2}'], "duplicate key"),
        (["call", "f", '{"a": true, "a": false}'], "duplicate key"),
        (["call", "f", "[{1: 1, 1: 2}]"], "duplicate key"),
        (["call", "f", "{'dry': true}"], "neither a Python literal nor JSON"),
        (["call", "f", "123e4567"], """write '"123e4567"'"""),
        (["call", "f", "[true, -1e999]"], "out of range"),
        (["call", "f", "{'a': (1_0e999,)}"], "out of range"),
        (["call", "f", "12e-4567"], "out of range"),
        (["schedule", "s", "f", "* * * * *", "--args", "[1e999]"], "out of range"),
        (["dag", "call", "d", '["a", 1'], "neither a Python literal nor JSON"),
        (["dag", "call", "d", "--arg", 'f={"a": 1, "a": 2}'], "duplicate key"),
        (["schedule", "s", "f", "* * * * *", "--kwargs", '{"a": 1, "a": 2}'], "duplicate key 'a'"),
        (["schedule", "s", "f", "* * * * *", "--args", '[{"a": 1, "a": 2}]'], "duplicate key 'a'"),
        (["schedule", "s", "f", "* * * * *", "--args", "[" * 100_000], "nested too deeply"),
    ],
)
def test_a_faulty_argument_is_refused_before_a_group_is_needed(command: list[str], words: str) -> None:
    result = CliRunner().invoke(main, command)
    assert result.exit_code == 2
    assert words in result.output
