"""What other threads get of the settings that a `setup` has made for its own."""

import asyncio
import contextvars
import decimal
import threading
from collections import ChainMap, Counter, OrderedDict, UserDict, defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import MappingProxyType, SimpleNamespace
from typing import Any, NamedTuple

import numpy
import pytest

from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.executor.process.thread_settings import separate_context


def in_new_thread(*functions):
    with ThreadPoolExecutor(1) as thread:
        return [thread.submit(function).result() for function in functions][-1]


def test_a_thread_gets_plain_data_and_context_variables_but_no_connections():
    local, mode = threading.local(), contextvars.ContextVar("mode")
    settings = CallSettings(owns_process=False)

    def setup():
        local.options, local.connection = {"grad": False}, threading.Lock()
        mode.set("inference")

    in_new_thread(setup, settings.capture_thread)
    in_new_thread(settings.prepare_thread, lambda: local.options.pop("grad"))
    seen = in_new_thread(settings.prepare_thread, lambda: ({**vars(local)}, mode.get()))
    assert seen == ({"options": {"grad": False}}, "inference")


def test_later_changes_of_any_thread_do_not_reach_the_captured_settings():
    settings = CallSettings(owns_process=False)

    def swap_precision(new=5):
        context = decimal.getcontext()
        old, context.prec = context.prec, new
        return old

    def in_a_call():
        return settings.new_context().run(swap_precision)

    assert in_new_thread(lambda: swap_precision(12), settings.capture_thread, swap_precision, in_a_call) == 12
    assert [in_new_thread(settings.prepare_thread, swap_precision) for _ in range(2)] == [12, 12]


def in_a_call(value):
    variable = contextvars.ContextVar("state")
    return in_new_thread(lambda: variable.set(value), separate_context)[variable]


@dataclass(frozen=True)
class Record:
    seen: Any


class Row(NamedTuple):
    seen: Any


@pytest.mark.parametrize(
    "kind",
    [
        *(dict, OrderedDict, Counter, UserDict, SimpleNamespace, Record, Row),
        lambda **items: defaultdict(list, items),
        lambda **items: ChainMap(items),
    ],
)
def test_a_call_gets_a_copy_of_data_of_any_type_but_shares_other_objects(kind):
    def seen_in(state):
        return state.seen if hasattr(state, "seen") else state["seen"]

    shared = [threading.Lock(), asyncio.Semaphore(), object(), MappingProxyType({})]
    original = kind(seen=[*shared])
    alices = in_a_call(original)
    seen_in(alices).append("Alice")
    bobs = in_a_call(original)
    assert type(bobs) is type(original)
    assert [*map(id, seen_in(bobs))] == [*map(id, shared)]


def test_data_is_copied_at_any_depth_and_with_its_cycles():
    innermost = [numpy.zeros(3), bytearray(1)]
    nested = innermost
    for _ in range(2000):
        nested = deque([nested])
    state = {"nested": nested, "innermost": innermost}
    state["state"] = state
    copied = in_a_call(state)
    part = copied["nested"]
    while type(part) is deque:
        part = part[0]
    assert part is copied["innermost"] and copied["state"] is copied
    assert {*map(id, part)}.isdisjoint(map(id, innermost))


def test_an_object_with_a_destructor_is_shared():
    closed = []

    @dataclass
    class Connection:
        descriptor: int

        def __del__(self):
            closed.append(self.descriptor)

    connection = Connection(3)
    assert in_a_call([connection])[0] is connection
    assert not closed
