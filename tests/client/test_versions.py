"""A program whose executors have another version of Python."""

from __future__ import annotations

import inspect
import math
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

import pytest
import zmq

import ray_sched
from ray_sched.client.functions import plain
from ray_sched.client.tracing import TracedCall, arguments_function, step_function
from ray_sched.code.function_code import build_function
from ray_sched.errors import OtherPythonError
from ray_sched.serialization import own_modules, pickling, unpickling
from ray_sched.serialization.values import from_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.ports import CONNECT, tcp
from ray_sched.wire.versions import Versions
from tests.addresses import module_address

HOST = module_address(__name__)
HERE = "{}.{}".format(*sys.version_info)
BOTH = f"this program has Python {HERE} and the executors have 3.99, so they cannot run"


@pytest.fixture
def other_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pickling, "executors_python", "3.99")


def sent(function: Any) -> Any:
    """Return what executors get."""
    value = cb.Value.FromString(build_function(function, "function").body)
    assert not (value.named and value.body), "a copy with byte code"
    return unpickling.load(value.named or value.body)


@pytest.mark.usefixtures("other_python")
def test_functions_of_modules_are_sent_without_byte_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "versions_module.py").write_text("class Price:\n    def of(self, x):\n        return 2 * x\n")
    monkeypatch.syspath_prepend(tmp_path)
    import versions_module  # type: ignore[import-not-found]

    own_modules.find()
    price = versions_module.Price()
    assert sent(plain(math.sqrt))(None, 4) == 2
    with pytest.warns(UserWarning, match=r"versions_module\.py has changed since the program started"):
        assert sent(plain(price.of))(None, 4) == 8
        assert from_value(to_value(price, by_name=True)).of(1) == 2


@pytest.mark.usefixtures("other_python")
def test_what_needs_byte_code_is_refused() -> None:
    def local() -> None: ...

    class Local:
        def method(self) -> None: ...

    for function in (local, Local().method):
        assert isinstance(getattr(function, "__func__", function), FunctionType)
        with pytest.raises(OtherPythonError, match=BOTH):
            build_function(plain(function), "function")
    with pytest.raises(OtherPythonError, match=BOTH):
        to_value([Local()], by_name=True)


@pytest.mark.usefixtures("other_python")
def test_the_functions_of_a_dag_are_sent_without_byte_code() -> None:
    signature = inspect.Signature([inspect.Parameter("x", inspect.Parameter.POSITIONAL_OR_KEYWORD)])
    given = sent(arguments_function(("dag", signature)))(None, 4)
    remote = SimpleNamespace(function=math.sqrt, is_plain=True)
    calls = {0: TracedCall(remote, "sqrt", [("input", 0)], {})}
    assert sent(step_function(calls, [], gets_inputs=False))(None, given) == 2


@pytest.fixture
def group_with_other_python() -> Iterator[list[bytes]]:
    """Accepts connections, and notes all other requests."""
    others: list[bytes] = []
    stopping = threading.Event()

    def run(socket: zmq.Socket[bytes]) -> None:
        while not stopping.is_set():
            if socket.poll(20):
                *envelope, body = socket.recv_multipart()
                if body != WANTS_REASON:
                    others.append(body)
                socket.send_multipart([*envelope, HOST.encode(), str(Versions("3.99", "0.8.0")).encode()])

    with zmq.Context() as context, context.socket(zmq.ROUTER) as socket:
        socket.linger = 0
        socket.bind(tcp(HOST, CONNECT))
        thread = threading.Thread(target=run, args=(socket,))
        thread.start()
        yield others
        stopping.set()
        thread.join()


def test_the_first_call_fails_before_anything_is_sent(
    group_with_other_python: list[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pickling, "executors_python", None)
    client = ray_sched.connect(HOST)
    try:
        with pytest.raises(OtherPythonError, match=BOTH):
            client.submit(lambda: 1)
        with pytest.raises(OtherPythonError, match=BOTH):
            list(client.map(lambda x: x, [1]))
        assert not group_with_other_python
    finally:
        client.close()
