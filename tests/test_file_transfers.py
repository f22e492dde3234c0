"""Files of shared memory between machines."""

import contextlib
import os

import pytest

from ray_sched import file_transfers, shared_files


def test_only_who_has_the_token_gets_and_puts_files():
    content = os.urandom(1_000_000)
    name = shared_files.write(content)
    with contextlib.closing(file_transfers.FileServer("127.0.0.1")) as server:
        copy = file_transfers.put(server.origin, name)
        assert shared_files.read(copy) == content
        assert file_transfers.hash_of(server.origin, copy) == shared_files.hash_of(name)
        for origin, wanted in ((server.origin + "0", name), (server.origin, f"{name}/../{name}")):
            with pytest.raises(ConnectionError):
                file_transfers.hash_of(origin, wanted)
    for each in (name, copy):
        shared_files.remove(each)
