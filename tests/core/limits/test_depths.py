"""A call from outside gets the depth of a function that waits for it, whatever is lost on the way."""

from __future__ import annotations

from unittest import mock

from ray_sched.client.calls.channel import Channel
from ray_sched.errors import TimedOutError
from ray_sched.wire import calls_pb2 as pb
from tests.world.group import Group
from tests.world.messages import PEER


def test_the_journal_has_the_depth_when_the_reply_leaves() -> None:
    group = Group(1)
    group.call(id="waits")
    group.call(id="outside")
    lookup = pb.Lookup(names=["outside"], depth=1)
    group.handler.requests.on_lookup(lookup.SerializeToString(), PEER, group.now)
    group.handler.before_replies()
    group.restart()
    assert group.calls["outside"].header.depth == 1


def test_a_client_repeats_the_depth_until_it_has_a_reply() -> None:
    channel, connection = Channel.__new__(Channel), mock.Mock()
    channel.connection = connection
    replies = [TimedOutError("lost"), [b"", b"it is starting"], [b"", b""]]
    connection.send_request.side_effect = lambda *arguments: arguments[-1](replies.pop(0))
    connection.call_later.side_effect = lambda delay_s, act: act()
    channel.deepen("outside", 1)
    assert not replies
