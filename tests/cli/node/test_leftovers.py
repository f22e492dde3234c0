"""What a crashed node has left is stopped, and no other Ray cluster."""

import os
import subprocess
import sys
from contextlib import ExitStack

from ray_sched.cli.node import leftovers


def test_only_the_processes_of_the_node_s_session_end(tmp_path):
    port = 100_000 + os.getpid()  # no real raylet has it
    ours, other = tmp_path / "session_1", tmp_path / "session_2"
    commands = [
        [f"--node_manager_port={port}", f"--session_dir={ours}"],
        [f"--log_dir={ours}/logs"],
        [f"--node_manager_port={port}0", f"--session_dir={other}"],
        [f"{ours}/logs/raylet.out"],  # somebody reads a log
    ]
    with ExitStack() as stack:
        started = []
        for words in commands:
            command = [sys.executable, "-c", "print(flush=True); open(0).read()", *words]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            started.append(stack.enter_context(process))
            process.stdout.readline()
        leftovers.end(leftovers.processes_of_node(port))
        assert [process.poll() is None for process in started] == [False, False, True, True]
