"""The *process key* of a function. An executor runs functions in one process only if their keys are equal.

| function | key |
| --- | --- |
| private | that of the program that has sent it. It is a part of the generated name. |
| public | that of the program that has registered it. It is a part of the stored signature. |
| of a Cloudburst client | `CLOUDBURST` |
| on the executors of a release | `RELEASE` |
| from a release of ray_sched without keys | a hash of its name |

A program's key has two halves. The first, its *family*, is equal for programs with the same code, folder,
command line and environment, such as the workers of a web server. The second is random.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

from ray_sched.core.catalog.function_settings import Traits
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.generated_names import HALF, KEY, key_in

CLOUDBURST: Final = "cloudburst"
RELEASE: Final = "release"
_VALID: Final = re.compile(rf"({CLOUDBURST}|{RELEASE}|{KEY})(\+[0-9]{{1,6}})?")


def process_key(function: str, traits: Traits) -> str:
    """Return the key of a function outside a release."""
    if key := key_in(function):
        return key
    if is_valid(traits.process):
        return traits.process
    if traits.is_native or is_private(function):
        return hashlib.sha256(function.encode()).hexdigest()[: 2 * HALF]
    return CLOUDBURST


def is_valid(key: str) -> bool:
    """Return whether a text is a key. Keys come from the network, and become parts of file names."""
    return _VALID.fullmatch(key) is not None


def with_level(key: str, level: int) -> str:
    """Return the key of a program's further process. Level 0 is its first process."""
    return f"{key}+{level}" if level else key


def split_level(key: str) -> tuple[str, int]:
    """Undo `with_level`."""
    first, _, level = key.partition("+")
    return first, int(level or 0)
