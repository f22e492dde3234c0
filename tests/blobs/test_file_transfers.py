"""Files of shared memory between machines."""

import contextlib
import errno
import os
import socket
import subprocess
import sys
import threading

import numpy as np
import pytest

from ray_sched.blobs import file_transfers, shared_files
from ray_sched.client.calls.arguments import ArgumentDependencies, add_arguments
from ray_sched.wire import cloudburst_pb2 as cb


def test_a_forked_process_hashes_large_values_as_its_parent_does():
    content = os.urandom(10_000_000)
    before = shared_files.digest(content)
    assert before != shared_files.digest(content[:-1] + bytes([content[-1] ^ 1]))
    code = f"""
import os, sys
from ray_sched.blobs.shared_files import digest
content = sys.stdin.buffer.read()
digest(content)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]) if os.fork() else digest(content) != {before!r})
"""
    subprocess.run([sys.executable, "-c", code], input=content, check=True, timeout=60)


def test_only_who_has_the_token_gets_and_puts_files():
    content = os.urandom(1_000_000)
    name = shared_files.write(content)
    with contextlib.closing(file_transfers.FileServer("127.0.0.1")) as server:
        copy = file_transfers.put(server.origin, name)
        assert shared_files.read(copy) == content
        with file_transfers.hashes_of(server.origin, copy) as hashes:
            assert hashes.whole() == shared_files.hash_of(name)
        for origin, wanted in ((server.origin + "0", name), (server.origin, f"{name}/../{name}")):
            with pytest.raises(ConnectionError), file_transfers.hashes_of(origin, wanted):
                pass
    for each in (name, copy):
        shared_files.remove(each)


def test_the_server_goes_on_after_a_failed_accept(monkeypatch):
    accept, errors = socket.socket.accept, [OSError(errno.EMFILE, "Too many open files")]

    def accept_or_fail(listener):
        if errors and threading.current_thread().name == "files":
            raise errors.pop()
        return accept(listener)

    monkeypatch.setattr(socket.socket, "accept", accept_or_fail)
    name = shared_files.write(bytes(1_000_000))
    with contextlib.closing(file_transfers.FileServer("127.0.0.1")) as server:
        copy = file_transfers.put(server.origin, name)
    assert not errors and shared_files.read(copy) == bytes(1_000_000)
    for each in (name, copy):
        shared_files.remove(each)


def test_objects_of_numpy_that_own_no_memory_can_be_arguments():
    for argument in (np.poly1d(np.ones(100_000)), np.frombuffer(bytes(800_000)), np.str_("x" * 100_000)):
        needs, arguments = ArgumentDependencies(), cb.Arguments()
        add_arguments(arguments, "call", [argument], needs, shares=True, by_name=False)
        assert np.all(shared_files.read(arguments.values[0].shared) == argument)
