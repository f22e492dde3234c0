"""`examples/parquet.py`, with the group of these tests."""

import runpy
import sys
from collections import Counter
from pathlib import Path

import pyarrow.parquet as pq
import pytest

import ray_sched

pytestmark = [pytest.mark.nightly, pytest.mark.cluster]

EXAMPLE = Path(__file__).parents[2] / "examples" / "parquet.py"


def test_the_totals_are_those_of_the_files(group, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(ray_sched, "start", lambda: ray_sched.connect(group))
    monkeypatch.setattr(sys, "argv", [EXAMPLE.name, str(tmp_path)])
    runpy.run_path(str(EXAMPLE), run_name="__main__")
    sales, totals = pq.read_table(tmp_path).to_pydict(), Counter()
    for shop, items, cents in zip(sales["shop"], sales["items"], sales["cents"], strict=True):
        totals[shop] += items * (cents or 0)
    assert len(sales["shop"]) == 1_200_000
    assert capsys.readouterr().out.splitlines() == [f"{shop} {totals[shop]}" for shop in sorted(totals)]
