"""The end of a group's processes."""

from __future__ import annotations

import os
import subprocess
import sys

HOST = "127.0.5.80"
EXITING = """
import ctypes, os, socket, sys, threading

server = socket.create_server((sys.argv[1], 0))

def wait():
    sys.stdin.read()
    os._exit(0)

threading.Thread(target=wait).start()
print(server.getsockname()[1], flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""
"""Its first thread exits, and with it the environment goes. The second one keeps the port until stdin ends.
"""
ENDING = """
import os, socket, subprocess, sys, threading
from ray_sched.ray_access import processes

code, host, mark = sys.argv[1:]
exiting = subprocess.Popen(
    [sys.executable, "-c", code, host],
    env={**os.environ, processes.MARK: mark}, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
)
port = int(exiting.stdout.readline())
while processes.marked(mark):
    pass
threading.Timer(0.3, exiting.stdin.close).start()
processes.end(mark, 0.0)
socket.create_server((host, port)).close()
"""
"""`end` reaps all children, so it needs a process of its own."""


def test_end_waits_for_an_exiting_process_that_still_holds_a_port() -> None:
    arguments = [EXITING, HOST, f"exiting-{os.getpid()}"]
    subprocess.run([sys.executable, "-c", ENDING, *arguments], timeout=60, check=True)
