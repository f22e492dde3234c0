from __future__ import annotations

import json
import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the settings are glibc's")

SCRIPT = Path(__file__).parent / "scripts" / "temporary_arrays.py"
ARRAY_BYTES = 8_000_000


def measured(**variables: str) -> dict[str, int]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MALLOC_")}
    return json.loads(subprocess.check_output([sys.executable, SCRIPT], env=environment | variables))


def test_a_thread_keeps_freed_memory_until_it_is_released() -> None:
    memory = measured()
    assert 4 * ARRAY_BYTES < memory["kept"] <= 64 << 20
    assert memory["faults"] < 100 and memory["released"] < ARRAY_BYTES / 4
    assert memory["kept again"] > 4 * ARRAY_BYTES


@pytest.mark.parametrize(
    "variables",
    [{"MALLOC_TRIM_THRESHOLD_": "100000"}, {"GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=100000"}],
)
def test_the_settings_of_a_user_win(variables: dict[str, str]) -> None:
    assert measured(**variables)["kept"] < ARRAY_BYTES / 4
