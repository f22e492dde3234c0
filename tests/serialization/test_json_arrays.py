"""Data frames as arguments and results. pandas is outside of the environment, so a program has the checks."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGES = Path(__file__).parents[2] / "build" / "packages"
PROGRAM = (Path(__file__).with_name("scripts") / "data_frames.py").read_text()


@pytest.mark.heavy
@pytest.mark.slow
def test_data_frames_are_arguments_and_results() -> None:
    path = {} if importlib.util.find_spec("pandas") else {"PYTHONPATH": str(PACKAGES)}
    subprocess.run([sys.executable, "-c", PROGRAM], env={**os.environ, **path}, check=True, timeout=240)
