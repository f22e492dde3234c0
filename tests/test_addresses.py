"""The allocation of loopback addresses for tests."""

import os
import subprocess
import sys

import pytest

from ray_sched.journal.runtime_folder import runtime_folder
from tests import addresses

HOST = addresses.module_address(__name__)


def in_new_process(expression: str, **variables: str) -> str:
    command = [sys.executable, "-c", f"from tests.addresses import *; print({expression})"]
    return subprocess.check_output(command, env=os.environ | variables, text=True).strip()


def test_addresses_are_distinct_ascending_and_of_one_width() -> None:
    first, second = addresses.new_addresses(60), addresses.new_addresses(60)
    assert len({HOST, *first, *second}) == 121
    assert first == sorted(first) and second == sorted(second)
    assert {len(address) for address in first + second} == {12}


def test_a_subprocess_gets_the_address_of_a_module_and_another_worker_does_not() -> None:
    expression = f"module_address({__name__!r})"
    assert in_new_process(expression) == HOST
    assert in_new_process(expression, PYTEST_XDIST_WORKER="another") != HOST


def test_a_network_is_leased_until_its_process_exits(ip: str) -> None:
    ours, free = ip.rpartition(".")[0], f"free-{ip}"
    assert in_new_process(f"lease({[ours, free]})") == free
    assert addresses.lease([free]) == free


def test_a_network_with_journals_is_skipped_until_they_are_removed(
    ip: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    used, free = f"used-{ip}", f"free-{ip}"
    (runtime_folder() / f"{used}.10-journal").touch()
    assert addresses.lease([used, free]) == free
    monkeypatch.setattr(addresses, "_leased", [used])
    addresses.remove_leftovers()
    assert addresses.lease([used]) == used
