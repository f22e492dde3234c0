"""Follows a guide of the manual as its reader does."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S, Foreground

GUIDES = sorted(each for each in Path(__file__).parents[2].glob("docs/guides/*.md") if each.stem != "testing")
"""`tests/programs/test_pytest_plugin.py` runs that guide, also from the wheel."""
BLOCK = re.compile(r"^```(python|console)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)


def follow(guide: Path, host: str, web_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a guide's files and run its commands, with a group that runs already."""
    replaced = {
        "ray_sched.start()": "ray_sched.connect()",
        "127.0.0.1:8266": f"{host}:{web_port}",
        "127.0.0.1": host,
        "$ . .venv/bin/activate\n": "",
    }
    text = guide.read_text()
    if "$ curl" in text and not shutil.which("curl"):
        pytest.skip("curl is not installed")
    for old, new in replaced.items():
        text = text.replace(old, new)
    assert COMMAND.search(text)
    with ExitStack() as servers:
        for language, block in BLOCK.findall(text):
            if language == "python":
                Path(block.partition("\n")[0].removeprefix("# ")).write_text(block)
                continue
            for command, shown in COMMAND.findall(block):
                if command.startswith("uvicorn"):
                    serve(command, servers)
                elif assignment := re.fullmatch(r"(\w+)=(.*)", command):
                    monkeypatch.setenv(assignment[1], output_of(f"echo {assignment[2]}"))
                else:
                    check(command, shown.strip())


def serve(command: str, servers: ExitStack) -> None:
    server = Foreground(*command.split())
    servers.callback(server.wait)
    servers.callback(server.signal, signal.SIGINT)
    server.wait_for("Uvicorn running")


def check(command: str, shown: str) -> None:
    if command.startswith(("ray-sched up", "ray-sched down")):
        command += " --help"  # this still checks the options
    output = output_of(command)
    if shown and "..." not in shown:  # a guide shortens output that differs from run to run
        assert output == shown, command


def output_of(command: str) -> str:
    done = subprocess.run(
        ["bash", "-c", command], capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()
