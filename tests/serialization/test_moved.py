"""The names in stored pickles stay importable. `tests/released/test_stores.py` loads such pickles."""

from __future__ import annotations

import pickle

import pytest

STORED_NAMES = {
    "client.client": "Client",
    "client.closures": "_call_closure _call_partial",
    "client.connecting": "connect reconnect",
    "client.dags": "RemoteDag",
    "client.declared": "function DeclaredFunction _declared",
    "client.decorator": "function DeclaredFunction _declared",
    "client.functions": "RemoteFunction _remote_function",
    "client.jobs": "Job unpickle_job",
    "client.large_variables": "_assembled",
    "client.nesting": "library",
    "client.options": "Options",
    "client.remote_errors": "RemoteTraceback _with_type",
    "client.shared_values": "_value_of",
    "client.state": "Counter SharedDict SharedSet _state_of",
    "client.uploads.closures": "_call_closure _call_partial",
    "client.uploads.forwarder": "Forwarder",
    "cluster.launch.own_group": "start",
    "cluster.own_group": "start",
    "code.around": "_enter _enter_async _finished",
    "code.definitions": "argument_at class_in_result class_of function_of namespace_of",
    "code.large_variables": "_assembled",
    "code.served": "Served _served",
    "code.variables": "_set",
    "pickling": "_named",
    "runtime.around": "_enter _enter_async _finished",
    "runtime.error_pickles": "_inner_error _with_type",
    "runtime.nesting": "library",
    "runtime.placeholders": "result_of",
    "runtime.remote_errors": "RemoteTraceback",
    "runtime.served": "Served _served",
    "serialization.arrays": "_open_writable",
    "serialization.pickling": "_named",
    "serialization.reducers": "_fill _lazy_alias",
    "serialization.unpickling": "own_alias whole",
}
"""What released versions have pickled by name, by the module that they have written."""


@pytest.mark.parametrize("module", STORED_NAMES)
def test_a_name_in_stored_pickles_is_found(module: str) -> None:
    for name in STORED_NAMES[module].split():
        assert callable(pickle.loads(f"cray_sched.{module}\n{name}\n.".encode())), name
