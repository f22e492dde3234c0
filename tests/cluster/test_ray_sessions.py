"""The logs of a node across its restarts."""

from __future__ import annotations

from pathlib import Path

from ray_sched.cluster.ray_sessions import KEPT, adopt, earlier_log_files, worker_list


def write_log(session: Path, node: str, group: str = "shop") -> Path:
    workers = worker_list(session, group, node)
    workers.mkdir(parents=True)
    (workers / f"on{node}").touch()
    file = session / f"logs/worker-on{node}-01-7.out"
    file.touch()
    return file


def test_a_group_finds_its_logs_from_before_restarts(tmp_path: Path) -> None:
    other_cluster, before, current = (tmp_path / f"session_{number}" for number in range(3))
    expected = [write_log(before, "a"), write_log(current, "b")]
    write_log(current, "living")
    write_log(before, "c", group="shop-2")
    write_log(other_cluster, "d")
    (tmp_path / "session_latest").symlink_to(current)
    adopt(before)
    adopt(current)
    assert sorted(earlier_log_files(current, "shop", {"living"})) == expected
    assert earlier_log_files(other_cluster, "shop", set()) == []


def test_only_old_sessions_of_this_node_are_removed(tmp_path: Path) -> None:
    other_cluster, with_logs, *failed, current = (tmp_path / f"session_{n:02}" for n in range(KEPT + 6))
    write_log(with_logs, "a")
    (other_cluster / "runtime_resources").mkdir(parents=True)
    for session in (with_logs, *failed, current):
        (session / "runtime_resources").mkdir(parents=True)
        adopt(session)
    assert sorted(tmp_path.iterdir()) == [other_cluster, with_logs, *failed[1 - KEPT :], current]
    assert {each.parent for each in tmp_path.glob("*/runtime_resources")} == {other_cluster, current}
