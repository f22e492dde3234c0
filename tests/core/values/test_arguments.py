"""The links through which calls with an idempotency key outlive their program."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import GIVEN
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from tests.core.values.large_values import in_file, submit
from tests.world.group import Group
from tests.world.messages import CLIENT, header


def end_move(group: Group, id: str, *, succeeds: bool = True) -> None:
    group.links.moves.pop(id)(in_file(id, GIVEN + id) if succeeds else None, group.now)
    group.flush()


def finish(group: Group) -> None:
    group.finish(0)
    group.store()


@pytest.fixture
def group() -> Group:
    """A group whose only executor runs the call "a"."""
    submit(group := Group(1), "a")
    return group


def test_a_file_is_linked_until_its_last_call_ends(group: Group) -> None:
    submit(group, "b", file="a")
    finish(group)
    assert group.links.linked == {"a"}
    finish(group)
    assert not group.links.linked and not group.owner.given.links


def test_only_accepted_calls_that_ask_for_it_get_links(group: Group) -> None:
    submit(group, "joins", key="a")
    submit(group, "refused", limit="unknown")
    submit(group, "of an earlier client", link_files=False)
    assert group.links.linked == {"a"}


def test_a_new_ingress_keeps_only_the_links_of_its_calls(group: Group) -> None:
    group.links.add(["not in the journal"])
    group.restart()
    assert group.links.linked == {"a"}
    finish(group)
    assert not group.links.linked


def test_the_ingress_moves_the_arguments_of_a_program_that_is_gone(group: Group) -> None:
    submit(group, "b")
    submit(group, "c", caller="another")
    group.owner.results.depart(CLIENT, group.now)
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    assert [*group.links.moves] == ["a", "b"]
    assert not group.owner.given.take_abandoned(lambda id: False, group.now)
    end_move(group, "a")
    end_move(group, "b")
    assert group.links.linked == {"c"}
    for _ in "abc":
        finish(group)
    assert sorted(group.effects.removals) == [GIVEN + "a", GIVEN + "b"]


def test_a_new_ingress_begins_a_move_again(group: Group) -> None:
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    group.links.moves.clear()
    group.end(*group.restart(), pb.Outcome.NOT_SHARED)
    end_move(group, "a")
    assert group.runs[-1].arguments().values[0].blob.key == GIVEN + "a"


def test_a_call_needs_its_program_only_after_a_move_has_failed(group: Group) -> None:
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    group.owner.stop_awaiting_arguments(group.calls["a"], group.now)
    end_move(group, "a", succeeds=False)
    assert group.answers["a"] == [answer_forms.KEEP] * 2
    group.owner.stop_awaiting_arguments(group.calls["a"], group.now)
    assert group.calls["a"].has_ended


@pytest.mark.parametrize("first", ["the program", "a cancel"])
def test_a_move_that_comes_too_late_leaves_nothing(group: Group, first: str) -> None:
    group.end(group.runs[0], pb.Outcome.NOT_SHARED)
    if first == "a cancel":
        group.cancel("a")
    else:
        group.owner.replace_arguments(header(), "a", in_file("a", GIVEN + "own"), group.now)
    end_move(group, "a")
    group.store()
    assert group.effects.removals == [GIVEN + "a"] and not group.links.linked


def test_a_call_that_becomes_a_job_gets_its_arguments_into_the_store(group: Group) -> None:
    hashes = {"": pb.ArgumentHashes()}  # with futures, it cannot take the job's arguments
    submit(group, "b", hashes=hashes)
    submit(group, "job", key="b", hashes=hashes, detached=True, has_files=False, link_files=False)
    end_move(group, "b")
    assert group.owner.given.keys_of(group.calls["b"]) == {GIVEN + "b"}
