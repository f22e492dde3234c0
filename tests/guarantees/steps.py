"""Steps of pipelines. Programs and executors import this module."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.machines import HEAD
from tests.guarantees.calls import note, wait_for

MB = 1_000_000
SIZE = 20 * MB


def load(value: int, size: int = SIZE) -> Any:
    return np.full(size // 8, value)


def clean(array: Any) -> Any:
    return array + 1


def total(array: Any) -> float:
    return float(array.mean())


def address() -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((HEAD, 1))  # this sends nothing
        return str(probe.getsockname()[0])


def place(array: Any) -> tuple[str, float]:
    return address(), total(array)


def used_memory() -> int:
    return shutil.disk_usage("/dev/shm").used


def occupy(folder: Path, but_on: str) -> None:
    note(folder / "started", address())
    wait_for(folder / ("all" if address() == but_on else "end"))
