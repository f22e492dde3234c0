"""The notebook in `examples`, in a real kernel."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.cluster
@pytest.mark.usefixtures("without_extras")
@pytest.mark.nightly
def test_the_result_and_the_prints_are_below_their_cell(tmp_path):
    notebook = Path(shutil.copy(Path(__file__).parents[1] / "examples/sweep.ipynb", tmp_path))
    command = [Path(sys.executable).with_name("jupyter-execute"), "--inplace", notebook]
    subprocess.run(command, env={**os.environ, "RAY_SCHED_STATE_DIR": str(tmp_path)}, check=True)
    outputs = json.loads(notebook.read_text())["cells"][3]["outputs"]
    printed = "".join("".join(each["text"]) for each in outputs if each.get("name") == "stderr")
    assert sorted(printed.splitlines()) == [f"[loss] trying {guess}" for guess in range(6)]
    assert [each["data"]["text/plain"] for each in outputs if "data" in each] == [["3"]]
