"""A plugin for pytest that is copied among the tests of a release. It applies its part of `releases.yaml`."""

import gc
import importlib
import os
import shlex
import sys
from pathlib import Path

import pytest
import yaml

RELEASE = yaml.safe_load((Path(__file__).parents[1] / "release.yaml").read_text())


def pytest_sessionstart():
    for former, present in RELEASE.get("moved", {}).items():
        sys.modules[former] = importlib.import_module(present)


def pytest_runtest_setup(item):
    if hasattr(item.module, "results_here"):  # it counts large results, which errors of earlier tests hold
        gc.collect()


def reason_for(nodeid, section):
    """Return the reason under which a section lists a test, with or without its parameters; else None."""
    names = {nodeid, nodeid.partition("[")[0]}
    return next((reason for reason, tests in RELEASE.get(section, {}).items() if names & {*tests}), None)


def pytest_collection_modifyitems(items):
    # A test may run other tests with a pytest of its own, which does not have this plugin.
    corrected = [test for tests in RELEASE.get("corrected", {}).values() for test in tests]
    os.environ["PYTEST_ADDOPTS"] = shlex.join(f"--deselect={test}" for test in corrected)
    for item in items:
        if reason := reason_for(item.nodeid, "corrected"):
            item.add_marker(pytest.mark.xfail(reason=f"corrected: {reason}", strict=True))
        elif reason := reason_for(item.nodeid, "internal"):
            item.add_marker(pytest.mark.skip(reason=f"no black-box test: {reason}"))
