"""The thread that sends the outbox's rows, with a fake group."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.apps.shop import SCRIPTS
from tests.programs.conftest import Program

PROGRAM = (SCRIPTS / "outbox_sender.py").read_text()


@pytest.mark.slow
def test_rows_are_sent_and_deleted_together_and_at_the_exit(tmp_path: Path) -> None:
    assert Program(tmp_path, "").run("-c", PROGRAM).strip() == "['slow', 'queued', 'last']"
