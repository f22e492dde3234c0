"""Fixtures and settings for all tests."""

from __future__ import annotations

import gc
import logging
import os
import signal
from collections.abc import Generator, Iterator

import pytest
from hypothesis import HealthCheck, settings

from ray_sched.ray_access.ray_environment import OWN_CLUSTER, with_node_seed
from tests import parallel
from tests.addresses import new_address, remove_leftovers
from tests.namespaces import keep_clone_readable
from tests.sent_files import send_only_folder_of
from tests.without_extras import extras_hidden

os.environ.update(OWN_CLUSTER)  # before a test imports Ray
# Ray then lists its log files twice a second. Ten times take 3 % of a core for each node.
os.environ["RAY_LOG_MONITOR_MANY_FILES_THRESHOLD"] = "0"
# Otherwise the threads of NumPy and SciPy spin for a tenth of a second after the import, and after each use.
os.environ["OPENBLAS_THREAD_TIMEOUT"] = "4"
keep_clone_readable()

# A shell ignores SIGINT in a background job. Programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Hypothesis must not fail a test because the machine is busy.
settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")


@pytest.fixture
def ip() -> str:
    """A loopback address that nothing else uses, or has used."""
    return new_address()


@pytest.fixture
def logging_kept() -> Iterator[None]:
    """Restores the logging of `ray_sched` after tests that configure it as an actor's process does."""
    own = logging.getLogger("ray_sched")
    before = own.handlers[:], own.level, own.propagate
    yield
    own.handlers[:], own.propagate = before[0], before[2]
    own.setLevel(before[1])


@pytest.fixture(scope="module")
def without_extras() -> Iterator[None]:
    with extras_hidden():
        yield


@pytest.fixture(scope="module")
def seeded_nodes() -> Iterator[None]:
    """New Ray nodes get a hash seed, as from `ray-sched node start`. Then fewer actors import Ray twice."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in with_node_seed(os.environ).items():
            patch.setenv(name, value)
        yield


def pytest_configure(config: pytest.Config) -> None:
    # Hypothesis looks for the owner of its own generator with `gc.get_referrers`, which skips frozen objects.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    if hasattr(config, "workerinput"):
        # Linux divides the cores among sessions, and each actor has one. In a common session, all processes
        # of pytest together would get as much as one actor.
        os.setsid()
        config.pluginmanager.register(parallel.Worker())
    else:
        config.pluginmanager.register(parallel.Controller())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Collecting makes many objects and little garbage. They stay, so the garbage collector may skip them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 10, 10)  # most tests free their objects before a collection sees them
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    send_only_folder_of(item.path)


def pytest_unconfigure() -> None:
    remove_leftovers()
