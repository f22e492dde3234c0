"""Unpickles as NumPy 1 does, which lacks `numpy._core`."""

from __future__ import annotations

import io
import pickle
from typing import Any


class AsNumpy1(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        if module.startswith("numpy._core"):
            raise ModuleNotFoundError(f"No module named {module!r}")
        return super().find_class(module, name)


def load(body: bytes) -> Any:
    return AsNumpy1(io.BytesIO(body)).load()
