"""Plays `docker compose up` with the services of `deploy/compose.yaml`."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from graphlib import TopologicalSorter
from pathlib import Path
from types import TracebackType
from typing import Any

import yaml

from tests.deploy.played.containers import GROUP_ID, ROOT, START_S, USER_ID, Container, Network
from tests.deploy.played.image import Image

FILE = ROOT / "deploy/compose.yaml"
UNITS = {"mb": 2**20, "gb": 2**30}


class Compose:
    """All services have run, or run, in containers of their own when the block begins."""

    def __init__(self, network: Network, volumes: Path, *overrides: str) -> None:
        self._network, self._volumes, self._image = network, volumes, Image()
        self._file = yaml.safe_load(FILE.read_text())
        for name in overrides:
            self._file = merged(self._file, yaml.safe_load(FILE.with_name(name).read_text()))
        self.containers: dict[str, Container] = {}
        self._exit = ExitStack()

    def __enter__(self) -> Compose:
        with self._exit as undo:
            services = self._file["services"]
            needs = {name: service.get("depends_on", {}) for name, service in services.items()}
            for name in TopologicalSorter(needs).static_order():
                for other, wanted in needs[name].items():
                    if wanted == {"condition": "service_completed_successfully"}:
                        assert self.containers[other].wait() == 0
                        continue
                    assert wanted == {"condition": "service_healthy"}
                    wait_until_healthy(self.containers[other], self._image.health_check)
                self.containers[name] = self._start(name, services[name], undo)
            self._exit = undo.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._exit.close()

    def _start(self, name: str, service: Mapping[str, Any], undo: ExitStack) -> Container:
        size = re.fullmatch(r"(\d+)(mb|gb)", service.get("shm_size", "64mb"))
        assert size
        return undo.enter_context(self._network.pod(name)).start(
            self._image,
            service.get("command", self._image.command),
            service.get("environment", {}),
            dict(self._volume(text.split(":")) for text in service.get("volumes", [])),
            shm_bytes=int(size[1]) * UNITS[size[2]],
            init=service.get("init", False),
        )

    def _volume(self, parts: Sequence[str]) -> tuple[str, Path]:
        source, target = parts[:2]
        if source not in self._file["volumes"]:
            return target, (FILE.parent / source).resolve()
        folder = self._volumes / source
        if not folder.exists():  # Docker gives a new volume the owner that its path has in the image
            folder.mkdir()
            os.chown(folder, USER_ID, GROUP_ID)
        return target, folder


def merged(base: Any, override: Any) -> Any:
    """Merge two files as Compose does: mappings by their keys, and lists of volumes one after the other."""
    if isinstance(base, dict):
        return base | {name: merged(base.get(name), value) for name, value in override.items()}
    return base + override if isinstance(base, list) else override


def wait_until_healthy(container: Container, check: Sequence[str]) -> None:
    """Repeat the image's health check until it succeeds."""
    deadline = time.monotonic() + START_S
    while True:
        try:
            container.execute(check)
            return
        except AssertionError:
            if time.monotonic() > deadline:
                raise
