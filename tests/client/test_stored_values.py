"""Reading results from the key-value store by their calls' ids."""

from __future__ import annotations

import pytest

from ray_sched.client.client import Client
from ray_sched.core.calls.destination import RESULTS
from ray_sched.errors import ExecutionError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import LOWEST
from ray_sched.kvs.lattices import LWW
from ray_sched.serialization.values import dumps, failure


def test_a_result_counts_and_not_the_error_that_was_stored_in_case_there_is_none(
    client: Client, kvs: KvsClient
) -> None:
    kvs.put("call-1", LWW(LOWEST, failure("perhaps it is lost")))
    with pytest.raises(ExecutionError, match="perhaps it is lost"):
        client.get("call-1")
    kvs.put_bytes(f"{RESULTS}call-1", dumps(2))
    assert client.get("call-1") == 2
