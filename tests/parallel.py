"""Divides the tests among the processes of `pytest -n 3`.

A *part* is a set of tests that run in one process, so that their fixtures start only once. It is one file,
or all files of a package that use its package-scoped fixtures. The longest parts start first, so that none
of them runs alone at the end.
"""

from __future__ import annotations

import json
import tempfile
from collections import defaultdict
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

# Rough durations. They only determine the order of the parts.
TEST_S = 0.1
MARKED_TEST_S = {"cluster": 2.0, "slow": 5.0, "nightly": 5.0}
GROUP_START_S = 20.0


def file_of(nodeid: str) -> str:
    return nodeid.partition("::")[0]


def parts_of_files(items: list[pytest.Function]) -> dict[str, str]:
    """Return each file's part: the file itself, or the outermost package with shared fixtures around it."""
    sharing = {
        (file_of(item.nodeid), fixture.baseid)
        for item in items
        for same_name in item._fixtureinfo.name2fixturedefs.values()
        for fixture in same_name
        if fixture.scope == "package"
    }
    packages = sorted({package for _, package in sharing}, key=len)
    parts = {file_of(item.nodeid): file_of(item.nodeid) for item in items}
    for file, _ in sharing:
        parts[file] = next(package for package in packages if Path(file).is_relative_to(package))
    return parts


def estimated_s(part: list[pytest.Function]) -> float:
    marks = [name for item in part for name in MARKED_TEST_S if item.get_closest_marker(name)]
    start_s = GROUP_START_S if "cluster" in marks else 0.0
    return start_s + TEST_S * len(part) + sum(MARKED_TEST_S[name] for name in marks)


class Worker:
    """The plugin of a worker, which collects the tests and so knows their fixtures."""

    @pytest.hookimpl(trylast=True)  # after -m and -k
    def pytest_collection_modifyitems(self, config: Any, items: list[pytest.Function]) -> None:
        part_of = parts_of_files(items)
        parts = defaultdict(list)
        for item in items:
            parts[part_of[file_of(item.nodeid)]].append(item)
        items[:] = [item for part in sorted(parts.values(), key=estimated_s, reverse=True) for item in part]
        Path(config.workerinput["parts_file"]).write_text(json.dumps(part_of))


class Controller:
    """The plugin of the main process. xdist sends it only the tests' ids, so the parts come in a file."""

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        folder = tempfile.TemporaryDirectory()
        node.config.add_cleanup(folder.cleanup)
        node.workerinput["parts_file"] = f"{folder.name}/parts.json"

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_make_scheduler(self, config: pytest.Config, log: Any) -> Any:
        from xdist.scheduler import LoadScopeScheduling

        class ByPart(LoadScopeScheduling):
            @cached_property
            def _part_of(self) -> dict[str, str]:
                node = next(iter(self.registered_collections))
                return json.loads(Path(node.workerinput["parts_file"]).read_text())

            def _split_scope(self, nodeid: str) -> str:
                return self._part_of[file_of(nodeid)]

        config.option.loadscopereorder = False
        return ByPart(config, log)
