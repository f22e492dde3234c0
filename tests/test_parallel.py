"""The division of the tests among processes, with xdist's scheduler and fake workers."""

from collections.abc import Sequence
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests import parallel


def item(nodeid: str, packages: Sequence[str] = (), marks: Sequence[str] = ()) -> Mock:
    fixtures = {package: [Mock(scope="package", baseid=package)] for package in packages}
    return Mock(
        nodeid=nodeid, _fixtureinfo=Mock(name2fixturedefs=fixtures), get_closest_marker=marks.__contains__
    )


def test_a_shared_fixture_stays_in_one_process_and_long_parts_start_first(tmp_path: Path) -> None:
    pytest.importorskip("xdist")
    items = [
        item("a/test_alone.py::1"),
        item("a/test_mixed.py::1"),
        item("a/test_mixed.py::2", ["a"]),
        item("a/inner/test_inner.py::1", ["a/inner"]),
        item("b/test_slow.py::1", marks=["slow"]),
    ]
    workerinput = {"parts_file": str(tmp_path / "parts")}
    parallel.Worker().pytest_collection_modifyitems(Mock(workerinput=workerinput), items)
    ids = [each.nodeid for each in items]

    config = Mock(getvalue={"tx": ["3*popen"]}.get)
    scheduler = parallel.Controller().pytest_xdist_make_scheduler(config, Mock())
    nodes = [Mock(workerinput=workerinput, shutting_down=False) for _ in range(3)]
    for node in nodes:
        scheduler.add_node(node)
        scheduler.add_node_collection(node, ids)
    scheduler.schedule()
    assert [[ids[index] for index in node.send_runtest_some.call_args.args[0]] for node in nodes] == [
        ["b/test_slow.py::1"],
        ["a/test_mixed.py::1", "a/test_mixed.py::2", "a/inner/test_inner.py::1"],
        ["a/test_alone.py::1"],
    ]
