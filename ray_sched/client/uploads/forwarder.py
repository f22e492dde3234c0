"""The stub that is stored in place of a deployed function's code, and forwards calls to its app."""

from __future__ import annotations

import pickle
from typing import Any

from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb


class Forwarder:
    """Calls a deployed function by name, in the group on `host`. Stored pickles refer to this class.

    It runs where a function is loaded from the store: in a DAG that contains copies of its functions, and in
    another group with the same store.
    """

    is_plain = True

    def __init__(self, host: str, name: str) -> None:
        self.host = host
        self.name = name

    def __call__(self, library: object, /, *args: Any, **keywords: Any) -> Any:
        # The Scheduler only stores this object, and need not import the client.
        from ray_sched.client.connecting import CONNECT_S, connect, reconnect
        from ray_sched.client.functions import RemoteFunction

        if nesting.home is not None and (nesting.foreign_sender() or nesting.home.host) == self.host:
            return RemoteFunction[..., Any](reconnect(self.host, CONNECT_S), self.name)(
                *args, **keywords
            ).result()
        with connect(self.host) as client:
            return client.function(self.name)(*args, **keywords).result()

    def body(self) -> bytes:
        """Return this object as the body of a registered function."""
        return cb.Value(body=pickle.dumps(self, 4)).SerializeToString()
