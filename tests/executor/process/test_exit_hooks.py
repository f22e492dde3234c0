"""Which `atexit` hooks an executor runs. `tests/apps/test_threads.py` shows when it runs them."""

import atexit
import logging
import sys
import threading

import pytest

from ray_sched.executor.process import exit_hooks
from ray_sched.runtime import nesting


@pytest.fixture
def hooks(monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function, *args: function)
    monkeypatch.setattr(atexit, "unregister", lambda function: None)
    monkeypatch.setattr(logging, "shutdown", lambda: None)
    return exit_hooks.ExitHooks()


def test_hooks_run_once_in_reverse_order_whatever_they_raise(hooks):
    hooks.install(is_app=True)
    ran = []
    atexit.register(ran.clear)
    atexit.register(ran.append, "first")
    assert atexit.register(sys.exit) is sys.exit
    atexit.register(ran.append, "last")
    atexit.unregister(ran.clear)
    hooks.run()
    hooks.run()
    assert ran == ["last", "first"]


@pytest.mark.parametrize(("is_app", "expected"), [(True, ["__main__", "an_sdk"]), (False, ["an_sdk"])])
def test_hooks_that_a_program_registers_at_import_are_left_out(hooks, is_app, expected):
    hooks.install(is_app=is_app)
    ran = []
    with nesting.importing():
        for module in "an_sdk", "__main__":
            exec("import atexit; atexit.register(ran.append, __name__)", {"__name__": module, "ran": ran})
    hooks.run()
    assert ran == expected


def test_a_hook_that_hangs_does_not_keep_the_executor(hooks, monkeypatch, caplog):
    monkeypatch.setattr(exit_hooks, "LIMIT_S", 0.05)
    hooks.install(is_app=True)
    released = threading.Event()
    atexit.register(released.wait)
    hooks.run()
    released.set()
    assert "did not finish within 0.05 s" in caplog.text
