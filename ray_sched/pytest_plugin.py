"""The pytest fixtures of `docs/testing.md`.

pytest imports this module in every project of the environment. So it imports the rest only in a fixture.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import warnings
from collections.abc import Generator, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import pytest

if TYPE_CHECKING:
    from ray_sched.testing import TestGroup

_groups: Final[dict[pytest.Item, TestGroup]] = {}  # pytest 6 has no stash
_UNUSED_HOST: Final = "127.255.255.254"
_SOCKET_ADVICE: Final = (
    "This test has no local group, because pytest-socket blocks the group's sockets. To make calls, run "
    "pytest with --allow-hosts=127.0.0.0/8 --allow-unix-socket, and do not disable sockets for this test."
)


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
    if _are_sockets_blocked(ray_sched_settings.get("host", _UNUSED_HOST)):
        request.node.add_report_section("setup", "ray_sched", _SOCKET_ADVICE)  # shown if the test fails
        with _without_group():
            yield cast("TestGroup", _MissingGroup())
        return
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
    if _are_sockets_blocked(_UNUSED_HOST):
        with _without_group():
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


class _MissingGroup:
    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # pytest inspects the values of fixtures
            raise AttributeError(name)
        pytest.fail(_SOCKET_ADVICE)


def _are_sockets_blocked(host: str) -> bool:
    """Return whether pytest-socket would keep a group on this host from connecting to itself."""
    if (plugin := sys.modules.get("pytest_socket")) is None:
        return False
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # each of its errors is a warning, too
        try:
            _connect_to_self(socket.AF_INET, (host.partition(":")[0], 0))
            _connect_to_self(socket.AF_UNIX, "")  # Linux chooses the name
        except (plugin.SocketBlockedError, plugin.SocketConnectBlockedError):
            return True
        except OSError:  # the group reports a wrong host
            pass
    return False


def _connect_to_self(family: int, address: Any) -> None:
    with socket.socket(family) as server, socket.socket(family) as client:
        server.bind(address)
        server.listen()
        client.connect(server.getsockname())


@contextlib.contextmanager
def _without_group() -> Iterator[None]:
    """Let calls fail, so that they reach neither a development group nor that of the wider fixtures."""
    from ray_sched.runtime.nesting import local_hosts

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_HOST", _UNUSED_HOST)  # for child processes
        local_hosts.append(_UNUSED_HOST)
        try:
            yield
        finally:
            local_hosts.remove(_UNUSED_HOST)
