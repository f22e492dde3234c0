"""The pytest fixtures of `docs/testing.md`.

pytest imports this module in every project of the environment. So it imports the rest only in a fixture.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from ray_sched.testing import TestGroup

_groups: Final[dict[pytest.Item, TestGroup]] = {}  # pytest 6 has no stash


class _WithoutRewriting:
    """Finds our modules before pytest does, which would rewrite the assertions in all of them."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name.startswith("ray_sched.") else None
        return spec if spec is not None and spec.has_location else None


sys.meta_path.insert(1, _WithoutRewriting())  # after `moved.FormerNames`, and before `conftest.py` imports us


@pytest.fixture
def ray_sched_settings() -> dict[str, Any]:
    """The settings of `ray_sched_group`. Override this fixture to change them."""
    return {}


@pytest.fixture
def ray_sched_group(
    request: pytest.FixtureRequest, ray_sched_settings: dict[str, Any]
) -> Iterator[TestGroup]:
    """A private group in this process, which runs the test's calls and jobs."""
    from ray_sched.testing import local_group

    with local_group(ray_sched_settings) as group:
        _groups[request.node] = group
        yield group
        del _groups[request.node]


@pytest.fixture(scope="session", autouse=True)
def _ray_sched_between_tests(pytestconfig: pytest.Config) -> Iterator[None]:
    """If all tests have a local group, give one to the fixtures with a wider scope, too."""
    if "ray_sched_group" not in pytestconfig.getini("usefixtures"):
        yield
        return
    from ray_sched.testing import local_group

    with local_group():
        yield


@pytest.hookimpl(hookwrapper=True)  # pytest 7 may lack `wrapper`
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, None]:
    """Let running calls end before any fixture does. They may need its mocks, or its database."""
    yield
    if item in _groups:
        _groups[item].end_test()
