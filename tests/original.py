from typing import Any, Final

LIMITS: Final[dict[str, Any]] = {"max_recent_calls": 1000, "max_utilization": 0.7}
"""The settings of `policy` with which executors are overloaded as in the Cloudburst scheduler."""
