"""Imports run without garbage collections, and leave the collector as they found it."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc
from ray_sched.cluster.bulk_imports import without_collections

gc.unfreeze()  # Python 3.12 starts with frozen objects
{before}
found = gc.isenabled(), gc.get_freeze_count() > 0
try:
    with without_collections():
        print(gc.isenabled())
        raise ImportError
except ImportError:
    assert (gc.isenabled(), gc.get_freeze_count() > 0) == found
"""


@pytest.mark.parametrize(
    ("before", "collects"), [("", False), ("gc.disable()", False), ("gc.freeze()", True)]
)
def test_the_collector_is_as_before_also_after_an_error(before, collects):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM.format(before=before)], text=True)
    assert output.split() == [str(collects)]
