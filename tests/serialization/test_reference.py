"""References pickle as those of Cloudburst do, with and without its package."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

from ray_sched.serialization.reference import CloudburstReference
from tests.original import REAL_MODULES

VECTORS = Path(__file__).parents[1] / "wire" / "vectors.json"
PICKLES = {
    entry["name"]: bytes.fromhex(entry["hex"]) for entry in json.loads(VECTORS.read_text())["arguments"]
}


@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps, pickle._dumps])
@pytest.mark.parametrize("protocol", [2, 3, 4, 5])
def test_it_pickles_to_the_recorded_bytes(dumps: Any, protocol: int) -> None:
    expected = PICKLES[f"reference_protocol_{protocol}"]
    assert dumps(CloudburstReference("some-key"), protocol=protocol) == expected
    assert pickle.loads(expected) == CloudburstReference("some-key")


def test_it_reads_what_a_client_of_the_original_wrote() -> None:
    read = pickle.loads(PICKLES["reference_cloudpickle"])
    assert read == CloudburstReference("other", deserialize=False) != CloudburstReference("other")
    assert len({read, CloudburstReference("other", False), CloudburstReference("other")}) == 2


def run(code: str, path: Path) -> None:
    """Run `code` in another interpreter, with `path` first on the module path."""
    code = f"""
import pickle, sys
sys.path.insert(0, {str(path)!r})
from ray_sched.serialization.reference import CloudburstReference
recorded = {PICKLES["reference_protocol_4"]!r}
{code}"""
    subprocess.run([sys.executable, "-c", code], timeout=60, check=True)


def install_real(path: Path) -> None:
    for name, source in REAL_MODULES.items():
        file = path / "cloudburst" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(source)


def test_the_class_of_an_installed_cloudburst_is_used(tmp_path: Path) -> None:
    install_real(tmp_path)
    without_copy = pickle.dumps(CloudburstReference("k", copy=False))
    run(
        f"""
import cloudburst.shared.reference as real
assert real.__file__.startswith({str(tmp_path)!r})
assert type(CloudburstReference("k")) is type(pickle.loads(recorded)) is real.CloudburstReference
assert CloudburstReference("k").deserialize is True
assert pickle.dumps(CloudburstReference("some-key"), 4) == recorded
assert pickle.loads(recorded).copy is True
assert pickle.dumps(CloudburstReference("k", copy=False)) == {without_copy!r}
""",
        tmp_path,
    )


def test_modules_of_a_cloudburst_that_is_added_later_are_found(tmp_path: Path) -> None:
    install_real(tmp_path / "later")
    run(
        f"""
import importlib.util
assert importlib.util.find_spec("cloudburst.shared.other") is None
sys.path.insert(0, {str(tmp_path / "later")!r})
import cloudburst.shared.other
assert cloudburst.shared.other.CloudburstReference is CloudburstReference
""",
        tmp_path,
    )


def test_another_module_named_cloudburst_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "cloudburst.py").write_text("WEATHER = 'wet'\n")
    run(
        """
import cloudburst
assert cloudburst.WEATHER == "wet"
assert pickle.loads(recorded) == CloudburstReference("some-key")
""",
        tmp_path,
    )
