"""Files of shared memory between machines."""

import contextlib
import os
import subprocess
import sys

import pytest

from ray_sched import file_transfers, shared_files


def test_a_forked_process_hashes_large_values_as_its_parent_does():
    content = os.urandom(10_000_000)
    before = shared_files.digest(content)
    assert before != shared_files.digest(content[:-1] + bytes([content[-1] ^ 1]))
    code = f"""
import os, sys
from ray_sched.shared_files import digest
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
