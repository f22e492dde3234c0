"""A group that was killed with the files of 0.2 starts, and its open calls run or end with an error.

The Ingress of 0.2 wrote the files in `files_of_0_2`; their unused ends are cut off. Its three executors had a
call each: "sent long ago", a DAG with a continuation, and "sent last". Nine calls waited, whose arguments are
1 to 9. A further one was cancelled.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from ray_sched.core.cloudburst.handed_over_calls import INGRESS_ENDED
from ray_sched.wire import cloudburst_pb2 as cb
from tests.ingress.handlers import WorldWithFiles
from tests.world.messages import ADDRESS, error_of, given

FILES = Path(__file__).with_name("files_of_0_2")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return shutil.copytree(FILES, tmp_path / "files")


def test_each_waiting_call_runs_and_its_result_goes_where_its_caller_waits(folder: Path) -> None:
    ingress = WorldWithFiles(folder).begin()
    ingress.finish_all()
    assert sorted(number for run in ingress.runs for number in given(run)) == [*range(1, 10)]
    assert {id for id, _ in ingress.pushed} == {b"loop-5", b"loop-6", b"loop-7", b"dag"}
    assert sorted(write.key for write in ingress.writes if write.call) == [
        "c7077d93-c5f0-447a-a8b6-4c55cb691739",
        "e0111085-5eec-402f-a123-9915ca141564",
        "out",
        "out",
        "ray_sched/once/226b4ac9-3d02-4216-a47f-0dd3b9a6d0fb",
    ]


def test_the_last_sent_calls_and_continued_ones_get_an_error(folder: Path) -> None:
    fallbacks = WorldWithFiles(folder).begin().effects.fallbacks
    assert [to.key for to, _ in fallbacks] == ["continued", "sent last"]
    assert all(INGRESS_ENDED in error_of(error) for _, error in fallbacks)


def test_a_waiting_call_keeps_its_key(folder: Path) -> None:
    ingress = WorldWithFiles(folder).begin()
    (keyed,) = [call for call in ingress.handler.owner.table.calls.values() if call.header.key]
    given = cb.Arguments.FromString(keyed.arguments)
    ingress.request(cb.FunctionCall(name="f", id="again", reply_to=ADDRESS, once="order-17", arguments=given))
    assert "again" not in ingress.finish_all()


@pytest.mark.parametrize("are_files_left", [False, True])
def test_the_calls_are_taken_over_once(folder: Path, are_files_left: bool) -> None:
    killed = WorldWithFiles(folder).begin()
    assert not any((folder / path.name).exists() for path in FILES.iterdir())
    if are_files_left:
        shutil.copytree(FILES, folder, dirs_exist_ok=True)
        folder.chmod(0o700)  # the copy has the mode of the clone, which may be writable by others
    assert len(killed.runs) + len(WorldWithFiles(folder, killed.node).begin().finish_all()) == 9
