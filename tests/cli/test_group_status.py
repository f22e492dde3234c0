"""The tables of `ray-sched status`."""

from __future__ import annotations

from ray_sched.cli.common import table_lines


def test_each_row_of_a_table_is_one_line() -> None:
    assert list(table_lines(("FUNCTION", "X"), [("a\nb", "é"), ("c", "d")])) == [
        "FUNCTION  X",
        r"'a\nb'    é",
        "c         d",
    ]
