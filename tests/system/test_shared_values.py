"""`Client.share`, and large variables of functions."""

import os
from functools import partial

import numpy as np
import pytest

import ray_sched
from ray_sched.blobs.shared_memory import shared_folder
from ray_sched.cli import group_status
from ray_sched.core.calls.holders import folder_of_program
from ray_sched.kvs.client import KvsClient
from tests.system.conftest import HOST
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def is_stored(client, key):
    try:
        client.get(key)
    except ray_sched.KeyMissingError:
        return False
    return True


def test_functions_get_the_value_wherever_it_stands(client):
    data = client.share(np.arange(500_000))

    def spoil(array, index):
        array[index] += 1
        return int(array[index])

    assert [client.submit(spoil, data, 3).result(60) for _ in range(5)] == [4] * 5
    assert client.submit(lambda *, inside: len(inside[0]), inside=[data]).result(60) == 500_000
    assert list(client.map(spoil, [data] * 50, [7] * 50)) == [8] * 50
    assert list(client.map(partial(spoil, data), range(50))) == list(range(1, 51))
    assert client.submit(lambda pair: pair, client.share((1, None))).result(60) == (1, None)
    once = client.function(lambda value: os.urandom(8)).options(key="shared")
    assert once(client.share("same")).result(60) == once(client.share("same")).result(60)


def test_a_value_stays_as_long_as_its_object_or_a_call(client):
    unused, data = client.share("unused"), client.share("kept")
    keys = unused.key, data.key
    del unused
    eventually(lambda: not is_stored(client, keys[0]), "the unused value is removed")
    future = client.submit(lambda *both: both, data, ray_sched.CloudburstReference("after the object"))
    del data
    later = client.share("later").key
    eventually(lambda: not is_stored(client, later), "a value is removed that no call can use")
    client.put("after the object", 1)
    assert future.result(60) == ("kept", 1)
    eventually(lambda: not is_stored(client, keys[1]), "the value is removed after the call")


def test_values_end_with_their_client(client):
    with ray_sched.connect(HOST) as other:
        data = other.share("short")
    eventually(lambda: not is_stored(client, data.key))
    with pytest.raises(ray_sched.KeyMissingError, match="share it again"):
        client.submit(len, data).result(60)


def test_a_large_variable_of_many_functions_is_uploaded_once(client, monkeypatch):
    uploads, put = [], KvsClient.put_file

    def noting(kvs, key, content, ttl_s, **links):
        if len(content.whole) >= 8_000_000:
            uploads.append(key)
        put(kvs, key, content, ttl_s, **links)

    monkeypatch.setattr(KvsClient, "put_file", noting)
    array = np.arange(1_000_000) + 1
    assert [client.submit(lambda i=i: int(array[i])).result(60) for i in range(5)] == [1, 2, 3, 4, 5]
    assert len(uploads) == 1
    array[0] = 7
    assert client.submit(lambda: int(array[0])).result(60) == 7
    client.kvs.remove(folder_of_program(client.calls.program))  # as if the program was taken for dead
    eventually(lambda: not client.kvs.existing(uploads))
    for cached in shared_folder().glob(f"cache-*/*{uploads[-1][-32:]}"):
        cached.unlink(missing_ok=True)
    assert client.submit(lambda: int(array[1])).result(60) == 2
    assert len(uploads) == 3


def test_the_status_counts_cache_hits_and_fetched_bytes(client, group):
    def totals():
        nodes = group_status.of_group(group)["caches"]
        names = "cache_hits", "cache_misses", "fetched_bytes"
        return np.array([sum(node[name] for node in nodes) for name in names])

    before = totals()
    large = client.share(bytes(400_000))  # a larger one has a file, which is a hit here
    for argument in large, large, [large], client.share("small"), client.submit(bytes, 5_000_000):
        client.submit(len, argument).result(60)
    assert [*(totals() - before)] == [3, 1, pytest.approx(400_000, abs=100)]
    assert "CACHE HITS" in group_status.as_tables(group_status.of_group(group))
