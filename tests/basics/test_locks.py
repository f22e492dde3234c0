"""Real signals interrupt a loop of `with` statements. A plain lock fails this on Python 3.14."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from ray_sched.basics.locks import new_condition, new_lock, new_reentrant_lock
from ray_sched.client.futures_internals import CompactFuture

MAKERS = {
    "plain": new_lock,
    "reentrant": new_reentrant_lock,
    "condition": new_condition,
    "future": lambda: CompactFuture()._condition,
}


def is_free(lock):
    if is_taken := lock.acquire(False):
        lock.release()
    return is_taken


@pytest.fixture
def timer():
    """A timer that acts as Ctrl-C. It counts CPU time, because pytest-timeout has the other one."""
    before = signal.signal(signal.SIGPROF, signal.default_int_handler)
    yield lambda: signal.setitimer(signal.ITIMER_PROF, 0.0001)
    signal.setitimer(signal.ITIMER_PROF, 0)
    signal.signal(signal.SIGPROF, before)


def enter_for_ever(lock, timer):
    timer()
    while True:
        with lock:
            pass


@pytest.mark.parametrize("kind", MAKERS)
def test_ctrl_c_leaves_a_lock_free(kind, timer):
    lock = MAKERS[kind]()
    with ThreadPoolExecutor(1) as other:
        for _ in range(50):
            with pytest.raises(KeyboardInterrupt):
                enter_for_ever(lock, timer)
            assert other.submit(is_free, lock).result()


@pytest.mark.parametrize("kind", MAKERS)
def test_a_block_excludes_other_threads(kind):
    lock = MAKERS[kind]()
    with ThreadPoolExecutor(1) as other:
        with lock:
            assert not other.submit(is_free, lock).result()
        with ExitStack() as stack:
            stack.enter_context(lock)
            assert not other.submit(is_free, lock).result()
        assert other.submit(is_free, lock).result()
