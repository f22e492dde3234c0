"""The messages of a running node. `node start` and `node stop` read them from a file, and show them."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Callable
from typing import Final

import click

from ray_sched.cli.node.definition import node_file

_FILE: Final = "messages"
_MAX_BYTES: Final = 1_000_000
_POLL_S: Final = 0.1


def report(text: str, *, is_ready: bool = False) -> None:
    """Print a message of this node. `is_ready` tells `node start` that the start is complete."""
    click.echo(text)
    line = json.dumps({"text": text, "ready_pid": os.getpid() if is_ready else 0})
    with contextlib.suppress(OSError), node_file(_FILE).open("a") as file:  # the disk may be full
        if file.tell() > _MAX_BYTES:
            file.truncate(0)
        file.write(line + "\n")


class MessageTail:
    """Prints the messages that are reported after its creation."""

    def __init__(self) -> None:
        self._file = node_file(_FILE)
        self._file.touch()
        self._offset = self._file.stat().st_size
        self.ready_pid = 0
        """The process that has last reported that it is ready."""

    def show_until(self, is_over: Callable[[], object]) -> None:
        while not is_over():
            self._show_new()
            time.sleep(_POLL_S)
        self._show_new()

    def _show_new(self) -> None:
        if self._file.stat().st_size < self._offset:
            self._offset = 0
        with self._file.open("rb") as file:
            file.seek(self._offset)
            lines = [line for line in file if line.endswith(b"\n")]
        for line in lines:
            self._offset += len(line)
            with contextlib.suppress(ValueError):  # a loss of power has cut it
                message = json.loads(line)
                click.echo(message["text"])
                self.ready_pid = message["ready_pid"] or self.ready_pid
