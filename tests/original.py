"""Settings and modules as Cloudburst has them."""

from typing import Any, Final

LIMITS: Final[dict[str, Any]] = {"max_recent_calls": 1000, "max_utilization": 0.7}
"""The settings of `policy` with which executors are overloaded as in the Cloudburst scheduler."""
REAL_MODULES = {
    "__init__.py": "",
    "shared/__init__.py": "",
    "shared/reference.py": """
class CloudburstReference():
    def __init__(self, key, deserialize):
        self.key = key
        self.deserialize = deserialize
""",
    "shared/other.py": "from cloudburst.shared.reference import CloudburstReference\n",
}
