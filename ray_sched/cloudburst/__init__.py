"""Cloudburst's client, for programs that change nothing but their imports.

    from ray_sched.cloudburst import CloudburstConnection

It needs neither Cloudburst's nor Anna's package. `connection.py` has the client, and
`client/cloudburst_results.py` its values.
"""

from ray_sched.client.cloudburst_results import CloudburstFuture
from ray_sched.cloudburst.connection import CloudburstConnection, CloudburstFunction
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire.cloudburst_pb2 import (
    DAG_ALREADY_EXISTS,
    EXECUTION_ERROR,
    FUNC_NOT_FOUND,
    MULTI,
    NO_RESOURCES,
    NO_SUCH_DAG,
    NORMAL,
    NOT_PINNED,
    SINGLE,
    CloudburstError,
)

__all__ = [
    "DAG_ALREADY_EXISTS", "EXECUTION_ERROR", "FUNC_NOT_FOUND", "MULTI", "NORMAL", "NOT_PINNED",
    "NO_RESOURCES", "NO_SUCH_DAG", "SINGLE", "CloudburstConnection", "CloudburstError", "CloudburstFunction",
    "CloudburstFuture", "CloudburstReference",
]  # fmt: skip
