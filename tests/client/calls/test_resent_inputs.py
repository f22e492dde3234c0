"""A resend may race with the serialization of the first send. Each message still names or has each input."""

import sys
from unittest import mock

import pytest

from ray_sched.client.calls.batches import _batch_field
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.calls.sender import Sender
from ray_sched.client.future import Future
from ray_sched.client.values.arguments import ArgumentDependencies
from ray_sched.serialization.values import dumps
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb


def sent_before_its_input_ended():
    """Return a sender, and a call that it has sent once."""
    table, other = PendingCalls(), mock.Mock(host="host")
    source, call = (PendingCall(Future(id, id, None, "host"), b"header", b"", 1.0, None) for id in "ab")
    call.dependencies = ArgumentDependencies()
    call.dependencies.name_of(source.future)
    sender = Sender(mock.Mock(table=table, connection=other), other, other, other, other)
    for each in (source, call):
        table.unfinished[each.future] = each
        sender.send(each)
    table.end(source, dumps(1))
    return sender, call


def interrupted(work, other_work, line):
    """Do `other_work` before this line of `work`, as another thread could. Return whether it has the line."""
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        if "ray_sched/client" in frame.f_code.co_filename and (count := count + 1) == line:
            other_work()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(before)
    return count >= line


@pytest.mark.parametrize("order", [1, -1], ids=["the resend is interrupted", "the resend interrupts"])
def test_no_message_lacks_the_input(order):
    forms = set()

    def race(line):
        sender, call = sent_before_its_input_ended()

        def serialize():
            (batch,) = pb.Submit.FromString(_batch_field(call.header, [call])).batches
            is_named = any("a" in each.ids for each in batch.inputs)
            forms.add((is_named, "a" in cb.Arguments.FromString(batch.arguments[0]).inputs))

        return interrupted(*(lambda: sender.send(call), serialize)[::order], line)

    line = 1
    while race(line):
        line += 1
    assert {(True, False), (False, True)} <= forms
    assert (False, False) not in forms
