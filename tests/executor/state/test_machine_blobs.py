"""What an executor does with large values."""

from __future__ import annotations

import os
import queue
from contextlib import closing, nullcontext
from unittest.mock import Mock

import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.reader import Kind, NowhereError, Ref
from ray_sched.blobs.transfers import BlobServer
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.values.blob_names import REVOKED
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.kvs.lattices import SetLattice
from ray_sched.serialization.values import dumps
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench
from tests.waiting import WAIT_S

LARGE = 100_000


def base_of(config, bench):
    return Mock(config=config, ip=bench.ip, tid=0, keys=None, kvs=bench.kvs, load=ExecutorLoad())


def test_a_large_result_with_an_idempotency_key_is_a_blob(bench: Bench) -> None:
    bench.register("random", lambda library: os.urandom(LARGE))
    bench.start()
    caller = {"reply_to": "a", "caller": "a", "stay_bytes": 1000}
    outcome = bench.ingress.outcome(bench.ingress.run("random", options=pb.CallOptions(key="k"), **caller))
    assert answer_forms.is_blob(outcome.value) and answer_forms.is_blob(outcome.stored)


@pytest.mark.parametrize("size", [10, 20_000_000])
def test_a_revoked_write_undoes_no_later_one(bench: Bench, size: int) -> None:
    answers: queue.Queue[pb.KeptBlob] = queue.Queue()
    bench.kvs.put_bytes(REVOKED + "copy", b"1")
    bench.kvs.put_bytes("out", b"later")
    with closing(MachineBlobs(base_of(bench.config, bench), answers.put)) as blobs:
        order = pb.BlobWrite(blob=blobs.add("copy", [memoryview(bytes(size))]), key="out")
        blobs.carry_out(pb.BlobOrders(writes=[order]))
        assert answers.get(timeout=WAIT_S) == pb.KeptBlob(name="copy")
    assert bench.kvs.get_bytes("out") == b"later"


def test_a_repeated_write_undoes_no_later_one(bench: Bench) -> None:
    answers: queue.Queue[pb.KeptBlob] = queue.Queue()

    def write(order: pb.BlobWrite) -> pb.KeptBlob:
        blobs.carry_out(pb.BlobOrders(writes=[order]))
        blobs.wait_until_kept()
        return answers.get(timeout=WAIT_S)

    with closing(MachineBlobs(base_of(bench.config, bench), answers.put)) as blobs:
        order = pb.BlobWrite(blob=blobs.add("copy", [memoryview(dumps(1))]), key="out")
        assert write(order) == pb.KeptBlob(name="copy") and bench.kvs.get_bytes("out") == dumps(1)
        bench.kvs.put_bytes("out", dumps(2))
        assert write(order) == pb.KeptBlob(name="copy") and bench.kvs.get_bytes("out") == dumps(2)

        members = SetLattice(frozenset((b"member",)))
        copy = blobs.add("set", [memoryview(members.serialize())])
        assert not write(pb.BlobWrite(blob=copy, key="set", lattice_type=members.type)).error
        assert bench.kvs.get("set") == members
        assert "holds a" in write(pb.BlobWrite(blob=blobs.add("plain", [memoryview(b"x")]), key="set")).error

        order.blob.name = "removed"
        assert write(order).is_missing


@pytest.mark.parametrize("cache_bytes", [0, 2**30])
def test_a_machine_fetches_equal_arguments_and_variables_once_if_it_has_a_cache(
    bench: Bench, cache_bytes: int
) -> None:
    content, fetched = os.urandom(LARGE), []
    file = shared_files.joined(shared_files.parts_of(content, by_name=False))

    def content_of(name: str) -> shared_files.Content:
        fetched.append(name)
        return shared_files.Content(bytearray(file))

    config = bench.config.replace(**{"executor.cache_bytes": cache_bytes})
    verbs = {"sample": lambda name: "a", "whole": lambda name: "b"}
    with (
        closing(BlobServer(bench.ip, None, content_of, verbs)) as program,
        closing(MachineBlobs(base_of(config, bench), print)) as blobs,
    ):
        for name in "first", "second":
            assert blobs.open_input(Ref(Kind.ARGUMENT, name, [program.origin])).load() == content
        assert fetched == (["first"] if cache_bytes else ["first", "second"])
        log = blobs.log
        assert [(each.key, each.is_cached) for each in log.events] == [
            (name, cache_bytes > 0) for name in fetched
        ]
        assert log.counts["cache_hits"] == 2 - len(fetched)
        assert log.counts["fetched_bytes"] == len(file) * len(fetched)

        variable = Ref(Kind.VARIABLE, "variable", key="variable")
        bench.kvs.put_bytes("variable", content)
        assert blobs.open(variable).parts == [content]
        bench.kvs.remove("variable")
        with nullcontext() if cache_bytes else pytest.raises(NowhereError):
            assert blobs.open(variable).parts == [content]
