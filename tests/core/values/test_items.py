"""The large items of a stream are blobs, which stay until their caller has read them."""

from __future__ import annotations

import pytest

from ray_sched.core.values.blob_names import BLOBS, blob_name
from ray_sched.core.values.results import CLAIM_S
from ray_sched.wire import cloudburst_pb2 as cb
from tests.world.messages import ADDRESS, CLIENT
from tests.world.pipelines import SIZE, Pipelines, ip


@pytest.fixture
def group() -> Pipelines:
    """A group whose stream "s" has ended with the unread items "0" and "1"."""
    group = Pipelines(1)
    [run] = group.needs("s", stream=True)
    for number in range(2):
        name = group.names[str(number)] = f"{blob_name('ingress', run.owner.session, run.number)}.{number}"
        file = cb.BlobRef(name=name, size=SIZE, machines=[ip(0)])
        group.nodes[0].outcomes.progress(run, cb.Progress(number=number, item=b"", file=file))
    group.finish(run)
    group.confirm()
    return group


@pytest.mark.parametrize("restarts", [False, True])
def test_an_item_stays_until_it_is_read_or_its_stream_is_dropped(group: Pipelines, restarts: bool) -> None:
    if restarts:
        group.restart()
        group.owner.results.watch(group.calls["s"], (CLIENT, ADDRESS), "s", group.now, resumes=True)
        group.flush()
        group.confirm()
    group.later(2 * CLAIM_S)
    group.report(0, blobs=[*group.names.values()])
    assert not group.ordered(0, "remove")
    group.owner.credit("s", 1, group.now)
    group.flush()
    assert group.ordered(0, "remove") == ["0"]
    group.release("s")
    assert group.ordered(0, "remove") == ["0", "1"]


def test_items_go_to_the_store_before_their_machine_leaves(group: Pipelines) -> None:
    assert not group.retire(0) and group.ordered(0, "keep") == ["0", "1"]
    group.kept(0, "0")
    group.kept(0, "1")
    assert group.retire(0)
    group.lose(0)
    assert group.locate(group.names["1"]).blob.key == BLOBS + group.names["1"]
    group.release("s")
    assert not group.calls and group.effects.removals == [BLOBS + name for name in group.names.values()]


def test_an_item_is_lost_with_its_machine(group: Pipelines) -> None:
    group.lose(0)
    assert group.locate(group.names["0"]).error.cause == cb.RemoteError.RESULT_LOST
