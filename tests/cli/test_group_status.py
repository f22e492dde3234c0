"""The tables of `ray-sched status`."""

from __future__ import annotations

from unittest.mock import Mock

from ray_sched.cli.common import table_lines
from ray_sched.cli.group_status import as_tables, of_group


def test_each_row_of_a_table_is_one_line() -> None:
    assert list(table_lines(("FUNCTION", "X"), [("a\nb", "é"), ("c", "d")])) == [
        "FUNCTION  X",
        r"'a\nb'    é",
        "c         d",
    ]


def test_policy_errors_are_shown_only_if_there_are_any() -> None:
    answers: dict[str, object] = {"ingress": {}, "policy": {"policy_errors": 0, "last_policy_error": ""}}
    group = Mock(status=lambda: answers)
    assert "POLICY ERRORS" not in as_tables(of_group(group))
    answers["ingress"] = {"policy_errors": 3, "last_policy_error": "KeyError: 'a'"}
    assert "LAST ERROR\ningress  3              KeyError: 'a'" in as_tables(of_group(group))
