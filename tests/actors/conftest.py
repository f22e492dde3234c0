"""Fixtures with a group in this process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.blobs import own_files
from ray_sched.core.calls.destination import GIVEN
from ray_sched.kvs.client import KvsClient
from tests.actors.in_process import group_with_executor
from tests.actors.moved_bytes import Machine
from tests.actors.neighbours import HOST


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    folder = tmp_path_factory.mktemp("group")
    with ExitStack() as stack:
        stack.enter_context(group_with_executor(HOST, folder))
        yield stack.enter_context(closing(ray_sched.connect(HOST)))


@pytest.fixture
def machine(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Machine]:
    def noting(kvs: KvsClient, put: Any, key: str, *rest: Any, **links: Any) -> None:
        machine.written += [key] * key.startswith(GIVEN)
        put(kvs, key, *rest, **links)

    own_files._by_sample.clear()  # an earlier test's files can be reused until they are collected
    with ExitStack() as stack:
        machine = Machine(stack, tmp_path, is_durable=getattr(request, "param", False))
        for name in "put_expiring", "put_file":
            monkeypatch.setattr(KvsClient, name, partialmethod(noting, getattr(KvsClient, name)))
        yield machine
